//! Reads datagrams in batches, and the drop counter of their socket.

use std::array;
use std::io::{self, IoSliceMut};
use std::os::fd::{AsRawFd, BorrowedFd};

use nix::errno::Errno;
use nix::sys::socket::{
    ControlMessageOwned, MsgFlags, MultiHeaders, RecvMsg, SockaddrStorage, recvmmsg,
};

use super::packet::Outer;

/// Datagrams read per system call. At 1500 bytes each, the used part of the buffers fits in the L2
/// cache.
pub(super) const BATCH: usize = 32;

/// The largest IPv4 datagram (RFC 791 §3.1) or non-jumbo IPv6 payload (RFC 8200 §3), so nothing is
/// ever truncated.
const DATAGRAM_MAX: usize = 65_535;

/// Bytes reserved before each datagram for the TUN device's virtio header.
pub(super) const HEADROOM: usize = 16;

/// Buffers for one batch of datagrams: 2 MiB, allocated once.
///
/// All sockets that share a batch must have the same address family, because the lengths of the
/// address and the control message that the kernel returns become the limits of the next call.
pub(super) struct Batch {
    buffers: [Vec<u8>; BATCH],
    headers: MultiHeaders<SockaddrStorage>,
}

/// One datagram of a batch.
pub(super) struct Received<'a> {
    /// [`HEADROOM`] free bytes, then the datagram.
    pub(super) bytes: &'a mut [u8],
    pub(super) outer: Outer,
}

impl Batch {
    pub(super) fn new() -> Self {
        // The only expected control message is the traffic class, an `int` (RFC 3542 §6.5).
        let control = nix::cmsg_space!(libc::c_int);
        Self {
            buffers: array::from_fn(|_| vec![0; HEADROOM + DATAGRAM_MAX]),
            headers: MultiHeaders::preallocate(BATCH, Some(control)),
        }
    }

    /// Reads the queued datagrams without blocking.
    pub(super) fn receive(
        &mut self,
        socket: BorrowedFd<'_>,
    ) -> io::Result<impl Iterator<Item = Received<'_>>> {
        let buffers = self.buffers.each_mut();
        let mut parts = buffers.map(|buffer| [IoSliceMut::new(&mut buffer[HEADROOM..])]);
        let (socket, flags) = (socket.as_raw_fd(), MsgFlags::MSG_DONTWAIT);
        let messages = recvmmsg(socket, &mut self.headers, &mut parts, flags, None)?;
        // The messages borrow the buffers, so copy their metadata first.
        let mut metadata = [None; BATCH];
        for (slot, message) in metadata.iter_mut().zip(messages) {
            *slot = Some((message.bytes, outer_header(&message)));
        }
        let filled = self.buffers.iter_mut().zip(metadata.into_iter().flatten());
        Ok(filled.map(|(buffer, (length, outer))| Received {
            bytes: &mut buffer[..HEADROOM + length],
            outer,
        }))
    }
}

/// Returns the outer header's fields. The traffic class is zero without `IPV6_RECVTCLASS`.
fn outer_header(message: &RecvMsg<'_, '_, SockaddrStorage>) -> Outer {
    let Some(sender) = message
        .address
        .as_ref()
        .and_then(SockaddrStorage::as_sockaddr_in6)
    else {
        return Outer::V4;
    };
    let traffic_class = match message.cmsgs().ok().and_then(|mut all| all.next()) {
        Some(ControlMessageOwned::Ipv6TClass(class)) => u8::try_from(class).unwrap_or(0),
        _ => 0,
    };
    Outer::V6 {
        source: sender.ip(),
        traffic_class,
    }
}

/// Returns the number of datagrams that the kernel dropped because the receive buffer was full.
#[expect(unsafe_code, reason = "SO_MEMINFO has no safe wrapper")]
pub(super) fn receive_drops(socket: BorrowedFd<'_>) -> io::Result<u32> {
    // include/uapi/linux/sock_diag.h: SK_MEMINFO_DROPS is the last of nine counters.
    const SK_MEMINFO_DROPS: usize = 8;
    let mut info = [0_u32; SK_MEMINFO_DROPS + 1];
    let mut length = libc::socklen_t::try_from(size_of_val(&info)).unwrap_or(0);
    // SAFETY: the kernel writes at most `length` bytes to `info`, which has that size, and updates
    // `length`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            SO_MEMINFO,
            info.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    Errno::result(result)?;
    Ok(info[SK_MEMINFO_DROPS])
}

/// From include/uapi/asm-generic/socket.h. The libc crate does not define it.
const SO_MEMINFO: libc::c_int = 55;
