//! Queues the core's outgoing frames until the end of a batch, and checks the lease again before
//! sending them.
//!
//! Invariant: only the port's send call runs between that check and the transmission. Frames that
//! the lease no longer covers are discarded and counted, never kept for later.

use std::io;
use std::sync::Arc;

use dataplane_bpf::{Kernel, TX_MARK};
use dataplane_core::{DatagramKey, FiveTuple, IfaceId, Lease, MacAddr, Sink, TsoParams};
use model::Instant;
use model::connections::ecmp::EcmpChange;
use model::connections::{ConnectionChange, ConnectionKey};
use model::ids::{Epoch, ServerId, VirtualServiceId};
use model::planted::{self, Bug};
use rustix::io::Errno;
use tokio::sync::mpsc;
use tracing::warn;

use crate::clock::Clock;
use crate::events::SyncEvent;
use crate::lease_cell::LeaseCell;
use crate::local::local_delivery::LocalDelivery;
use crate::port::{Outbox, Push, Sender};
use crate::stats::{Count, Stats};

/// The transmit queue, which collects the core's output as its [`Sink`].
pub(crate) struct TxQueue {
    /// The sending side of each interface, indexed by interface ID.
    ports: Vec<TxPort>,
    /// The kernel's egress gate, if BPF is available.
    pub(crate) gate: Option<Arc<Kernel>>,
    /// The path to this host's own network stack. It is opened once the host acts as a server or
    /// connects to the VIPs itself.
    local_delivery: Option<LocalDelivery>,
    /// Whether frames to our own MAC address are delivered locally. A switch would not send them
    /// back.
    hairpin: bool,
    lease: Arc<LeaseCell>,
    /// The epoch of the lease under which this batch was processed, or `None` if no lease was held.
    authorised: Option<Epoch>,
    /// The latest epoch given up by [`relinquish`](Self::relinquish). Leases for this and all
    /// earlier epochs are ignored.
    relinquished: Option<Epoch>,
    staged: Staged,
    /// Set when an announcement was discarded, so that the engine repeats it.
    pub(crate) announcement_withheld: bool,
    events: mpsc::Sender<SyncEvent>,
    stats: Arc<Stats>,
    clock: Arc<dyn Clock>,
}

/// The sending side of one interface.
struct TxPort {
    sender: Option<Sender>,
    /// Whether the socket sets the mark that the egress gate checks.
    marked: bool,
    /// A fatal send error, which the engine collects after the flush.
    fault: Option<io::Error>,
    outbox: Outbox,
    /// The number of frames that the kernel has accepted.
    sent: u64,
    mac: MacAddr,
    frame_len_max: usize,
}

/// The kinds of frames that are queued on any interface.
#[derive(Clone, Copy, Debug, Default)]
struct Staged {
    /// Whether a client's packet to a server is queued.
    forwarded: bool,
    /// Whether a gratuitous ARP or an unsolicited neighbour advertisement is queued.
    gratuitous: bool,
    /// Whether any queued frame requires the lease. All frames do, except address resolution
    /// requests and frames relayed to another ATM.
    permit: bool,
}

impl TxQueue {
    /// Creates a queue without interfaces.
    pub(crate) fn new(
        lease: Arc<LeaseCell>,
        events: mpsc::Sender<SyncEvent>,
        stats: Arc<Stats>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self {
            ports: Vec::new(),
            gate: None,
            local_delivery: None,
            hairpin: false,
            lease,
            authorised: None,
            relinquished: None,
            staged: Staged::default(),
            announcement_withheld: false,
            events,
            stats,
            clock,
        }
    }

    /// Adds an interface, which gets the next interface ID. `frame_len_max` is its maximum frame
    /// length in bytes.
    pub(crate) fn add(&mut self, mac: MacAddr, frame_len_max: usize, sender: Sender) {
        self.ports.push(TxPort {
            sender: Some(sender),
            mac,
            ..TxPort::closed(frame_len_max)
        });
    }

    /// Replaces an interface's sender. With `None`, its frames are dropped and counted.
    pub(crate) fn use_sender(&mut self, iface: IfaceId, sender: Option<Sender>) {
        if let Some(port) = self.ports.get_mut(usize::from(iface.0)) {
            port.sender = sender;
            port.marked = false;
        }
    }

