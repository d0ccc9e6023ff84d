//! The packet engine: one thread that owns an ATM's ports and its forwarder.
//!
//! In each batch, the engine receives frames, reads the clock and the lease, applies the node's
//! requests, and passes each frame to the core for a verdict. It then checks the lease again and
//! sends the resulting frames. Requests are acknowledged last, so any frames that they caused have
//! been sent or discarded by then.

mod fast_path;
mod stalls;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use dataplane_bpf::{FloatingTraffic, Kernel};
use dataplane_core::{
    AwaitingFirewall, Conflict, Counters, DatagramKey, EchoVoter, Event, ForeignCluster, Forwarder,
    ForwardingTable, Frame, Hop, IfaceId, Interface, LinkReplies, Load, LogLines, Loss, MacAddr,
    OtherAtms, Outlier, Rank, Replacement, ServerSockets,
};
pub(crate) use fast_path::Reports;
use model::Instant;
use model::command::Control;
use model::connections::handover::Handover;
use model::connections::{ConnectionChange, ConnectionKey};
use model::ha::beacon::Request;
use model::ids::{Epoch, ServerId, VirtualServiceId};
use model::notes::{Batch, Note, Stamp};
use model::planted::{self, Bug};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use stalls::{Drops, Stalls};
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{info, warn};

use crate::clock::Clock;
use crate::handle::IfaceConfig;
use crate::local::hairpin_tun::HairpinTun;
use crate::network::{Addresses6, LinkState};
use crate::offload::KernelOffload;
use crate::port::{self, PortKind, ReceiveCounters, Receiver, ResolvedInterface};
use crate::stats::{Count, Stats};
use crate::trace::{TraceError, TraceSender, Traces};
use crate::tx_queue::TxQueue;
use crate::wake::{self, Waker};

/// Limits the requests per batch, so that a busy node cannot delay frames.
const CONTROL_PER_BATCH_MAX: usize = 64;
/// Limits the packets taken from the hairpin device per batch.
const OWN_PER_BATCH_MAX: usize = 64;
/// The maximum time that the engine sleeps. This is only a safety net against a missed wake-up.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The initial delay before a failed port is reopened. The delay doubles after each failure, up to
/// [`REOPEN_MAX`].
const REOPEN_MIN: Duration = Duration::from_millis(20);
const REOPEN_MAX: Duration = Duration::from_secs(1);

/// The time between two probes of an interface's neighbours.
const PROBE_INTERVAL: Duration = Duration::from_millis(900);
/// The polling interval for an expired lease. An extension can make the lease valid again without
/// waking the engine.
const EXPIRED_LEASE_INTERVAL: Duration = Duration::from_millis(10);

/// The interval at which notes are offered to a full queue.
const NOTES_RETRY: Duration = Duration::from_millis(1);

/// A function that inspects the forwarder between two batches.
pub(crate) type ReadFn = Box<dyn FnOnce(&Forwarder, Instant) + Send>;

/// A request from the node to the engine.
pub(crate) enum EngineRequest {
    Install(Box<ForwardingTable>),
    AwaitingFirewall(AwaitingFirewall),
    Link(IfaceId, LinkState),
    OtherAtms(IfaceId, Box<OtherAtms>),
    Rank(Rank),
    ServerSockets(IpAddr, Arc<ServerSockets>),
    Announce,
    Withheld(bool, BTreeSet<IpAddr>),
    AskTieBreaker(Hop, Request),
    Commit(Vec<ConnectionChange>),
    ExpectSnapshot,
    Replace(Replacement),
    Refuse(ConnectionKey),
    ConfirmNotes(u64, bool),
    Checkpoint(u64, Option<Vec<EchoVoter>>),
    InheritNotes(u64, (Vec<Note>, Stamp)),
    RecordNotes,
    SendUnmatched(Vec<(DatagramKey, (VirtualServiceId, ServerId))>),
    Barrier(oneshot::Sender<()>),
    TakeHandover(oneshot::Sender<Option<Control>>),
    Relinquish(oneshot::Sender<Handover>),
    Snapshot(oneshot::Sender<EngineSnapshot>),
    Read(ReadFn),
    TakeLog(oneshot::Sender<LogLines>),
    Trace(TraceSender, oneshot::Sender<Result<(), TraceError>>),
    Shutdown,
}

