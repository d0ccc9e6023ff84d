#!/bin/sh
# A stand-in for systemctl on a lab machine: ACTION [--now] UNIT. Runs the unit's ExecStart.
set -eu
action=$1
shift
if [ "$action" = is-system-running ]; then
    echo running
    exit
fi
now=
unit=
for word; do
    case $word in
    --now) now=yes ;;
    *) unit=$word ;;
    esac
done
file=/etc/systemd/system/$unit.service
[ -e "$file" ] || file=/usr/lib/systemd/system/$unit.service
[ -e "$file" ] || [ "$unit" = dnsmasq ] || {
    echo "Unit $unit.service not found." >&2
    exit 5
}
pid_file=/run/$unit.stand-in.pid

start() {
    if [ "$unit" = postfix ]; then
        # Debian's postfix.service only starts postfix@-.service, which runs these commands.
        /usr/lib/postfix/configure-instance.sh -
        postfix start </dev/null >/var/log/postfix.start 2>&1
        return
    fi
    if [ "$unit" = nfs-kernel-server ]; then
        # NFSv4 serves the path from / down to each export, and cannot serve this machine's overlay.
        mkdir -p /run/nfs-root/srv/mail
        mount --bind /srv/mail /run/nfs-root/srv/mail
        printf '[exports]\nrootdir = /run/nfs-root\n' >/etc/nfs.conf
        mount -t nfsd nfsd /proc/fs/nfsd
        exportfs -r
        rpc.mountd --no-nfs-version 3 </dev/null >/var/log/mountd.start 2>&1
        # No file can be opened during the grace period, which is 90 s by default.
        rpc.nfsd --no-nfs-version 3 --grace-time 10 --lease-time 10
        return
    fi
    if [ "$unit" = dnsmasq ]; then
        # The tests install only dnsmasq-base, which has no unit.
        command='dnsmasq --keep-in-foreground --local-service --conf-dir=/etc/dnsmasq.d'
    elif [ "$unit" = bird ]; then
        # Its unit also has ExecStartPre and an EnvironmentFile.
        /usr/lib/bird/prepare-environment
        command='bird -f -u bird -g bird'
    else
        eval "$(sed -n 's/^Environment=/export /p' "$file")"
        command=$(eval echo "$(sed -n 's/^ExecStart=//p' "$file")")
    fi
    # shellcheck disable=SC2086 # split into words, as systemd does
    setsid $command </dev/null >>"/var/log/$unit.stand-in.log" 2>&1 &
    echo $! >"$pid_file"
}

stop() {
    if [ "$unit" = postfix ]; then
        postfix stop </dev/null >/dev/null 2>&1 || :
        return
    fi
    [ -e "$pid_file" ] || return 0
    pid=$(cat "$pid_file")
    kill "$pid" 2>/dev/null || return 0
    for _ in $(seq 300); do
        kill -0 "$pid" 2>/dev/null || return 0
        sleep 0.05
    done
    kill -9 "$pid"
}

case $action in
enable) [ -z "$now" ] || start ;;
disable) [ -z "$now" ] || stop ;;
try-restart) [ ! -e "$pid_file" ] || "$0" restart "$unit" ;;
# Called as journalctl.
-u | -o) cat "/var/log/$unit.stand-in.log" ;;
start) start ;;
stop) stop ;;
restart)
    stop
    start
    ;;
*)
    echo "the stand-in knows no $action" >&2
    exit 1
    ;;
esac
