//! Tests a TCP port without completing the handshake, so that no program sees a connection.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use socket2::SockRef;
use tokio::net::TcpSocket;

/// Sends a SYN to `to`, waits for the SYN-ACK, and replies with an RST. The caller must set a
/// timeout. With `port` 0 or without an `interface`, the kernel makes that choice.
///
/// # Errors
/// Fails if the port is closed or unreachable, or if no socket can be opened.
pub async fn handshake(to: SocketAddr, port: u16, interface: Option<&str>) -> io::Result<()> {
    let (socket, any): (_, IpAddr) = match to {
        SocketAddr::V4(_) => (TcpSocket::new_v4()?, Ipv4Addr::UNSPECIFIED.into()),
        SocketAddr::V6(_) => (TcpSocket::new_v6()?, Ipv6Addr::UNSPECIFIED.into()),
    };
    let options = SockRef::from(&socket);
    // Linux now delays the final ACK, and closing the socket sends the RST before that is due.
    options.set_tcp_quickack(false)?;
    options.set_linger(Some(Duration::ZERO))?;
    if let Some(interface) = interface {
        options.bind_device(Some(interface.as_bytes()))?;
    }
    if port != 0 {
        socket.set_reuseaddr(true)?;
        socket.bind(SocketAddr::new(any, port))?;
    }
    socket.connect(to).await.map(drop)
}
