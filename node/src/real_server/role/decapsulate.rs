//! User-space decapsulation for kernels without tunnel devices. One thread reads two raw sockets,
//! for protocol 4 (inner IPv4) and protocol 41 (inner IPv6), and writes to a TUN device.
//!
//! Invariant: only that thread reads the sockets and writes to the device. It receives filter
//! updates over a bounded channel, which it drains before each batch.

use std::io::{self, Write};
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use dataplane::Tun;
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::net::sockopt::{
    set_ipv6_recvtclass, set_socket_recv_buffer_size, set_socket_recv_buffer_size_force,
};
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};
use tracing::{debug, warn};

use super::counters::{AtomicCounters, TunnelCounters};
use super::packet::{Filter, Inner, Outer, Version};
use super::sys::{Batch, HEADROOM, Received, receive_drops};
use super::{ServerRoleError, TUNNEL_DEVICE};

/// A handle to the decapsulation thread. Dropping it stops the thread and removes the TUN device.
#[derive(Debug)]
pub(super) struct Decapsulator {
    control: SyncSender<Filter>,
    stop: Arc<OwnedFd>,
    sockets: Arc<[RawSocket; 2]>,
    counters: Arc<AtomicCounters>,
    thread: Option<JoinHandle<()>>,
}

/// A raw socket, and the inner IP version that its protocol number implies.
#[derive(Debug)]
struct RawSocket {
    socket: OwnedFd,
    version: Version,
}

/// The receive buffer size of each raw socket. 8 MiB holds 3500 full-sized packets including kernel
/// overhead, or 40 ms of traffic at 1 Gbit/s, which is longer than the thread waits for a busy CPU.
const RECEIVE_BUFFER_BYTES: usize = 8 << 20;
/// The maximum number of filter updates that can be queued for the thread.
const CONTROL_MAX: usize = 16;
/// Delay after a socket error, so that a persistent error does not occupy a CPU.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(10);
/// The virtio network header before each packet (virtio 1.2 §5.1.6, legacy form without
/// `num_buffers`).
const VIRTIO_HEADER_LEN: usize = 10;
const _: () = assert!(VIRTIO_HEADER_LEN <= HEADROOM);

impl Decapsulator {
    /// Starts a thread that decapsulates the packets accepted by `filter` and writes them to `tun`.
    /// `address` determines the address family of the outer header.
    pub(super) fn start(
        tun: Tun,
        address: IpAddr,
        filter: Filter,
    ) -> Result<Self, ServerRoleError> {
        let failed = |source: io::Error| {
            if source.kind() == io::ErrorKind::PermissionDenied {
                ServerRoleError::NoPermission("CAP_NET_RAW")
            } else {
                ServerRoleError::Decapsulator { source }
            }
        };
        let raw = |version| RawSocket::open(address, version).map_err(failed);
        let sockets = Arc::new([raw(Version::V4)?, raw(Version::V6)?]);
        let stop = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)
            .map_err(|errno| failed(errno.into()))?;
        let stop = Arc::new(stop);
        let counters = Arc::new(AtomicCounters::default());
        let (control, changes) = sync_channel(CONTROL_MAX);
        let worker = Worker {
            sockets: Arc::clone(&sockets),
            stop: Arc::clone(&stop),
            tun,
            filter,
            changes,
            counters: Arc::clone(&counters),
            refused_before: false,
        };
        let thread = std::thread::Builder::new()
            .name("decapsulation".to_owned())
            .spawn(move || worker.run());
        Ok(Self {
            control,
            stop,
            sockets,
            counters,
            thread: Some(thread.map_err(failed)?),
        })
    }

    /// Replaces the filter. It applies to every packet received after this call returns.
    pub(super) async fn set_filter(&self, filter: Filter) -> Result<(), ServerRoleError> {
        let mut waiting = filter;
        loop {
            waiting = match self.control.try_send(waiting) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Full(filter)) => filter,
                Err(TrySendError::Disconnected(_)) => {
                    let source = io::Error::other("its thread has ended");
                    return Err(ServerRoleError::Decapsulator { source });
                }
            };
            // The thread only drains the channel when it wakes up, so wake it.
            let _ = rustix::io::write(&*self.stop, &WAKE.to_ne_bytes());
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    pub(super) fn counters(&self) -> TunnelCounters {
        let dropped = self.sockets.iter().map(|raw| {
            let dropped = receive_drops(raw.socket.as_fd()).unwrap_or_default();
            u64::from(dropped)
        });
        self.counters.snapshot(dropped.sum())
    }
}

/// Value added to the eventfd to make the thread drain the channel.
const WAKE: u64 = 1;
/// Value added to the eventfd to stop the thread. It exceeds any possible sum of `WAKE`s.
const STOP: u64 = 1 << 32;

impl Drop for Decapsulator {
    fn drop(&mut self) {
        let _ = rustix::io::write(&*self.stop, &STOP.to_ne_bytes());
        if let Some(thread) = self.thread.take() {
            // The thread exits after at most one more batch.
            let _ = thread.join();
        }
    }
}

impl RawSocket {
    fn open(address: IpAddr, version: Version) -> io::Result<Self> {
        let protocol = match version {
            Version::V4 => ipproto::IPIP,
            Version::V6 => ipproto::IPV6,
        };
        let family = match address {
            IpAddr::V4(_) => AddressFamily::INET,
            IpAddr::V6(_) => AddressFamily::INET6,
        };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(family, SocketType::RAW, flags, Some(protocol))?;
        if address.is_ipv6() {
            // A raw IPv6 socket strips the outer header, so request its ECN bits as ancillary data.
            set_ipv6_recvtclass(&socket, true)?;
        }
        enlarge_receive_buffer(&socket)?;
        Ok(Self { socket, version })
    }
}

