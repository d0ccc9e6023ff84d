//! Constants and size calculations for the server role: device names, MTU, MSS and sysctl values.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Maximum number of VIPs on one server, including removed VIPs that still have connections. Each
/// VIP adds a line to the server agent's journal, which is always rewritten in full.
pub const VIPS_MAX: usize = 2 * conf::VIRTUAL_ADDRESSES_MAX;

/// Name of the device that delivers decapsulated packets, whether atmd or the kernel decapsulates
/// them.
pub const TUNNEL_DEVICE: &str = "atmtun0";

/// Name of the additional `sit` device that the kernel needs to decapsulate IPv6 in IPv4.
pub const TUNNEL_DEVICE_6IN4: &str = "atmtun1";

/// The local address of the kernel's IPv4 tunnel devices. The address is reserved (RFC 1112 §4) and
/// not assigned to any interface, so the devices receive only packets that are steered to it.
pub const TUNNEL_LOCAL: Ipv4Addr = Ipv4Addr::new(240, 65, 84, 77);

/// The `arp_ignore` values that suppress ARP replies for a VIP on `lo` (ip-sysctl.rst). Value 2 is
/// a stricter form of 1, and 8 suppresses all replies.
pub const ARP_IGNORE_SILENT: [i32; 3] = [1, 2, 8];

/// The `arp_ignore` value that hides only addresses with host scope, such as the VIPs that `atmd`
/// adds. The host keeps replying for all its other addresses.
pub const ARP_IGNORE_HOST_SCOPE: i32 = 3;

/// The `arp_ignore` value to set if the current one is unsuitable. The host then replies only for
/// addresses of the receiving interface.
pub const ARP_IGNORE: i32 = 1;

/// The minimum `arp_announce` value. ARP requests then use the best local address for the target,
/// and never a VIP on `lo`.
pub const ARP_ANNOUNCE: i32 = 2;

/// The packet mark bits that our nftables rules use to influence a route lookup, and restore right
/// afterwards. A policy rule needs both, because wg-quick's mark and the gate's contain one each.
pub const ROUTING_MARK: u32 = 0x30;

/// The packet mark bit of a tunnel packet that has passed one of our checks.
pub const FILTERED_MARK: u32 = 0x40;

/// The device group of a server's interface. The ARP filter applies only to that group, so a copy
/// in a saved ruleset does nothing once the role has ended or the host has rebooted.
pub const SERVER_GROUP: u32 = 7411;

/// The source port of an ATM's probes. It follows the ports of health checks, and is reserved with
/// them.
pub const PROBE_PORT: u16 = u16::MAX;

/// The tunnel device's addresses, each added only if there is a VIP of that IP version. If the
/// device has no address, dnsmasq closes TCP connections that arrive through it. The addresses'
/// scopes keep the kernel from using them as the source of packets to other hosts.
pub const TUNNEL_ADDRESSES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(127, 74, 11, 1)),
    IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0x7411)),
];

/// Sysctls for a tunnel device that receives IPv6. They disable generated link-local addresses
/// (`addr_gen_mode` 1), duplicate address detection and router solicitations, so the device sends
/// nothing (ip-sysctl.rst).
pub const TUNNEL_IPV6: [(&str, i32); 4] = [
    ("addr_gen_mode", 1),
    ("accept_dad", 0),
    ("accept_ra", 0),
    ("disable_ipv6", 0),
];

/// Size of the IP and TCP headers without options, which the MSS excludes (RFC 9293 §3.7.1, RFC
/// 8200 §8.3).
const HEADERS_V4: u32 = 40;
const HEADERS_V6: u32 = 60;
/// The smallest useful MSS, in bytes; smaller segments would be mostly headers. Every host accepts
/// an MSS of 536 (RFC 9293 §3.7.1), but a tunnel's MTU may be too small for such segments.
const MSS_MIN: u32 = 88;
/// Minimum MTUs for an IPv4 tunnel (RFC 791 §3.1) and for an IPv6 link (RFC 8200 §5). The kernel
/// disables IPv6 on an interface with a smaller MTU.
const MTU_MIN_V4: u32 = 576;
const MTU_MIN_V6: u32 = 1280;

/// The largest TCP segment sizes, in bytes, that fit through the tunnel.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Mss {
    pub v4: u32,
    /// The limit for IPv6, or `None` if the server has no IPv6 VIP.
    pub v6: Option<u32>,
}

