//! The way out: where the core's frames wait for the end of the batch, and the last look at the lease before they leave.
//!
//! Invariant: between the last read of clock and lease and the send there is nothing but the system call. What the lease
//! no longer covers at that moment is thrown away and counted, never kept for later.

use std::io;
use std::sync::Arc;

use dataplane_bpf::{Kernel, TX_MARK};
use dataplane_core::{FlowKey, IfaceId, Lease, MacAddr, Sink, Uncut};
use model::Instant;
use model::connections::{Binding, ConnectionKey};
use model::ids::Epoch;
use model::planted::{self, Bug};
use model::sticky::StickyKey;
use rustix::io::Errno;
use tracing::warn;

use crate::clock::Clock;
use crate::events::{Event, EventSender};
use crate::lease_cell::LeaseCell;
use crate::local::local_delivery::LocalDelivery;
use crate::port::{Outbox, Push, Sender};
use crate::stats::{Count, Stats};

/// The core's [`Sink`].
pub(crate) struct TxQueue {
    /// By interface.
    ports: Vec<TxPort>,
    /// The kernel's look at the lease, where there is one.
    pub(crate) gate: Option<Arc<Kernel>>,
    /// The way to the host's own stack, once the table has a server there or the host uses the VIPs.
    local_delivery: Option<LocalDelivery>,
    /// This host uses the VIPs: a switch would not bring it what it is sent.
    hairpin: bool,
    lease: Arc<LeaseCell>,
    /// The ownership this batch was decided under; `None`: no lease was held.
    authorised: Option<Epoch>,
    /// This epoch and every earlier one was given up by [`relinquish`](Self::relinquish).
    relinquished: Option<Epoch>,
    staged: Staged,
    /// An announcement was withheld, for the engine to have it made again.
    pub(crate) announcement_withheld: bool,
    events: EventSender,
    stats: Arc<Stats>,
    clock: Arc<dyn Clock>,
}

/// The way out of one interface.
struct TxPort {
    sender: Option<Sender>,
    /// Whether the sender's frames carry the gate's mark.
    marked: bool,
    /// The error that closed the port, for the engine to see after a flush.
    fault: Option<io::Error>,
    outbox: Outbox,
    /// Frames that the kernel took.
    sent: u64,
    /// Our own Ethernet address.
    mac: MacAddr,
    frame_len_max: usize,
}

/// What waits for the end of the batch, on all ways out.
#[derive(Clone, Copy, Debug, Default)]
struct Staged {
    /// A packet of a client on its way to a server.
    forwarded: bool,
    /// A gratuitous ARP.
    gratuitous: bool,
    /// Anything that only the holder of the lease may send: everything but a question of our own and what is passed to another ATM.
    permit: bool,
}