/// The state of the decapsulation thread.
struct Worker {
    sockets: Arc<[RawSocket; 2]>,
    stop: Arc<OwnedFd>,
    tun: Tun,
    filter: Filter,
    changes: Receiver<Filter>,
    counters: Arc<AtomicCounters>,
    refused_before: bool,
}

impl Worker {
    fn run(mut self) {
        let mut batch = Batch::new();
        let sockets = Arc::clone(&self.sockets);
        while !self.stopped() {
            self.take_changes();
            let mut idle = true;
            // Alternate between the sockets so that neither is starved.
            for raw in &*sockets {
                idle &= !self.serve(raw, &mut batch);
            }
            if idle {
                self.wait();
            }
        }
        debug!("decapsulation ended");
    }

    /// Decapsulates one batch. Returns whether any packets were received.
    fn serve(&mut self, raw: &RawSocket, batch: &mut Batch) -> bool {
        let count = match batch.receive(raw.socket.as_fd()) {
            Ok(count) => count,
            Err(error) => {
                use io::ErrorKind::{Interrupted, WouldBlock};
                if !matches!(error.kind(), WouldBlock | Interrupted) {
                    warn!(%error, "cannot receive from the tunnel");
                    std::thread::sleep(PAUSE_AFTER_ERROR);
                }
                return false;
            }
        };
        // Check again, because a filter update may have been sent just before these packets
        // arrived.
        self.take_changes();
        for received in batch.datagrams(count) {
            self.take(raw.version, received);
        }
        true
    }

    fn take(&mut self, version: Version, received: Received<'_>) {
        let outer = received.outer.map_or(Outer::V4, |outer| Outer::V6 {
            source: outer.source,
            traffic_class: outer.traffic_class,
        });
        match self
            .filter
            .check(outer, version, &received.bytes[HEADROOM..])
        {
            Ok(inner) => self.deliver(received.bytes, inner),
            Err(reason) => self.counters.discarded(reason),
        }
    }

    fn take_changes(&mut self) {
        while let Ok(filter) = self.changes.try_recv() {
            self.filter = filter;
        }
    }

    /// Writes one packet to the TUN device. The virtio header overwrites the bytes that precede it.
    fn deliver(&mut self, bytes: &mut [u8], inner: Inner) {
        let start = HEADROOM + inner.start;
        let frame = &mut bytes[start - VIRTIO_HEADER_LEN..start + inner.len];
        frame[..VIRTIO_HEADER_LEN].copy_from_slice(&virtio_header(inner));
        inner.finish(&mut frame[VIRTIO_HEADER_LEN..]);
        // A TUN device never accepts part of a packet, so this is a single write.
        match self.tun.write_all(frame) {
            Ok(()) => {
                self.counters.delivered(inner.partial.is_some());
                self.refused_before = false;
            }
            Err(error) => {
                self.counters.tunnel_refused();
                if !self.refused_before {
                    self.refused_before = true;
                    warn!(%error, device = TUNNEL_DEVICE, "the tunnel device refuses packets");
                }
            }
        }
    }

    /// Blocks until a packet arrives or the eventfd is signalled.
    fn wait(&self) {
        let [first, second] = &*self.sockets;
        let mut waiting = [
            PollFd::new(&first.socket, PollFlags::IN),
            PollFd::new(&second.socket, PollFlags::IN),
            PollFd::new(&*self.stop, PollFlags::IN),
        ];
        // If the poll fails or is interrupted, the main loop simply runs again.
        if poll(&mut waiting, None).is_err() {
            std::thread::sleep(PAUSE_AFTER_ERROR);
        }
    }

    fn stopped(&self) -> bool {
        let mut sum = [0; 8];
        matches!(rustix::io::read(&*self.stop, &mut sum), Ok(8)) && u64::from_ne_bytes(sum) >= STOP
    }
}

/// Builds the virtio header, in native byte order (the device's default). It flags an unfinished
/// checksum, which the kernel then trusts. The kernel verifies all other checksums.
fn virtio_header(inner: Inner) -> [u8; VIRTIO_HEADER_LEN] {
    const NEEDS_CSUM: u8 = 1;
    let mut header = [0; VIRTIO_HEADER_LEN];
    if let Some(partial) = inner.partial {
        header[0] = NEEDS_CSUM;
        header[6..8].copy_from_slice(&partial.start.to_ne_bytes());
        header[8..10].copy_from_slice(&partial.offset.to_ne_bytes());
    }
    header
}

/// Sets the receive buffer to [`RECEIVE_BUFFER_BYTES`]. Without CAP_NET_ADMIN in the initial user
/// namespace, the size is capped at `net.core.rmem_max`.
fn enlarge_receive_buffer(socket: &OwnedFd) -> io::Result<()> {
    match set_socket_recv_buffer_size_force(socket, RECEIVE_BUFFER_BYTES) {
        Err(rustix::io::Errno::PERM) => {
            Ok(set_socket_recv_buffer_size(socket, RECEIVE_BUFFER_BYTES)?)
        }
        other => Ok(other?),
    }
}
