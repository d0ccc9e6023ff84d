//! Lists the TCP sockets of this host, by sock_diag(7). That needs no privileges.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use netlink_packet_sock_diag::inet::nlas::Nla;
use netlink_packet_sock_diag::inet::{
    ExtensionFlags, InetRequest, InetResponse, SocketId, StateFlags,
};
use netlink_packet_sock_diag::{AF_INET, AF_INET6, IPPROTO_TCP, SockDiagMessage};
use rustix::net::netlink::SOCK_DIAG;

use super::{Host, netlink};

/// Sets of the states in net/tcp_states.h. The second has all that follow a handshake:
/// ESTABLISHED, FIN_WAIT1, FIN_WAIT2, TIME_WAIT, CLOSE_WAIT, LAST_ACK and CLOSING.
const LISTENING: u32 = 1 << 10;
const CONNECTED: u32 = 1 << 1 | 1 << 4 | 1 << 5 | 1 << 6 | 1 << 8 | 1 << 9 | 1 << 11;
const SYN_RECEIVED: u32 = 1 << 3;
const ESTABLISHED: u32 = 1 << 1;
const TIME_WAIT: u32 = 1 << 6;
const CLOSE_WAIT: u32 = 1 << 8;

/// The number of sockets of each IP version after which a list ends.
pub(crate) const SOCKETS_MAX: usize = 4096;

/// The offset of `idiag_retrans` in a reply. The crate drops it if the probe timer runs, as it does
/// when a local filter refuses the data.
const RETRANSMISSIONS_AT: usize = 19;

/// One TCP socket of this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TcpSocket {
    pub(crate) address: SocketAddr,
    /// The other end's address. It is unspecified for a listener.
    pub(crate) peer: SocketAddr,
    /// The number of times that the oldest unacknowledged segment was retransmitted.
    pub(crate) retransmissions: u8,
    /// Set if it holds data that cannot be read, because earlier data is missing.
    pub(crate) has_gap: bool,
    is_v6_only: bool,
    /// 0 unless a program has the socket open.
    pub(crate) inode: u32,
    state: u8,
}

impl TcpSocket {
    pub(crate) fn is_established(&self) -> bool {
        self.is_in(ESTABLISHED)
    }

    /// Returns true if this connection waits in its listener's queue for accept(2).
    pub(crate) fn is_queued(&self) -> bool {
        self.inode == 0 && self.is_in(ESTABLISHED | CLOSE_WAIT)
    }

    fn is_in(&self, states: u32) -> bool {
        states
            .checked_shr(self.state.into())
            .is_some_and(|it| it & 1 == 1)
    }

    /// Returns true if this listener would accept connections to `vip`.
    pub(crate) fn accepts(&self, vip: IpAddr) -> bool {
        match self.address.ip() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => vip.is_ipv4(),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => vip.is_ipv6() || !self.is_v6_only,
            bound @ (IpAddr::V4(_) | IpAddr::V6(_)) => bound.to_canonical() == vip,
        }
    }
}

/// Returns connections that this host has accepted, also closed ones: all of them, or a sample on a
/// busy host. This blocks briefly.
pub(crate) fn accepted(host: &dyn Host) -> io::Result<Vec<TcpSocket>> {
    let ports = BTreeSet::from_iter(listeners(host)?.iter().map(|it| it.address.port()));
    let mut all = host.tcp_sockets(CONNECTED)?;
    all.retain(|it| ports.contains(&it.address.port()));
    Ok(all)
}

/// Returns the connections whose SYN-ACK has not been acknowledged, or a sample of them. This
/// blocks briefly.
pub(crate) fn half_open(host: &dyn Host) -> io::Result<Vec<TcpSocket>> {
    host.tcp_sockets(SYN_RECEIVED)
}

