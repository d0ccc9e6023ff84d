//! Opens a port's packet socket, with options of packet(7) that have no safe wrapper.
#![expect(
    unsafe_code,
    reason = "options of level SOL_PACKET exist only as integers behind setsockopt(2)"
)]

use std::io;
use std::mem::size_of;
use std::os::fd::{AsRawFd as _, OwnedFd};

use nix::libc;
use nix::sys::socket::{
    AddressFamily, SockFlag, SockProtocol, SockType, bind, setsockopt, socket, sockopt,
};

use crate::observer::link_address;

/// Socket buffer size: about 100 frames of 64 KiB. The kernel doubles it for overhead.
const BUFFER_BYTES: usize = 8 << 20;

/// Opens a socket that receives all incoming frames on `interface`, with virtio-net headers. Uses
/// the calling thread's network namespace.
pub(super) fn open(interface: &str) -> io::Result<OwnedFd> {
    let fd = socket(
        AddressFamily::Packet,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK,
        SockProtocol::EthAll,
    )?;
    set(&fd, libc::PACKET_VNET_HDR, 1)?;
    // Ignore outgoing frames, or the switch would receive and forward its own output.
    set(&fd, libc::PACKET_IGNORE_OUTGOING, 1)?;
    // A user namespace cannot force buffer sizes above the system limit.
    if setsockopt(&fd, sockopt::RcvBufForce, &BUFFER_BYTES).is_err() {
        setsockopt(&fd, sockopt::RcvBuf, &BUFFER_BYTES)?;
    }
    if setsockopt(&fd, sockopt::SndBufForce, &BUFFER_BYTES).is_err() {
        setsockopt(&fd, sockopt::SndBuf, &BUFFER_BYTES)?;
    }
    bind(fd.as_raw_fd(), &link_address(interface)?)?;
    // Discard frames received from other interfaces before the bind.
    let mut scrap = [0; 1];
    while rustix::net::recv(&fd, &mut scrap[..], rustix::net::RecvFlags::TRUNC).is_ok() {}
    Ok(fd)
}

fn set(fd: &OwnedFd, option: libc::c_int, value: libc::c_int) -> io::Result<()> {
    let length = libc::socklen_t::try_from(size_of::<libc::c_int>()).map_err(io::Error::other)?;
    // SAFETY: the pointer and the length are those of a live `c_int`, which the call only reads.
    let result = unsafe {
        libc::setsockopt(
            fd.as_raw_fd(),
            libc::SOL_PACKET,
            option,
            (&raw const value).cast(),
            length,
        )
    };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
