//! The netlink client, which reads and changes this host's links, addresses and routes
//! (rtnetlink(7)). Every request blocks, and applies to the calling thread's network namespace.
//!
//! A read normally dumps all objects of one kind. Only this module makes such requests.

mod change;
pub(crate) mod floating;
mod guests;
mod hairpin_routes;
mod message;
mod mixed_rules;
mod policy;
pub mod reserved_ports;
mod salvage;
pub(crate) mod screen_routes;
mod table;
pub(crate) mod tc;
mod tunnel_rule;

use std::collections::BTreeSet;
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::Duration;

use conf::MAIN_TABLE;
use dataplane_core::MacAddr;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkBuffer, NetlinkMessage,
    NetlinkPayload,
};
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use rtnetlink::packet_route::link::{
    InfoBond, InfoData, LinkAttribute, LinkFlags, LinkInfo, LinkLayerType, LinkMessage,
};
use rtnetlink::packet_route::neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourMessage};
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteType};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::sys::Socket;
use rtnetlink::sys::protocols::NETLINK_ROUTE;
use rustix::io::retry_on_intr;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{RecvFlags, SendFlags, connect, recv, send};
use tracing::debug;

pub use change::{
    KernelTunnel, add_vip, change_group, ensure_address, ensure_tunnel, remove_link, remove_vip,
    set_down, set_mtu, set_up,
};
pub(crate) use change::{add_private_network, ensure_local_route};
pub use hairpin_routes::{HairpinRoutes, WrittenRoutes};
pub use table::RouteTable;
use table::{ROUTES_MAX, TableFull};
pub use tunnel_rule::keep_tunnel_rule;

/// The receive buffer size: twice the kernel's largest datagram (`max_recvmsg_len` in
/// net/netlink/af_netlink.c).
const RESPONSE_MAX: usize = 65_536;
/// The timeout for a netlink response. The kernel responds immediately, so this only guards against
/// hanging forever.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of attempts at a netlink dump that concurrent changes keep interrupting.
const TRIES_MAX: usize = 3;

/// The links of this host, and their addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Network {
    /// The links, in order of creation.
    pub links: Vec<Link>,
    /// The addresses. Each link's addresses are in the order in which they were added.
    pub addresses: Vec<Address>,
    /// The floating addresses that an `atmd` has added. They are not in `addresses`, because they
    /// are not the host's own.
    pub floating: Vec<Address>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    /// The kernel's interface index.
    pub index: u32,
    pub name: String,
    /// The MAC address, or `None` if this is not an Ethernet interface.
    pub mac: Option<MacAddr>,
    /// The largest IP packet, in bytes.
    pub mtu: u32,
    /// The link is administratively up. It may still lack a carrier.
    pub up: bool,
    /// The link is up and has a carrier, so it can carry packets.
    pub running: bool,
    /// The link uses ARP and NDP. The loopback interface, dummy devices and IP tunnels do not.
    pub has_arp: bool,
    /// The index of the active member, if this is a bond in active-backup mode.
    pub carried_by: Option<u32>,
}

/// An address of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Address {
    /// The link's index.
    pub link: u32,
    pub address: IpAddr,
    pub prefix_len: u8,
    /// Flags such as tentative or deprecated.
    pub flags: AddressHeaderFlags,
}

/// The properties of an interface that may change while the engine uses it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkState {
    /// The MAC address, or `None` if it is unknown.
    pub mac: Option<MacAddr>,
    /// The largest IP packet, in bytes.
    pub mtu: u32,
    pub ours6: Addresses6,
}

/// The IPv6 addresses an interface sends from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Addresses6 {
    /// A global or unique local address (RFC 4193), used as the source of tunnels over IPv6.
    pub address: Option<Ipv6Addr>,
    /// The source address of neighbour solicitations.
    pub link_local: Option<Ipv6Addr>,
}

