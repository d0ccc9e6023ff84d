//! The `ring` port: a TPACKET_V2 receive ring with virtio-net headers, and `sendmmsg`.
//!
//! TPACKET_V2 delivers each frame immediately, whereas V3 delivers blocks of frames on a timer
//! (ADR-0011). A slot holds one MTU-sized frame. With `PACKET_COPY_THRESH`, the kernel puts a
//! longer frame (GSO or GRO, up to 64 KiB) on the socket's queue and flags its slot. This keeps the
//! ring small without truncating frames.
//!
//! Invariant: slots are taken and released in ring order, and a borrowed frame always lies in a
//! slot that user space owns.
#![expect(
    unsafe_code,
    reason = "the ring is memory shared with the kernel, and sendmmsg takes C structures"
)]

use std::ffi::c_uint;
use std::io;
use std::mem::{offset_of, size_of, zeroed};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use dataplane_core::{Frame, MacAddr};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

use super::bond::ArpAddress;
use super::outbox::{Outbox, VNET_HDR_LEN};
use super::{BATCH_FRAMES_MAX, ETHERNET_OVERHEAD, FRAME_LEN_MAX, ReceiveCounters, offload, socket};
use crate::clock;

/// The ring's size: 4096 slots of 2 KiB, or 11 ms at this port's top rate of 365,000 frames a
/// second.
const RING_BYTES: usize = 8 << 20;
/// The size of a small ring and of its slots. It has as many slots, so that a flood leaves as many
/// for ARP. Longer frames take the socket's queue.
const SMALL_RING_BYTES: usize = 1 << 20;
const SMALL_SLOT_BYTES: usize = 256;
/// The size of a ring block, the unit in which the kernel allocates the ring. It must be a multiple
/// of the page size and of every slot size.
const BLOCK_BYTES: usize = 256 << 10;
/// The socket buffer for frames that exceed a slot: about 250 frames of 64 KiB, or 30 ms of work.
const LONG_FRAMES_BYTES: usize = 8 << 20;
/// The bytes before the frame in a slot: `tpacket2_hdr`, `sockaddr_ll`, the virtio-net header and
/// padding (packet_mmap.rst).
const SLOT_HEADERS: usize = 128;
/// The offset in a slot of the packet type. The `sockaddr_ll` follows the `tpacket2_hdr`.
const PACKET_TYPE_AT: usize =
    size_of::<libc::tpacket2_hdr>() + offset_of!(libc::sockaddr_ll, sll_pkttype);
/// The maximum number of frames per `sendmmsg` call.
const SEND_FRAMES_MAX: usize = BATCH_FRAMES_MAX;

#[derive(Debug)]
pub(crate) struct RingReceiver {
    socket: Arc<OwnedFd>,
    ring: Mapping,
    slot_len: usize,
    slots: usize,
    /// The first slot that has not been released yet.
    head: usize,
    /// The number of slots in the current batch, starting at `head`.
    ready: usize,
    /// The time at which this batch was received, in nanoseconds of `CLOCK_REALTIME`.
    taken_at: u64,
    /// The buffer for a frame that exceeds a slot, with its virtio-net header.
    long: Box<[u8]>,
    counters: ReceiveCounters,
}

#[derive(Debug)]
pub(crate) struct RingSender {
    socket: Arc<OwnedFd>,
    arp: ArpAddress,
}

/// Opens a ring port. The receiver and the sender share one socket.
pub(super) fn open(
    interface_index: u32,
    mtu: u16,
    is_large: bool,
    arp: ArpAddress,
) -> io::Result<(RingReceiver, RingSender)> {
    let fd = socket::open(LONG_FRAMES_BYTES)?;
    let version = tpacket_version()?;
    socket::set_option(&fd, libc::PACKET_VERSION, &version)?;
    socket::set_option(&fd, libc::PACKET_VNET_HDR, &1_i32)?;
    socket::set_option(&fd, libc::PACKET_COPY_THRESH, &1_i32)?;
    let whole_frame = SLOT_HEADERS + ETHERNET_OVERHEAD + usize::from(mtu);
    let (len, slot_len) = match is_large {
        true => (RING_BYTES, whole_frame.next_power_of_two().max(2048)),
        false => (SMALL_RING_BYTES, SMALL_SLOT_BYTES),
    };
    let slots = len / slot_len;
    let request = libc::tpacket_req {
        tp_block_size: c_uint::try_from(BLOCK_BYTES).map_err(io::Error::other)?,
        tp_block_nr: c_uint::try_from(len / BLOCK_BYTES).map_err(io::Error::other)?,
        tp_frame_size: c_uint::try_from(slot_len).map_err(io::Error::other)?,
        tp_frame_nr: c_uint::try_from(slots).map_err(io::Error::other)?,
    };
    socket::set_option(&fd, libc::PACKET_RX_RING, &request)?;
    let ring = Mapping::new(&fd, len)?;
    socket::bind(&fd, interface_index)?;
    let socket = Arc::new(fd);
    let receiver = RingReceiver {
        socket: Arc::clone(&socket),
        ring,
        slot_len,
        slots,
        head: 0,
        ready: 0,
        taken_at: 0,
        long: vec![0; VNET_HDR_LEN + FRAME_LEN_MAX].into_boxed_slice(),
        counters: ReceiveCounters::default(),
    };
    Ok((receiver, RingSender { socket, arp }))
}