impl EngineRequest {
    /// Returns whether the kernel must stop opening connections first, so that the core knows all
    /// of them. Only a request that leaves the table and the right to forward alone may say no.
    const fn needs_all_connections(&self) -> bool {
        match self {
            Self::Install(_)
            | Self::AwaitingFirewall(_)
            | Self::ExpectSnapshot
            | Self::Replace(_)
            | Self::Relinquish(_)
            | Self::RecordNotes
            | Self::Trace(..) => true,
            Self::Link(..)
            | Self::OtherAtms(..)
            | Self::Rank(_)
            | Self::ServerSockets(..)
            | Self::Announce
            | Self::Withheld(..)
            | Self::AskTieBreaker(..)
            | Self::Commit(_)
            | Self::Refuse(_)
            | Self::ConfirmNotes(..)
            | Self::Checkpoint(..)
            | Self::InheritNotes(..)
            | Self::SendUnmatched(_)
            | Self::Barrier(_)
            | Self::TakeHandover(_)
            | Self::Snapshot(_)
            | Self::Read(_)
            | Self::TakeLog(_)
            | Self::Shutdown => false,
        }
    }
}

/// The engine's counters and table sizes between two batches.
#[derive(Clone, Debug)]
pub struct EngineSnapshot {
    /// The counters of all verdicts and of the core's events.
    pub verdicts: Counters,
    /// Frame counters, indexed by interface.
    pub ifaces: Vec<IfaceCounters>,
    /// The size of the connection table, including pending connections.
    pub connections: usize,
    /// The number of connections waiting for a majority to have their note or record.
    pub pending: usize,
    /// The numbers of hashed and of noted connections without a record, by service.
    pub unrecorded: BTreeMap<VirtualServiceId, u32>,
    pub noted: BTreeMap<VirtualServiceId, u32>,
    /// The services whose `auto` scheduler currently works like `maglev`.
    pub hashing: BTreeSet<VirtualServiceId>,
    /// The connection counts of each virtual service and server.
    pub loads: BTreeMap<(VirtualServiceId, ServerId), Load>,
    /// Other hosts that claim a VIP, oldest first. The list is bounded.
    pub conflicts: Vec<Conflict>,
    /// The VIPs that another cluster also claims.
    pub foreign_clusters: Vec<ForeignCluster>,
    /// The servers with which clients fail to complete handshakes.
    pub outliers: Vec<Outlier>,
    /// The latest handshakes and probes of each service that has had any.
    pub activity: BTreeMap<VirtualServiceId, dataplane_core::Activity>,
    /// The traffic of this ATM's floating addresses without services. Only the fast path counts it.
    pub floating: BTreeMap<IpAddr, FloatingTraffic>,
}

/// The frame counters of one interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IfaceCounters {
    /// Frames that the core or the fast path received, or that bypassed the core.
    pub received: u64,
    /// Frames that the kernel accepted for sending.
    pub sent: u64,
    /// Frames that were lost before they reached the core.
    pub missed: ReceiveCounters,
}

/// The reason why an engine stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EngineExit {
    /// The node requested a shutdown, or dropped every handle.
    Shutdown,
    /// An interface came back up with a different IPv4 address, and the forwarder cannot switch to
    /// it.
    InterfaceChanged {
        interface: String,
        /// A description of the change, for the operator.
        what: String,
    },
    /// The engine's thread panicked.
    Panicked,
}

pub(crate) struct Engine {
    pub(crate) forwarder: Forwarder,
    /// The packet ports, indexed by interface ID.
    pub(crate) ports: Vec<OpenPort>,
    /// The source of packets that this host itself sends to a VIP.
    pub(crate) hairpin_tun: Option<HairpinTun>,
    pub(crate) tx_queue: TxQueue,
    pub(crate) offload: Arc<KernelOffload>,
    pub(crate) control: mpsc::Receiver<EngineRequest>,
    pub(crate) notes: mpsc::Sender<Batch>,
    /// A snapshot of the connection table that is still being installed. Further requests wait
    /// until the installation is complete.
    pub(crate) replacement: Option<Replacement>,
    pub(crate) waker: Arc<Waker>,
    pub(crate) stats: Arc<Stats>,
    pub(crate) traces: Traces,
    /// Publishes tie-breaker replies, beacons and VIP claims, at most once per batch.
    pub(crate) heard: watch::Sender<LinkReplies>,
    /// The last value of [`Forwarder::recorded_version`] that was published, and its channel.
    pub(crate) recording: (Option<u32>, watch::Sender<Option<u32>>),
    pub(crate) clock: Arc<dyn Clock>,
    /// The time by which the lease must be read again, or `None` without a lease. Announcements and
    /// the hairpin device depend on the lease's deadline.
    pub(crate) lease_due: Option<Instant>,
    /// The epoch of the lease in the last batch.
    pub(crate) epoch: Option<Epoch>,
    pub(crate) reports: Reports,
    /// The time of the last call of [`Self::end_round`].
    pub(crate) round: Instant,
}