impl Network {
    /// Reads the current links and addresses from the kernel.
    pub fn read() -> io::Result<Self> {
        let addresses = RouteNetlinkMessage::GetAddress(AddressMessage::default());
        let links = links()?;
        let [addresses, floating] = dump(addresses, |found: &mut [Vec<Address>; 2], message| {
            if let RouteNetlinkMessage::NewAddress(message) = message {
                let is_floating = floating::is_floating(&message);
                found[usize::from(is_floating)].extend(Address::from_message(&message));
            }
            Ok(())
        })?;
        Ok(Self {
            links,
            addresses,
            floating,
        })
    }

    pub fn link(&self, name: &str) -> Option<&Link> {
        self.links.iter().find(|link| link.name == name)
    }

    /// Returns the addresses of the link with this index.
    pub fn addresses_of(&self, link: u32) -> impl Iterator<Item = &Address> + Clone {
        let all = self.addresses.iter();
        all.filter(move |found| found.link == link)
    }

    /// Returns all addresses of this host except loopback addresses, sorted.
    pub fn own(&self) -> Vec<IpAddr> {
        let all = self.addresses.iter().map(|found| found.address);
        let mut own: Vec<IpAddr> = all.filter(|address| !address.is_loopback()).collect();
        own.sort_unstable();
        own.dedup();
        own
    }

    /// Returns true if the link with this name has `address`.
    pub fn has_address(&self, name: &str, address: Ipv4Addr) -> bool {
        let mut addresses = self
            .link(name)
            .into_iter()
            .flat_map(|it| self.addresses_of(it.index));
        addresses.any(|found| found.address == address)
    }

    /// Chooses a link's IPv6 source addresses. `preferred` is used if the link has it. Otherwise
    /// the choice is deterministic: permanent addresses rank above those with a lifetime, then
    /// global above unique local addresses, then lower above higher ones. Temporary and deprecated
    /// addresses are skipped, as are those that failed duplicate address detection.
    pub fn addresses6(&self, link: &Link, preferred: Option<Ipv6Addr>) -> Addresses6 {
        let usable: Vec<(Ipv6Addr, AddressHeaderFlags)> = self
            .addresses_of(link.index)
            .filter(|found| found.is_usable())
            .filter_map(|found| match found.address {
                IpAddr::V6(address) => Some((address, found.flags)),
                IpAddr::V4(_) => None,
            })
            .collect();
        // A preferred address is accepted even if it is deprecated.
        let named = usable
            .iter()
            .map(|(address, _)| *address)
            .find(|address| Some(*address) == preferred && is_global(*address));
        let fleeting = AddressHeaderFlags::Secondary | AddressHeaderFlags::Deprecated;
        let best = |fit: fn(Ipv6Addr) -> bool| {
            let lasting = usable
                .iter()
                .filter(|(_, flags)| !flags.intersects(fleeting));
            let ranked = lasting.map(|&(address, flags)| {
                let permanent = flags.contains(AddressHeaderFlags::Permanent);
                (!permanent, address.is_unique_local(), address)
            });
            ranked
                .filter(|(.., address)| fit(*address))
                .min()
                .map(|(.., address)| address)
        };
        Addresses6 {
            address: named.or_else(|| best(is_global)),
            link_local: best(|address| address.is_unicast_link_local()),
        }
    }
}

/// Reads the routes and policy rules for the links with these indexes. A full table takes about 100
/// ms. With `only_to`, it keeps only the connected networks, the default routes and the routes to
/// those addresses. That is the fallback for hosts with too many routes.
///
/// Fails with [`io::ErrorKind::QuotaExceeded`] if there are more than 65,536 prefixes.
pub fn routes(ifaces: &[u32], only_to: Option<&BTreeSet<IpAddr>>) -> io::Result<RouteTable> {
    let mut main = read_table(MAIN_TABLE, ifaces, only_to)?;
    main.rules = policy::rules(|table| read_table(table, ifaces, only_to))?;
    Ok(main)
}