    /// Updates an interface's MAC address, and its maximum frame length in bytes.
    pub(crate) fn set_link(&mut self, iface: IfaceId, mac: MacAddr, frame_len_max: usize) {
        if let Some(port) = self.ports.get_mut(usize::from(iface.0)) {
            port.mac = mac;
            port.frame_len_max = frame_len_max;
            port.outbox.set_frame_len_max(frame_len_max);
        }
        let longest = self.frame_len_max();
        if let Some(local_delivery) = &mut self.local_delivery {
            local_delivery.set_frame_len_max(longest);
        }
    }

    /// Returns the maximum frame length on any interface, in bytes.
    fn frame_len_max(&self) -> usize {
        let lengths = self.ports.iter().map(|port| port.frame_len_max);
        lengths.max().unwrap_or_default()
    }

    /// Returns how many frames the kernel has accepted on each interface.
    pub(crate) fn sent(&self) -> impl Iterator<Item = u64> {
        self.ports.iter().map(|port| port.sent)
    }

    /// Takes the fatal send error of an interface, if there was one.
    pub(crate) fn take_fault(&mut self, iface: IfaceId) -> Option<io::Error> {
        self.ports.get_mut(usize::from(iface.0))?.fault.take()
    }

    /// Opens local delivery unless it is already open. On failure, packets for this host are
    /// dropped and counted. The engine retries when it installs the next forwarding table.
    pub(crate) fn open_local_delivery(&mut self) {
        if self.local_delivery.is_some() {
            return;
        }
        match LocalDelivery::open(self.frame_len_max(), self.gate.as_deref()) {
            Ok(local_delivery) => self.local_delivery = Some(local_delivery),
            Err(error) => {
                warn!(%error, "local delivery unavailable: cannot open a raw socket");
            }
        }
    }

    /// Delivers frames addressed to our own MAC address to the local stack from now on.
    pub(crate) fn enable_hairpin(&mut self) {
        self.open_local_delivery();
        self.hairpin = true;
    }

    /// Reads the lease for a batch that starts at `now`, and returns it for the core.
    pub(crate) fn begin(&mut self, now: Instant) -> Option<Lease> {
        let lease = self.lease.read().filter(|lease| {
            self.relinquished
                .is_none_or(|relinquished| lease.epoch > relinquished)
        });
        self.authorised = lease
            .filter(|lease| now < lease.until)
            .map(|lease| lease.epoch);
        lease
    }

    /// Flushes the queue, and then refuses to send in the current epoch even if its lease is valid.
    pub(crate) fn relinquish(&mut self) {
        self.flush();
        let present = self.lease.read().map(|lease| lease.epoch);
        self.relinquished = self.relinquished.max(present).max(self.authorised);
        self.authorised = None;
    }

    /// Sends or discards all queued frames.
    pub(crate) fn flush(&mut self) {
        let mut ports = std::mem::take(&mut self.ports);
        for port in &mut ports {
            self.flush_port(port);
        }
        self.ports = ports;
        self.flush_local_delivery();
        self.staged = Staged::default();
    }

    /// Sends or discards the frames that are staged for one interface.
    fn flush_port(&mut self, port: &mut TxPort) {
        self.mark(port);
        let mut next = 0;
        while next < port.outbox.len() {
            let left = port.outbox.len() - next;
            let now = self.clock.now();
            if !self.is_permitted(now) {
                self.stats.add(Count::WithheldAtSend, left);
                self.announcement_withheld |= self.staged.gratuitous;
                break;
            }
            let Some(sender) = &mut port.sender else {
                self.stats.add(Count::NoPort, left);
                break;
            };
            match sender.send(&port.outbox, next) {
                Ok(sent) => {
                    // Advance by at least one frame, so that the loop ends even if a port reports
                    // that it sent none.
                    next += sent.max(1);
                    port.sent += sent as u64;
                    self.stats.add(Count::Sent, sent);
                    if let Some(epoch) = self.authorised {
                        let Staged {
                            forwarded,
                            gratuitous,
                            ..
                        } = self.staged;
                        self.stats.record_send(epoch, now, forwarded, gratuitous);
                    }
                }
                Err(error) => match Errno::from_io_error(&error) {
                    // These errors affect only the first frame of the call, so skip that frame and
                    // continue.
                    Some(Errno::NOBUFS) => {
                        self.stats.add(Count::NoBuffers, 1);
                        next += 1;
                    }
                    Some(Errno::MSGSIZE) => {
                        self.stats.add(Count::FrameTooLong, 1);
                        next += 1;
                    }
                    Some(Errno::INTR) => {}
                    _ if error.kind() == io::ErrorKind::WouldBlock => {
                        // Do not wait for buffer space, because the lease could expire in the
                        // meantime.
                        self.stats.add(Count::SendBufferFull, left);
                        break;
                    }
                    _ => {
                        self.stats.add(Count::SendFailed, left);
                        port.fault = Some(error);
                        break;
                    }
                },
            }
        }
        port.outbox.clear();
    }