/// The receiving side of one interface.
pub(crate) struct OpenPort {
    /// The port's receiver, or `None` while a failed port is waiting to be reopened.
    pub(crate) receiver: Option<Receiver>,
    /// The number of frames in the current batch.
    pub(crate) frames: usize,
    /// The total number of frames passed to the core.
    pub(crate) received: u64,
    /// The interface's current MAC address.
    mac: MacAddr,
    /// The time of the last probe.
    probed: Instant,
    stalls: Stalls,
    /// The loss that was last published in the statistics.
    pub(crate) loss: Loss,
    pub(crate) opener: Opener,
}

/// The settings and the back-off state for reopening a port.
pub(crate) struct Opener {
    pub(crate) name: String,
    pub(crate) address: Option<Ipv4Addr>,
    pub(crate) kind: PortKind,
    pub(crate) expected: Interface,
    /// See [`port::is_large`].
    is_large: bool,
    /// Set until a small port has been replaced by a large one.
    is_too_small: bool,
    wait: Duration,
    next: Instant,
    /// The accumulated receive counters of this interface's previous, closed ports.
    before: ReceiveCounters,
}

/// The result of the receive step that starts each batch.
pub(crate) struct RxBatch {
    frames: usize,
    /// The time just before the frames were received. It is set only when mutation tests enable the
    /// planted bug `StaleFramesAfterPause`.
    stale: Option<Instant>,
}

impl RxBatch {
    pub(crate) const fn is_empty(&self) -> bool {
        self.frames == 0
    }
}

/// Requests that are acknowledged once the batch has been sent.
#[derive(Default)]
pub(crate) struct PendingResponses {
    reached: Vec<oneshot::Sender<()>>,
    relinquished: Vec<oneshot::Sender<Handover>>,
    snapshots: Vec<oneshot::Sender<EngineSnapshot>>,
    pub(crate) shutdown: bool,
}

impl Engine {
    /// Runs batches until the engine is shut down or fails.
    pub(crate) fn run(mut self) -> EngineExit {
        let mut responses = PendingResponses {
            reached: Vec::with_capacity(CONTROL_PER_BATCH_MAX),
            relinquished: Vec::new(),
            snapshots: Vec::with_capacity(CONTROL_PER_BATCH_MAX),
            shutdown: false,
        };
        loop {
            let mut arrived = self.receive();
            if arrived.is_empty() && !self.has_control() {
                if !self.control.is_closed() {
                    self.wait();
                }
                arrived.frames = self.fill();
            }
            let begun = self.clock.now();
            let ended = self.batch(&arrived, &mut responses).err();
            self.stats.longest_pause.record(begun, self.clock.now());
            if let Some(ended) = ended.or(responses.shutdown.then_some(EngineExit::Shutdown)) {
                self.ifaces().for_each(|iface| self.offload.stop(iface));
                return ended;
            }
        }
    }

    /// Starts a batch with the frames that have arrived. Does not block.
    pub(crate) fn receive(&mut self) -> RxBatch {
        let stale = planted::is(Bug::StaleFramesAfterPause).then(|| self.clock.now());
        let frames = self.fill();
        if frames == 0 {
            self.end_round(true);
        }
        RxBatch { frames, stale }
    }

    /// Lets the services queue further frames in place of those that have been read.
    fn end_round(&mut self, is_drained: bool) {
        if let Some(kernel) = self.offload.fast_path() {
            kernel.end_round(is_drained);
            self.round = self.clock.now();
        }
    }