fn tpacket_version() -> io::Result<i32> {
    i32::try_from(libc::tpacket_versions::TPACKET_V2 as u32).map_err(io::Error::other)
}

impl RingReceiver {
    /// Receives up to [`BATCH_FRAMES_MAX`] frames without blocking.
    pub(crate) fn fill(&mut self) -> usize {
        self.ready = 0;
        while self.ready < BATCH_FRAMES_MAX
            && self.status(self.ready).load(Ordering::Acquire) & libc::TP_STATUS_USER != 0
        {
            self.ready += 1;
        }
        if self.ready > 0 {
            self.taken_at = clock::realtime_nanos();
        }
        self.ready
    }

    /// Returns a frame of this batch and how long it was queued, or `None` if it is unusable.
    pub(crate) fn frame(&mut self, index: usize, ours: MacAddr) -> Option<(Frame<'_>, Duration)> {
        if index >= self.ready {
            return None;
        }
        let at = self.offset(index);
        let header = self.header(at);
        // If the wall clock jumps, the computed queueing time is too long or zero, but only for one
        // batch.
        let stamp = u64::from(header.tp_sec) * 1_000_000_000 + u64::from(header.tp_nsec);
        let waited = Duration::from_nanos(self.taken_at.saturating_sub(stamp));
        // SAFETY: the byte lies in the headers of a slot that user space owns.
        let packet_type = unsafe { self.ring.base.as_ptr().add(at + PACKET_TYPE_AT).read() };
        if header.tp_status & libc::TP_STATUS_COPY != 0 {
            let Frame { bytes, offload } = self.long_frame(header)?;
            let bytes = super::accept(bytes, packet_type, ours)?;
            return Some((Frame { bytes, offload }, waited));
        }
        if !self.is_ours(&header) {
            return None;
        }
        let start = usize::from(header.tp_mac);
        let len = usize::try_from(header.tp_snaplen).ok()?;
        if header.tp_snaplen < header.tp_len || start < VNET_HDR_LEN || start + len > self.slot_len
        {
            // The socket's queue for long frames was full, so only the truncated copy in the slot
            // exists.
            self.counters.truncated += 1;
            return None;
        }
        // SAFETY: `at` is the start of slot `head + index`, whose `slot_len` bytes lie inside the
        // mapping, and `start + len <= slot_len`. `fill` saw TP_STATUS_USER with acquire ordering,
        // so the kernel does not touch the slot until `release`, which takes `&mut self` and thus
        // ends this borrow. No other reference into the slot's data exists, because `header` is a
        // copy.
        let slot = unsafe {
            std::slice::from_raw_parts_mut(self.ring.base.as_ptr().add(at), self.slot_len)
        };
        let vnet: [u8; VNET_HDR_LEN] = slot.get(start - VNET_HDR_LEN..start)?.try_into().ok()?;
        let bytes = super::accept(slot.get_mut(start..start + len)?, packet_type, ours)?;
        Some((
            Frame {
                bytes,
                offload: offload::from_vnet_header(&vnet),
            },
            waited,
        ))
    }

    /// Returns this batch's slots to the kernel.
    pub(crate) fn release(&mut self) {
        for index in 0..self.ready {
            self.status(index)
                .store(libc::TP_STATUS_KERNEL, Ordering::Release);
        }
        self.head = (self.head + self.ready) % self.slots;
        self.ready = 0;
    }

    pub(crate) fn counters(&mut self) -> ReceiveCounters {
        self.counters.kernel_dropped += socket::take_drops(&self.socket);
        self.counters
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Reads a frame that exceeds its slot from the socket's queue. The ring and the queue have the
    /// same order, because the kernel appends to both under one lock.
    fn long_frame(&mut self, header: libc::tpacket2_hdr) -> Option<Frame<'_>> {
        let received = rustix::net::recv(
            &*self.socket,
            &mut self.long[..],
            rustix::net::RecvFlags::TRUNC,
        );
        let whole = match received {
            // With MSG_TRUNC, the second value is the frame's full length.
            Ok((_, whole)) if whole <= self.long.len() && whole > VNET_HDR_LEN => whole,
            Ok(_) | Err(_) => {
                self.counters.truncated += 1;
                return None;
            }
        };
        if !self.is_ours(&header) {
            return None;
        }
        let (vnet, frame) = self.long.split_first_chunk_mut::<VNET_HDR_LEN>()?;
        let bytes = frame.get_mut(..whole - VNET_HDR_LEN)?;
        let offload = offload::from_vnet_header(vnet);
        Some(Frame { bytes, offload })
    }

