# This host becomes the server web1 (10.1.0.11), method tunnel, on eth1 with an MTU of 1500 bytes.
# Run as root with `sh -e`. Safe to run again. `--undo` prints the undo script, which needs /run/atm-server.sysctl.
# Assign the VIPs to no interface other than lo, or the host will answer ARP for them.

# Save the original sysctls on the first run.
if [ ! -e /run/atm-server.sysctl ]; then
  {
    sysctl net/ipv4/conf/all/arp_ignore net/ipv4/conf/all/arp_announce net/ipv4/conf/eth1/arp_ignore net/ipv4/conf/eth1/arp_announce net/ipv4/conf/all/rp_filter
    sysctl -a -r '^net\.ipv4\.conf\..*\.rp_filter$' 2> /dev/null
  } > /run/atm-server.sysctl.new
  mv /run/atm-server.sysctl.new /run/atm-server.sysctl
fi

# Suppress ARP for the VIPs; the active ATM answers for them.
for dev in all eth1; do
  case $(sysctl -n net/ipv4/conf/$dev/arp_ignore) in 1|2|8) ;; *) sysctl -w net/ipv4/conf/$dev/arp_ignore=1 ;; esac
  [ $(sysctl -n net/ipv4/conf/$dev/arp_announce) -ge 2 ] || sysctl -w net/ipv4/conf/$dev/arp_announce=2
done
# Other programs may change these sysctls, so filter ARP too, if this host can.
! ip link show dev eth1 | grep -qw 'group default' || ip link set dev eth1 group 7411
nft -f - << 'END' || true
table arp atm_arp
delete table arp atm_arp
table arp atm_arp {
  set vips {
    type ipv4_addr
    elements = { 10.1.0.100 }
  }
  chain out {
    type filter hook output priority 0; policy accept;
    meta oifgroup != 7411 accept
    arp saddr ip @vips arp operation request arp saddr ip set 0.0.0.0 accept
    arp saddr ip @vips drop
  }
}
END

# Move reverse path filtering from `all` to each interface, so that the tunnel is exempt.
strict=$(sysctl -n net/ipv4/conf/all/rp_filter)
for filter in /proc/sys/net/ipv4/conf/*/rp_filter; do
  case $filter in */atmtun[01]/*) continue ;; esac
  [ $(cat $filter) -ge $strict ] || echo $strict > $filter
done
sysctl -w net/ipv4/conf/all/rp_filter=0

# The kernel decapsulates tunnel packets.
# The chain `steer` passes only ours to this address, so other tunnels keep working.
ip link show dev atmtun0 > /dev/null 2>&1 || ip link add atmtun0 type ipip local 240.65.84.77
ip link set atmtun0 mtu 1480
sysctl -w net/ipv4/conf/atmtun0/rp_filter=0
sysctl -w net/ipv6/conf/atmtun0/addr_gen_mode=1
sysctl -w net/ipv6/conf/atmtun0/accept_dad=0
sysctl -w net/ipv6/conf/atmtun0/accept_ra=0
sysctl -w net/ipv6/conf/atmtun0/disable_ipv6=0
ip addr replace 127.74.11.1 dev atmtun0
ip addr replace fe80::7411 dev atmtun0
ip link show dev atmtun1 > /dev/null 2>&1 || ip link add atmtun1 type sit local 240.65.84.77
ip link set atmtun1 mtu 1480
sysctl -w net/ipv4/conf/atmtun1/rp_filter=0
sysctl -w net/ipv6/conf/atmtun1/addr_gen_mode=1
sysctl -w net/ipv6/conf/atmtun1/accept_dad=0
sysctl -w net/ipv6/conf/atmtun1/accept_ra=0
sysctl -w net/ipv6/conf/atmtun1/disable_ipv6=0
ip addr replace 127.74.11.1 dev atmtun1
ip addr replace fe80::7411 dev atmtun1

# Clamp the MSS to fit the tunnel, and accept tunnel packets from ATMs to services only.
nft -f - << 'END'
table inet atm_server
delete table inet atm_server
table inet atm_server {
  set vips {
    type ipv4_addr
    elements = { 10.1.0.100 }
  }
  set vips6 {
    type ipv6_addr
    elements = { 2001:db8::100 }
  }
  chain clamp {
    type filter hook postrouting priority 110; policy accept;
    ip saddr @vips tcp flags & syn == syn tcp option maxseg size > 1440 tcp option maxseg size set 1440
    ip6 saddr @vips6 tcp flags & syn == syn tcp option maxseg size > 1420 tcp option maxseg size set 1420
  }
  set atms {
    type ipv4_addr
    elements = { 10.1.0.1, 10.1.0.2 }
  }
  counter inner_destination { }
  counter outer_source { }
  chain steer {
    type filter hook input priority 1000000; policy accept;
    ip protocol 4 @th,128,32 { 0x0a010064 } ip saddr @atms ip daddr set 240.65.84.77 accept
    ip protocol 4 @th,128,32 { 0x0a010064 } counter name outer_source
    ip protocol 41 @th,192,128 { 0x20010db8000000000000000000000100 } ip saddr @atms ip daddr set 240.65.84.77 accept
    ip protocol 41 @th,192,128 { 0x20010db8000000000000000000000100 } counter name outer_source
  }
  chain tunnel {
    type filter hook prerouting priority raw; policy accept;
    iifname { "atmtun0", "atmtun1" } ip daddr != @vips counter name inner_destination drop
    iifname { "atmtun0", "atmtun1" } ip6 daddr != @vips6 counter name inner_destination drop
  }
  counter inner_port { }
  chain ports {
    type filter hook prerouting priority raw + 1; policy accept;
    iifname != { "atmtun0", "atmtun1" } accept
    tcp dport { 80 } accept
    ip frag-off & 0x1fff != 0 accept
    frag frag-off != 0 accept
    icmp type { destination-unreachable, time-exceeded, parameter-problem } accept
    icmpv6 type < 128 accept
    counter name inner_port drop
  }
  chain reroute {
    type route hook output priority -1000; policy accept;
    oifname "atmtun0" ip protocol udp ip daddr != 224.0.0.0/3 meta mark set meta mark ^ 0x30 accept
  }
  chain reroute_again {
    type route hook output priority -999; policy accept;
    oifname "atmtun0" ip protocol udp ip daddr != 224.0.0.0/3 meta mark set meta mark ^ 0x30 accept
  }
}
END
ip link set atmtun0 up
ip link set atmtun1 up

# Add the VIPs last.
ip link set lo up
ip addr replace 10.1.0.100/32 dev lo
ip addr replace 2001:db8::100/128 dev lo nodad preferred_lft 0
