# This host is no longer the server web1 (10.1.0.11), method tunnel, on eth1 with an MTU of 1500 bytes.
# Run as root with `sh -e`. Safe to run again.

# Remove the VIPs first.
ip addr del 10.1.0.100/32 dev lo 2> /dev/null || true
ip addr del 2001:db8::100/128 dev lo 2> /dev/null || true
nft -f - << 'END' || true
table arp atm_arp
delete table arp atm_arp
END
! ip link show dev eth1 | grep -qw 'group 7411' || ip link set dev eth1 group default

# Remove the tunnel.
ip link del atmtun0 2> /dev/null || true
ip link del atmtun1 2> /dev/null || true
nft -f - << 'END'
table inet atm_server
delete table inet atm_server
END

# Restore the saved sysctls, skipping interfaces that no longer exist.
[ ! -e /run/atm-server.sysctl ] || { sysctl -q -e -p /run/atm-server.sysctl && rm /run/atm-server.sysctl; }
