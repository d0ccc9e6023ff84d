//! The simulated cluster: who is where, and its clusterserver.conf.

use std::cell::Cell;
use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;

use dataplane_core::MacAddr;

/// The address of the one virtual service, on the network of the first interface.
pub(crate) const VIP: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 100);
/// The default gateway of the servers behind NAT, on the network of the second interface.
pub(crate) const GATEWAY: Ipv4Addr = Ipv4Addr::new(172, 16, 0, 1);
/// The service's port.
pub(crate) const PORT: u16 = 7000;
/// Real servers.
pub(crate) const SERVERS: u8 = 3;

/// ATMs of the largest simulated cluster.
pub(crate) const ATMS_MAX: usize = 9;

/// An ATM's address.
pub(crate) fn atm(index: usize) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, number(index, 1)).into()
}

/// Its address on the private network.
pub(crate) fn atm_inside(index: usize) -> Ipv4Addr {
    Ipv4Addr::new(172, 16, 0, number(index, 240))
}

/// Its Ethernet address on the network of each interface.
pub(crate) fn atm_mac(index: usize) -> MacAddr {
    MacAddr([2, 0, 0, 0, 0, number(index, 1)])
}

/// An operator's address.
pub(crate) fn operator(index: usize) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, number(index, 200)).into()
}

/// A server's address. The last server is behind NAT, on the private network.
pub(crate) fn server(index: u8) -> Ipv4Addr {
    if index + 1 == SERVERS {
        Ipv4Addr::new(172, 16, 0, 50 + index)
    } else {
        Ipv4Addr::new(10, 0, 0, 50 + index)
    }
}

/// Its Ethernet address.
pub(crate) fn server_mac(index: u8) -> MacAddr {
    MacAddr([2, 0, 0, 0, 1, index])
}

/// Whether a server takes packets for this address.
pub(crate) fn is_served(address: Ipv4Addr) -> bool {
    address == VIP || address == server(SERVERS - 1)
}

/// Who answers for an address on the network of an interface, as long as the host is there: its kernel does.
pub(crate) fn neighbour(iface: usize, address: Ipv4Addr) -> Option<MacAddr> {
    let servers = (0..SERVERS).map(|index| (server(index), server_mac(index)));
    let atms = (0..ATMS_MAX).map(|index| match (iface, atm(index)) {
        (0, IpAddr::V4(outside)) => (outside, atm_mac(index)),
        _ => (atm_inside(index), atm_mac(index)),
    });
    let is_here = (address.octets()[0] == 10) == (iface == 0);
    let mut all = servers.chain(atms).filter(|_| is_here);
    all.find(|(known, _)| *known == address).map(|(_, mac)| mac)
}

/// Who is in AtmPool. Clones are the same pool.
#[derive(Clone)]
pub(crate) struct Pool {
    /// All ATMs that there are.
    pub(crate) atms: usize,
    /// The last of them is a witness.
    pub(crate) has_witness: bool,
    /// One that new versions leave out.
    pub(crate) out: Rc<Cell<Option<usize>>>,
}

impl Pool {
    /// The witness.
    pub(crate) fn witness(&self) -> Option<usize> {
        self.has_witness.then(|| self.atms - 1)
    }
}

/// Text of a version of the configuration; `value` is what the register holds.
pub(crate) fn text(pool: &Pool, value: u64) -> String {
    let mut text = format!(
        "# value {value}\nServices\n  Service lines tcp:{PORT} none\nEndServices\nServers\n"
    );
    for index in 0..SERVERS {
        let method = if index + 1 == SERVERS {
            "nat"
        } else {
            "direct"
        };
        let _ = writeln!(
            text,
            "  Server serv{index} {} {method} noping",
            server(index)
        );
    }
    let _ = write!(
        text,
        "EndServers\nNAT\n  Gateway {GATEWAY}\nEndNAT\nServerPool Pool\n"
    );
    for index in 0..SERVERS {
        let _ = writeln!(text, "  AddServer serv{index} lines/1");
    }
    text.push_str("EndServerPool\nAtmPool ATMs\n");
    for index in (0..pool.atms).filter(|index| pool.out.get() != Some(*index)) {
        let witness = if pool.witness() == Some(index) {
            " witness"
        } else {
            ""
        };
        let _ = writeln!(text, "  AddAtm {}{witness}", atm(index));
    }
    let _ = write!(
        text,
        "  HeartBeatDelay 100ms\n  MaxLostHeartbeats 3\n  NumConnections 20000\n  ConnectionTimeout 3600\nEndAtmPool\n\
         VirtualHost sim\n  Address {VIP}\n  AddAtmPool ATMs\n  AddServerPool Pool\nEndVirtualHost\n"
    );
    text
}

/// What the register holds in a version.
pub(crate) fn value(text: &str) -> Option<u64> {
    text.strip_prefix("# value ")?.lines().next()?.parse().ok()
}

fn number(index: usize, from: u8) -> u8 {
    from.saturating_add(u8::try_from(index).unwrap_or(u8::MAX))
}
