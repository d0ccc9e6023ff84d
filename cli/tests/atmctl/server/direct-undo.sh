# This host is no longer the server web2 (10.1.0.12), method direct, on eth0.
# Run as root with `sh -e`. Safe to run again.

# Remove the VIPs first.
ip addr del 10.1.0.150/32 dev lo 2> /dev/null || true
nft -f - << 'END' || true
table arp atm_arp
delete table arp atm_arp
END
! ip link show dev eth0 | grep -qw 'group 7411' || ip link set dev eth0 group default

# Restore the saved sysctls, skipping interfaces that no longer exist.
[ ! -e /run/atm-server.sysctl ] || { sysctl -q -e -p /run/atm-server.sysctl && rm /run/atm-server.sysctl; }
