# Installs the units and programs of the parent directory, and the binaries in $PROGRAMS, before
# boot.sh starts systemd. Output written to /said ends up in the parent directory.
rm -rf etc/systemd/system etc/fstab var/lib/atmd var/lib/atmd-keys
mkdir -p etc/systemd/system etc/clusterserver/programs
cp ../*.service ../*.target etc/systemd/system
cp ../clusterserver.conf ../atmd.toml etc/clusterserver
chmod 600 etc/clusterserver/clusterserver.conf etc/clusterserver/atmd.toml
cp ../bin/* usr/local/sbin
mv usr/local/sbin/down usr/local/sbin/promote etc/clusterserver/programs
grep -q ^atmd: etc/passwd || chroot . useradd --system atmd
cp "$PROGRAMS/atmd" usr/sbin
cp "$PROGRAMS/atmctl" usr/bin
touch said
mount --bind ../said said
ln -s proof.target etc/systemd/system/default.target
mount -t tmpfs tmpfs tmp
# With hidepid, the daemon itself cannot see the process that it tracks.
mount -o remount,hidepid=2 proc

ip link set lo up
ip link add eth0 type veth peer name other
ip link set other up
ip link set eth0 up
ip addr add 10.1.0.1/24 dev eth0