    /// Sends or discards the packets for the local stack, and checks the lease before each of them.
    fn flush_local_delivery(&mut self) {
        let Some(local_delivery) = &self.local_delivery else {
            return;
        };
        let staged = local_delivery.outbox.len();
        for index in 0..staged {
            let now = self.clock.now();
            if !self.is_permitted(now) {
                self.stats.add(Count::WithheldAtSend, staged - index);
                break;
            }
            let refused = match local_delivery.send(index) {
                Ok(()) => {
                    self.stats.add(Count::Delivered, 1);
                    if let Some(epoch) = self.authorised {
                        self.stats.record_send(epoch, now, true, false);
                    }
                    continue;
                }
                Err(error) => error,
            };
            let count = match Errno::from_io_error(&refused) {
                Some(Errno::NOBUFS | Errno::AGAIN) => Count::DeliverNoRoom,
                Some(Errno::MSGSIZE) => Count::DeliverTooLong,
                _ => Count::DeliverFailed,
            };
            self.stats.add(count, 1);
        }
        if let Some(local_delivery) = &mut self.local_delivery {
            local_delivery.outbox.clear();
        }
    }

    /// Sets the socket's mark for the egress gate while a lease is held, and clears it otherwise. A
    /// backup has no lease, but its ARP requests and relayed frames must still pass the gate.
    fn mark(&self, port: &mut TxPort) {
        let permit = self.authorised.is_some();
        let Some(sender) = port.sender.as_ref() else {
            return;
        };
        if self.gate.is_none() || port.marked == permit || port.outbox.len() == 0 {
            return;
        }
        match sender.set_mark(if permit { TX_MARK } else { 0 }) {
            Ok(()) => port.marked = permit,
            Err(error) => port.fault = Some(error),
        }
    }

    /// Returns whether the queued frames may be sent at `now`.
    fn is_permitted(&self, now: Instant) -> bool {
        if planted::is(Bug::LeaseOff) || planted::is(Bug::StaleFramesAfterPause) {
            return true;
        }
        match self.authorised {
            // A backup may only resolve MAC addresses and relay frames to the active ATM.
            None => !self.staged.permit,
            Some(epoch) => self
                .lease
                .read()
                .is_some_and(|lease| lease.epoch == epoch && now < lease.until),
        }
    }
}

impl Sink for TxQueue {
    fn transmit(&mut self, iface: IfaceId, head: &[u8], body: &[u8]) {
        // The first 14 bytes are the Ethernet header.
        if self.hairpin
            && let Some((link, head)) = head.split_first_chunk::<14>()
            && let Some(port) = self.ports.get(usize::from(iface.0))
            && link.starts_with(&port.mac.0)
        {
            self.deliver(head, body);
        } else if self.stage(iface, head, body) {
            self.staged.note(head, body);
        }
    }

    fn transmit_tso(&mut self, iface: IfaceId, head: &[u8], body: &[u8], tso: TsoParams) -> bool {
        let at = usize::from(iface.0);
        let has_device = |port: &TxPort| {
            matches!(port.sender, Some(Sender::Ring(_) | Sender::Pnet(_)))
                && !head.starts_with(&port.mac.0)
        };
        if !self.ports.get(at).is_some_and(has_device) {
            return false;
        }
        let mut push = self.ports[at].outbox.push_tso(head, body, tso);
        if push == Push::Full {
            self.flush();
            push = self.ports[at].outbox.push_tso(head, body, tso);
        }
        self.staged.note(head, body);
        push == Push::Stored
    }

