//! Runs one forwarder in a simulated environment. The lease is always valid, every server is
//! healthy, sync records commit immediately, every neighbour replies, and the capture's timestamps
//! drive the clock.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use dataplane_core::{
    DropReason, Forwarder, ForwardingTable, Frame, HashSeed, IfaceId, Lease, Limits, MacAddr,
    Offload, Sink, Verdict,
};
use dataplane_wire::summary::Summary;
use model::Instant;
use model::command::{BATCH_CHANGES_MAX, Command, Response};
use model::connections::ConnectionChange;
use model::ids::{Epoch, ServerId, VirtualServiceId};
use model::state::State;

use crate::capture::Captured;
use crate::network::SimulatedHosts;
use crate::setup::{self, Setup, SetupError};
use crate::vlan;

/// The forwarding table is installed this long before the first frame, so that the ATM can resolve
/// all next hops. The ATM resolves 6,400 next hops per second, and a table has at most 65,535.
const TABLE_BEFORE: Duration = Duration::from_secs(15);
/// The ATM becomes active this long before the first frame. One VIP is announced within that time.
const ACTIVE_BEFORE: Duration = Duration::from_secs(1);
/// The maximum number of timers that fire at their exact times between two frames. This covers
/// seven minutes at the shortest `SendArpDelay`. In a longer gap, the remaining timers fire just
/// before the next frame.
const TIMEOUTS_MAX: usize = 4096;
/// The maximum number of rounds of follow-up work after one call into the core. Address resolution
/// needs one round, and a sync record up to two.
const ROUNDS_MAX: usize = 8;

/// A callback that receives each frame the ATM sends, and the time of the event that caused it, in
/// nanoseconds since the Unix epoch.
pub type Emit<'a> = dyn FnMut(u64, &[u8]) -> io::Result<()> + 'a;

/// The result of replaying one frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explained<'a> {
    pub outcome: Outcome,
    /// The name of the server that was chosen for the frame.
    pub server: Option<&'a str>,
    /// The number of frames sent because of this one.
    pub emitted: u64,
    /// The interface on which the first resulting frame was sent.
    pub out: Option<IfaceId>,
}

impl Explained<'_> {
    /// Returns the result for a frame that never reaches the core.
    const fn unseen(outcome: Outcome) -> Self {
        Self {
            outcome,
            server: None,
            emitted: 0,
            out: None,
        }
    }
}

/// The decision on a replayed frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The core reached a verdict immediately.
    Decided(Verdict),
    /// The frame was held until its sync record was committed, and then sent.
    Recorded,
    /// The frame was held until its sync record was committed, and then delivered locally because
    /// the ATM itself is the server.
    RecordedHere,
    /// The frame was held, and then dropped.
    HeldDropped(DropReason),
    /// The frame was truncated in the capture, so it cannot be replayed.
    CutOff,
    /// The frame belongs to a VLAN other than that of the ATM's interface.
    OtherVlan,
}

impl Outcome {
    /// Returns the verdict's name, or `cut-off` or `other-vlan` if the frame has no verdict.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Decided(verdict) => verdict.name(),
            Self::Recorded => Verdict::Transmit.name(),
            Self::RecordedHere => Verdict::Deliver.name(),
            Self::HeldDropped(reason) => Verdict::Drop(reason).name(),
            Self::CutOff => "cut-off",
            Self::OtherVlan => "other-vlan",
        }
    }

    /// Explains the outcome in one short sentence.
    pub const fn why(self) -> &'static str {
        match self {
            Self::Decided(verdict) => verdict.why(),
            Self::Recorded => "first packet, connection recorded",
            Self::RecordedHere => {
                "first packet, connection recorded; given to this host's own stack"
            }
            Self::HeldDropped(reason) => Verdict::Drop(reason).why(),
            Self::CutOff => "the capture does not contain the whole frame",
            Self::OtherVlan => "of another VLAN than the ATM's interface (see --vlan)",
        }
    }
}

