# Boots systemd in new namespaces with the units in DIR. Usage: DIR PROGRAMS. Exits when a unit
# runs `systemctl exit`. Output written to /said ends up in DIR.
set -eu
dir=$1 programs=$2
groups=$dir/groups
case ${3-} in
"")
    mount -t cgroup2 cgroup2 "$groups"
    mkdir "$groups/atm-sandbox-$$"
    mount --bind "$groups/atm-sandbox-$$" "$groups"
    unshare --mount --pid --uts --ipc --net --fork --kill-child sh "$0" "$dir" "$programs" enter || :
    find "$groups" -mindepth 1 -depth -type d -exec rmdir {} +
    umount "$groups"
    exec rmdir "$groups/atm-sandbox-$$"
    ;;
enter)
    echo 0 > "$groups/cgroup.procs"
    exec unshare --cgroup sh "$0" "$dir" "$programs" boot
    ;;
esac

# Use an overlay of the host's root file system.
root=$dir/root
mount -t tmpfs tmpfs "$root"
mkdir "$root/upper" "$root/work" "$root/merged"
mount -t overlay overlay -o "lowerdir=/,upperdir=$root/upper,workdir=$root/work" "$root/merged"
cd "$root/merged"
rm -rf etc/systemd/system etc/fstab var/lib/atmd var/lib/atmd-keys
mkdir -p etc/systemd/system etc/clusterserver/programs old
cp "$dir"/*.service "$dir"/*.target etc/systemd/system
cp "$dir"/clusterserver.conf "$dir"/atmd.toml etc/clusterserver
chmod 600 etc/clusterserver/clusterserver.conf etc/clusterserver/atmd.toml
cp "$dir"/bin/* usr/local/sbin
mv usr/local/sbin/down usr/local/sbin/promote etc/clusterserver/programs
grep -q ^atmd: etc/passwd || chroot . useradd --system atmd
cp "$programs/atmd" usr/sbin
cp "$programs/atmctl" usr/bin
touch said
mount --bind "$dir/said" said

# Expose only these devices, and make all sysctls read-only except the network ones.
# With hidepid, the daemon itself cannot see the process that it tracks.
mount -t proc -o hidepid=2 proc proc
mount --bind proc/sys proc/sys
mount --bind proc/sys/net proc/sys/net
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs tmpfs run
mount -t tmpfs tmpfs tmp
mount -t tmpfs -o mode=755 tmpfs dev
mkdir dev/net dev/shm
for device in null zero full random urandom tty; do
    touch "dev/$device"
    mount --bind "/dev/$device" "dev/$device"
done
# Give the copy the mode that udev gives it.
cp -a /dev/net/tun dev/net
chmod 666 dev/net/tun

ip link set lo up
ip link add eth0 type veth peer name other
ip link set other up
ip link set eth0 up
ip addr add 10.1.0.1/24 dev eth0

pivot_root . old
cd /
umount -l old
exec env -i container=lab PATH=/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin \
    setpriv --bounding-set -sys_time,-sys_module,-sys_boot,-sys_rawio,-syslog \
    /lib/systemd/systemd --unit=proof.target --show-status=no
