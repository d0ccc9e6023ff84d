//! Lists the TCP sockets of this host, by sock_diag(7). That needs no privileges.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};

use super::Host;

// The constants and layouts are those of linux/netlink.h and linux/inet_diag.h.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST_DUMP: u16 = 0x301;
const NLMSG_DONE: u16 = 3;
const HEADER_LEN: usize = 16;
const REQUEST_LEN: u8 = 72;
const INET_DIAG_MSG_LEN: usize = 72;
const INET_DIAG_MEMINFO: u16 = 1;
const INET_DIAG_SKV6ONLY: u16 = 11;
const IPPROTO_TCP: u8 = 6;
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

/// The largest datagram that the kernel sends in a dump.
const DATAGRAM_BYTES_MAX: usize = 32 * 1024;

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
    let mut all = dump(AddressFamily::INET, states, most)?;
    // The kernel may have no IPv6.
    all.extend(dump(AddressFamily::INET6, states, most).unwrap_or_default());
    Ok(all)
}

fn dump(family: AddressFamily, states: u32, most: usize) -> io::Result<Vec<TcpSocket>> {
    let (kind, flags) = (SocketType::RAW, SocketFlags::CLOEXEC);
    let socket = socket_with(
        AddressFamily::NETLINK,
        kind,
        flags,
        Some(netlink::SOCK_DIAG),
    )?;
    let mut request = [0; REQUEST_LEN as usize];
    request[..4].copy_from_slice(&u32::from(REQUEST_LEN).to_ne_bytes());
    request[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request[6..8].copy_from_slice(&NLM_F_REQUEST_DUMP.to_ne_bytes());
    request[16..18].copy_from_slice(&[family.as_raw().to_le_bytes()[0], IPPROTO_TCP]);
    request[18] = 1 << (INET_DIAG_MEMINFO - 1);
    request[20..24].copy_from_slice(&states.to_ne_bytes());
    send(&socket, &request, SendFlags::empty())?;
    let (mut found, mut buffer) = (Vec::new(), vec![0; DATAGRAM_BYTES_MAX]);
    while found.len() < most {
        let (length, _) = recv(&socket, &mut buffer[..], RecvFlags::empty())?;
        let mut rest = &buffer[..length];
        while let (Some(length), Some(kind)) = (bytes(rest, 0), bytes(rest, 4)) {
            let length = u32::from_ne_bytes(length) as usize;
            match (u16::from_ne_bytes(kind), rest.get(HEADER_LEN..length)) {
                (NLMSG_DONE, _) => return Ok(found),
                (SOCK_DIAG_BY_FAMILY, Some(message)) => found.extend(parse(family, message)),
                _ => return Err(io::Error::other("the kernel does not list its TCP sockets")),
            }
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
    Ok(found)
}

/// Parses a `struct inet_diag_msg` and its attributes.
fn parse(family: AddressFamily, message: &[u8]) -> Option<TcpSocket> {
    let address = |at| match family {
        AddressFamily::INET => bytes::<4>(message, at).map(IpAddr::from),
        _ => bytes::<16>(message, at).map(IpAddr::from),
    };
    let mut found = TcpSocket {
        address: SocketAddr::new(address(8)?, u16::from_be_bytes(bytes(message, 4)?)),
        peer: SocketAddr::new(
            address(24)?.to_canonical(),
            u16::from_be_bytes(bytes(message, 6)?),
        ),
        retransmissions: *message.get(3)?,
        state: *message.get(1)?,
        has_gap: false,
        is_v6_only: false,
        inode: u32::from_ne_bytes(bytes(message, 68)?),
    };
    let mut rest = message.get(INET_DIAG_MSG_LEN..)?;
    while let (Some(length), Some(kind)) = (bytes(rest, 0), bytes(rest, 2)) {
        let length = usize::from(u16::from_ne_bytes(length));
        let value = rest.get(4..length)?;
        match u16::from_ne_bytes(kind) {
            // The receive buffer uses memory, although `idiag_rqueue` is zero.
            INET_DIAG_MEMINFO => {
                found.has_gap = bytes(value, 0)? != [0; 4] && bytes(message, 56)? == [0; 4];
            }
            INET_DIAG_SKV6ONLY => found.is_v6_only = value != [0],
            _ => {}
        }
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    Some(found)
}

fn bytes<const N: usize>(all: &[u8], at: usize) -> Option<[u8; N]> {
    all.get(at..)?.first_chunk().copied()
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