/// A simulated active ATM that processes captured frames.
#[derive(Debug)]
pub struct Replay {
    state: State,
    epoch: Epoch,
    table: Option<ForwardingTable>,
    forwarder: Forwarder,
    network: SimulatedHosts,
    /// The ATM's first IP address and its MAC address on each interface.
    own: Vec<(IpAddr, MacAddr)>,
    vlan: Option<u16>,
    /// The time of the latest frame, or `None` before the first.
    now: Option<Instant>,
}

impl Replay {
    /// Creates an ATM, which becomes active just before the first frame.
    pub fn new(setup: Setup) -> Result<Self, SetupError> {
        let (state, epoch) = setup::replicated(setup.source, setup.hosts)?;
        let network = SimulatedHosts::new(setup.neighbours);
        let names = &setup.interfaces;
        let sides = setup::sides(names, &setup.own, setup.mtu, &state, &network)?;
        let next_hop = setup::next_hop(names, &sides, &state);
        let host = dataplane_core::HostView {
            next_hop,
            addresses: sides
                .iter()
                .flat_map(|it| it.interface.addresses())
                .collect(),
            ..Default::default()
        };
        let mut table = ForwardingTable::compile(&state, 1, &host);
        for service in &mut table.services {
            service.hashing.is_hashed = true;
        }
        let limits = Limits {
            // Held frames are released before the next frame, so few are ever pending.
            pending_max: BATCH_CHANGES_MAX,
        };
        let own = sides.iter().map(|side| (side.own, side.interface.mac));
        let own = own.collect();
        let mut interfaces = sides.into_iter().map(|side| side.interface);
        let first = interfaces.next().ok_or(SetupError::NoOwn)?;
        let seed = HashSeed::new(RandomState::new().hash_one(()));
        let mut forwarder = Forwarder::new(first, limits, &seed);
        interfaces.for_each(|interface| forwarder.add_iface(interface));
        Ok(Self {
            forwarder,
            table: Some(table),
            state,
            epoch,
            network,
            own,
            vlan: setup.vlan,
            now: None,
        })
    }

    /// Returns the ATM's first IP address and its MAC address on an interface.
    pub fn own(&self, iface: IfaceId) -> (IpAddr, MacAddr) {
        self.own[usize::from(iface.0)]
    }

    /// Returns whether a packet would normally be sent to the ATM: either it is addressed to a VIP,
    /// or it comes from a server and arrived on an interface other than the first.
    pub fn should_get(&self, iface: IfaceId, packet: &Summary) -> bool {
        let is_server = |address| {
            let mut servers = self.state.servers().values();
            servers.any(|server| server.address == address)
        };
        packet
            .destination
            .is_some_and(|address| setup::is_virtual(&self.state, address))
            || iface != IfaceId::FIRST && packet.source.is_some_and(is_server)
    }

