//! Wrappers for `recvmmsg` and `SO_MEMINFO`, for which no safe API exists.
//!
//! Invariant: every pointer passed to the kernel comes with its length and refers to memory that
//! outlives the call. No pointer is stored.
#![expect(
    unsafe_code,
    reason = "recvmmsg and SO_MEMINFO have no safe wrapper; each block says why it holds"
)]

use std::io;
use std::mem;
use std::net::Ipv6Addr;
use std::os::fd::{AsRawFd, BorrowedFd};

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
pub(super) struct Batch {
    buffers: Vec<[u8; HEADROOM + DATAGRAM_MAX]>,
    metadata: [Metadata; BATCH],
}

/// The metadata of one received datagram.
#[derive(Clone, Copy, Default)]
struct Metadata {
    length: usize,
    outer: Outer,
}

/// One datagram of a batch.
pub(super) struct Received<'a> {
    /// [`HEADROOM`] free bytes, then the datagram.
    pub(super) bytes: &'a mut [u8],
    pub(super) outer: Outer,
}

/// A buffer for the only expected control message: the traffic class, an `int` (RFC 3542 §6.5).
#[repr(C)]
#[derive(Clone, Copy)]
struct TrafficClassCmsg {
    header: libc::cmsghdr,
    value: libc::c_int,
    padding: libc::c_int,
}

impl Batch {
    pub(super) fn new() -> Self {
        Self {
            buffers: vec![[0; HEADROOM + DATAGRAM_MAX]; BATCH],
            metadata: [Metadata::default(); BATCH],
        }
    }

    /// Reads the queued datagrams without blocking, and returns how many were read.
    pub(super) fn receive(&mut self, socket: BorrowedFd<'_>) -> io::Result<usize> {
        let mut parts = [const { mem::MaybeUninit::<libc::iovec>::uninit() }; BATCH];
        for (part, buffer) in parts.iter_mut().zip(&mut self.buffers) {
            let room = &mut buffer[HEADROOM..];
            part.write(libc::iovec {
                iov_base: room.as_mut_ptr().cast(),
                iov_len: room.len(),
            });
        }
        // SAFETY: all three are C structs of integers and pointers, for which all zeroes is a valid
        // value.
        let (mut headers, mut senders, mut controls): (
            [libc::mmsghdr; BATCH],
            [libc::sockaddr_in6; BATCH],
            [TrafficClassCmsg; BATCH],
        ) = unsafe { mem::zeroed() };
        let places = parts.iter_mut().zip(&mut senders).zip(&mut controls);
        for (header, ((part, sender), control)) in headers.iter_mut().zip(places) {
            header.msg_hdr.msg_iov = part.as_mut_ptr();
            header.msg_hdr.msg_iovlen = 1;
            // This buffer also works for IPv4: `sockaddr_in` is shorter and has its address family
            // at the same offset.
            header.msg_hdr.msg_name = (&raw mut *sender).cast();
            header.msg_hdr.msg_namelen = size_of::<libc::sockaddr_in6>()
                .try_into()
                .unwrap_or_default();
            header.msg_hdr.msg_control = (&raw mut *control).cast();
            header.msg_hdr.msg_controllen = size_of::<TrafficClassCmsg>();
        }
        // SAFETY: the kernel writes at most `iov_len` bytes to each of the BATCH buffers, which are
        // mutably borrowed for the whole call. It writes at most `msg_namelen` and `msg_controllen`
        // bytes to each element of `senders` and `controls`, which have those sizes, and updates
        // the lengths and flags in `headers`. All these arrays outlive the call.
        let received = unsafe {
            libc::recvmmsg(
                socket.as_raw_fd(),
                headers.as_mut_ptr(),
                libc::c_uint::try_from(BATCH).unwrap_or(1),
                libc::MSG_DONTWAIT,
                std::ptr::null_mut(),
            )
        };
        let Ok(received) = usize::try_from(received) else {
            return Err(io::Error::last_os_error());
        };
        let filled = headers.iter().zip(&senders).zip(&controls);
        for (metadata, ((header, sender), control)) in
            self.metadata.iter_mut().zip(filled).take(received)
        {
            *metadata = Metadata {
                length: (header.msg_len as usize).min(DATAGRAM_MAX),
                outer: outer_header(&header.msg_hdr, sender, control),
            };
        }
        Ok(received.min(BATCH))
    }

    /// Returns the first `count` datagrams of the batch.
    pub(super) fn datagrams(&mut self, count: usize) -> impl Iterator<Item = Received<'_>> {
        self.buffers
            .iter_mut()
            .zip(self.metadata)
            .take(count)
            .map(|(buffer, metadata)| Received {
                bytes: &mut buffer[..HEADROOM + metadata.length],
                outer: metadata.outer,
            })
    }
}

/// Returns the outer header's fields. The traffic class is zero without `IPV6_RECVTCLASS`.
fn outer_header(
    header: &libc::msghdr,
    sender: &libc::sockaddr_in6,
    control: &TrafficClassCmsg,
) -> Outer {
    if libc::c_int::from(sender.sin6_family) != libc::AF_INET6 {
        return Outer::V4;
    }
    let complete = mem::offset_of!(TrafficClassCmsg, value) + size_of::<libc::c_int>();
    let is_class = header.msg_controllen >= complete
        && control.header.cmsg_level == libc::IPPROTO_IPV6
        && control.header.cmsg_type == libc::IPV6_TCLASS;
    let traffic_class = if is_class {
        u8::try_from(control.value).unwrap_or(0)
    } else {
        0
    };
    Outer::V6 {
        source: Ipv6Addr::from(sender.sin6_addr.s6_addr),
        traffic_class,
    }
}

/// Returns the number of datagrams that the kernel dropped because the receive buffer was full.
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
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(info[SK_MEMINFO_DROPS])
    }
}

/// From include/uapi/asm-generic/socket.h. The libc crate does not define it.
const SO_MEMINFO: libc::c_int = 55;
