//! Plays the engine, the cluster and the wire around one forwarder: the lease is held, every server is healthy, each
//! record is committed at once, every neighbour answers, and the clock is that of the capture.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use dataplane_core::{
    DropReason, Forwarder, ForwardingTable, Frame, IfaceId, Lease, Limits, MacAddr, Offload, Sink,
    Verdict,
};
use dataplane_wire::summary::Summary;
use model::Instant;
use model::command::{BATCH_CHANGES_MAX, Command, Response};
use model::connections::{Binding, ConnectionChange, ConnectionKey};
use model::ids::{Epoch, ServerId};
use model::state::State;
use model::sticky::StickyKey;

use crate::capture::Captured;
use crate::network::Neighbours;
use crate::setup::{self, Setup, SetupError};
use crate::vlan;

/// How long before the first frame the ATM gets its table, so that all next hops are known by then: they are asked
/// for at 6,400 a second, and a table has at most 65,535.
const TABLE_BEFORE: Duration = Duration::from_secs(15);
/// How long before the first frame it becomes active: its announcements at a failover are over after half a second.
const ACTIVE_BEFORE: Duration = Duration::from_secs(1);
/// Wakings of the forwarder between two frames that come at their own instants: at the shortest `SendArpDelay` those of
/// seven minutes. In a longer gap (or one that a damaged file pretends) the others come at its end.
const TIMEOUTS_MAX: usize = 4096;
/// What one call of the core brings about is settled in this many rounds: a question is answered in one, a record in two
/// (its connection may be opened anew). More would be an endless talk.
const ROUNDS_MAX: usize = 8;

/// Takes a frame that is sent, and the time (nanoseconds since 1970) of the frame or moment that caused it.
pub type Emit<'a> = dyn FnMut(u64, &[u8]) -> io::Result<()> + 'a;

/// What became of one frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explained<'a> {
    /// What was decided.
    pub outcome: Outcome,
    /// Name of the server it went to, or would have gone to.
    pub server: Option<&'a str>,
    /// Frames that were sent on its account.
    pub emitted: u64,
    /// By which interface they were sent; that of the first one.
    pub out: Option<IfaceId>,
}

impl Explained<'_> {
    /// The ATM does not get the frame.
    const fn unseen(outcome: Outcome) -> Self {
        Self {
            outcome,
            server: None,
            emitted: 0,
            out: None,
        }
    }
}

/// What was decided about a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// By the core, at once.
    Decided(Verdict),
    /// Held for its connection's record, which was committed, and then sent.
    Recorded,
    /// The same, and its server is the ATM itself: given to its own stack.
    RecordedHere,
    /// Held, and then thrown away.
    HeldDropped(DropReason),
    /// The capture does not have all of it: nobody can tell what the ATM would do.
    CutOff,
    /// Of another VLAN than that of the ATM's interface, which never sees it.
    OtherVlan,
}

impl Outcome {
    /// Its name: that of a verdict, or `cut-off` or `other-vlan`.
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