    /// Replays one frame that was captured on `iface`, and may rewrite `bytes`. Time never runs
    /// backwards, even if the timestamps do. Frames sent since the previous call go to `emit`.
    ///
    /// # Errors
    ///
    /// Returns the errors of `emit`.
    pub fn frame(
        &mut self,
        iface: IfaceId,
        captured: Captured,
        bytes: &mut [u8],
        emit: &mut Emit<'_>,
    ) -> io::Result<Explained<'_>> {
        let vlan = self.vlan;
        let mut below = |time, frame: &[u8]| emit(time, &vlan::sent(frame, vlan));
        let emit: &mut Emit<'_> = &mut below;
        let at = instant(captured.time);
        let now = match self.now {
            None => {
                self.begin(at);
                at
            }
            Some(last) => {
                let now = last.max(at);
                self.pass(last, now, emit)?;
                now
            }
        };
        self.now = Some(now);
        if u32::try_from(bytes.len()).is_ok_and(|have| have < captured.length) {
            return Ok(Explained::unseen(Outcome::CutOff));
        }
        let Some(bytes) = vlan::received(bytes, vlan) else {
            return Ok(Explained::unseen(Outcome::OtherVlan));
        };
        let mut sink = ReplaySink::new(captured.time, emit);
        let is_server = |address| self.forwarder.next_hop(address).is_some();
        self.network.learn_client(bytes, is_server);
        let before = *self.forwarder.counters().all_held_dropped();
        let verdict = self
            .forwarder
            .receive(iface, whole(bytes), Duration::ZERO, now, &mut sink);
        let labels = self.forwarder.labels();
        if ![Verdict::Host, Verdict::Drop(DropReason::ForeignClaim)].contains(&verdict) {
            // The frame may have started the resolution of a next hop.
            self.forwarder.handle_timeout(now, &mut sink);
        }
        self.settle(now, &mut sink);
        let (delivered, out) = (sink.delivered, sink.out);
        let emitted = sink.finish()?;
        let outcome = match verdict {
            Verdict::Held if delivered > 0 => Outcome::RecordedHere,
            Verdict::Held if emitted > 0 => Outcome::Recorded,
            Verdict::Held => self
                .held_dropped_since(&before)
                .map_or(Outcome::Decided(verdict), Outcome::HeldDropped),
            Verdict::Transmit
            | Verdict::Deliver
            | Verdict::Replied
            | Verdict::FragmentationNeeded
            | Verdict::TimeExceeded
            | Verdict::Reset
            | Verdict::Challenge
            | Verdict::Relayed
            | Verdict::Probe
            | Verdict::Host
            | Verdict::Drop(_) => Outcome::Decided(verdict),
        };
        Ok(Explained {
            outcome,
            server: labels.server.and_then(|id| self.server(id)),
            emitted,
            out,
        })
    }

    fn server(&self, id: ServerId) -> Option<&str> {
        Some(&self.state.servers().get(&id)?.name)
    }

    /// Runs the ATM's start-up before the first frame, and discards the output.
    fn begin(&mut self, first: Instant) {
        let mut unseen = |_, _: &[u8]| Ok(());
        let (ready, active) = (
            first.saturating_sub(TABLE_BEFORE),
            first.saturating_sub(ACTIVE_BEFORE),
        );
        if let Some(table) = self.table.take() {
            self.forwarder.install(table, ready);
        }
        let held = Lease {
            epoch: self.epoch,
            until: Instant::from_nanos(u64::MAX),
        };
        // `pass` cannot fail here, because the `unseen` callback discards every frame.
        let _ = self.pass(ready, active, &mut unseen);
        let mut sink = ReplaySink::new(0, &mut unseen);
        self.forwarder.set_lease(Some(held), active, &mut sink);
        self.settle(active, &mut sink);
        let _ = self.pass(active, first, &mut unseen);
    }

    /// Advances the clock, and fires the timers that are due.
    fn pass(&mut self, from: Instant, to: Instant, emit: &mut Emit<'_>) -> io::Result<()> {
        let mut moment = from;
        for waking in 0..2 * TIMEOUTS_MAX {
            let Some(due) = self.forwarder.poll_timeout().filter(|&due| due <= to) else {
                return Ok(());
            };
            moment = if waking < TIMEOUTS_MAX {
                moment.max(due)
            } else {
                to
            };
            let mut sink = ReplaySink::new(time(moment), emit);
            self.forwarder.handle_timeout(moment, &mut sink);
            self.settle(moment, &mut sink);
            sink.finish()?;
        }
        Ok(())
    }

    /// Answers the core's address resolution requests and commits its sync records, until none are
    /// left.
    fn settle(&mut self, now: Instant, sink: &mut ReplaySink<'_, '_>) {
        for _ in 0..ROUNDS_MAX {
            let changes = std::mem::take(&mut sink.changes);
            let requests = std::mem::take(&mut sink.requests);
            if changes.is_empty() && requests.is_empty() {
                return;
            }
            for (iface, request) in requests {
                if let Some(mut reply) = self.network.reply(&request) {
                    let _counted =
                        self.forwarder
                            .receive(iface, whole(&mut reply), Duration::ZERO, now, sink);
                }
            }
            for batch in changes.chunks(BATCH_CHANGES_MAX) {
                self.commit(batch.to_vec(), now, sink);
            }
        }
    }

    fn commit(
        &mut self,
        changes: Vec<ConnectionChange>,
        now: Instant,
        sink: &mut ReplaySink<'_, '_>,
    ) {
        let epoch = self.epoch;
        let response = self.state.apply(Command::connections(epoch, changes));
        if let Response::Connections {
            accepted, refused, ..
        } = response
        {
            self.forwarder.commit(&accepted, now, sink);
            for (key, _) in refused {
                self.forwarder.refuse(key, now);
            }
        }
    }

    /// Returns why a held frame was dropped, by comparing the drop counters with their earlier
    /// values in `before`.
    fn held_dropped_since(&self, before: &[u64; Verdict::COUNT]) -> Option<DropReason> {
        let now = self.forwarder.counters().all_held_dropped();
        Verdict::ALL.into_iter().find_map(|verdict| match verdict {
            Verdict::Drop(reason) if now[verdict.index()] > before[verdict.index()] => Some(reason),
            Verdict::Transmit
            | Verdict::Deliver
            | Verdict::Held
            | Verdict::Replied
            | Verdict::FragmentationNeeded
            | Verdict::TimeExceeded
            | Verdict::Reset
            | Verdict::Challenge
            | Verdict::Relayed
            | Verdict::Probe
            | Verdict::Host
            | Verdict::Drop(_) => None,
        })
    }
}

