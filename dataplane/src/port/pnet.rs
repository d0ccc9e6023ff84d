//! The `pnet` port, which moves one frame at a time through pnet's datalink channel. It is simpler
//! and slower than the ring.
//!
//! pnet passes bytes to and from its socket unchanged, so we give it a socket that is set up like
//! the ring's. Each frame then starts with a virtio-net header, in both directions
//! (docs/design/packets.md).

use std::io;
use std::os::fd::{AsFd, BorrowedFd, IntoRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use dataplane_core::{Frame, MacAddr};
use pnet::datalink::{self, Channel, Config, DataLinkReceiver, DataLinkSender, NetworkInterface};

use super::bond::ArpAddress;
use super::outbox::{Outbox, VNET_HDR_LEN};
use super::{FRAME_LEN_MAX, ReceiveCounters, offload, socket, vlan};
use crate::clock;
use crate::network::Link;

/// The size of the socket's receive buffer. It holds about 30 GSO frames or 2,700 small ones, which
/// is 20 ms of work. With a larger buffer, frames would exceed the core's age limit under overload
/// and be dropped. A 16 MiB buffer halved the throughput.
const RECEIVE_BUFFER_BYTES: usize = 1 << 20;

pub(crate) struct PnetReceiver {
    channel: Box<dyn DataLinkReceiver>,
    socket: Arc<OwnedFd>,
    /// A writable copy of the current frame and its virtio-net header, because pnet returns
    /// read-only slices.
    frame: Box<[u8]>,
    len: usize,
    packet_type: u8,
    taken_at: u64,
    stamp: Option<u64>,
    counters: ReceiveCounters,
}

pub(crate) struct PnetSender {
    channel: Box<dyn DataLinkSender>,
    arp: ArpAddress,
    socket: Arc<OwnedFd>,
}

pub(super) fn open(link: &Link, arp: ArpAddress) -> io::Result<(PnetReceiver, PnetSender)> {
    let socket = socket::open(RECEIVE_BUFFER_BYTES)?;
    socket::set_option(&socket, libc::PACKET_VNET_HDR, &1_i32)?;
    vlan::cut_tagged(&socket)?;
    let config = Config {
        // pnet closes the descriptor that it is given, even on failure.
        socket_fd: Some(socket.try_clone()?.into_raw_fd()),
        read_buffer_size: VNET_HDR_LEN + FRAME_LEN_MAX,
        read_timeout: Some(Duration::ZERO),
        write_timeout: Some(Duration::ZERO),
        // Promiscuous mode is not needed, because frames for a VIP are sent to this interface's MAC
        // address.
        promiscuous: false,
        ..Config::default()
    };
    let interface = NetworkInterface {
        name: link.name.clone(),
        description: String::new(),
        index: link.index,
        mac: link.mac.map(|MacAddr(mac)| mac.into()),
        ips: Vec::new(),
        flags: 0,
    };
    let Channel::Ethernet(sender, receiver) = datalink::channel(&interface, config)? else {
        return Err(io::Error::other("pnet opened a channel of an unknown kind"));
    };
    let socket = Arc::new(socket);
    let receiver = PnetReceiver {
        channel: receiver,
        socket: Arc::clone(&socket),
        frame: vec![0; VNET_HDR_LEN + FRAME_LEN_MAX].into_boxed_slice(),
        len: 0,
        packet_type: libc::PACKET_OTHERHOST,
        taken_at: 0,
        stamp: None,
        counters: ReceiveCounters::default(),
    };
    // The first timestamp query enables timestamping, so make it before any frame is read.
    let _none_yet = socket::last_stamp(&receiver.fd());
    let channel = sender;
    Ok((
        receiver,
        PnetSender {
            channel,
            arp,
            socket,
        },
    ))
}

impl PnetReceiver {
    /// Receives one frame if there is one, without blocking.
    pub(crate) fn fill(&mut self) -> io::Result<usize> {
        self.len = 0;
        // pnet does not pass on the frame's `sockaddr_ll`.
        self.packet_type = match socket::peek_address(&self.socket) {
            Ok(address) => address.sll_pkttype,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(0),
            // The read below meets the same error, and removes the frame.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => libc::PACKET_OTHERHOST,
            Err(error) => return Err(error),
        };
        let frame = match self.channel.next() {
            Ok(frame) => frame,
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock
                ) =>
            {
                return Ok(0);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(0),
            // The kernel has dropped a frame that a virtio-net header cannot describe.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
                self.counters.kernel_dropped += 1;
                return Ok(0);
            }
            // pnet reports POLLERR as a generic error, so ask the socket for the cause.
            Err(error) => return Err(super::pending_error(self.fd()).unwrap_or(error)),
        };
        if frame.len() == VNET_HDR_LEN + vlan::CUT_LEN as usize {
            self.counters.other_vlan += 1;
            return Ok(0);
        }
        let Some(copy) = self.frame.get_mut(..frame.len()) else {
            self.counters.truncated += 1;
            return Ok(0);
        };
        copy.copy_from_slice(frame);
        self.len = frame.len();
        self.stamp = socket::last_stamp(&self.fd());
        self.taken_at = clock::realtime_nanos();
        Ok(1)
    }

    /// Returns the frame and how long it was queued in the socket.
    pub(crate) fn frame(&mut self, index: usize, ours: MacAddr) -> Option<(Frame<'_>, Duration)> {
        if index > 0 || self.len == 0 {
            return None;
        }
        // A frame that fills the whole buffer was truncated, which pnet does not report.
        if self.len == self.frame.len() {
            self.counters.truncated += 1;
            return None;
        }
        let waited = Duration::from_nanos(
            self.stamp
                .map_or(0, |stamp| self.taken_at.saturating_sub(stamp)),
        );
        let (header, bytes) = self.frame.get_mut(..self.len)?.split_first_chunk_mut()?;
        let offload = offload::from_vnet_header(header);
        let bytes = super::accept(bytes, self.packet_type, ours)?;
        Some((Frame { bytes, offload }, waited))
    }

    pub(crate) fn counters(&mut self) -> ReceiveCounters {
        self.counters.kernel_dropped += socket::take_drops(&self.fd());
        self.counters
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl PnetSender {
    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Sends one frame.
    pub(crate) fn send(&mut self, outbox: &Outbox, from: usize) -> io::Result<usize> {
        let bytes = outbox.with_vnet_header(from);
        if let Some(address) = self.arp.of(outbox.frame(from)) {
            return socket::send_to(&self.socket, bytes, address).map(|()| 1);
        }
        match self.channel.send_to(bytes, None) {
            Some(Ok(())) => Ok(1),
            // pnet reports a full send queue as a timeout.
            Some(Err(error)) if error.kind() == io::ErrorKind::TimedOut => {
                Err(io::ErrorKind::WouldBlock.into())
            }
            Some(Err(error)) => Err(error),
            None => Err(io::Error::other("pnet did not accept the frame")),
        }
    }
}
