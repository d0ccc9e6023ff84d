//! User-space decapsulation for kernels without tunnel devices. One thread reads two raw sockets,
//! for protocol 4 (inner IPv4) and protocol 41 (inner IPv6), and writes to a TUN device.
//!
//! Invariant: only that thread reads the sockets and writes to the device. It fetches the filter
//! and locks the counters once per batch, never per packet.

use std::io::{self, Write};
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use dataplane::Tun;
use parking_lot::Mutex;
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::io::Errno;
use rustix::net::sockopt::{
    set_ipv6_recvtclass, set_socket_recv_buffer_size, set_socket_recv_buffer_size_force,
};
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};
use tokio::sync::watch;
use tracing::{debug, warn};

use super::counters::TunnelCounters;
use super::packet::{Filter, Inner, Version};
use super::sys::{Batch, HEADROOM, receive_drops};
use super::{ServerRoleError, TUNNEL_DEVICE};

/// A handle to the decapsulation thread. Dropping it stops the thread and removes the TUN device.
#[derive(Debug)]
pub(super) struct Decapsulator {
    filter: watch::Sender<Arc<Filter>>,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

/// The state that the thread shares with its handle.
#[derive(Debug)]
struct Shared {
    sockets: [RawSocket; 2],
    /// An eventfd. Writing to it stops the thread.
    stop: OwnedFd,
    counters: Mutex<TunnelCounters>,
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
        let sockets = [raw(Version::V4)?, raw(Version::V6)?];
        let stop = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)
            .map_err(|errno| failed(errno.into()))?;
        let shared = Arc::new(Shared {
            sockets,
            stop,
            counters: Mutex::default(),
        });
        let filter = watch::Sender::new(Arc::new(filter));
        let worker = Worker {
            tun,
            filter: filter.subscribe(),
            refused_before: false,
        };
        let for_thread = Arc::clone(&shared);
        let thread = std::thread::Builder::new()
            .name("decapsulation".to_owned())
            .spawn(move || worker.run(&for_thread));
        Ok(Self {
            filter,
            shared,
            thread: Some(thread.map_err(failed)?),
        })
    }

    /// Replaces the filter. It applies to every packet received after this call returns.
    pub(super) fn set_filter(&self, filter: Filter) -> Result<(), ServerRoleError> {
        let sent = self.filter.send(Arc::new(filter));
        sent.map_err(|_closed| ServerRoleError::Decapsulator {
            source: io::Error::other("its thread has ended"),
        })
    }

    pub(super) fn counters(&self) -> TunnelCounters {
        let mut counters = *self.shared.counters.lock();
        for raw in &self.shared.sockets {
            let dropped = receive_drops(raw.socket.as_fd()).unwrap_or_default();
            counters.receive_buffer_full += u64::from(dropped);
        }
        counters
    }
}

impl Drop for Decapsulator {
    fn drop(&mut self) {
        let _ = rustix::io::write(&self.shared.stop, &1_u64.to_ne_bytes());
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
        // Without CAP_NET_ADMIN in the initial user namespace, the size is capped at
        // `net.core.rmem_max`.
        match set_socket_recv_buffer_size_force(&socket, RECEIVE_BUFFER_BYTES) {
            Err(Errno::PERM) => set_socket_recv_buffer_size(&socket, RECEIVE_BUFFER_BYTES)?,
            other => other?,
        }
        Ok(Self { socket, version })
    }
}

/// The state of the decapsulation thread.
struct Worker {
    tun: Tun,
    filter: watch::Receiver<Arc<Filter>>,
    refused_before: bool,
}

impl Worker {
    fn run(mut self, shared: &Shared) {
        let mut batch = Batch::new();
        while !shared.stopped() {
            let mut idle = true;
            // Alternate between the sockets so that neither is starved.
            for raw in &shared.sockets {
                idle &= !self.serve(raw, &mut batch, shared);
            }
            if idle {
                shared.wait();
            }
        }
        debug!("decapsulation ended");
    }

    /// Decapsulates one batch. Returns whether any packets were received.
    fn serve(&mut self, raw: &RawSocket, batch: &mut Batch, shared: &Shared) -> bool {
        let datagrams = match batch.receive(raw.socket.as_fd()) {
            Ok(datagrams) => datagrams,
            Err(error) => {
                use io::ErrorKind::{Interrupted, WouldBlock};
                if !matches!(error.kind(), WouldBlock | Interrupted) {
                    warn!(%error, "cannot receive from the tunnel");
                    std::thread::sleep(PAUSE_AFTER_ERROR);
                }
                return false;
            }
        };
        // Fetch the filter last, because it may have changed just before these packets arrived.
        let filter = Arc::clone(&self.filter.borrow());
        let mut counters = shared.counters.lock();
        for received in datagrams {
            match filter.check(received.outer, raw.version, &received.bytes[HEADROOM..]) {
                Ok(inner) => self.deliver(received.bytes, inner, &mut counters),
                Err(reason) => counters.count_discard(reason),
            }
        }
        true
    }

    /// Writes one packet to the TUN device. The virtio header overwrites the bytes that precede it.
    fn deliver(&mut self, bytes: &mut [u8], inner: Inner, counters: &mut TunnelCounters) {
        let start = HEADROOM + inner.start;
        let frame = &mut bytes[start - VIRTIO_HEADER_LEN..start + inner.len];
        frame[..VIRTIO_HEADER_LEN].copy_from_slice(&virtio_header(inner));
        inner.finish(&mut frame[VIRTIO_HEADER_LEN..]);
        // A TUN device never accepts part of a packet, so this is a single write.
        match self.tun.write_all(frame) {
            Ok(()) => {
                counters.delivered += 1;
                counters.delivered_partial_checksum += u64::from(inner.partial.is_some());
                self.refused_before = false;
            }
            Err(error) => {
                counters.tunnel_refused += 1;
                if !std::mem::replace(&mut self.refused_before, true) {
                    warn!(%error, device = TUNNEL_DEVICE, "the tunnel device refuses packets");
                }
            }
        }
    }
}

impl Shared {
    /// Blocks until a packet arrives or the eventfd is signalled.
    fn wait(&self) {
        let [first, second] = &self.sockets;
        let mut waiting = [
            PollFd::new(&first.socket, PollFlags::IN),
            PollFd::new(&second.socket, PollFlags::IN),
            PollFd::new(&self.stop, PollFlags::IN),
        ];
        // If the poll fails or is interrupted, the main loop simply runs again.
        if poll(&mut waiting, None).is_err() {
            std::thread::sleep(PAUSE_AFTER_ERROR);
        }
    }

    fn stopped(&self) -> bool {
        rustix::io::read(&self.stop, &mut [0_u8; 8]).is_ok()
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