    /// Queues a relayed frame like any other, so it is discarded if the batch's lease expires.
    fn relay(&mut self, iface: IfaceId, head: &[u8], body: &[u8]) {
        let _counted_if_too_long = self.stage(iface, head, body);
    }

    fn deliver(&mut self, head: &[u8], body: &[u8]) {
        let local_delivery = self.local_delivery.as_mut();
        let mut push = local_delivery.map(|local_delivery| local_delivery.outbox.push(head, body));
        if push == Some(Push::Full) {
            self.flush();
            let local_delivery = self.local_delivery.as_mut();
            push = local_delivery.map(|local_delivery| local_delivery.outbox.push(head, body));
        }
        match push {
            Some(Push::Stored) => self.staged.permit = true,
            Some(Push::Full | Push::TooLong) => self.stats.add(Count::DeliverTooLong, 1),
            None => self.stats.add(Count::DeliverFailed, 1),
        }
    }

    fn last_use(&self, key: &FiveTuple) -> Option<Instant> {
        let maps = self.gate.as_ref()?.fast_path()?;
        maps.last_use(&key.into()).map(Instant::from_nanos)
    }

    fn write(&mut self, change: ConnectionChange) -> bool {
        self.authorised
            .is_some_and(|epoch| self.send_event(SyncEvent::Record(epoch, change)))
    }

    fn share(&mut self, key: ConnectionKey, change: EcmpChange, seen: u32) -> bool {
        self.authorised.is_some_and(|epoch| {
            self.send_event(SyncEvent::Ecmp {
                epoch,
                key,
                change,
                seen,
            })
        })
    }

    fn find_datagram(&mut self, key: DatagramKey) -> bool {
        self.send_event(SyncEvent::FindDatagram(key))
    }

    fn watch(&mut self, service: VirtualServiceId, server: ServerId) -> bool {
        self.send_event(SyncEvent::Watch(service, server))
    }

    fn mark_hashed(&mut self, service: VirtualServiceId) -> bool {
        self.send_event(SyncEvent::MarkHashed(service))
    }

    fn commit_hash_table(&mut self, service: VirtualServiceId, version: u32) -> bool {
        self.authorised.is_some_and(|epoch| {
            self.send_event(SyncEvent::CommitHashTable(epoch, service, version))
        })
    }
}

impl TxQueue {
    /// Queues a frame until the end of the batch. If the frame is too long, counts it as dropped
    /// and returns `false`.
    fn stage(&mut self, iface: IfaceId, head: &[u8], body: &[u8]) -> bool {
        let mut push = self.push(iface, head, body);
        if push == Push::Full {
            self.flush();
            push = self.push(iface, head, body);
        }
        match push {
            Push::Stored => true,
            Push::Full | Push::TooLong => {
                self.stats.add(Count::FrameBeyondMtu, 1);
                false
            }
        }
    }

    fn push(&mut self, iface: IfaceId, head: &[u8], body: &[u8]) -> Push {
        let port = self.ports.get_mut(usize::from(iface.0));
        // The core only uses interfaces that exist.
        port.map_or(Push::TooLong, |port| port.outbox.push(head, body))
    }

    fn send_event(&mut self, event: SyncEvent) -> bool {
        let queued = self.events.try_send(event).is_ok();
        self.stats.add(Count::EventsFull, usize::from(!queued));
        queued
    }
}

impl TxPort {
    /// Creates a port without a sender.
    fn closed(frame_len_max: usize) -> Self {
        Self {
            sender: None,
            marked: false,
            fault: None,
            outbox: Outbox::new(frame_len_max),
            sent: 0,
            mac: MacAddr::ZERO,
            frame_len_max,
        }
    }
}

