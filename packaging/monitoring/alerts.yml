# Alert rules for Prometheus. Scrape all ATMs of a cluster in one job, named atm or atm-SOMETHING.
#
# Rules about servers use only the active ATM's metrics, because a partitioned ATM has stale ones.
groups:
  - name: atm
    interval: 5s
    rules:
      - alert: AtmNoneActive
        expr: group by (job) (up{job=~"atm|atm-.+"}) unless on (job) atm_active == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: No ATM of {{ $labels.job }} reports that it is active.
          runbook: Run `atmctl status` on any ATM, and bring a majority of the ATMs back.

      - alert: AtmServiceDown
        expr: >
          max by (job, service, vip)
          (atm_service_servers_up and on (job, instance) atm_active == 1) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: No server passes the checks of {{ $labels.service }} at {{ $labels.vip }}.
          runbook: Run `atmctl status` to see why each server fails.

      # `for` exceeds the range, so a single spike does not fire the alert.
      - alert: AtmClientsRefused
        expr: >
          sum by (job, verdict) (
            rate(atm_frames_total{verdict=~"no-server|table-full|nat-ports-exhausted"}[1m]) or
            rate(atm_frames_total{verdict=~"pending-full|replicator-full"}[1m])
          ) > 0
        for: 70s
        labels: {severity: critical}
        annotations:
          summary: New connections are refused with the verdict {{ $labels.verdict }}.
          runbook: Find the service with `atmctl counters`. Enable a server, or raise the limit.

      - alert: AtmVipConflict
        expr: max by (job) (atm_vip_conflicts) > 0
        labels: {severity: critical}
        annotations:
          summary: Another host claims a VIP of {{ $labels.job }}.
          runbook: Find its MAC address in `atmctl status`, and remove the VIP from that host.

      - alert: AtmDown
        expr: up{job=~"atm|atm-.+"} == 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The ATM {{ $labels.instance }} cannot be scraped.
          runbook: Run `systemctl status atmd` there. If it runs, check `metrics_listen`.

      - alert: AtmNotReady
        expr: atm_ready == 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The ATM {{ $labels.instance }} is running, but is not ready to take over.
          runbook: Run `curl http://{{ $labels.instance }}/readyz` to see why.

      # Restarting three ATMs in turn takes three switchovers at most.
      - alert: AtmFlapping
        expr: max by (job) (changes(atm_epoch[15m])) >= 5
        labels: {severity: warning}
        annotations:
          summary: The active ATM of {{ $labels.job }} has changed {{ $value }} times in 15 minutes.
          runbook: Read `atmctl events`. If hosts or disks pause, raise `HeartBeatDelay`.

      - alert: AtmServerDown
        expr: >
          max by (job, server, service)
          (atm_server_up == 0 and atm_server_enabled == 1 and on (job, instance) atm_active == 1)
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The server {{ $labels.server }} fails the checks of {{ $labels.service }}.
          runbook: Run `atmctl server explain {{ $labels.server }}`. Repair it, or drain it.

      - alert: AtmLimitNear
        expr: atm_limit_used / atm_limit_capacity >= 0.8
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: >-
            The ATM {{ $labels.instance }} has used {{ $value | humanizePercentage }} of its limit
            for {{ $labels.limit }}.
          runbook: Make room with `{{ $labels.setting }}`.

      - alert: AtmCertificateExpires
        expr: atm_certificate_remaining_seconds < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          runbook: Replace its cluster.key, with `atmctl pki renew` or from your own authority.

      - alert: AtmServerCertificateExpires
        expr: min by (job, server) (atm_server_certificate_remaining_seconds) < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.server }} expires in {{ $value | humanizeDuration }}.
          runbook: Renew its key with `atmctl pki renew`, and copy that to the server.

      # The second expression catches a program that failed before the first scrape.
      - alert: AtmNotifyFails
        expr: >
          increase(atm_notifications_total{result!="ok"}[15m]) > 0 or
          (atm_notifications_total{result!="ok"} > 0
          unless last_over_time(atm_notifications_total[1h] offset 15m))
        labels: {severity: warning}
        annotations:
          summary: A notification of {{ $labels.instance }} was not delivered.
          runbook: Run `journalctl -u atmd -g Notify` there to see the program's output.