/// Wraps captured bytes in a `Frame`. Captures carry no offload metadata, so the frame is assumed
/// to need neither a checksum nor segmentation.
fn whole(bytes: &mut [u8]) -> Frame<'_> {
    Frame {
        bytes,
        offload: Offload::default(),
    }
}

/// Converts a capture timestamp to the core's clock, which runs `TABLE_BEFORE` ahead to leave time
/// for start-up.
fn instant(time: u64) -> Instant {
    Instant::from_nanos(time) + TABLE_BEFORE
}

/// Converts a time on the core's clock back to a capture timestamp.
fn time(instant: Instant) -> u64 {
    instant.saturating_sub(TABLE_BEFORE).as_nanos()
}

/// Collects the core's output during one call.
struct ReplaySink<'e, 'f> {
    time: u64,
    emit: &'e mut Emit<'f>,
    emitted: u64,
    /// The interface of the first frame that was sent.
    out: Option<IfaceId>,
    /// The number of packets delivered to the local stack. These are not passed to `emit`.
    delivered: u64,
    failed: Option<io::Error>,
    changes: Vec<ConnectionChange>,
    /// Pending ARP requests and neighbour solicitations. The simulated neighbours answer them, and
    /// they are not passed to `emit`.
    requests: Vec<(IfaceId, Vec<u8>)>,
}

impl<'e, 'f> ReplaySink<'e, 'f> {
    fn new(time: u64, emit: &'e mut Emit<'f>) -> Self {
        Self {
            time,
            emit,
            emitted: 0,
            out: None,
            delivered: 0,
            failed: None,
            changes: Vec::new(),
            requests: Vec::new(),
        }
    }

    /// Returns the number of frames emitted, or the first error from `emit`.
    fn finish(self) -> io::Result<u64> {
        self.failed.map_or(Ok(self.emitted), Err)
    }
}

impl Sink for ReplaySink<'_, '_> {
    fn transmit(&mut self, iface: IfaceId, head: &[u8], body: &[u8]) {
        let frame = [head, body].concat();
        if SimulatedHosts::is_request(&frame) {
            self.requests.push((iface, frame));
            return;
        }
        self.emitted += 1;
        self.out.get_or_insert(iface);
        if self.failed.is_none() {
            self.failed = (self.emit)(self.time, &frame).err();
        }
    }

    fn relay(&mut self, iface: IfaceId, head: &[u8], body: &[u8]) {
        self.transmit(iface, head, body);
    }

    fn deliver(&mut self, _head: &[u8], _body: &[u8]) {
        self.delivered += 1;
    }

    /// A replay's table never changes, so its services are marked as hashed from the start.
    fn mark_hashed(&mut self, _service: VirtualServiceId) -> bool {
        true
    }

    /// A replay's hash tables are always committed, because its servers never change and it has no
    /// earlier epoch.
    fn commit_hash_table(&mut self, _service: VirtualServiceId, _version: u32) -> bool {
        true
    }

    fn write(&mut self, change: ConnectionChange) -> bool {
        self.changes.push(change);
        true
    }
}
