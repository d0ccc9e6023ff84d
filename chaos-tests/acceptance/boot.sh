# boot.sh IMAGE DISK HOSTNAME: boots the systemd of IMAGE in the caller's network, and ends with it.
# Run it in a mount namespace of its own. DISK keeps the changed files, and systemd's pid.
# If DISK has a prepare.sh, it runs in the new root directory just before the boot.
set -eu
image=$1 disk=$2 name=$3
cd "$disk"
case ${4-} in
"")
    mkdir -p groups upper work root
    mount -t cgroup2 cgroup2 groups
    group=$(mktemp -d groups/atm-package-XXXXXX)
    chmod 755 "$group"
    export group
    unshare --mount --pid --uts --ipc --fork --kill-child sh "$0" "$@" enter 2>&1 |
        grep -v sigprocmask || : # Hide unshare's complaint that it cannot forward SIGKILL.
    exec find "$group" -depth -type d -exec rmdir {} +
    ;;
enter)
    echo 0 >"$group/cgroup.procs"
    exec unshare --cgroup sh "$0" "$image" "$disk" "$name" boot
    ;;
esac

read -r pid _ </proc/self/stat
exec 3>pid
mount -t overlay overlay -o "lowerdir=$image,upperdir=upper,workdir=work" root
cd root
echo "$name" >etc/hostname

# Expose only these devices, and make all sysctls read-only except the network ones.
mount -t proc proc proc
mount --bind proc/sys proc/sys
mount --bind proc/sys/net proc/sys/net
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=755 tmpfs dev
mkdir dev/net dev/shm
for device in null zero full random urandom tty net/tun; do
    cp -a "/dev/$device" "dev/$device"
done
chmod 666 dev/net/tun # As udev does.
[ ! -e ../prepare.sh ] || sh -eu ../prepare.sh

pivot_root . mnt
cd /
umount -l mnt
mount --make-rshared /
# Publish the PID last, so that a process that enters the namespaces cannot see the host's files.
echo "$pid" >&3
exec env -i container=lab setpriv \
    --bounding-set -sys_time,-sys_module,-sys_boot,-sys_rawio,-syslog /lib/systemd/systemd 3>&-