    /// Why, in one short sentence.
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

/// An active ATM that lives in a capture.
#[derive(Debug)]
pub struct Offline {
    state: State,
    epoch: Epoch,
    table: Option<ForwardingTable>,
    forwarder: Forwarder,
    network: Neighbours,
    /// On each interface, the ATM's first address and its Ethernet address.
    own: Vec<(IpAddr, MacAddr)>,
    vlan: Option<u16>,
    /// The time of the latest frame; `None` before the first.
    now: Option<Instant>,
}

impl Offline {
    /// An ATM that is about to become active.
    pub fn new(setup: Setup) -> Result<Self, SetupError> {
        let (state, epoch) = setup::replicated(setup.source, setup.hosts)?;
        let network = Neighbours::new(setup.neighbours);
        let names = &setup.interfaces;
        let sides = setup::sides(names, &setup.own, setup.mtu, &state, &network)?;
        let next_hop = setup::next_hop(names, &sides, &state);
        let table = ForwardingTable::compile(&state, 1, next_hop, |address| {
            let mut interfaces = sides.iter().map(|side| &side.interface);
            interfaces
                .any(|it| address == it.address || Some(address) == it.address6.map(IpAddr::V6))
        });
        let limits = Limits {
            // A held frame is released before the next one comes.
            pending_max: BATCH_CHANGES_MAX,
            connections_max: state.connections_max(),
        };
        let own = sides.iter().map(|side| (side.own, side.interface.mac));
        let own = own.collect();
        let mut interfaces = sides.into_iter().map(|side| side.interface);
        let first = interfaces.next().ok_or(SetupError::NoOwn)?;
        let mut forwarder = Forwarder::new(first, limits);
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

    /// The ATM's first address on an interface, and its Ethernet address there.
    pub fn own(&self, iface: IfaceId) -> (IpAddr, MacAddr) {
        self.own[usize::from(iface.0)]
    }

    /// Whether such a packet usually goes to the ATM: it is for a VIP, or comes from a server on a further interface, whose way to the
    /// clients is through the ATM.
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

    /// Takes one frame that came by `iface` at its time; a frame that is older than the one before is taken at that one's.
    /// `bytes` may be changed. What is sent meanwhile and on its account goes to `emit`, whose errors are returned.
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
        let before = *self.forwarder.counters().all_held_dropped();
        let verdict = self
            .forwarder
            .receive(iface, whole(bytes), Duration::ZERO, now, &mut sink);
        let about = self.forwarder.labels();
        if verdict == Verdict::Held {
            // The next hop of a connection to the outside is asked for while the record is on its way.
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
            | Verdict::Relayed
            | Verdict::Host
            | Verdict::Drop(_) => Outcome::Decided(verdict),
        };
        Ok(Explained {
            outcome,
            server: about.server.and_then(|id| self.server(id)),
            emitted,
            out,
        })
    }

    fn server(&self, id: ServerId) -> Option<&str> {
        Some(&self.state.servers().get(&id)?.name)
    }

    /// Everything before the first frame, which nobody wants to see: the ATM has long been the active one.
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
        // Nothing is written, so nothing can fail.
        let _ = self.pass(ready, active, &mut unseen);
        let mut sink = ReplaySink::new(0, &mut unseen);
        self.forwarder.set_lease(Some(held), active, &mut sink);
        self.settle(active, &mut sink);
        let _ = self.pass(active, first, &mut unseen);
    }

    /// Lets time pass.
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

    /// Answers what the core asks and commits what it wants recorded, until it wants nothing more.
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
        let response = self.state.apply(Command::Connections { epoch, changes });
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

    /// Why a held frame was thrown away since then.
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
            | Verdict::Relayed
            | Verdict::Host
            | Verdict::Drop(_) => None,
        })
    }
}

/// A frame that left its sender finished: a capture does not tell what a sending stack left undone.
fn whole(bytes: &mut [u8]) -> Frame<'_> {
    Frame {
        bytes,
        offload: Offload::default(),
    }
}

/// The core's clock is the capture's, moved so that there is time before a first frame of 1970.
fn instant(time: u64) -> Instant {
    Instant::from_nanos(time) + TABLE_BEFORE
}

/// The inverse of [`instant`].
fn time(instant: Instant) -> u64 {
    instant.saturating_sub(TABLE_BEFORE).as_nanos()
}

/// Where the core's output goes during one call.
struct ReplaySink<'e, 'f> {
    time: u64,
    emit: &'e mut Emit<'f>,
    emitted: u64,
    /// By which interface the first of them left.
    out: Option<IfaceId>,
    /// Packets for the ATM's own stack: nothing of them is sent.
    delivered: u64,
    failed: Option<io::Error>,
    changes: Vec<ConnectionChange>,
    /// Asked of the neighbours: part of the make-believe around the core, and not of what is sent.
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

    /// How many frames were sent, or why they could not be kept.
    fn finish(self) -> io::Result<u64> {
        self.failed.map_or(Ok(self.emitted), Err)
    }
}

impl Sink for ReplaySink<'_, '_> {
    fn transmit(&mut self, iface: IfaceId, head: &[u8], body: &[u8]) {
        let frame = [head, body].concat();
        if Neighbours::is_request(&frame) {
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

    fn open(&mut self, key: ConnectionKey, binding: Binding) -> bool {
        self.changes.push(ConnectionChange::Open(key, binding));
        true
    }

    fn unstick(&mut self, key: StickyKey) -> bool {
        self.changes.push(ConnectionChange::Unstick(key));
        true
    }

    fn close(&mut self, key: ConnectionKey) -> bool {
        self.changes.push(ConnectionChange::Close(key));
        true
    }
}
