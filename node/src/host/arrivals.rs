//! Tells whether a client's SYNs pass this host's firewall (ADR-0046).
//!
//! A raw socket gets a copy of each segment that the firewall accepts. A list of the sockets would
//! miss the connections that last only milliseconds.

use std::io;
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

// The opcodes of classic BPF (linux/filter.h).
const LOAD_X: u16 = 0x01;
const LOAD_X_IPV4_HEADER_LENGTH: u16 = 0xb1;
const LOAD_HALF_WORD_AFTER_X: u16 = 0x48;
const LOAD_BYTE_AFTER_X: u16 = 0x50;
const AND: u16 = 0x54;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;

// The offsets and flags of the TCP header (RFC 9293 §3.1).
const DESTINATION_PORT_AT: u32 = 2;
const FLAGS_AT: u32 = 13;
const SYN: u32 = 0x02;
const RST: u32 = 0x04;
const ACK: u32 = 0x10;

/// More segments than fit into a socket's default buffer.
const QUEUED_MAX: usize = 1024;

/// Waits until a host for which `is_client` is true sends a SYN to `to`. Later segments do not
/// count, because a stateful firewall passes those of old connections.
///
/// # Errors
/// Fails without CAP_NET_RAW, or if this host does not have the address.
pub(crate) async fn next_syn(to: SocketAddr, is_client: impl Fn(IpAddr) -> bool) -> io::Result<()> {
    let kind = Type::RAW.nonblocking();
    let socket = Socket::new(Domain::for_address(to), kind, Some(Protocol::TCP))?;
    socket.attach_filter(&filter(to))?;
    socket.bind(&SocketAddr::new(to.ip(), 0).into())?;
    // Until now, the socket has received the segments to every address and port.
    let mut buffer = [MaybeUninit::uninit(); 1];
    let mut earlier = 0..QUEUED_MAX;
    while earlier.next().is_some() && socket.recv(&mut buffer).is_ok() {}
    #[expect(
        deprecated,
        reason = "its successor is unsafe for types that lie about their descriptor, unlike Socket"
    )]
    let socket = AsyncFd::with_interest(socket, Interest::READABLE)?;
    loop {
        let received = socket.async_io(Interest::READABLE, |it| it.recv_from(&mut buffer));
        let (_, from) = received.await?;
        if from.as_socket().is_some_and(|it| is_client(it.ip())) {
            return Ok(());
        }
    }
}

/// An IPv4 raw socket gets the IP header, and an IPv6 one does not (RFC 3542 §3).
fn filter(to: SocketAddr) -> [SockFilter; 8] {
    let step = |code, value| SockFilter::new(code, 0, 0, value);
    let skip_unless = |value, steps| SockFilter::new(JUMP_IF_EQUAL, 0, steps, value);
    [
        step(
            if to.is_ipv4() {
                LOAD_X_IPV4_HEADER_LENGTH
            } else {
                LOAD_X
            },
            0,
        ),
        step(LOAD_HALF_WORD_AFTER_X, DESTINATION_PORT_AT),
        skip_unless(to.port().into(), 4),
        step(LOAD_BYTE_AFTER_X, FLAGS_AT),
        step(AND, SYN | RST | ACK),
        skip_unless(SYN, 1),
        step(RETURN, 1),
        step(RETURN, 0),
    ]
}
