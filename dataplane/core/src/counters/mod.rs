//! The forwarder's counters. Only the forwarder updates them, and the engine takes copies.

pub(crate) mod services;
pub(crate) mod traffic;

use std::collections::BTreeMap;

use model::ids::{ServerId, VirtualServiceId};

use crate::counters::services::{ConnectionCounts, ServiceCount, ServiceCounters};
use crate::counters::traffic::{Traffic, Volume};
use crate::flow::Direction;
use crate::{DropReason, FlowLabels, Verdict};

/// Totals since the forwarder was created. They are never reset, and at 64 bits they do not
/// overflow in practice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counters {
    verdicts: [u64; Verdict::COUNT],
    held_dropped: [u64; Verdict::COUNT],
    events: [u64; Event::COUNT],
    by_service: ServiceCounters,
}

/// The events that are counted in addition to verdicts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Event {
    /// A gratuitous ARP frame was sent.
    GratuitousArp,
    /// An ARP request for a next hop was sent.
    ArpRequest,
    /// An unsolicited neighbour advertisement was sent.
    UnsolicitedAdvertisement,
    /// A neighbour solicitation for a next hop was sent.
    NeighbourSolicitation,
    /// A next hop stopped replying, and its MAC address was forgotten.
    NeighbourLost,
    /// An outgoing frame was discarded, because its next hop was not resolved in time or had too
    /// many frames queued.
    UnresolvedDiscarded,
    /// A NAT connection was committed, and this ATM has no route to its client.
    ClientUnroutable,
    /// A router reported a smaller MTU for the tunnel to a server.
    PathMtuLearned,
    /// A host other than an ATM claimed a VIP. While this ATM holds the lease, claims by other ATMs
    /// count too.
    ForeignClaim,
    /// A dropped packet was rejected with an RST or with ICMP port unreachable.
    RefusalSent,
    /// A held frame was sent after its sync record was committed.
    HeldReleased,
    /// The kernel forwarded a frame, which also counts as transmitted.
    Offloaded,
    /// A frame bypassed the forwarder in the kernel. It also counts as left to the host.
    Bypassed,
    /// This ATM opened a connection.
    ConnectionOpened,
    /// A connection was sent to its hashed server without waiting for a record. It also counts as
    /// opened.
    ConnectionHashed,
    /// The kernel opened a connection.
    ConnectionOffloaded,
    /// A note that the kernel had sent got no echo in time, and went to the Peer port.
    EchoMissed,
    /// An entry was created for an unknown TCP connection at its hashed server. It also counts as
    /// opened.
    ConnectionAdopted,
    /// This ATM joined the record of an existing connection to an ECMP address.
    ConnectionJoined,
    /// A packet was forwarded to or from its hashed server without a connection table entry.
    PacketUntracked,
    /// A connection ended after a FIN or an RST.
    ConnectionClosed,
    /// A connection ended because it was idle.
    ConnectionExpired,
    /// A half-open, closed or idle connection was evicted for a new one.
    ConnectionDisplaced,
    /// An open TCP connection was evicted, because the table or the NAT ports were used up.
    ConnectionEvicted,
    /// A flow was rescheduled, because its server no longer takes connections.
    ConnectionMoved,
    /// A connection carried traffic while its close record was in flight, and was replicated again.
    ConnectionReopened,
    /// Two committed connections have the same five-tuple at their NAT server, whose replies go to
    /// the older connection.
    NatCollision,
    /// A sticky client's assignment was removed.
    ClientForgotten,
    /// A committed sync record did not fit into the connection table.
    RecordIgnored,
    /// An address conflict was not recorded because the conflict table was full.
    ConflictIgnored,
}

impl Event {
    /// All events, in the order of their discriminants.
    pub const ALL: [Self; Self::COUNT] = [
        Self::GratuitousArp,
        Self::ArpRequest,
        Self::UnsolicitedAdvertisement,
        Self::NeighbourSolicitation,
        Self::NeighbourLost,
        Self::UnresolvedDiscarded,
        Self::ClientUnroutable,
        Self::PathMtuLearned,
        Self::ForeignClaim,
        Self::RefusalSent,
        Self::HeldReleased,
        Self::Offloaded,
        Self::Bypassed,
        Self::ConnectionOpened,
        Self::ConnectionHashed,
        Self::ConnectionOffloaded,
        Self::EchoMissed,
        Self::ConnectionAdopted,
        Self::ConnectionJoined,
        Self::PacketUntracked,
        Self::ConnectionClosed,
        Self::ConnectionExpired,
        Self::ConnectionDisplaced,
        Self::ConnectionEvicted,
        Self::ConnectionMoved,
        Self::ConnectionReopened,
        Self::NatCollision,
        Self::ClientForgotten,
        Self::RecordIgnored,
        Self::ConflictIgnored,
    ];
    pub const COUNT: usize = Self::ConflictIgnored as usize + 1;

