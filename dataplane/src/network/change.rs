//! Changes links and addresses. Each function needs CAP_NET_ADMIN, and blocks until the kernel has
//! made the change.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;
use std::{io, thread};

use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use rtnetlink::packet_route::RouteNetlinkMessage::{
    DelAddress, DelLink, GetLink, NewAddress, NewLink, NewRoute, SetLink,
};
use rtnetlink::packet_route::address::{
    AddressAttribute, AddressHeaderFlags, AddressMessage, AddressScope, CacheInfo,
};
use rtnetlink::packet_route::link::{Ip6TunnelFlags, LinkAttribute, LinkLayerType, LinkMessage};
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use rtnetlink::{LinkIp6Tnl, LinkIpIp, LinkSit, LinkUnspec};

use super::hairpin_routes::{LOCAL_TABLE, route_address};
use super::{apply, dump, family, links};

const CREATE: u16 = NLM_F_CREATE | NLM_F_EXCL;

/// A kernel device that decapsulates packets sent to one address of this host.
#[derive(Clone, Copy, Debug)]
pub enum KernelTunnel {
    /// IPv4 in IPv4.
    Ipip(Ipv4Addr),
    /// IPv6 in IPv4.
    Sit(Ipv4Addr),
    /// IPv4 or IPv6 in IPv6.
    Ip6tnl(Ipv6Addr),
}

fn add_address(link: &str, address: IpAddr, prefix_len: u8) -> io::Result<()> {
    let link = links()?.into_iter().find(|it| it.name == link);
    let link = link.ok_or(io::ErrorKind::NotFound)?;
    apply(
        NewAddress(address_message(link.index, address, prefix_len)),
        CREATE,
    )
}

/// Adds a /32 or /128 address to a link, unless it is already present.
pub fn ensure_address(link: &str, address: IpAddr) -> io::Result<()> {
    let prefix_len = if address.is_ipv4() { 32 } else { 128 };
    unless(libc::EEXIST, add_address(link, address, prefix_len)).map(drop)
}

/// Routes a network to a link that is up, with `source` as this host's address there.
///
/// Calico, Cilium and Tailscale take any global address of a link for the host's own. So an IPv4
/// `source` only gets a local route, and an IPv6 one must be link-local. The routes are in the
/// table `local`, which precedes a VPN's default route, and they disappear with the link.
pub(crate) fn add_private_network(
    link: &str,
    (network, prefix_len): (IpAddr, u8),
    source: IpAddr,
) -> io::Result<()> {
    let link = links()?.into_iter().find(|it| it.name == link);
    let link = link.ok_or(io::ErrorKind::NotFound)?.index;
    if source.is_ipv4() {
        ensure_local_route(link, source)?;
    } else {
        let mut address = address_message(link, source, 128);
        address.header.flags |= AddressHeaderFlags::Nodad;
        apply(NewAddress(address), CREATE)?;
    }
    // The kernel rejects a new IPv6 address as a source for some milliseconds.
    for _ in 0..1000 {
        let kind = (RouteType::Unicast, RouteScope::Link);
        let added = add_route(link, (network, prefix_len), kind, source);
        if unless(libc::EINVAL, added)? {
            return Ok(());
        }
        thread::sleep(Duration::from_millis(2));
    }
    Err(io::ErrorKind::TimedOut.into())
}

/// Makes the kernel accept packets for an IPv4 address that no link has, while this link exists.
pub(crate) fn ensure_local_route(link: u32, address: IpAddr) -> io::Result<()> {
    let kind = (RouteType::Local, RouteScope::Host);
    unless(libc::EEXIST, add_route(link, (address, 32), kind, address)).map(drop)
}

/// Adds a route to the table `local`.
fn add_route(
    link: u32,
    (to, prefix_len): (IpAddr, u8),
    (kind, scope): (RouteType, RouteScope),
    source: IpAddr,
) -> io::Result<()> {
    let mut route = RouteMessage::default();
    let header = &mut route.header;
    (header.address_family, header.destination_prefix_length) = (family(to.is_ipv6()), prefix_len);
    (header.protocol, header.kind, header.scope) = (RouteProtocol::Kernel, kind, scope);
    route.attributes = vec![
        RouteAttribute::Table(LOCAL_TABLE),
        RouteAttribute::Destination(route_address(to)),
        RouteAttribute::Oif(link),
        RouteAttribute::PrefSource(route_address(source)),
    ];
    apply(NewRoute(route), CREATE)
}

/// Moves the links that `is_meant` selects by name from one device group to another.
pub fn change_group(is_meant: impl Fn(&str) -> bool, from: u32, to: u32) -> io::Result<bool> {
    let request = GetLink(LinkMessage::default());
    let found = dump(request, |found: &mut Vec<u32>, message| {
        let has_name = |it: &_| matches!(it, LinkAttribute::IfName(name) if is_meant(name));
        if let NewLink(link) = message
            && link.attributes.contains(&LinkAttribute::Group(from))
            && link.attributes.iter().any(has_name)
        {
            found.push(link.header.index);
        }
        Ok(())
    })?;
    for index in &found {
        let mut link = LinkMessage::default();
        link.header.index = *index;
        link.attributes.push(LinkAttribute::Group(to));
        unless(libc::ENODEV, apply(SetLink(link), 0))?;
    }
    Ok(!found.is_empty())
}