fn read_table(
    table: u32,
    ifaces: &[u32],
    only_to: Option<&BTreeSet<IpAddr>>,
) -> io::Result<RouteTable> {
    dump(routes_in(table), |routes: &mut RouteTable, message| {
        let RouteNetlinkMessage::NewRoute(message) = message else {
            return Ok(());
        };
        let route = message::route(&message, table, ifaces);
        if let Some(route) = route.filter(|it| it.prefix_len == 0) {
            for router in message::routers(&message, ifaces) {
                routes.add_default_router(&route, router);
            }
        }
        match route.filter(|route| only_to.is_none_or(|it| route.is_needed_for(it))) {
            None => Ok(()),
            Some(route) => routes.add(route).map_err(|TableFull| {
                let what = format!("the interfaces have more than {ROUTES_MAX} routes");
                io::Error::new(io::ErrorKind::QuotaExceeded, what)
            }),
        }
    })
}

/// Returns the routers of the IPv4 or IPv6 default route with the lowest metric.
pub fn default_routers(v6: bool) -> io::Result<Vec<IpAddr>> {
    let routes = dump(routes_in(MAIN_TABLE), |routes: &mut Vec<_>, message| {
        if let RouteNetlinkMessage::NewRoute(message) = message
            && message.header.address_family == family(v6)
        {
            routes.extend(message::default_route(&message));
        }
        Ok(())
    })?;
    let best = routes.into_iter().min_by_key(|(metric, _)| *metric);
    Ok(best.map_or_else(Vec::new, |(_, routers)| routers))
}

/// Returns the source address that the kernel would use to reach `to`. Nothing is sent.
pub fn source_towards(to: IpAddr) -> io::Result<IpAddr> {
    /// The port is arbitrary, because no packet is sent.
    const DISCARD: u16 = 9;
    let any: IpAddr = match to {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((to, DISCARD))?;
    Ok(socket.local_addr()?.ip())
}

/// Reads the current links from the kernel, in order of creation.
pub fn links() -> io::Result<Vec<Link>> {
    let request = RouteNetlinkMessage::GetLink(LinkMessage::default());
    dump(request, |links: &mut Vec<_>, message| {
        if let RouteNetlinkMessage::NewLink(message) = message {
            links.push(Link::from(message));
        }
        Ok(())
    })
}

/// Builds a request for the routes of one table, or of all tables if `table` is 0. A full dump can
/// be large, because the `local` and hairpin tables have a route for each VIP.
fn routes_in(table: u32) -> RouteNetlinkMessage {
    let mut request = RouteMessage::default();
    request.attributes.push(RouteAttribute::Table(table));
    RouteNetlinkMessage::GetRoute(request)
}

/// Requests all objects of one kind, and folds them into a `T` with `take`.
fn dump<T: Default>(
    request: RouteNetlinkMessage,
    take: impl Fn(&mut T, RouteNetlinkMessage) -> io::Result<()>,
) -> io::Result<T> {
    let is_for_routes = matches!(request, RouteNetlinkMessage::GetRoute(_));
    let mut tries = 0;
    loop {
        let read = read_dump(&send_request(request.clone(), NLM_F_DUMP)?, &take);
        let (found, consistent) = match read {
            // A routing table exists only once it has had a route.
            Err(error) if is_for_routes && error.kind() == io::ErrorKind::NotFound => {
                return Ok(T::default());
            }
            read => read?,
        };
        tries += 1;
        // An inconsistent last attempt is acceptable, because the kernel's change notification will
        // trigger another dump.
        if consistent || tries == TRIES_MAX {
            return Ok(found);
        }
    }
}

/// Sends a change request with these extra `flags`, and waits for its acknowledgement.
fn apply(change: RouteNetlinkMessage, flags: u16) -> io::Result<()> {
    let NetlinkPayload::Error(response) = exchange(change, NLM_F_ACK | flags)? else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    // An error message without a code is an acknowledgement.
    match response.code {
        None => Ok(()),
        Some(_) => Err(response.to_io()),
    }
}

/// Sends a request that has a single response, and returns that response.
fn exchange(
    request: RouteNetlinkMessage,
    flags: u16,
) -> io::Result<NetlinkPayload<RouteNetlinkMessage>> {
    let socket = send_request(request, flags)?;
    let mut datagram = vec![0; RESPONSE_MAX];
    let (length, _) = retry_on_intr(|| recv(&socket, &mut datagram[..], RecvFlags::empty()))?;
    let response = NetlinkMessage::deserialize(&datagram[..length]).map_err(io::Error::other)?;
    Ok(response.payload)
}

/// Returns whether the kernel delivers packets for an address to this host. For IPv6, it installs
/// the local route a few milliseconds after it acknowledges a new address.
pub fn is_local(address: IpAddr) -> bool {
    let route = match address {
        IpAddr::V4(v4) => RouteMessageBuilder::<Ipv4Addr>::new()
            .destination_prefix(v4, 32)
            .build(),
        IpAddr::V6(v6) => RouteMessageBuilder::<Ipv6Addr>::new()
            .destination_prefix(v6, 128)
            .build(),
    };
    // The kernel responds with an error if there is no route at all.
    matches!(
        exchange(RouteNetlinkMessage::GetRoute(route), 0),
        Ok(NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewRoute(route)))
            if route.header.kind == RouteType::Local
    )
}