    /// Returns whether the frame belongs to this interface's VLAN, and counts it if not. The kernel
    /// has moved the VLAN tag into the slot header. A tag with VLAN ID 0 only carries a priority,
    /// and is accepted.
    fn is_ours(&mut self, header: &libc::tpacket2_hdr) -> bool {
        let tagged =
            header.tp_status & libc::TP_STATUS_VLAN_VALID != 0 && header.tp_vlan_tci & 0x0fff != 0;
        self.counters.other_vlan += u64::from(tagged);
        !tagged
    }

    /// Returns the byte offset of the slot that holds frame `index` of this batch.
    fn offset(&self, index: usize) -> usize {
        (self.head + index) % self.slots * self.slot_len
    }

    fn status(&self, index: usize) -> &AtomicU32 {
        let at = self.offset(index);
        // SAFETY: `at` is a slot's start inside the mapping, aligned to the slot size (a power of
        // two >= 256); `tp_status` is the slot's first field, a u32 that kernel and user space
        // access atomically.
        unsafe { AtomicU32::from_ptr(self.ring.base.as_ptr().add(at).cast()) }
    }

    fn header(&self, at: usize) -> libc::tpacket2_hdr {
        // SAFETY: `at` is the aligned start of a slot inside the mapping, and user space owns that
        // slot. A slot begins with a `tpacket2_hdr`, for which any bit pattern is valid.
        unsafe {
            self.ring
                .base
                .as_ptr()
                .add(at)
                .cast::<libc::tpacket2_hdr>()
                .read()
        }
    }
}

impl RingSender {
    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Sends up to [`SEND_FRAMES_MAX`] frames starting at `from`. Returns how many were sent.
    pub(crate) fn send(&self, outbox: &Outbox, from: usize) -> io::Result<usize> {
        let count = (outbox.len() - from).min(SEND_FRAMES_MAX);
        // SAFETY: `iovec` and `mmsghdr` are C structs of integers and pointers, so all zeroes is a
        // valid value.
        let (mut parts, mut messages): (
            [libc::iovec; SEND_FRAMES_MAX],
            [libc::mmsghdr; SEND_FRAMES_MAX],
        ) = unsafe { (zeroed(), zeroed()) };
        for (index, part) in parts.iter_mut().enumerate().take(count) {
            let bytes = outbox.with_vnet_header(from + index);
            *part = libc::iovec {
                iov_base: bytes.as_ptr().cast_mut().cast(),
                iov_len: bytes.len(),
            };
            messages[index].msg_hdr.msg_iov = part;
            messages[index].msg_hdr.msg_iovlen = 1;
            if let Some(address) = self.arp.of(outbox.frame(from + index)) {
                messages[index].msg_hdr.msg_name = std::ptr::from_ref(address).cast_mut().cast();
                messages[index].msg_hdr.msg_namelen = socket::length_of::<libc::sockaddr_ll>()?;
            }
        }
        let vlen = c_uint::try_from(count).map_err(io::Error::other)?;
        // SAFETY: the first `count` messages each point to one live iovec, which points into the
        // borrowed outbox, and at most to an address in `self`; sending only reads them.
        let sent = unsafe {
            libc::sendmmsg(
                self.socket.as_raw_fd(),
                messages.as_mut_ptr(),
                vlen,
                libc::MSG_DONTWAIT,
            )
        };
        usize::try_from(sent).map_err(|_negative| io::Error::last_os_error())
    }
}

/// The memory mapping of the receive ring.
#[derive(Debug)]
struct Mapping {
    base: NonNull<u8>,
    len: usize,
}

// SAFETY: only this value and the kernel access the memory, and it is not tied to a thread.
unsafe impl Send for Mapping {}

impl Mapping {
    fn new(fd: &OwnedFd, len: usize) -> io::Result<Self> {
        // SAFETY: the kernel chooses the address, so no existing mapping is affected.
        let base = unsafe {
            mmap(
                std::ptr::null_mut(),
                len,
                ProtFlags::READ | ProtFlags::WRITE,
                MapFlags::SHARED,
                fd,
                0,
            )?
        };
        NonNull::new(base.cast())
            .map(|base| Self { base, len })
            .ok_or_else(|| io::Error::other("mmap gave address 0"))
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: `new` mapped this range with the same length. Every reference into it borrows the
        // `RingReceiver`, so none is left.
        let _still_mapped = unsafe { munmap(self.base.as_ptr().cast(), self.len) };
    }
}

const _: () = assert!(
    size_of::<libc::tpacket2_hdr>() == 32,
    "SLOT_HEADERS counts on it"
);
const _: () = assert!(
    RING_BYTES.is_multiple_of(BLOCK_BYTES) && SMALL_RING_BYTES.is_multiple_of(BLOCK_BYTES),
    "the ring is whole blocks"
);