    /// Returns the event's counter name, which is in kebab-case and is never reused.
    pub const fn name(self) -> &'static str {
        match self {
            Self::GratuitousArp => "gratuitous-arp",
            Self::ArpRequest => "arp-request",
            Self::UnsolicitedAdvertisement => "unsolicited-advertisement",
            Self::NeighbourSolicitation => "neighbour-solicitation",
            Self::NeighbourLost => "neighbour-lost",
            Self::UnresolvedDiscarded => "unresolved-discarded",
            Self::ClientUnroutable => "client-unroutable",
            Self::PathMtuLearned => "path-mtu-learned",
            Self::ForeignClaim => "foreign-claim",
            Self::RefusalSent => "refusal-sent",
            Self::HeldReleased => "held-released",
            Self::Offloaded => "offloaded",
            Self::Bypassed => "bypassed",
            Self::ConnectionOpened => "connection-opened",
            Self::ConnectionHashed => "connection-at-home",
            Self::ConnectionOffloaded => "connection-offloaded",
            Self::EchoMissed => "echo-missed",
            Self::ConnectionAdopted => "connection-adopted",
            Self::ConnectionJoined => "connection-joined",
            Self::PacketUntracked => "packet-untracked",
            Self::ConnectionClosed => "connection-closed",
            Self::ConnectionExpired => "connection-expired",
            Self::ConnectionDisplaced => "connection-displaced",
            Self::ConnectionEvicted => "connection-evicted",
            Self::ConnectionMoved => "connection-moved",
            Self::ConnectionReopened => "connection-reopened",
            Self::NatCollision => "nat-collision",
            Self::ClientForgotten => "client-forgotten",
            Self::RecordIgnored => "record-ignored",
            Self::ConflictIgnored => "conflict-ignored",
        }
    }
}

impl Default for Counters {
    fn default() -> Self {
        Self {
            verdicts: [0; Verdict::COUNT],
            held_dropped: [0; Verdict::COUNT],
            events: [0; Event::COUNT],
            by_service: ServiceCounters::default(),
        }
    }
}

impl Counters {
    /// Returns the number of frames with this verdict.
    pub const fn verdict(&self, verdict: Verdict) -> u64 {
        self.verdicts[verdict.index()]
    }

    /// Returns the frame counts by [`Verdict::index`]. They add up to the number of frames
    /// received.
    pub const fn verdicts(&self) -> &[u64; Verdict::COUNT] {
        &self.verdicts
    }

    /// Returns the number of [`Held`](Verdict::Held) frames that were later dropped for `reason`.
    pub const fn held_dropped(&self, reason: DropReason) -> u64 {
        self.held_dropped[Verdict::Drop(reason).index()]
    }

    /// Returns the counts of [`Held`](Verdict::Held) frames that were later dropped, indexed by
    /// [`Verdict::index`].
    pub const fn all_held_dropped(&self) -> &[u64; Verdict::COUNT] {
        &self.held_dropped
    }

    /// Returns the frame counts sorted by service, server and verdict, including the later outcome
    /// of [`Held`](Verdict::Held) frames.
    pub fn by_service(&self) -> Vec<ServiceCount> {
        self.by_service.rows()
    }

    /// Returns the packets that were forwarded, or held for forwarding, by service and server.
    pub fn traffic(&self) -> BTreeMap<(VirtualServiceId, ServerId), Traffic> {
        self.by_service.traffic()
    }

    /// Returns the connections and their errors, by service and server.
    pub fn connections(&self) -> BTreeMap<(VirtualServiceId, ServerId), ConnectionCounts> {
        self.by_service.connections()
    }

    /// Returns how often `event` has occurred.
    pub const fn event(&self, event: Event) -> u64 {
        self.events[event as usize]
    }

    #[inline]
    pub(crate) fn count(
        &mut self,
        verdict: Verdict,
        labels: FlowLabels,
        packets: (Direction, Volume),
    ) {
        self.verdicts[verdict.index()] += 1;
        self.by_service.add_received(labels, verdict, 1, packets);
    }

    pub(crate) fn count_offloaded(
        &mut self,
        labels: FlowLabels,
        frames: u64,
        packets: (Direction, Volume),
    ) {
        self.verdicts[Verdict::Transmit.index()] += frames;
        self.events[Event::Offloaded as usize] += frames;
        self.by_service
            .add_received(labels, Verdict::Transmit, frames, packets);
    }

    pub(crate) fn count_bypassed(&mut self, frames: u64) {
        self.verdicts[Verdict::Host.index()] += frames;
        self.events[Event::Bypassed as usize] += frames;
    }

    /// Drops the per-service counts of all other services and servers.
    pub(crate) fn retain(
        &mut self,
        services: impl Iterator<Item = VirtualServiceId>,
        servers: impl Iterator<Item = ServerId>,
    ) {
        self.by_service.retain(services, servers);
    }

    pub(crate) fn count_held_dropped(&mut self, reason: DropReason, labels: FlowLabels) {
        let end = Verdict::Drop(reason);
        self.held_dropped[end.index()] += 1;
        self.by_service.count_held(labels, end);
    }

    pub(crate) fn count_held_released(&mut self, labels: FlowLabels) {
        self.count_event(Event::HeldReleased);
        self.by_service.count_held(labels, Verdict::Transmit);
    }

    #[inline]
    pub(crate) fn count_opened(&mut self, labels: FlowLabels) {
        self.count_event(Event::ConnectionOpened);
        self.by_service.count_opened(labels);
    }

    pub(crate) fn count_retry(&mut self, labels: FlowLabels) {
        self.by_service.count_retry(labels);
    }

    pub(crate) fn count_reset(&mut self, labels: FlowLabels, direction: Direction) {
        self.by_service.count_reset(labels, direction);
    }

    pub(crate) fn count_connect(&mut self, labels: FlowLabels, time: std::time::Duration) {
        self.by_service.count_connect(labels, time);
    }

    pub(crate) const fn count_event(&mut self, event: Event) {
        self.events[event as usize] += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_event_is_at_its_place_and_has_its_own_name() {
        for (index, event) in Event::ALL.iter().enumerate() {
            assert_eq!(*event as usize, index, "{event:?}");
        }
        let names: std::collections::BTreeSet<_> =
            Event::ALL.iter().map(|event| event.name()).collect();
        assert_eq!(names.len(), Event::COUNT);
    }
}