/// Returns the MAC addresses in the kernel's neighbour table for a link.
pub(crate) fn neighbours(link: u32) -> io::Result<HashMap<IpAddr, MacAddr>> {
    let request = RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default());
    dump(request, |found: &mut HashMap<_, _>, message| {
        if let RouteNetlinkMessage::NewNeighbour(message) = message
            && message.header.ifindex == link
        {
            let (mut address, mut mac) = (None, None);
            for attribute in message.attributes {
                if let NeighbourAttribute::Destination(NeighbourAddress::Inet(v4)) = attribute {
                    address = Some(IpAddr::V4(v4));
                } else if let NeighbourAttribute::Destination(NeighbourAddress::Inet6(v6)) =
                    attribute
                {
                    address = Some(IpAddr::V6(v6));
                } else if let NeighbourAttribute::LinkLayerAddress(bytes) = attribute {
                    mac = bytes.try_into().ok().map(MacAddr);
                }
            }
            found.extend(address.zip(mac));
        }
        Ok(())
    })
}

fn family(ipv6: bool) -> AddressFamily {
    if ipv6 {
        AddressFamily::Inet6
    } else {
        AddressFamily::Inet
    }
}

/// Sends a request on a new socket, and returns that socket for reading the response.
fn send_request(request: RouteNetlinkMessage, flags: u16) -> io::Result<Socket> {
    let socket = Socket::new(NETLINK_ROUTE)?;
    if flags == NLM_F_DUMP && matches!(request, RouteNetlinkMessage::GetRoute(_)) {
        // Without strict checking, the kernel ignores the requested table ID and dumps all tables.
        let _callers_filter_too = socket.set_netlink_get_strict_chk(true);
    }
    let mut request = NetlinkMessage::from(request);
    request.header.flags = NLM_F_REQUEST | flags;
    request.finalize();
    let mut bytes = vec![0; request.buffer_len()];
    request.serialize(&mut bytes);
    // Only the kernel has port 0, so no other process can send to this socket.
    connect(&socket, &SocketAddrNetlink::new(0, 0))?;
    set_socket_timeout(&socket, Timeout::Recv, Some(RESPONSE_TIMEOUT))?;
    send(&socket, &bytes, SendFlags::empty())?;
    Ok(socket)
}

/// Reads the response to a dump request. The returned flag is `false` if the data changed during
/// the dump, in which case entries may be missing (`NLM_F_DUMP_INTR`).
fn read_dump<T: Default>(
    socket: &Socket,
    take: impl Fn(&mut T, RouteNetlinkMessage) -> io::Result<()>,
) -> io::Result<(T, bool)> {
    let mut found = T::default();
    let mut consistent = true;
    let mut datagram = vec![0; RESPONSE_MAX];
    loop {
        let (length, _) = retry_on_intr(|| recv(socket, &mut datagram[..], RecvFlags::empty()))?;
        let mut rest = &datagram[..length];
        while !rest.is_empty() {
            let length = NetlinkBuffer::new_checked(rest).map_err(io::Error::other)?;
            // Messages are padded to a multiple of four bytes.
            let length = (length.length() as usize).next_multiple_of(4);
            let (message, after) = rest.split_at(length.min(rest.len()));
            rest = after;
            let message = match salvage::deserialize(message) {
                Ok(message) => message,
                Err(error) => {
                    // Skip a message that cannot be parsed, so that the remaining messages are
                    // still read.
                    debug!(%error, "cannot parse a netlink message");
                    continue;
                }
            };
            consistent &= message.header.flags & NLM_F_DUMP_INTR == 0;
            if let NetlinkPayload::InnerMessage(message) = message.payload {
                take(&mut found, message)?;
            } else if let NetlinkPayload::Done(done) = message.payload {
                // A dump that fails after its start ends like any other, but with a negative errno.
                return match done.code {
                    0.. => Ok((found, consistent)),
                    code => Err(io::Error::from_raw_os_error(code.saturating_neg())),
                };
            } else if let NetlinkPayload::Error(error) = message.payload {
                return Err(error.to_io());
            }
        }
    }
}