impl Staged {
    /// Classifies an untagged frame that the core has built. The split between `head` and `body`
    /// may fall at any offset.
    fn note(&mut self, head: &[u8], body: &[u8]) {
        const ARP: [Option<u8>; 2] = [Some(0x08), Some(0x06)];
        const ARP_REQUEST: [Option<u8>; 2] = [Some(0), Some(1)];
        const IPV6: [Option<u8>; 2] = [Some(0x86), Some(0xdd)];
        const IP_PROTOCOL_ICMP: u8 = 1;
        const IP_PROTOCOL_ICMPV6: u8 = 58;
        const SOLICITATION: u8 = 135;
        const ADVERTISEMENT: u8 = 136;
        let byte = |at: usize| {
            let at_body = at.checked_sub(head.len());
            at_body
                .map_or_else(|| head.get(at), |at| body.get(at))
                .copied()
        };
        let ethertype = [byte(12), byte(13)];
        if ethertype == IPV6 {
            let is_icmp = byte(20) == Some(IP_PROTOCOL_ICMPV6);
            let announces = is_icmp && byte(54) == Some(ADVERTISEMENT);
            // An unsolicited advertisement goes to all nodes, ff02::1 (RFC 4861 §7.2.6).
            self.gratuitous |= announces && byte(38) == Some(0xff);
            self.permit |= !(is_icmp && byte(54) == Some(SOLICITATION));
            self.forwarded |= !is_icmp;
        } else if ethertype == ARP {
            // The operation is at offset 20, the sender's IP address at 28 and the target's at 38
            // (RFC 826). In a gratuitous ARP both addresses are equal (RFC 5227 §3).
            let gratuitous = (28..32).map(byte).eq((38..42).map(byte));
            self.gratuitous |= gratuitous;
            self.permit |= gratuitous || [byte(20), byte(21)] != ARP_REQUEST;
        } else {
            self.permit = true;
            self.forwarded |= byte(23).is_some_and(|protocol| protocol != IP_PROTOCOL_ICMP);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::{SystemClock, boottime};

    /// Builds an ARP frame from 10.0.0.1 to 10.0.0.`target`.
    fn arp(operation: u8, target: u8) -> Vec<u8> {
        let mut frame = vec![0xff; 12];
        frame.extend([
            8, 6, 0, 1, 8, 0, 6, 4, 0, operation, 2, 2, 2, 2, 2, 2, 10, 0, 0, 1, 0, 0, 0, 0, 0, 0,
            10, 0, 0, target,
        ]);
        frame
    }

    fn tx_queue() -> (
        TxQueue,
        Arc<LeaseCell>,
        Arc<Stats>,
        mpsc::Receiver<SyncEvent>,
    ) {
        let (lease, stats) = (Arc::new(LeaseCell::new()), Arc::new(Stats::default()));
        let (events, receiver) = mpsc::channel(1);
        let clock = Arc::new(SystemClock);
        let mut tx_queue = TxQueue::new(Arc::clone(&lease), events, Arc::clone(&stats), clock);
        tx_queue.ports.push(TxPort::closed(1518));
        (tx_queue, lease, stats, receiver)
    }

    fn soon() -> Instant {
        boottime() + std::time::Duration::from_secs(60)
    }

    /// Sends a frame with no port open. Returns the increases in `NoPort` (frame permitted) and
    /// `WithheldAtSend` (frame not permitted).
    fn try_send(tx_queue: &mut TxQueue, frame: &[u8]) -> (u64, u64) {
        let stats = Arc::clone(&tx_queue.stats);
        let counts = || [Count::NoPort, Count::WithheldAtSend].map(|count| stats.count(count));
        let before = counts();
        tx_queue.transmit(IfaceId::FIRST, frame, &[]);
        tx_queue.flush();
        let after = counts();
        (after[0] - before[0], after[1] - before[1])
    }

    const ALLOWED: (u64, u64) = (1, 0);
    const WITHHELD: (u64, u64) = (0, 1);

    #[cfg(feature = "planted")]
    #[test]
    fn the_planted_fault_withholds_nothing() {
        let _planted = planted::on_this_thread(Bug::LeaseOff);
        let (mut tx_queue, _lease, _stats, _events) = tx_queue();
        assert_eq!(tx_queue.begin(boottime()), None);
        assert_eq!(try_send(&mut tx_queue, &[0; 60]), ALLOWED);
    }

    #[test]
    fn a_backup_may_only_resolve_addresses() {
        let (mut tx_queue, _lease, _stats, _events) = tx_queue();
        assert_eq!(tx_queue.begin(boottime()), None);
        let neighbour = |kind: u8| {
            let mut frame = vec![0; 86];
            frame[12..14].copy_from_slice(&[0x86, 0xdd]);
            frame[20] = 58;
            frame[54] = kind;
            frame
        };
        for (name, frame, expected) in [
            ("request", arp(1, 9), ALLOWED),
            ("gratuitous", arp(1, 1), WITHHELD),
            ("reply", arp(2, 9), WITHHELD),
            ("packet", vec![0; 60], WITHHELD),
            ("solicitation", neighbour(135), ALLOWED),
            ("advertisement", neighbour(136), WITHHELD),
            ("ICMPv6 error", neighbour(1), WITHHELD),
        ] {
            assert_eq!(try_send(&mut tx_queue, &frame), expected, "{name}");
        }
    }

    #[test]
    fn a_backup_may_pass_a_packet_to_another_atm() {
        let (mut tx_queue, _lease, stats, _events) = tx_queue();
        assert_eq!(tx_queue.begin(boottime()), None);
        tx_queue.relay(IfaceId::FIRST, &[0; 60], &[]);
        tx_queue.flush();
        let counts =
            |stats: &Stats| [Count::NoPort, Count::WithheldAtSend].map(|count| stats.count(count));
        assert_eq!(counts(&stats), [1, 0]);
        // Queuing a relayed frame must not exempt the rest of its batch from the lease check.
        tx_queue.relay(IfaceId::FIRST, &[0; 60], &[]);
        tx_queue.transmit(IfaceId::FIRST, &[0; 60], &[]);
        tx_queue.flush();
        assert_eq!(counts(&stats), [1, 2]);
    }

    /// Local delivery is closed here, so permitted packets count as `DeliverFailed`.
    #[test]
    fn what_goes_to_the_local_delivery_is_withheld_like_a_frame() {
        let (mut tx_queue, lease, stats, _events) = tx_queue();
        let counts = |stats: &Stats| {
            [Count::DeliverFailed, Count::WithheldAtSend].map(|count| stats.count(count))
        };
        lease.grant(Epoch(1), soon());
        tx_queue.begin(boottime());
        tx_queue.deliver(&[0x45; 60], &[]);
        assert_eq!(counts(&stats), [1, 0], "there is no way yet");
        tx_queue.local_delivery = Some(LocalDelivery::closed(1518));
        tx_queue.deliver(&[0x45; 60], &[0; 1460]);
        tx_queue.flush();
        assert_eq!(counts(&stats), [2, 0]);
        tx_queue.deliver(&[0x45; 60], &[]);
        lease.revoke();
        tx_queue.flush();
        assert_eq!(counts(&stats), [2, 1], "revoked after the decision");
        assert_eq!(tx_queue.begin(boottime()), None);
        tx_queue.deliver(&[0x45; 60], &[]);
        tx_queue.relay(IfaceId::FIRST, &[0; 60], &[]);
        tx_queue.flush();
        assert_eq!(counts(&stats), [2, 3], "and nothing rides along with it");
        tx_queue.deliver(&[0x45; 1600], &[]);
        assert_eq!(stats.count(Count::DeliverTooLong), 1);
    }

    #[test]
    fn a_full_batch_for_the_local_delivery_is_sent_and_goes_on() {
        let (mut tx_queue, lease, stats, _events) = tx_queue();
        tx_queue.local_delivery = Some(LocalDelivery::closed(1518));
        lease.grant(Epoch(1), soon());
        tx_queue.begin(boottime());
        for _packet in 0..600 {
            tx_queue.deliver(&[0x45; 60], &[]);
        }
        tx_queue.flush();
        assert_eq!(stats.count(Count::DeliverFailed), 600);
    }

    #[test]
    fn what_the_lease_no_longer_covers_is_withheld() {
        let (mut tx_queue, lease, _stats, _events) = tx_queue();
        lease.grant(Epoch(1), soon());
        assert!(tx_queue.begin(boottime()).is_some());
        assert_eq!(try_send(&mut tx_queue, &[0; 60]), ALLOWED);
        lease.grant(Epoch(2), soon());
        assert_eq!(
            try_send(&mut tx_queue, &[0; 60]),
            WITHHELD,
            "decided under another epoch"
        );
        tx_queue.begin(boottime());
        assert_eq!(try_send(&mut tx_queue, &[0; 60]), ALLOWED);
        lease.revoke();
        assert_eq!(
            try_send(&mut tx_queue, &[0; 60]),
            WITHHELD,
            "revoked after the decision"
        );
    }

    #[test]
    fn a_lease_that_runs_out_between_decision_and_send_withholds() {
        let (mut tx_queue, lease, _stats, _events) = tx_queue();
        let until = boottime() + std::time::Duration::from_millis(5);
        lease.grant(Epoch(1), until);
        tx_queue.begin(boottime());
        while boottime() < until {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        assert_eq!(try_send(&mut tx_queue, &[0; 60]), WITHHELD);
    }

    /// On an overloaded machine, an announcement may be discarded after a failover. The engine must
    /// repeat it, or the network will not learn the VIP's new owner.
    #[test]
    fn a_withheld_announcement_is_reported_to_the_engine() {
        let (mut tx_queue, lease, _stats, _events) = tx_queue();
        lease.grant(Epoch(1), soon());
        tx_queue.begin(boottime());
        lease.revoke();
        assert_eq!(try_send(&mut tx_queue, &[0; 60]), WITHHELD);
        assert!(!tx_queue.announcement_withheld);
        assert_eq!(try_send(&mut tx_queue, &arp(1, 1)), WITHHELD);
        assert!(tx_queue.announcement_withheld);
    }

    #[test]
    fn a_relinquished_epoch_stays_fenced_although_its_lease_is_valid() {
        let (mut tx_queue, lease, _stats, _events) = tx_queue();
        lease.grant(Epoch(3), soon());
        tx_queue.begin(boottime());
        tx_queue.relinquish();
        assert_eq!(try_send(&mut tx_queue, &[0; 60]), WITHHELD);
        assert_eq!(tx_queue.begin(boottime()), None);
        lease.grant(Epoch(4), soon());
        assert!(tx_queue.begin(boottime()).is_some());
        assert_eq!(try_send(&mut tx_queue, &[0; 60]), ALLOWED);
    }

    #[test]
    fn a_frame_is_classified_wherever_it_is_split() {
        let mut packet = vec![0; 60];
        packet[12] = 8;
        packet[23] = 6;
        let mut ping = packet.clone();
        ping[23] = 1;
        for at in [0, 12, 14, 23, 24, 34] {
            let queued = |frame: &[u8]| {
                let mut staged = Staged::default();
                staged.note(&frame[..at], &frame[at..]);
                (staged.forwarded, staged.gratuitous, staged.permit)
            };
            assert_eq!(queued(&packet), (true, false, true), "{at}");
            assert_eq!(queued(&ping), (false, false, true), "{at}");
            assert_eq!(queued(&arp(1, 1)), (false, true, true), "{at}");
            assert_eq!(queued(&arp(1, 9)), (false, false, false), "{at}");
        }
    }

    #[test]
    fn a_request_to_commit_the_hash_table_names_the_epoch_of_its_batch() {
        let (mut tx_queue, lease, _stats, mut events) = tx_queue();
        let service = VirtualServiceId(1);
        assert!(!tx_queue.commit_hash_table(service, 7));
        lease.grant(Epoch(3), soon());
        tx_queue.begin(boottime());
        lease.grant(Epoch(4), soon());
        assert!(tx_queue.commit_hash_table(service, 7));
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        let event = runtime.unwrap().block_on(events.recv());
        assert_eq!(
            event,
            Some(SyncEvent::CommitHashTable(Epoch(3), service, 7))
        );
    }

    #[test]
    fn a_full_channel_is_a_refusal() {
        let (mut tx_queue, lease, stats, _events) = tx_queue();
        lease.grant(Epoch(3), soon());
        tx_queue.begin(boottime());
        let key = ConnectionKey {
            client: std::net::Ipv4Addr::LOCALHOST.into(),
            port: 1,
            service: VirtualServiceId(1),
            vip_port: 25,
        };
        assert!(tx_queue.write(ConnectionChange::Open(key, ServerId(1).into())));
        assert!(!tx_queue.write(ConnectionChange::Close(key)));
        assert_eq!(stats.count(Count::EventsFull), 1);
    }
}
