//! Looks up an interface's addresses and MTU in the kernel.

use std::io;
use std::net::{IpAddr, Ipv4Addr};

use dataplane_core::Interface;

use crate::network::{Link, Network};

/// The reason why an interface cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum InterfaceError {
    #[error("no interface named {name} (there are: {})", there_are.join(", "))]
    Missing {
        name: String,
        /// The names of all interfaces in this network namespace.
        there_are: Vec<String>,
    },
    #[error(
        "interface {0} has no MAC address: packets can only be forwarded on an Ethernet interface"
    )]
    NotEthernet(String),
    #[error("interface {0} has no IPv4 address and no usable global IPv6 address: see `ip addr`")]
    NoAddress(String),
    #[error("interface {name} does not have the address {address}")]
    NoSuchAddress { name: String, address: Ipv4Addr },
    #[error(
        "no permission for packet sockets: run as root or give the program CAP_NET_RAW and CAP_NET_ADMIN"
    )]
    NotPermitted,
    /// Any other error from the kernel.
    #[error("cannot use interface {name}")]
    Io {
        name: String,
        #[source]
        source: io::Error,
    },
}

impl InterfaceError {
    /// Converts an I/O error that concerns the interface `name`.
    pub(crate) fn io(name: &str, source: io::Error) -> Self {
        if source.kind() == io::ErrorKind::PermissionDenied {
            Self::NotPermitted
        } else {
            Self::Io {
                name: name.to_owned(),
                source,
            }
        }
    }
}

/// An interface as the core sees it, together with the kernel's link.
#[derive(Clone, Debug)]
pub(crate) struct ResolvedInterface {
    pub(crate) interface: Interface,
    pub(crate) link: Link,
    /// Set if the host has a balance-alb bond, which may lie under a VLAN or a bridge.
    pub(crate) may_use_alb: bool,
}

/// Checks that an engine could use the interface `name`, and returns it. This needs no privileges.
/// The first interface of an engine must have an address, unless it can borrow `address`.
pub fn check_interface(
    name: &str,
    address: Option<Ipv4Addr>,
    is_first: bool,
) -> Result<Interface, InterfaceError> {
    let borrowing = address.and_then(|it| find(name, Some(it), is_first).ok());
    let found = borrowing.map_or_else(|| find(name, None, is_first), Ok)?;
    Ok(found.interface)
}

/// Finds an interface in the calling thread's network namespace. Without `address`, its first IPv4
/// address is used, if it has one. An interface without any may borrow `address` from `lo`. With
/// `needs_address`, it is an error if the interface has no address of either IP version.
pub(crate) fn find(
    name: &str,
    address: Option<Ipv4Addr>,
    needs_address: bool,
) -> Result<ResolvedInterface, InterfaceError> {
    let network = Network::read().map_err(|source| InterfaceError::io(name, source))?;
    let Some(link) = network.link(name).cloned() else {
        let links = network.links.into_iter();
        let mut there_are: Vec<_> = links.map(|link| link.name).collect();
        there_are.sort();
        return Err(InterfaceError::Missing {
            name: name.to_owned(),
            there_are,
        });
    };
    let mac = link.mac;
    let mac = mac.ok_or_else(|| InterfaceError::NotEthernet(name.to_owned()))?;
    let mut addresses = network.addresses_of(link.index).filter_map(|found| {
        let IpAddr::V4(v4) = found.address else {
            return None;
        };
        Some((v4, found.prefix_len))
    });
    let ours6 = network.addresses6(&link, None);
    let is_unnumbered = addresses.clone().next().is_none();
    let borrowed = address.filter(|it| is_unnumbered && network.has_address("lo", *it));
    if is_unnumbered && borrowed.is_none() && ours6.address.is_none() && needs_address {
        return Err(InterfaceError::NoAddress(name.to_owned()));
    }
    let ours4 = addresses.find(|(have, _)| address.is_none_or(|address| *have == address));
    let ours4 = ours4.or(borrowed.map(|address| (address, 32)));
    if let (Some(address), None) = (address, ours4) {
        let name = name.to_owned();
        return Err(InterfaceError::NoSuchAddress { name, address });
    }
    let (address, prefix_len) = ours4.unzip();
    let interface = Interface {
        mac,
        address,
        prefix_len: prefix_len.unwrap_or(32),
        address6: ours6.address,
        link_local: ours6.link_local,
        // Cap the MTU at 65,535 bytes, the maximum length of an IPv4 packet.
        mtu: u16::try_from(link.mtu).unwrap_or(u16::MAX),
    };
    let may_use_alb = Network::has_alb_bond().map_err(|source| InterfaceError::io(name, source))?;
    Ok(ResolvedInterface {
        interface,
        link,
        may_use_alb,
    })
}