impl From<LinkMessage> for Link {
    fn from(message: LinkMessage) -> Self {
        let header = message.header;
        let mut link = Self {
            index: header.index,
            name: String::new(),
            mac: None,
            mtu: 0,
            up: header.flags.contains(LinkFlags::Up),
            running: header.flags.contains(LinkFlags::Up | LinkFlags::Running),
            has_arp: !header
                .flags
                .intersects(LinkFlags::Noarp | LinkFlags::Loopback),
            carried_by: None,
        };
        for attribute in message.attributes {
            if let LinkAttribute::IfName(name) = attribute {
                link.name = name;
            } else if let LinkAttribute::Mtu(mtu) = attribute {
                link.mtu = mtu;
            } else if let LinkAttribute::LinkInfo(link_info) = &attribute {
                link.carried_by = link_info.iter().find_map(carried_by);
            } else if let LinkAttribute::Address(mac) = attribute
                && header.link_layer_type == LinkLayerType::Ether
            {
                link.mac = mac.try_into().ok().map(MacAddr);
            }
        }
        link
    }
}

fn carried_by(link_info: &LinkInfo) -> Option<u32> {
    let LinkInfo::Data(InfoData::Bond(bond)) = link_info else {
        return None;
    };
    bond.iter().find_map(|info| {
        if let InfoBond::ActivePort(member) = info {
            Some(*member)
        } else {
            None
        }
    })
}

impl Address {
    fn from_message(message: &AddressMessage) -> Option<Self> {
        // If the `Local` attribute is present, `Address` holds the peer's address. An IPv6 address
        // without a peer has only the `Address` attribute.
        let (mut local, mut any) = (None, None);
        for attribute in &message.attributes {
            if let AddressAttribute::Local(address) = attribute {
                local = Some(*address);
            } else if let AddressAttribute::Address(address) = attribute {
                any = Some(*address);
            }
        }
        Some(Self {
            link: message.header.index,
            address: local.or(any)?,
            prefix_len: message.header.prefix_len,
            flags: message.header.flags,
        })
    }

    /// Returns whether `other` is on this address's network.
    pub(crate) fn is_near(&self, other: IpAddr) -> bool {
        let network = table::masked(self.address, self.prefix_len);
        network.is_some() && network == table::masked(other, self.prefix_len)
    }

    /// Returns whether the kernel would send from this address. It must have passed duplicate
    /// address detection (RFC 4862 §5.4), or be optimistic (RFC 4429).
    fn is_usable(&self) -> bool {
        let is = |flags| self.flags.contains(flags);
        !is(AddressHeaderFlags::Dadfailed)
            && (!is(AddressHeaderFlags::Tentative) || is(AddressHeaderFlags::Optimistic))
    }
}