/// Computes the MSS for a tunnel to `address` over a link with an MTU of `mtu` bytes. `ipv6` is
/// true if any VIP is IPv6.
///
/// # Errors
/// Returns the required MTU if `mtu` is too small.
pub fn mss(mtu: u32, address: IpAddr, ipv6: bool) -> Result<Mss, u32> {
    if ipv6 && mtu < MTU_MIN_V6 {
        return Err(MTU_MIN_V6);
    }
    let fitting = |headers| {
        let mss = mtu.checked_sub(overhead(address) + headers)?;
        // Cap the result at 16 bits, the width of the MSS option. Only `lo` has an MTU that large.
        (mss >= MSS_MIN).then_some(mss.min(u32::from(u16::MAX)))
    };
    Ok(Mss {
        v4: fitting(HEADERS_V4).ok_or(MTU_MIN_V4)?,
        v6: if ipv6 { fitting(HEADERS_V6) } else { None },
    })
}

/// Returns the MTU for the tunnel device: the link's MTU minus the outer header, but at least the
/// IPv6 minimum if `ipv6` is true. Rounding up is harmless, because the device only receives.
#[must_use]
pub fn tunnel_mtu(mtu: u32, address: IpAddr, ipv6: bool) -> u32 {
    let fitting = mtu.saturating_sub(overhead(address));
    if ipv6 {
        fitting.max(MTU_MIN_V6)
    } else {
        fitting
    }
}

/// Returns true if `vip` is an ordinary unicast address that a server can add to `lo`.
#[must_use]
pub fn can_be_vip(vip: IpAddr) -> bool {
    let special = vip.is_unspecified() || vip.is_loopback() || vip.is_multicast();
    let version = match vip {
        IpAddr::V4(vip) => !vip.is_broadcast(),
        // Reject IPv4-mapped addresses, because sockets treat them as IPv4.
        IpAddr::V6(vip) => vip.to_ipv4_mapped().is_none() && !vip.is_unicast_link_local(),
    };
    !special && version
}

/// Returns the size of the outer header in bytes (RFC 2003 §3, RFC 4213 §3.2, RFC 2473 §3), without
/// IPv6 extension headers.
fn overhead(address: IpAddr) -> u32 {
    match address {
        IpAddr::V4(_) => 20,
        IpAddr::V6(_) => 40,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn segments_fit_each_of_the_four_tunnels() {
        for (to, mtu, expected) in [
            ("10.1.0.11", 1500, (1440, Some(1420))),
            ("2001:db8::11", 1500, (1420, Some(1400))),
            ("10.1.0.11", 9000, (8940, Some(8920))),
            ("2001:db8::11", 1280, (1200, Some(1180))),
        ] {
            let mss = mss(mtu, address(to), true).unwrap();
            assert_eq!((mss.v4, mss.v6), expected, "{to} at {mtu}");
        }
        let only_v4 = mss(576, address("10.1.0.11"), false);
        assert_eq!(only_v4, Ok(Mss { v4: 516, v6: None }));
    }

    #[test]
    fn an_mtu_without_room_is_refused_with_the_one_that_is_needed() {
        assert_eq!(mss(100, address("10.1.0.11"), false), Err(576));
        assert_eq!(mss(1279, address("10.1.0.11"), true), Err(1280));
    }

    #[test]
    fn the_tunnel_device_keeps_ipv6_where_the_network_is_small() {
        for (to, ipv6, mtu, expected) in [
            ("10.1.0.11", false, 1500, 1480),
            ("10.1.0.11", false, 1280, 1260),
            ("2001:db8::11", true, 1500, 1460),
            ("2001:db8::11", true, 1300, 1280),
        ] {
            assert_eq!(tunnel_mtu(mtu, address(to), ipv6), expected);
        }
    }

    #[test]
    fn addresses_that_no_host_has_for_itself_are_no_vips() {
        for (vip, expected) in [
            ("10.1.0.100", true),
            ("255.255.255.255", false),
            ("224.0.0.1", false),
            ("127.0.0.1", false),
            ("0.0.0.0", false),
            ("2001:db8::100", true),
            ("fd00::1", true),
            ("fe80::1", false),
            ("::1", false),
            ("::", false),
            ("ff02::1", false),
            ("::ffff:10.1.0.100", false),
        ] {
            assert_eq!(can_be_vip(address(vip)), expected, "{vip}");
        }
    }
}