    /// Completes a batch: applies pending requests, passes the received frames to the core, and
    /// sends its output.
    pub(crate) fn batch(
        &mut self,
        arrived: &RxBatch,
        responses: &mut PendingResponses,
    ) -> Result<(), EngineExit> {
        self.stats.add(Count::Batches, 1);
        let now = arrived.stale.unwrap_or_else(|| self.clock.now());
        let lease = self.tx_queue.begin(now);
        self.lease_due = lease.map(|lease| {
            if now < lease.until {
                lease.until
            } else {
                now + EXPIRED_LEASE_INTERVAL
            }
        });
        let epoch = lease.map(|lease| lease.epoch);
        if std::mem::replace(&mut self.epoch, epoch) != epoch {
            self.withdraw(now);
        }
        self.forwarder.set_lease(lease, now, &mut self.tx_queue);
        if arrived.is_empty() {
            self.replay_reports(now);
        }
        self.take_control(now, responses);
        self.traces.drop_ended();
        let mut longest_wait = Duration::ZERO;
        let mut decide = |iface, frame: Frame<'_>, waited| {
            longest_wait = longest_wait.max(waited);
            // Replay reports first: the kernel may have forwarded an earlier segment of this flow.
            if !self.reports.are_ahead_of(waited, now) {
                self.reports
                    .replay(&self.offload, &mut self.forwarder, &mut self.tx_queue, now);
            }
            // Copy the headers first, because the core may rewrite the frame.
            let sample = self.traces.sample(frame.bytes);
            let verdict = self
                .forwarder
                .receive(iface, frame, waited, now, &mut self.tx_queue);
            if let Some(sample) = sample {
                let labels = self.forwarder.labels();
                self.traces.record(&sample, now, verdict, labels);
            }
        };
        for (iface, port) in IfaceId::all().zip(&mut self.ports) {
            let frames = std::mem::take(&mut port.frames);
            if let Some(receiver) = &mut port.receiver {
                for index in 0..frames {
                    if let Some((frame, waited)) = receiver.frame(index, port.mac) {
                        port.received += 1;
                        decide(iface, frame, waited);
                    }
                }
                receiver.release();
            }
        }
        if let Some(hairpin_tun) = &mut self.hairpin_tun {
            hairpin_tun.set_active(lease.is_some_and(|lease| now < lease.until));
            for _ in 0..OWN_PER_BATCH_MAX {
                let Some(frame) = hairpin_tun.next() else {
                    break;
                };
                decide(IfaceId::FIRST, frame, Duration::ZERO);
            }
        }
        if self.round + longest_wait <= now {
            self.end_round(false);
        }
        if let Some(heard) = self.forwarder.take_heard() {
            self.heard.send_modify(|last| last.clone_from(heard));
        }
        self.probe_links(now);
        if self.forwarder.poll_timeout().is_some_and(|due| due <= now) {
            self.forwarder.handle_timeout(now, &mut self.tx_queue);
        }
        if self.forwarder.has_notes()
            && let Ok(room) = self.notes.try_reserve()
        {
            room.send(self.forwarder.take_notes());
        }
        self.tx_queue.flush();
        if std::mem::take(&mut self.tx_queue.announcement_withheld) {
            self.forwarder.announce_again(now);
        }
        for iface in self.ifaces() {
            if let Some(error) = self.tx_queue.take_fault(iface) {
                self.close_port(iface, &error, now);
            }
        }
        // Open only one port per batch, because that takes milliseconds, and all VLANs of a trunk
        // return at once.
        if let Some((_, iface)) = self.next_opening().filter(|(due, _)| *due <= now) {
            self.open_port(iface, now)?;
        }
        self.update_kernel(now);
        let recording = self.forwarder.recorded_version();
        if std::mem::replace(&mut self.recording.0, recording) != recording {
            self.recording.1.send_replace(recording);
        }
        self.respond(responses);
        Ok(())
    }

    fn ifaces(&self) -> impl Iterator<Item = IfaceId> + use<> {
        IfaceId::all().take(self.ports.len())
    }

    /// Returns the port that is next to be reopened or enlarged, and when that is due.
    fn next_opening(&self) -> Option<(Instant, IfaceId)> {
        let waiting = self.ifaces().zip(&self.ports).filter(|(_, port)| {
            let is_ring = matches!(port.receiver, Some(Receiver::Ring(_)));
            port.receiver.is_none() || (port.opener.is_too_small && is_ring)
        });
        waiting.map(|(iface, port)| (port.opener.next, iface)).min()
    }

    /// Detects interfaces that have a carrier but do not reach their network, for example because a
    /// switch has hung or a port is in the wrong VLAN. Closes a port that has stalled.
    fn probe_links(&mut self, now: Instant) {
        for iface in self.ifaces() {
            let port = &mut self.ports[usize::from(iface.0)];
            let loss = self.forwarder.loss(iface);
            if std::mem::replace(&mut port.loss, loss) != loss {
                self.stats.set_loss(iface, loss);
            }
            if now < port.probed + PROBE_INTERVAL || !port.has_neighbours() {
                continue;
            }
            port.probed = now;
            let dropped = port.counters(0).missed.kernel_dropped;
            let drops = port.stalls.check(dropped, now);
            self.stats.set_deaf(iface, port.stalls.is_deaf());
            if drops == Drops::All {
                let error = io::Error::other("the kernel drops all of its frames");
                self.close_port(iface, &error, now);
                continue;
            }
            let has_dropped = drops == Drops::Some;
            // This comes first, because the link's probes may use up the ARP budget.
            if iface == IfaceId::FIRST {
                self.forwarder.look_for_conflicts(now, &mut self.tx_queue);
            }
            let silence = self
                .forwarder
                .probe_link(iface, has_dropped, now, &mut self.tx_queue);
            self.stats.set_silence(iface, silence);
        }
    }

    /// Receives on all interfaces and returns the number of frames. Closes a port that fails.
    fn fill(&mut self) -> usize {
        let mut all = 0;
        for iface in self.ifaces() {
            let port = &mut self.ports[usize::from(iface.0)];
            match port.receiver.as_mut().map(Receiver::fill) {
                None => {}
                Some(Ok(frames)) => {
                    if frames > 0 {
                        port.opener.wait = REOPEN_MIN;
                        port.stalls.has_received = true;
                    }
                    port.frames = frames;
                    all += frames;
                }
                Some(Err(error)) => self.close_port(iface, &error, self.clock.now()),
            }
        }
        all
    }

    /// Returns whether [`wait`](Self::wait) would return immediately even if no frame arrived.
    pub(crate) fn is_due(&self) -> bool {
        wake::drain(&self.waker) || self.has_control() || self.next_timer().is_zero()
    }

    fn has_control(&self) -> bool {
        self.replacement.is_some() || !self.control.is_empty()
    }

    /// Returns the time until the next timer, at most [`WAIT_MAX`].
    pub(crate) fn next_timer(&self) -> Duration {
        let opening = self.next_opening().map(|(due, _)| due);
        let probed = self.ports.iter().filter(|port| port.has_neighbours());
        let probe = probed.map(|port| port.probed + PROBE_INTERVAL).min();
        let now = self.clock.now();
        let due = [
            self.forwarder.has_notes().then_some(now + NOTES_RETRY),
            self.forwarder.poll_timeout(),
            opening,
            probe,
            self.lease_due,
            self.reports.due,
            self.forwarder.next_update(),
        ];
        let due = due.into_iter().flatten().min();
        due.map_or(WAIT_MAX, |due| due.saturating_since(now).min(WAIT_MAX))
    }

    /// Sleeps until a frame or a report arrives, the waker fires, or a timer is due.
    fn wait(&mut self) {
        let timeout = timespec(self.next_timer());
        if let Some(maps) = self.offload.maps() {
            maps.request_wake_up(self.reports.due.is_none());
        }
        let mut failed = Vec::new();
        {
            let waker = self.waker.as_fd();
            let sockets = self.ports.iter().map(|port| port.receiver.as_ref()?.fd());
            let hairpin_tun = self.hairpin_tun.as_ref().and_then(HairpinTun::fd);
            let all = [Some(waker), hairpin_tun, self.offload.reports()]
                .into_iter()
                .chain(sockets.clone());
            // Replace each missing descriptor with a placeholder that requests no events, so that
            // the indices stay aligned.
            let all = all.map(|fd| match fd {
                Some(fd) => PollFd::from_borrowed_fd(fd, PollFlags::IN),
                None => PollFd::from_borrowed_fd(waker, PollFlags::empty()),
            });
            let mut all: Vec<_> = all.collect();
            // An interrupted poll only ends the wait early.
            let ended = poll(&mut all, Some(&timeout));
            let events = |fd: &PollFd<'_>| fd.revents();
            let frames = all.iter().skip(3).map(events);
            for (iface, (socket, frames)) in self.ifaces().zip(sockets.zip(frames)) {
                if let Some(socket) = socket
                    && frames.intersects(PollFlags::ERR | PollFlags::HUP | PollFlags::NVAL)
                    && let Some(error) = port::pending_error(socket)
                {
                    failed.push((iface, error));
                }
            }
            let woken = all.first().map_or(PollFlags::empty(), events);
            if ended.is_ok() && woken.contains(PollFlags::IN) {
                wake::drain(&self.waker);
            }
        }
        for (iface, error) in failed {
            self.close_port(iface, &error, self.clock.now());
        }
    }

    fn take_control(&mut self, now: Instant, responses: &mut PendingResponses) {
        let mut records = 0;
        for _ in 0..CONTROL_PER_BATCH_MAX {
            if let Some(mut with) = self.replacement.take()
                && !self.forwarder.replace_some(&mut with, now)
            {
                self.replacement = Some(with);
                return;
            }
            let message = match self.control.try_recv() {
                Ok(message) => message,
                Err(TryRecvError::Empty) => return,
                // The node has dropped every handle.
                Err(TryRecvError::Disconnected) => EngineRequest::Shutdown,
            };
            if message.needs_all_connections() {
                self.withdraw(now);
            }
            match message {
                EngineRequest::Install(table) => {
                    if table.servers.iter().any(|server| server.here) {
                        self.tx_queue.open_local_delivery();
                    }
                    let has_services = !table.services.is_empty();
                    for (iface, OpenPort { opener, .. }) in IfaceId::all().zip(&mut self.ports) {
                        if port::is_large(iface, has_services) && !opener.is_large {
                            (opener.is_large, opener.is_too_small) = (true, true);
                        }
                    }
                    self.forwarder.install(*table, now);
                    self.forwarder.announce_first(now, &mut self.tx_queue);
                    self.offload.follow_table(&self.forwarder);
                }
                EngineRequest::AwaitingFirewall(awaiting) => {
                    self.forwarder.set_awaiting_firewall(awaiting, now);
                    self.forwarder.announce_first(now, &mut self.tx_queue);
                }
                EngineRequest::Link(iface, link) => {
                    if let Some(mac) = link.mac {
                        self.adopt(iface, mac, link.mtu);
                    }
                    let Addresses6 {
                        address,
                        link_local,
                    } = link.ours6;
                    self.forwarder.set_addresses6(iface, address, link_local);
                    self.forwarder.links_changed(now);
                }
                EngineRequest::OtherAtms(iface, others) => {
                    self.forwarder.set_other_atms(iface, *others, now)
                }
                EngineRequest::Rank(rank) => self.forwarder.set_rank(rank),
                EngineRequest::ServerSockets(server, list) => {
                    self.forwarder.set_server_sockets(server, list, now)
                }
                EngineRequest::Announce => self.forwarder.links_changed(now),
                EngineRequest::Withheld(all, addresses) => {
                    self.forwarder.set_withheld(all, addresses, now)
                }
                EngineRequest::AskTieBreaker(hop, request) => {
                    self.forwarder
                        .ask_tie_breaker(hop, request, now, &mut self.tx_queue);
                }
                EngineRequest::Commit(changes) => {
                    self.forwarder.commit(&changes, now, &mut self.tx_queue);
                    records += changes.len();
                    if records >= Forwarder::RECORDS_AT_ONCE {
                        return;
                    }
                }
                EngineRequest::ExpectSnapshot => self.forwarder.expect_snapshot(),
                EngineRequest::Replace(with) => {
                    self.replacement = Some(with);
                }
                EngineRequest::Refuse(key) => self.forwarder.refuse(key, now),
                EngineRequest::ConfirmNotes(serial, is_alone) => {
                    self.forwarder
                        .confirm_notes(serial, is_alone, now, &mut self.tx_queue);
                }
                EngineRequest::Checkpoint(version, echoing) => {
                    self.forwarder.request_checkpoint(version, echoing);
                }
                EngineRequest::InheritNotes(ticket, collected) => {
                    self.forwarder.inherit_notes(ticket, collected);
                }
                EngineRequest::RecordNotes => self.forwarder.record_notes(),
                EngineRequest::SendUnmatched(found) => {
                    for (key, to) in found {
                        self.forwarder
                            .send_unmatched(key, to, now, &mut self.tx_queue);
                    }
                }
                EngineRequest::Barrier(reached) => responses.reached.push(reached),
                EngineRequest::TakeHandover(wanted) => {
                    let _gone = wanted.send(self.forwarder.take_handover());
                }
                EngineRequest::Relinquish(stopped) => {
                    self.tx_queue.relinquish();
                    self.forwarder.set_lease(None, now, &mut self.tx_queue);
                    responses.relinquished.push(stopped);
                }
                EngineRequest::Snapshot(wanted) => {
                    self.replay_reports(now);
                    responses.snapshots.push(wanted);
                }
                EngineRequest::Read(read) => {
                    self.replay_reports(now);
                    read(&self.forwarder, now);
                }
                EngineRequest::TakeLog(wanted) => {
                    self.replay_reports(now);
                    let _gone = wanted.send(self.forwarder.take_log());
                }
                EngineRequest::Trace(trace, begun) => {
                    // A failed send needs no cleanup: the caller has also dropped its end of the
                    // trace.
                    let _gone = begun.send(self.traces.begin(trace));
                }
                EngineRequest::Shutdown => {
                    responses.shutdown = true;
                    return;
                }
            }
        }
    }

    /// Applies an interface's new MAC address and MTU.
    fn adopt(&mut self, iface: IfaceId, mac: MacAddr, mtu: u32) {
        let Some(port) = self.ports.get_mut(usize::from(iface.0)) else {
            return;
        };
        port.mac = mac;
        let mtu = u16::try_from(mtu).unwrap_or(u16::MAX);
        let frame_len_max = port::ETHERNET_OVERHEAD + usize::from(mtu);
        self.tx_queue.set_link(iface, mac, frame_len_max);
        if iface == IfaceId::FIRST
            && let Some(hairpin_tun) = &mut self.hairpin_tun
        {
            hairpin_tun.mac = mac;
            hairpin_tun.set_mtu(mtu);
        }
        self.forwarder.set_link(iface, mac, mtu);
    }

    /// Acknowledges this batch's requests. Callers that have gone away are ignored.
    fn respond(&mut self, responses: &mut PendingResponses) {
        for reached in responses.reached.drain(..) {
            let _gone = reached.send(());
        }
        for stopped in responses.relinquished.drain(..) {
            let _gone = stopped.send(self.forwarder.handover(self.clock.now()));
        }
        for wanted in responses.snapshots.drain(..) {
            let ports = self.ports.iter_mut().zip(self.tx_queue.sent());
            let mut ifaces: Vec<_> = ports.map(|(port, sent)| port.counters(sent)).collect();
            if let Some((kernel, maps)) = self.offload.fast_path().zip(self.offload.maps()) {
                self.forwarder
                    .count_offloaded(|counter| maps.forwarded(counter));
                let mut for_host = 0;
                for (counters, iface) in ifaces.iter_mut().zip(0..=u8::MAX) {
                    let bypassed = kernel.bypassed(iface);
                    counters.received += bypassed.host + bypassed.received;
                    counters.sent += bypassed.sent;
                    counters.missed.other_vlan += bypassed.other_vlan;
                    counters.missed.shed += bypassed.shed;
                    for_host += bypassed.host;
                }
                let counted = self.forwarder.counters().event(Event::Bypassed);
                self.forwarder
                    .count_bypassed(for_host.saturating_sub(counted));
            }
            let floating = self.offload.fast_path().map(Kernel::floating_traffic);
            let _gone = wanted.send(EngineSnapshot {
                floating: floating.unwrap_or_default(),
                verdicts: self.forwarder.counters().clone(),
                ifaces,
                connections: self.forwarder.connections(),
                pending: self.forwarder.pending(),
                unrecorded: self.forwarder.unrecorded_by_service(),
                noted: self.forwarder.noted_by_service(),
                hashing: self.forwarder.hashing(self.clock.now()),
                loads: self.forwarder.loads(),
                conflicts: self.forwarder.conflicts().to_vec(),
                foreign_clusters: self.forwarder.foreign_clusters(),
                outliers: self.forwarder.outliers(self.clock.now()),
                activity: self.forwarder.activity(),
            });
        }
    }

    fn close_port(&mut self, iface: IfaceId, error: &io::Error, now: Instant) {
        let port = &mut self.ports[usize::from(iface.0)];
        let opener = &mut port.opener;
        warn!(interface = %opener.name, port = %opener.kind, %error, "packet port failed, opening it again");
        self.stats.add(Count::PortFailures, 1);
        if let Some(mut receiver) = port.receiver.take() {
            opener.before = opener.before.plus(receiver.counters());
        }
        self.offload.stop(iface);
        self.tx_queue.use_sender(iface, None);
        opener.back_off(now);
    }

    fn open_port(&mut self, iface: IfaceId, now: Instant) -> Result<(), EngineExit> {
        let port = &mut self.ports[usize::from(iface.0)];
        let opener = &mut port.opener;
        match opener.open(iface, &self.offload) {
            Ok((Interface { mac, mtu, .. }, receiver, sender)) => {
                info!(interface = %opener.name, port = %opener.kind, "packet port reopened");
                opener.is_too_small = false;
                match port.receiver.replace(receiver) {
                    Some(mut small) => opener.before = opener.before.plus(small.counters()),
                    None => self.stats.add(Count::PortReopened, 1),
                }
                self.tx_queue.use_sender(iface, Some(sender));
                self.adopt(iface, mac, mtu.into());
                self.forwarder.links_changed(now);
                Ok(())
            }
            Err(Reopen::Later) => {
                opener.back_off(now);
                Ok(())
            }
            Err(Reopen::Never(what)) => Err(EngineExit::InterfaceChanged {
                interface: opener.name.clone(),
                what,
            }),
        }
    }
}

