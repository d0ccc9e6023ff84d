# This host becomes the server web2 (10.1.0.12), method direct, on eth0.
# Run as root with `sh -e`. Safe to run again. `--undo` prints the undo script, which needs /run/atm-server.sysctl.
# Assign the VIPs to no interface other than lo, or the host will answer ARP for them.

# Save the original sysctls on the first run.
if [ ! -e /run/atm-server.sysctl ]; then
  {
    sysctl net/ipv4/conf/all/arp_ignore net/ipv4/conf/all/arp_announce net/ipv4/conf/eth0/arp_ignore net/ipv4/conf/eth0/arp_announce
  } > /run/atm-server.sysctl.new
  mv /run/atm-server.sysctl.new /run/atm-server.sysctl
fi

# Suppress ARP for the VIPs; the active ATM answers for them.
for dev in all eth0; do
  case $(sysctl -n net/ipv4/conf/$dev/arp_ignore) in 1|2|8) ;; *) sysctl -w net/ipv4/conf/$dev/arp_ignore=1 ;; esac
  [ $(sysctl -n net/ipv4/conf/$dev/arp_announce) -ge 2 ] || sysctl -w net/ipv4/conf/$dev/arp_announce=2
done
# Other programs may change these sysctls, so filter ARP too, if this host can.
! ip link show dev eth0 | grep -qw 'group default' || ip link set dev eth0 group 7411
nft -f - << 'END' || true
table arp atm_arp
delete table arp atm_arp
table arp atm_arp {
  set vips {
    type ipv4_addr
    elements = { 10.1.0.150 }
  }
  chain out {
    type filter hook output priority 0; policy accept;
    meta oifgroup != 7411 accept
    arp saddr ip @vips arp operation request arp saddr ip set 0.0.0.0 accept
    arp saddr ip @vips drop
  }
}
END

# Add the VIPs last.
ip link set lo up
ip addr replace 10.1.0.150/32 dev lo