/// Adds a VIP to the link with this index. Returns `false` if it was already present.
///
/// An IPv4 VIP has host scope, so `arp_ignore=3` hides it and it is never chosen as a source. An
/// IPv6 VIP skips duplicate address detection, because the ATM owns it. It is added as deprecated
/// (RFC 4862 section 5.5.4), so the host does not use it for outgoing connections.
pub fn add_vip(link: u32, vip: IpAddr) -> io::Result<bool> {
    let mut message = vip_message(link, vip);
    if vip.is_ipv6() {
        message.header.flags |= AddressHeaderFlags::Nodad;
        let mut lifetime = CacheInfo::default();
        // A lifetime of `u32::MAX` means that the address never expires.
        lifetime.ifa_valid = u32::MAX;
        message
            .attributes
            .push(AddressAttribute::CacheInfo(lifetime));
    } else {
        message.header.scope = AddressScope::Host;
    }
    unless(libc::EEXIST, apply(NewAddress(message), CREATE))
}

/// Removes a VIP from the link with this index. Returns `false` if it was not there.
pub fn remove_vip(link: u32, vip: IpAddr) -> io::Result<bool> {
    unless(
        libc::EADDRNOTAVAIL,
        apply(DelAddress(vip_message(link, vip)), 0),
    )
}

/// Creates a tunnel device unless it exists, in place of any other link with that name. Returns
/// `false` if the kernel does not support this kind.
pub fn ensure_tunnel(name: &str, kind: KernelTunnel) -> io::Result<bool> {
    if has_tunnel(name, kind)? {
        return Ok(true);
    }
    remove_link(name)?;
    let message = match kind {
        KernelTunnel::Ipip(local) => LinkIpIp::new(name).local(local).build(),
        KernelTunnel::Sit(local) => LinkSit::new(name).local(local).build(),
        // Accept packets from a local address, because this host may also be the active ATM.
        KernelTunnel::Ip6tnl(local) => LinkIp6Tnl::new(name)
            .local(local)
            .set_flag(Ip6TunnelFlags::AllowLocalRemote, true)
            .build(),
    };
    unless(libc::EOPNOTSUPP, apply(NewLink(message), CREATE))
}

fn has_tunnel(name: &str, kind: KernelTunnel) -> io::Result<bool> {
    // The link-layer address of a tunnel is its local endpoint.
    let (layer, local) = match kind {
        KernelTunnel::Ipip(local) => (LinkLayerType::Tunnel, local.octets().to_vec()),
        KernelTunnel::Sit(local) => (LinkLayerType::Sit, local.octets().to_vec()),
        KernelTunnel::Ip6tnl(local) => (LinkLayerType::Tunnel6, local.octets().to_vec()),
    };
    let wanted = [
        LinkAttribute::IfName(name.to_owned()),
        LinkAttribute::Address(local),
    ];
    let request = GetLink(LinkMessage::default());
    dump(request, |found: &mut bool, message| {
        if let NewLink(link) = message {
            *found |= link.header.link_layer_type == layer
                && wanted.iter().all(|it| link.attributes.contains(it));
        }
        Ok(())
    })
}

/// Removes a link. Returns `false` if it was not there.
pub fn remove_link(name: &str) -> io::Result<bool> {
    unless(
        libc::ENODEV,
        apply(DelLink(LinkUnspec::new_with_name(name).build()), 0),
    )
}

pub fn set_mtu(name: &str, mtu: u32) -> io::Result<()> {
    apply(SetLink(LinkUnspec::new_with_name(name).mtu(mtu).build()), 0)
}

pub fn set_up(name: &str) -> io::Result<()> {
    apply(SetLink(LinkUnspec::new_with_name(name).up().build()), 0)
}

pub fn set_down(name: &str) -> io::Result<()> {
    apply(SetLink(LinkUnspec::new_with_name(name).down().build()), 0)
}

/// Builds the netlink message for a VIP. The prefix is /32 or /128, so that no other address in the
/// VIP's subnet becomes local.
fn vip_message(link: u32, vip: IpAddr) -> AddressMessage {
    address_message(link, vip, if vip.is_ipv4() { 32 } else { 128 })
}

pub(super) fn address_message(link: u32, address: IpAddr, prefix_len: u8) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = family(address.is_ipv6());
    (message.header.index, message.header.prefix_len) = (link, prefix_len);
    // Set the scope of a loopback address explicitly, as ip(8) does. The kernel would default to
    // global scope.
    if address.is_loopback() {
        message.header.scope = AddressScope::Host;
    }
    message.attributes = vec![
        AddressAttribute::Local(address),
        AddressAttribute::Address(address),
    ];
    message
}

/// Returns `true` on success and `false` if the errno is `harmless`. Other errors are passed on.
pub(super) fn unless(harmless: i32, result: io::Result<()>) -> io::Result<bool> {
    match result {
        Err(error) if error.raw_os_error() == Some(harmless) => Ok(false),
        other => other.map(|()| true),
    }
}