enum Reopen {
    /// The interface is missing or down, or the kernel refused the socket.
    Later,
    /// The interface's IPv4 address has changed, so the engine can no longer use it.
    Never(String),
}

impl OpenPort {
    pub(crate) fn new(receiver: Receiver, opener: Opener) -> Self {
        Self {
            receiver: Some(receiver),
            frames: 0,
            received: 0,
            mac: opener.expected.mac,
            probed: Instant::BOOT,
            stalls: Stalls::default(),
            loss: Loss::Low,
            opener,
        }
    }

    fn has_neighbours(&self) -> bool {
        self.receiver.as_ref().is_some_and(Receiver::has_neighbours)
    }

    fn counters(&mut self, sent: u64) -> IfaceCounters {
        let now = self.receiver.as_mut().map(Receiver::counters);
        IfaceCounters {
            received: self.received,
            sent,
            missed: self.opener.before.plus(now.unwrap_or_default()),
        }
    }
}

impl Opener {
    pub(crate) fn new(
        IfaceConfig { interface, address }: IfaceConfig,
        kind: PortKind,
        is_large: bool,
        expected: Interface,
    ) -> Self {
        let before = ReceiveCounters::default();
        Self {
            name: interface,
            address,
            kind,
            expected,
            is_large,
            is_too_small: false,
            wait: REOPEN_MIN,
            next: Instant::BOOT,
            before,
        }
    }