impl TxQueue {
    /// Without any interface.
    pub(crate) fn new(
        lease: Arc<LeaseCell>,
        events: EventSender,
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

    /// Adds the next interface, with our Ethernet address there. Its frames are at most so long.
    pub(crate) fn add(&mut self, mac: MacAddr, frame_len_max: usize, sender: Sender) {
        self.ports.push(TxPort {
            sender: Some(sender),
            mac,
            ..TxPort::closed(frame_len_max)
        });
    }

    /// Sends what leaves by this interface through this port from now on; `None`: through none.
    pub(crate) fn use_sender(&mut self, iface: IfaceId, sender: Option<Sender>) {
        if let Some(port) = self.ports.get_mut(usize::from(iface.0)) {
            port.sender = sender;
            port.marked = false;
        }
    }

    /// Our Ethernet address on an interface is this one now.
    pub(crate) fn set_mac(&mut self, iface: IfaceId, mac: MacAddr) {
        if let Some(port) = self.ports.get_mut(usize::from(iface.0)) {
            port.mac = mac;
        }
    }

    /// Frames that the kernel took, by interface.
    pub(crate) fn sent(&self) -> impl Iterator<Item = u64> {
        self.ports.iter().map(|port| port.sent)
    }

    /// The error that closed the port of this interface, once.
    pub(crate) fn take_fault(&mut self, iface: IfaceId) -> Option<io::Error> {
        self.ports.get_mut(usize::from(iface.0))?.fault.take()
    }

    /// A server of the table is this very host: opens the way to it, unless it is open. Where it cannot be opened, what is for it is
    /// thrown away and counted, and the next table tries again.
    pub(crate) fn open_local_delivery(&mut self) {
        if self.local_delivery.is_some() {
            return;
        }
        let longest = self.ports.iter().map(|port| port.frame_len_max).max();
        match LocalDelivery::open(longest.unwrap_or_default(), self.gate.as_deref()) {
            Ok(local_delivery) => self.local_delivery = Some(local_delivery),
            Err(error) => {
                warn!(%error, "this host's own server cannot be reached: no raw socket");
            }
        }
    }

    /// Frames to our own addresses are for the host's own stack from now on.
    pub(crate) fn enable_hairpin(&mut self) {
        self.open_local_delivery();
        self.hairpin = true;
    }

    /// Reads the lease for a batch that begins at `now`: what the core is to be told.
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

    /// Sends what is staged and then nothing more for the present epoch, whatever the cell says.
    pub(crate) fn relinquish(&mut self) {
        self.flush();
        let present = self.lease.read().map(|lease| lease.epoch);
        self.relinquished = self.relinquished.max(present).max(self.authorised);
        self.authorised = None;
    }

    /// Sends or throws away everything staged.
    pub(crate) fn flush(&mut self) {
        self.events.flush();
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
                    // A port never reports zero frames sent; a loop that cannot end must not hang on that.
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
                    // The kernel reports an error only for the first frame of a send: that one is lost, the next may pass.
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
                        // Waiting would make the frames older than the lease that covers them.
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

    /// The same for what goes to the host's own stack. Each packet is a system call, so each has a look at the lease of its own.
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

    /// Has the gate look at what needs the lease, and at nothing else: a backup's ARP requests and relayed frames pass without one.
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

    /// Whether what is staged may leave at `now`.
    fn is_permitted(&self, now: Instant) -> bool {
        if planted::is(Bug::LeaseOff) || planted::is(Bug::StaleFramesAfterPause) {
            return true;
        }
        match self.authorised {
            // A backup asks for Ethernet addresses and passes frames to the active ATM, and says nothing else.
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
        // Ethernet addresses and type.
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

    fn transmit_uncut(&mut self, iface: IfaceId, head: &[u8], body: &[u8], uncut: Uncut) -> bool {
        let at = usize::from(iface.0);
        let has_device = |port: &TxPort| {
            matches!(port.sender, Some(Sender::Ring(_) | Sender::Pnet(_)))
                && !head.starts_with(&port.mac.0)
        };
        if !self.ports.get(at).is_some_and(has_device) {
            return false;
        }
        let mut push = self.ports[at].outbox.push_uncut(head, body, uncut);
        if push == Push::Full {
            self.flush();
            push = self.ports[at].outbox.push_uncut(head, body, uncut);
        }
        self.staged.note(head, body);
        push == Push::Stored
    }

    /// Staged like any other frame: a batch that was decided under a lease leaves under it or not at all.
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

    fn last_use(&self, key: &FlowKey) -> Option<Instant> {
        self.gate.as_ref()?.last_use(key).map(Instant::from_nanos)
    }

    fn open(&mut self, key: ConnectionKey, binding: Binding) -> bool {
        self.send_event(Event::Open(key, binding))
    }

    fn close(&mut self, key: ConnectionKey) -> bool {
        self.send_event(Event::Close(key))
    }

    fn unstick(&mut self, key: StickyKey) -> bool {
        self.send_event(Event::Unstick(key))
    }
}

impl TxQueue {
    /// Stores a frame until the end of the batch, or counts it as too long.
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
        // The core names no interface that there is not.
        port.map_or(Push::TooLong, |port| port.outbox.push(head, body))
    }

    fn send_event(&mut self, event: Event) -> bool {
        let queued = self.events.send(event);
        self.stats.add(Count::EventsFull, usize::from(!queued));
        queued
    }
}

impl TxPort {
    /// Without a port.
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
    /// Looks at a frame the core built (no VLAN tag), wherever it is divided.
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
            // RFC 4861 §7.2.6: to all nodes, ff02::1.
            self.gratuitous |= announces && byte(38) == Some(0xff);
            self.permit |= !(is_icmp && byte(54) == Some(SOLICITATION));
            self.forwarded |= !is_icmp;
        } else if ethertype == ARP {
            // RFC 826: operation at 20, sender's protocol address at 28, target's at 38; both equal: gratuitous (RFC 5227 §3).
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
    use crate::events::{Events, queue};

    /// Sender 10.0.0.1.
    fn arp(operation: u8, target: u8) -> Vec<u8> {
        let mut frame = vec![0xff; 12];
        frame.extend([
            8, 6, 0, 1, 8, 0, 6, 4, 0, operation, 2, 2, 2, 2, 2, 2, 10, 0, 0, 1, 0, 0, 0, 0, 0, 0,
            10, 0, 0, target,
        ]);
        frame
    }

    fn tx_queue() -> (TxQueue, Arc<LeaseCell>, Arc<Stats>, Events) {
        let (lease, stats) = (Arc::new(LeaseCell::new()), Arc::new(Stats::default()));
        let (events, receiver) = queue(1);
        let clock = Arc::new(SystemClock);
        let mut tx_queue = TxQueue::new(Arc::clone(&lease), events, Arc::clone(&stats), clock);
        tx_queue.ports.push(TxPort::closed(1518));
        (tx_queue, lease, stats, receiver)
    }

    fn soon() -> Instant {
        boottime() + std::time::Duration::from_secs(60)
    }

    /// Without a port, what the lease covers ends as `NoPort`; what it does not as `WithheldAtSend`.
    fn try_send(tx_queue: &mut TxQueue, stats: &Stats, frame: &[u8]) -> (u64, u64) {
        let before = (
            stats.count(Count::NoPort),
            stats.count(Count::WithheldAtSend),
        );
        tx_queue.transmit(IfaceId::FIRST, frame, &[]);
        tx_queue.flush();
        (
            stats.count(Count::NoPort) - before.0,
            stats.count(Count::WithheldAtSend) - before.1,
        )
    }

    const ALLOWED: (u64, u64) = (1, 0);
    const WITHHELD: (u64, u64) = (0, 1);

    #[cfg(feature = "planted")]
    #[test]
    fn the_planted_fault_withholds_nothing() {
        let _planted = planted::on_this_thread(Bug::LeaseOff);
        let (mut tx_queue, _lease, stats, _events) = tx_queue();
        assert_eq!(tx_queue.begin(boottime()), None);
        assert_eq!(try_send(&mut tx_queue, &stats, &[0; 60]), ALLOWED);
    }

    #[test]
    fn a_backup_may_only_resolve_addresses() {
        let (mut tx_queue, _lease, stats, _events) = tx_queue();
        assert_eq!(tx_queue.begin(boottime()), None);
        assert_eq!(
            try_send(&mut tx_queue, &stats, &arp(1, 9)),
            ALLOWED,
            "request"
        );
        assert_eq!(
            try_send(&mut tx_queue, &stats, &arp(1, 1)),
            WITHHELD,
            "gratuitous"
        );
        assert_eq!(
            try_send(&mut tx_queue, &stats, &arp(2, 9)),
            WITHHELD,
            "reply"
        );
        assert_eq!(
            try_send(&mut tx_queue, &stats, &[0; 60]),
            WITHHELD,
            "packet"
        );
        let neighbour = |kind: u8| {
            let mut frame = vec![0; 86];
            frame[12..14].copy_from_slice(&[0x86, 0xdd]);
            frame[20] = 58;
            frame[54] = kind;
            frame
        };
        assert_eq!(
            try_send(&mut tx_queue, &stats, &neighbour(135)),
            ALLOWED,
            "solicitation"
        );
        assert_eq!(
            try_send(&mut tx_queue, &stats, &neighbour(136)),
            WITHHELD,
            "advertisement"
        );
        assert_eq!(
            try_send(&mut tx_queue, &stats, &neighbour(1)),
            WITHHELD,
            "ICMPv6 error"
        );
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
        // Nothing rides along with it.
        tx_queue.relay(IfaceId::FIRST, &[0; 60], &[]);
        tx_queue.transmit(IfaceId::FIRST, &[0; 60], &[]);
        tx_queue.flush();
        assert_eq!(counts(&stats), [1, 2]);
    }

    /// A way that takes nothing: what the lease covers ends as `DeliverFailed`.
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
        let (mut tx_queue, lease, stats, _events) = tx_queue();
        lease.grant(Epoch(1), soon());
        assert!(tx_queue.begin(boottime()).is_some());
        assert_eq!(try_send(&mut tx_queue, &stats, &[0; 60]), ALLOWED);
        lease.grant(Epoch(2), soon());
        assert_eq!(
            try_send(&mut tx_queue, &stats, &[0; 60]),
            WITHHELD,
            "decided under another epoch"
        );
        tx_queue.begin(boottime());
        assert_eq!(try_send(&mut tx_queue, &stats, &[0; 60]), ALLOWED);
        lease.revoke();
        assert_eq!(
            try_send(&mut tx_queue, &stats, &[0; 60]),
            WITHHELD,
            "revoked after the decision"
        );
    }

    #[test]
    fn a_lease_that_runs_out_between_decision_and_send_withholds() {
        let (mut tx_queue, lease, stats, _events) = tx_queue();
        let until = boottime() + std::time::Duration::from_millis(5);
        lease.grant(Epoch(1), until);
        tx_queue.begin(boottime());
        while boottime() < until {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        assert_eq!(try_send(&mut tx_queue, &stats, &[0; 60]), WITHHELD);
    }

    /// As after a failover on a starved machine: nobody would know who has the VIP now.
    #[test]
    fn a_withheld_announcement_is_reported_to_the_engine() {
        let (mut tx_queue, lease, stats, _events) = tx_queue();
        lease.grant(Epoch(1), soon());
        tx_queue.begin(boottime());
        lease.revoke();
        assert_eq!(try_send(&mut tx_queue, &stats, &[0; 60]), WITHHELD);
        assert!(!tx_queue.announcement_withheld);
        assert_eq!(try_send(&mut tx_queue, &stats, &arp(1, 1)), WITHHELD);
        assert!(tx_queue.announcement_withheld);
    }

    #[test]
    fn a_relinquished_epoch_stays_fenced_although_its_lease_is_valid() {
        let (mut tx_queue, lease, stats, _events) = tx_queue();
        lease.grant(Epoch(3), soon());
        tx_queue.begin(boottime());
        tx_queue.relinquish();
        assert_eq!(try_send(&mut tx_queue, &stats, &[0; 60]), WITHHELD);
        assert_eq!(tx_queue.begin(boottime()), None);
        lease.grant(Epoch(4), soon());
        assert!(tx_queue.begin(boottime()).is_some());
        assert_eq!(try_send(&mut tx_queue, &stats, &[0; 60]), ALLOWED);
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
    fn a_full_channel_is_a_refusal() {
        let (mut tx_queue, _lease, stats, _events) = tx_queue();
        let key = ConnectionKey {
            client: std::net::Ipv4Addr::LOCALHOST.into(),
            port: 1,
            service: model::ids::VirtualServiceId(1),
            vip_port: 25,
        };
        assert!(tx_queue.open(key, model::ids::ServerId(1).into()));
        assert!(!tx_queue.close(key));
        assert_eq!(stats.count(Count::EventsFull), 1);
    }
}
