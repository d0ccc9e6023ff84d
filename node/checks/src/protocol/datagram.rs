//! Requests over UDP, with or without a reply.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tokio::io::Interest;
use tokio::net::UdpSocket;

use crate::built_in::Target;
use crate::failure::Cause;
use crate::options::Options;

/// The retransmission interval for requests. DNS resolvers also wait a second or more.
const RETRANSMIT_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of times a request is sent. The check then keeps waiting for a reply without
/// retransmitting.
const SENDS_MAX: u32 = 10;

/// The receive buffer size, in bytes. A DNS server may not send a larger response unless the client
/// requests it (RFC 1035 §4.2.1, RFC 6891 §6.2.5). Longer datagrams are truncated.
const DATAGRAM_BYTES_MAX: usize = 4096;

/// The time for which each of two datagrams waits for "port unreachable". The first may be lost,
/// and the probe path needs up to 200 ms to learn a server's MAC address.
const REFUSAL_TIME: Duration = Duration::from_millis(300);

fn bind(target: &Target, options: &Options) -> io::Result<UdpSocket> {
    let any: IpAddr = match target.address {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let source = SocketAddr::new(any, options.source_port);
    let socket = Socket::new(Domain::for_address(source), Type::DGRAM.nonblocking(), None)?;
    socket.set_reuse_address(options.source_port != 0)?;
    if let Some(interface) = &options.interface {
        socket.bind_device(Some(interface.as_bytes()))?;
    }
    socket.bind(&source.into())?;
    UdpSocket::from_std(socket.into())
}

/// Sends `request` until `judge` returns a result for one of the replies.
pub(super) async fn exchange(
    target: &Target,
    options: &Options,
    request: &[u8],
    mut judge: impl FnMut(&[u8]) -> Option<Result<(), Cause>>,
) -> Result<(), Cause> {
    let socket = bind(target, options).map_err(Cause::Io)?;
    // A connected socket ignores other senders and reports a closed port immediately.
    socket
        .connect(target.socket_address())
        .await
        .map_err(Cause::Io)?;
    let mut sent = 0;
    let mut again = tokio::time::interval(RETRANSMIT_INTERVAL);
    let mut datagram = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let length = tokio::select! {
            biased;
            _ = again.tick(), if sent < SENDS_MAX => {
                sent += 1;
                socket.send(request).await.map_err(Cause::Io)?;
                continue;
            }
            received = socket.recv(&mut datagram) => received.map_err(Cause::Io)?,
        };
        if let Some(outcome) = judge(&datagram[..length]) {
            return outcome;
        }
    }
}

/// Sends empty datagrams, and fails if the network or the server's host refuses one.
pub(super) async fn await_refusal(
    target: &Target,
    options: &Options,
    limit: Duration,
) -> io::Result<()> {
    let socket = bind(target, options)?;
    socket.connect(target.socket_address()).await?;
    for _ in 0..2 {
        socket.send(&[]).await?;
        let news = socket.ready(Interest::READABLE | Interest::ERROR);
        if let Ok(ready) = tokio::time::timeout(REFUSAL_TIME.min(limit / 3), news).await {
            ready?;
            break;
        }
    }
    socket.take_error()?.map_or(Ok(()), Err)
}
