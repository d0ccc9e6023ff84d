# Alert rules for Prometheus. Scrape all ATMs of a cluster in one job, named atm or atm-SOMETHING.
#
# The cluster judges itself: atm_problem lists what `atmctl status --check` reports. The other rules
# need a history, or tell what only Prometheus knows.
#
# No alert resolves because its series has vanished. While nobody can tell whether a problem is
# over, its rule reads ALERTS and keeps firing.
groups:
  - name: atm
    interval: 5s
    rules:
      # The ATMs that export the assessment of an active ATM. A partitioned ATM does not.
      - record: instance:atm_informed:bool
        expr: >
          group by (job, instance) (atm_status < 3)
          unless on (job, instance) atm_problem{kind=~"no-active-atm|beacon-only"}

      - record: job:atm_problem:group
        expr: >
          group by (job, level, kind, host, subject)
          (atm_problem and on (job, instance) instance:atm_informed:bool)

      - alert: AtmNoneActive
        expr: group by (job) (up{job=~"atm|atm-.+"}) unless on (job) instance:atm_informed:bool
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: No ATM of {{ $labels.job }} reports an active ATM.
          runbook: Run `atmctl status` on any ATM, and bring a majority of the ATMs back.

      # Two ATMs that reach the tie-breaker and not each other. Neither of them can know it.
      - alert: AtmSplitBrain
        expr: sum by (job) (atm_active) > 1 and on (job) max by (job) (atm_alone) == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} ATMs of {{ $labels.job }} serve at the same time."
          runbook: Stop atmd on all but one, and repair the network between them.

      - alert: AtmCritical
        expr: >
          group by (job, kind, host, subject) (
            job:atm_problem:group{level="critical"} or
            (ALERTS{alertname="AtmCritical", alertstate="firing"}
            unless on (job) instance:atm_informed:bool)
          )
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: >-
            Clients of {{ $labels.job }} are not served: {{ $labels.kind }} {{ $labels.subject }}
          runbook: Run `atmctl status`. how-to/monitor.md has the remedy for each kind of problem.

      # `for` exceeds the range, so a single spike does not fire the alert. AtmCritical covers the
      # verdict no-server, which a part's tenant could otherwise use to page the operator.
      - alert: AtmClientsRefused
        expr: >
          group by (job, verdict) (
            rate(atm_frames_total{verdict=~"table-full|nat-ports-exhausted"}[1m]) > 0 or
            rate(atm_frames_total{verdict=~"pending-full|replicator-full"}[1m]) > 0 or
            (ALERTS{alertname="AtmClientsRefused", alertstate="firing"}
            unless on (job) atm_active == 1)
          )
        for: 70s
        labels: {severity: critical}
        annotations:
          summary: New connections are refused with the drop reason {{ $labels.verdict }}.
          runbook: Find the service with `atmctl counters`. Then raise the limit.

      # The last expression keeps the problems of an ATM that has become unreachable.
      - alert: AtmWarning
        expr: >
          group by (job, kind, host, subject) (
            job:atm_problem:group{level="warning"} or
            (ALERTS{alertname="AtmWarning", alertstate="firing"}
            unless on (job) instance:atm_informed:bool) or
            (ALERTS{alertname="AtmWarning", alertstate="firing"}
            and on (job, host) job:atm_problem:group{kind="atm-unreachable"})
          )
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.job }} needs attention:
            {{ $labels.kind }} {{ $labels.host }} {{ $labels.subject }}
          runbook: Run `atmctl status`. how-to/monitor.md has the remedy for each kind of problem.

      - alert: AtmDown
        expr: up{job=~"atm|atm-.+"} == 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The ATM {{ $labels.instance }} cannot be scraped.
          runbook: Run `systemctl status atmd` there. If it runs, check `metrics_listen`.

      # Restarting three ATMs in turn takes three switchovers at most.
      - alert: AtmFlapping
        expr: max by (job) (changes(atm_epoch[15m])) >= 5
        labels: {severity: warning}
        annotations:
          summary: The active ATM of {{ $labels.job }} has changed {{ $value }} times in 15 minutes.
          runbook: Read `atmctl events`. If hosts or disks pause, raise `HeartBeatDelay`.

      # The second expression catches a program that failed before the first scrape.
      - alert: AtmNotifyFails
        expr: >
          increase(atm_notifications_total{result!="ok"}[15m]) > 0 or
          (last_over_time(atm_notifications_total{result!="ok"}[15m]) > 0
          unless last_over_time(atm_notifications_total[1h] offset 15m))
        labels: {severity: warning}
        annotations:
          summary: A notification of {{ $labels.instance }} was not delivered.
          runbook: Run `journalctl -u atmd -g Notify` there to see the program's output.

      # Health checks miss a server that aborts only some requests. One that closes every
      # connection with a reset, as some do by design, needs a silence.
      - alert: AtmServerResets
        expr: >
          sum by (job, service, server) (increase(atm_service_resets_total{by="server"}[5m])) > 10
          > on (job, service, server)
          sum by (job, service, server) (increase(atm_service_opened_total[5m])) / 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.server }} resets over 10 % of the connections of {{ $labels.service }}."
          runbook: Read that server's log, and drain it meanwhile.

      - alert: AtmConnectionLogDrops
        expr: increase(atm_connection_log_lines_total{result="dropped"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The connection log of {{ $labels.instance }} lacks lines.
          runbook: Give the log a faster disk, or log a sample with `log=1/10`.