    fn back_off(&mut self, now: Instant) {
        self.next = now + self.wait;
        self.wait = (self.wait * 2).min(REOPEN_MAX);
    }

    fn open(
        &self,
        iface: IfaceId,
        offload: &KernelOffload,
    ) -> Result<(Interface, Receiver, port::Sender), Reopen> {
        let had_address = self.expected.addresses().next().is_some();
        let found: ResolvedInterface =
            port::find(&self.name, self.address, had_address).map_err(|_missing| Reopen::Later)?;
        if let Some(what) = difference(&self.expected, &found.interface) {
            return Err(Reopen::Never(what));
        }
        // The IPv6 address of a dual-stack interface may come back first.
        if self.expected.address.is_some() && found.interface.address.is_none() {
            return Err(Reopen::Later);
        }
        // Binding to an interface that is down would succeed, but the first poll would fail.
        if !found.link.up {
            return Err(Reopen::Later);
        }
        // Attach the egress gate again, because an interface loses it when it is recreated.
        let kernel = offload.kernel.as_ref();
        let has_gate = kernel.is_none_or(|it| it.attach_gate(Some(iface.0), &self.name).is_ok());
        // Open the port even if another program's qdisc blocks the gate. `TcFilters` reports the
        // failure and retries.
        if !has_gate && !dataplane_bpf::uses_tc_filters() {
            return Err(Reopen::Later);
        }
        let opened = port::open(self.kind, &found, self.is_large);
        let (receiver, sender) = opened.map_err(|_refused| Reopen::Later)?;
        offload.start(iface, &self.name, found.link.index, &receiver, has_gate);
        Ok((found.interface, receiver, sender))
    }
}