/// Returns all connections that their programs have not closed. Fails if there are `most`
/// of them or more. This takes about 1 µs for each.
pub(crate) fn open(most: usize) -> io::Result<Vec<TcpSocket>> {
    let mut all = list(CONNECTED & !TIME_WAIT | SYN_RECEIVED, most)?;
    if all.len() >= most {
        return Err(io::Error::other("too many sockets"));
    }
    all.retain(|it| it.inode != 0 || it.is_in(ESTABLISHED | SYN_RECEIVED));
    Ok(all)
}

pub(crate) fn listeners(host: &dyn Host) -> io::Result<Vec<TcpSocket>> {
    host.tcp_sockets(LISTENING)
}

pub(super) fn list(states: u32, most: usize) -> io::Result<Vec<TcpSocket>> {
    let mut all = dump(AF_INET, states, most)?;
    match dump(AF_INET6, states, most) {
        // The kernel may have no IPv6.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        more => all.extend(more?),
    }
    Ok(all)
}

fn dump(family: u8, states: u32, most: usize) -> io::Result<Vec<TcpSocket>> {
    let request = SockDiagMessage::InetRequest(InetRequest {
        family,
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::MEMINFO,
        states: StateFlags::from_bits_retain(states),
        socket_id: SocketId::new_v6(),
    });
    let all = netlink::dump(SOCK_DIAG, request, most, |reply, bytes| {
        let SockDiagMessage::InetResponse(it) = reply else {
            return Err(io::Error::other("the kernel does not list its TCP sockets"));
        };
        Ok(convert(&it, bytes[RETRANSMISSIONS_AT]))
    })?;
    all.into_iter().collect()
}

fn convert(InetResponse { header, nlas }: &InetResponse, retransmissions: u8) -> TcpSocket {
    let id = &header.socket_id;
    let holds_data = |it: &Nla| matches!(it, Nla::LegacyMemInfo(used) if used.receive_queue > 0);
    TcpSocket {
        address: SocketAddr::new(id.source_address, id.source_port),
        peer: SocketAddr::new(id.destination_address.to_canonical(), id.destination_port),
        retransmissions,
        has_gap: header.recv_queue == 0 && nlas.iter().any(holds_data),
        is_v6_only: nlas.contains(&Nla::SkV6Only(true)),
        inode: header.inode,
        state: header.state,
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_listener_is_found_with_its_address() {
        let listener = TcpListener::bind("127.0.0.7:0").unwrap();
        let address = listener.local_addr().unwrap();
        let find = |all: Vec<TcpSocket>| all.into_iter().find(|it| it.address == address);
        let found = find(list(LISTENING, SOCKETS_MAX).unwrap()).unwrap();
        assert!(found.accepts(address.ip()) && !found.accepts(Ipv4Addr::LOCALHOST.into()));
    }

    /// A kernel without `tcp_diag` replies to a request for TCP in the same way.
    #[test]
    fn a_protocol_that_the_kernel_cannot_list_is_an_error() {
        /// Reserved for experiments (RFC 3692).
        const UNKNOWN: u8 = 253;
        let request = SockDiagMessage::InetRequest(InetRequest {
            family: AF_INET,
            protocol: UNKNOWN,
            extensions: ExtensionFlags::empty(),
            states: StateFlags::all(),
            socket_id: SocketId::new_v4(),
        });
        let listed = netlink::dump(SOCK_DIAG, request, SOCKETS_MAX, |_, _| ());
        assert_eq!(listed.unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn a_connection_is_queued_until_it_is_accepted() {
        let listener = TcpListener::bind("127.0.0.7:0").unwrap();
        let address = listener.local_addr().unwrap();
        let _client = std::net::TcpStream::connect(address).unwrap();
        let find = || {
            list(CONNECTED, usize::MAX)
                .unwrap()
                .into_iter()
                .find(|it| it.address == address)
        };
        assert!(find().unwrap().is_queued());
        let _accepted = listener.accept().unwrap();
        assert!(!find().unwrap().is_queued());
    }
}
