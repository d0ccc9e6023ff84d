# Runs FRR on a host of the lab: CONFIGURATION. The daemons end with this shell, which is the first
# process of a PID namespace.
set -eu
mkdir -p /run/frr
mount -t tmpfs -o mode=777 tmpfs /run/frr
mount -t tmpfs tmpfs /var/tmp
for daemon in zebra bfdd bgpd; do
    "/usr/lib/frr/$daemon" -f /dev/null -P 0 --log stdout &
    until [ -S "/run/frr/$daemon.vty" ]; do
        kill -0 $!
        sleep 0.05
    done
done
vtysh -f "$1"
wait
