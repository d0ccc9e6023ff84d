//! Subscribes to the kernel's netlink change notifications (netlink(7)).

use std::io;

use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use rustix::net::{AddressFamily, Protocol, SocketFlags, SocketType, bind, socket_with};
use tokio::net::UnixDatagram;

/// The socket's receive buffer size. It holds a burst of notifications, such as from loading 50,000
/// addresses into an nftables set.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;

/// Opens a netlink socket subscribed to the multicast `groups` in this thread's network namespace.
/// Must be called inside a tokio runtime.
pub(crate) fn subscribe(protocol: Option<Protocol>, groups: u32) -> io::Result<UnixDatagram> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?;
    // Without CAP_NET_ADMIN this fails, and the socket keeps the default buffer size.
    let _kept = set_socket_recv_buffer_size_force(&socket, RECEIVE_BUFFER_BYTES);
    bind(&socket, &SocketAddrNetlink::new(0, groups))?;
    // Tokio has no netlink socket type, but poll(2) and recv(2) work alike on all datagram sockets.
    UnixDatagram::from_std(std::os::unix::net::UnixDatagram::from(socket))
}