/// Returns whether packets from this address may leave the link.
const fn is_global(address: Ipv6Addr) -> bool {
    !(address.is_unicast_link_local()
        || address.is_multicast()
        || address.is_loopback()
        || address.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds an address with flags as numbered in linux/if_addr.h.
    fn found(link: u32, address: &str, flags: u8) -> Address {
        Address {
            link,
            address: address.parse().unwrap(),
            prefix_len: 64,
            flags: AddressHeaderFlags::from_bits_retain(flags),
        }
    }

    fn chosen(network: &Network, link: u32, preferred: Option<&str>) -> [Option<String>; 2] {
        let link = Link {
            index: link,
            name: String::new(),
            mac: None,
            mtu: 1500,
            up: true,
            running: true,
            has_arp: true,
            carried_by: None,
        };
        let preferred = preferred.map(|address| address.parse().unwrap());
        let chosen = network.addresses6(&link, preferred);
        [chosen.address, chosen.link_local].map(|address| address.map(|it| it.to_string()))
    }

    #[test]
    fn the_ipv6_addresses_that_an_interface_sends_from_are_chosen() {
        let mut network = Network {
            links: Vec::new(),
            floating: Vec::new(),
            addresses: vec![
                found(2, "10.0.0.1", 0x80),
                found(2, "fe80::aa", 0x80),
                found(2, "2001:db8::20", 0x80),
                found(2, "2001:db8::10", 0x00),
                found(2, "2001:db8::5", 0x01),
                found(2, "2001:db8::4", 0x20),
                found(2, "2001:db8::3", 0xc0),
                found(2, "2001:db8::2", 0x88),
                found(2, "fd00::1", 0x80),
                found(3, "fe80::bb", 0xc0),
                found(3, "2001:db8::99", 0x44),
            ],
        };
        let some = |address: &str| Some(address.to_owned());
        for (preferred, address) in [
            (None, "2001:db8::20"),
            (Some("fd00::1"), "fd00::1"),
            (Some("2001:db8::4"), "2001:db8::4"),   // deprecated
            (Some("2001:db8::3"), "2001:db8::20"),  // tentative
            (Some("2001:db8::99"), "2001:db8::20"), // on another interface
            (Some("fe80::aa"), "2001:db8::20"),
        ] {
            let expected = [some(address), some("fe80::aa")];
            assert_eq!(chosen(&network, 2, preferred), expected, "{preferred:?}");
        }
        // An optimistic address is usable, but a tentative one is not.
        assert_eq!(chosen(&network, 3, None), [some("2001:db8::99"), None]);
        // The order of preference is permanent global, permanent unique local, then addresses with
        // a lifetime. Temporary, deprecated, tentative and duplicate addresses are never chosen.
        for (gone, next) in [
            ("2001:db8::20", some("fd00::1")),
            ("fd00::1", some("2001:db8::10")),
            ("2001:db8::10", None),
        ] {
            let gone: IpAddr = gone.parse().unwrap();
            network.addresses.retain(|found| found.address != gone);
            assert_eq!(chosen(&network, 2, None)[0], next);
        }
    }

    #[test]
    fn the_host_network_can_be_read() {
        // The host's network is unknown, so only check that it can be read and that no route leads
        // out through the loopback interface.
        let network = Network::read().unwrap();
        let lo = network.link("lo").unwrap();
        assert_eq!((lo.mac, network.link("no-such-if")), (None, None));
        assert!(!network.own().iter().any(IpAddr::is_loopback));
        let routes = routes(&[lo.index], None).unwrap();
        assert_eq!(routes.next_hop("203.0.113.1".parse().unwrap()), None);
        default_routers(false).unwrap();
    }

    #[test]
    fn a_failed_dump_is_an_error() {
        // The kernel finds the prefix length invalid only after it has begun the dump.
        let mut request = RouteMessage::default();
        request.header.address_family = AddressFamily::Inet;
        request.header.destination_prefix_length = 8;
        let dumped = dump(RouteNetlinkMessage::GetRoute(request), |(), _| Ok(()));
        let error = dumped.map(|(): ()| ()).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EINVAL));
    }

    #[test]
    fn the_kernel_sends_only_the_routes_of_the_requested_table() {
        let has_routes = |table| {
            let found = dump(routes_in(table), |found: &mut bool, _| {
                *found = true;
                Ok(())
            });
            found.unwrap()
        };
        let tables = [0, hairpin_routes::LOCAL_TABLE, 7_654_321];
        assert_eq!(tables.map(has_routes), [true, true, false]);
    }
}
