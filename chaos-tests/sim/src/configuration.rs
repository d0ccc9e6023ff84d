//! The addresses and the clusterserver.conf of the simulated cluster.

use std::cell::Cell;
use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;

use dataplane_core::MacAddr;

/// The address of the only virtual service, on the first interface's network.
pub(crate) const VIP: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 100);
/// The default gateway of the NAT servers, on the second interface's network.
pub(crate) const GATEWAY: Ipv4Addr = Ipv4Addr::new(172, 16, 0, 1);
pub(crate) const PORT: u16 = 7000;
/// The number of real servers.
pub(crate) const SERVERS: u8 = 3;

/// The largest supported number of ATMs.
pub(crate) const ATMS_MAX: usize = 9;

/// Returns an ATM's address on the client network.
pub(crate) fn atm(index: usize) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, number(index, 1)).into()
}

/// Returns an ATM's address on the private network.
pub(crate) fn atm_inside(index: usize) -> Ipv4Addr {
    Ipv4Addr::new(172, 16, 0, number(index, 240))
}

/// Returns an ATM's MAC address, which is the same on both interfaces.
pub(crate) fn atm_mac(index: usize) -> MacAddr {
    MacAddr([2, 0, 0, 0, 0, number(index, 1)])
}

pub(crate) fn operator(index: usize) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, number(index, 200)).into()
}

/// Returns a server's address. The last server is behind NAT, on the private network.
pub(crate) fn server(index: u8) -> Ipv4Addr {
    if index + 1 == SERVERS {
        Ipv4Addr::new(172, 16, 0, 50 + index)
    } else {
        Ipv4Addr::new(10, 0, 0, 50 + index)
    }
}

pub(crate) fn server_mac(index: u8) -> MacAddr {
    MacAddr([2, 0, 0, 0, 1, index])
}

/// Returns whether a server accepts packets with this destination address.
pub(crate) fn is_served(address: Ipv4Addr) -> bool {
    address == VIP || address == server(SERVERS - 1)
}

/// Resolves `address` on the network of `iface`. A host's kernel answers ARP even if its daemon is
/// down.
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

/// The members of the `AtmPool`. Clones share `out`.
#[derive(Clone)]
pub(crate) struct Pool {
    /// The total number of ATMs.
    pub(crate) atms: usize,
    /// Whether the last ATM is a witness.
    pub(crate) has_witness: bool,
    /// The ATM that new configuration versions omit, if any.
    pub(crate) out: Rc<Cell<Option<usize>>>,
}

impl Pool {
    pub(crate) fn witness(&self) -> Option<usize> {
        self.has_witness.then(|| self.atms - 1)
    }
}

/// Returns a clusterserver.conf. Its first line stores `value`, so that the configuration can be
/// tested as a register.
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

/// Extracts the register value from a clusterserver.conf.
pub(crate) fn value(text: &str) -> Option<u64> {
    text.strip_prefix("# value ")?.lines().next()?.parse().ok()
}

fn number(index: usize, from: u8) -> u8 {
    from.saturating_add(u8::try_from(index).unwrap_or(u8::MAX))
}