/// Describes an interface change that the forwarder cannot handle, if there is one. Changes to the
/// IPv6 addresses, MAC address or MTU are harmless and arrive as [`EngineRequest::Link`]. The
/// prefix length is ignored, because it comes from the forwarding table.
fn difference(expected: &Interface, found: &Interface) -> Option<String> {
    let (address, now) = (expected.address?, found.address?);
    // Servers accept tunnel packets only from the addresses that this ATM has announced.
    (address != now).then(|| format!("its address was {address} and is {now}"))
}

fn timespec(duration: Duration) -> Timespec {
    Timespec {
        tv_sec: i64::try_from(duration.as_secs()).unwrap_or(i64::MAX),
        tv_nsec: i64::from(duration.subsec_nanos()),
    }
}

#[cfg(test)]
mod tests {
    use dataplane_core::MacAddr;

    use super::*;

    #[test]
    fn only_a_new_ipv4_address_is_a_fatal_change() {
        let was = Interface {
            mac: MacAddr([2, 0, 0, 0, 0, 1]),
            address: Some(Ipv4Addr::new(10, 0, 0, 2)),
            prefix_len: 24,
            address6: None,
            link_local: None,
            mtu: 1500,
        };
        let same = Interface {
            mac: MacAddr([2, 0, 0, 0, 0, 9]),
            prefix_len: 16,
            address6: Some("2001:db8::2".parse().unwrap()),
            link_local: Some("fe80::2".parse().unwrap()),
            mtu: 1400,
            ..was.clone()
        };
        assert_eq!(difference(&was, &same), None);
        let other = Interface {
            address: Some(Ipv4Addr::new(10, 0, 0, 9)),
            ..was.clone()
        };
        assert_eq!(
            difference(&was, &other).unwrap(),
            "its address was 10.0.0.2 and is 10.0.0.9"
        );
    }
}
