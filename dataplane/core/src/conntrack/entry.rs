//! One entry of the connection table: its key and its state machine.

use std::time::Duration;

use conf::Protocol;
use model::Instant;
use model::connections::Binding;
use model::connections::ecmp::RefSet;
use model::connections::phase::Phase;
use model::ha::node_leases::LAG_MAX;
use model::ids::{ServerId, VirtualServiceId};

use super::doubt::Doubt;
use super::held::SlotId;
use super::journal::Offloading;
use super::sequence::Trust;
use super::sync::SyncState;
use super::wheel::ExpiryQueue;
use crate::DropReason;
use crate::conntrack::packed::Packed;
use crate::flow::{Flow, REPEAT_WINDOW};
use crate::transport::SegmentKind;

/// How long a connection's first packets may wait for its note or record. After 1 s the client
/// retransmits its SYN (RFC 6298 §2.1), which starts a new attempt.
pub(crate) const HOLD_MAX: Duration = Duration::from_secs(1);
/// The maximum time for which a packet to an ECMP address is held. Such a packet can be forwarded
/// only after the log replies to its request (ADR-0037). The limit is twice [`LAG_MAX`], the lag
/// that an ATM may have without losing its lease, because a request may have to wait for an earlier
/// one.
pub(crate) const ECMP_HOLD_MAX: Duration = LAG_MAX.saturating_mul(2);
/// The longest UDP flow that is treated as a single request and reply, such as the A and AAAA
/// queries of a DNS lookup. A flow that lasts longer is considered established.
const EXCHANGE_MAX: Duration = Duration::from_secs(2);
/// The most datagrams that may follow the first one in such an exchange. Two queries through NAT
/// take three, and a QUIC or DTLS handshake takes more.
const EXCHANGE_DATAGRAMS_MAX: u32 = 3;
/// TCP data that ends within this many bytes before a FIN is treated as a retransmission. A forged
/// FIN with a random sequence number has a 1 in 4096 chance of matching this window.
const REPEATED_MAX: u32 = 1 << 20;
/// How long a connection is considered busy after a packet. This is longer than packets stay in
/// flight, and shorter than the 1 s SYN retransmission timeout (RFC 6298 §2.1).
const MOMENT: Duration = Duration::from_millis(500);
/// A closed connection cannot be evicted for this long after its last packet, so that the final ACK
/// and a retransmitted FIN get through.
pub(super) const GRACE: Duration = Duration::from_secs(1);
/// A half-closed connection counts towards its client's limit for this long after its last packet.
/// This covers a running download, whose acknowledgements are less than one round trip apart.
pub(super) const LINGER: Duration = Duration::from_secs(1);

/// The state of a connection, as inferred from the packets that pass through the ATM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FlowState {
    /// The entry is free.
    Gone,
    /// No majority has its note or record yet, and packets are held.
    Pending,
    /// Only SYNs have been seen (TCP).
    HalfOpen,
    /// A single UDP request and reply. `seen` is the time of the first datagram.
    Exchange,
    /// The connection has had traffic within `ConnectionTimeout`, and cannot be evicted.
    Established,
    /// The connection was taken over as active, and has had no packet since. It cannot be evicted.
    Inherited,
    /// Like `Inherited`, for a TCP connection with only its first note, or a record of the first
    /// format level. Those look the same after a close, so it becomes `Idle` unless a packet shows
    /// that it is open. `seen` is the time of the takeover.
    Unconfirmed,
    /// An open TCP connection without a packet for `ConnectionTimeout`. Only a full table evicts
    /// it.
    Silent,
    /// A UDP flow without a datagram for `ConnectionTimeout`, or a TCP connection that has been
    /// silent for as long after a close that may have been forged. It is kept, but not counted.
    Idle,
    /// The client's FIN was seen; the server may still send.
    Closing,
    /// Like `Closing`, but within [`LINGER`] of the FIN. Used only for services with
    /// `max-per-client=`.
    Finishing,
    /// Like `Closing`, but the client is still acknowledging data. Used only for services with
    /// `max-per-client=`.
    HalfClosed,
    /// An RST was seen.
    Reset,
    /// A tombstone, until its record is closed and its notes are void. `seen` is the time at which
    /// that was requested.
    Leaving,
    /// Other ATMs forward the connection and expire it, so it has no timer here (ADR-0037).
    Remote,
}

impl FlowState {
    /// Returns the name shown to operators.
    pub(super) const fn as_str(self, protocol: Protocol) -> &'static str {
        match self {
            Self::Gone => "gone",
            Self::Pending => "pending",
            Self::HalfOpen => "half-open",
            Self::Exchange => "exchange",
            Self::Established => "established",
            Self::Inherited | Self::Unconfirmed => "inherited",
            Self::Idle if matches!(protocol, Protocol::Tcp) => "closing",
            Self::Silent => "silent",
            Self::Idle => "idle",
            Self::Closing | Self::Finishing | Self::HalfClosed => "closing",
            Self::Reset => "reset",
            Self::Leaving => "leaving",
            Self::Remote => "remote",
        }
    }

    /// Returns whether the connection counts towards its server's load, unless it has a [`Doubt`].
    pub(super) const fn is_live(self) -> bool {
        matches!(
            self,
            Self::Pending
                | Self::HalfOpen
                | Self::Exchange
                | Self::Established
                | Self::Inherited
                | Self::Unconfirmed
                | Self::Silent
        )
    }

    /// Returns whether the connection is live, and past its first packets.
    pub(super) const fn is_connected(self) -> bool {
        self.is_inherited() || matches!(self, Self::Established | Self::Silent)
    }

    /// Returns whether the connection was taken over as live, and has had no packet since.
    pub(super) const fn is_inherited(self) -> bool {
        matches!(self, Self::Inherited | Self::Unconfirmed)
    }

    /// Returns whether the state becomes `Closing` after [`LINGER`] without a packet.
    pub(super) const fn lingers(self) -> bool {
        matches!(self, Self::Finishing | Self::HalfClosed)
    }

    /// Returns whether the client has closed its half of the connection.
    pub(super) const fn is_closing(self) -> bool {
        self.lingers() || matches!(self, Self::Closing)
    }

    /// Returns whether the connection may still be in use.
    pub(super) const fn is_open(self) -> bool {
        self.is_live() || matches!(self, Self::Idle | Self::Remote)
    }

    /// Returns whether the connection keeps a sticky client on its server.
    pub(super) const fn keeps_client(self, protocol: Protocol) -> bool {
        self.is_open() && !matches!((self, protocol), (Self::Idle, Protocol::Tcp))
    }

    /// Returns the expiry queue for this state, or `None` if it uses the timer wheel.
    const fn queue(self) -> Option<ExpiryQueue> {
        match self {
            Self::HalfOpen => Some(ExpiryQueue::HalfOpen),
            Self::Exchange => Some(ExpiryQueue::Exchange),
            Self::Closing | Self::Reset => Some(ExpiryQueue::Over),
            Self::Idle => Some(ExpiryQueue::Idle),
            Self::Silent => Some(ExpiryQueue::Silent),
            Self::Leaving => Some(ExpiryQueue::Leaving),
            Self::Gone | Self::Pending | Self::Established | Self::Inherited => None,
            Self::Unconfirmed | Self::Finishing | Self::HalfClosed | Self::Remote => None,
        }
    }

    /// Returns the state after a connection's first packet.
    pub(super) const fn first(protocol: Protocol) -> Self {
        match protocol {
            Protocol::Tcp => Self::HalfOpen,
            Protocol::Udp => Self::Exchange,
        }
    }
}

/// One connection. It fills exactly one cache line, because with a large table the time per packet
/// is mostly cache misses.
#[derive(Clone, Debug)]
#[repr(align(64))]
pub(crate) struct Connection {
    pub(crate) flow: Flow,
    pub(crate) binding: Binding,
    /// The five-tuple of the server's packets, if they pass through the ATM.
    pub(super) reverse_key: Option<Packed>,
    /// Set once a packet shows that the client is on this host. The routing table cannot reveal
    /// that (ADR-0017).
    pub(crate) is_local: bool,
    /// Set while the service's evidence needs to see each of the client's segments (ADR-0046).
    pub(crate) is_sampled: bool,
    pub(super) offloading: Offloading,
    pub(super) protocol: Protocol,
    pub(super) state: FlowState,
    pub(crate) record: SyncState,
    /// The time of the last packet, except where [`FlowState`] documents otherwise.
    pub(super) seen: Instant,
    /// The head of the list of held packets.
    pub(super) held: Option<SlotId>,
    /// The sequence number of the client's SYN, and later that of its FIN. For a UDP exchange, the
    /// number of datagrams after the first.
    pub(super) sequence: u32,
    pub(super) trust: Trust,
    pub(super) doubt: Doubt,
    /// The ATMs that have joined the connection's record, if any. The set is kept when the address
    /// stops using ECMP, in case ECMP is enabled again.
    pub(crate) users: RefSet,
    /// The phase in the connection's record, and the last one that this ATM has requested.
    pub(super) recorded_phase: Phase,
    pub(super) requested_phase: Phase,
}

const _: () = assert!(size_of::<Connection>() == 64, "one line of the cache");

impl Connection {
    /// The placeholder server ID of a pending connection without a proposed server, and of a void
    /// tombstone.
    pub(crate) const NO_SERVER: ServerId = ServerId(u16::MAX);

    /// Returns the service and the server, which must stay configured for this connection.
    pub(super) const fn offer(&self) -> (VirtualServiceId, ServerId) {
        (self.flow.service(), self.binding.server)
    }

    /// Returns the connection's key and its server.
    pub(crate) const fn owner(&self) -> (Flow, Binding) {
        (self.flow, self.binding)
    }

    /// Returns whether the connection is waiting for its note or record.
    pub(crate) fn waits(&self) -> bool {
        self.state == FlowState::Pending
    }

    /// Returns the connection's server, or `None` if it is unknown until the record arrives.
    pub(crate) fn server(&self) -> Option<ServerId> {
        Some(self.binding.server).filter(|server| *server != Self::NO_SERVER || !self.waits())
    }

    /// Returns the connection's binding. Fails with `AlreadyHeld` while it is pending.
    pub(crate) fn usable_binding(&self) -> Result<Binding, DropReason> {
        let binding = (!self.waits()).then_some(self.binding);
        binding.ok_or(DropReason::AlreadyHeld)
    }

    /// Returns whether the connection is neither closed by its client, reset nor idle.
    pub(crate) const fn is_live(&self) -> bool {
        self.state.is_live()
    }

    /// Returns whether the ATM with lease slot `slot` is a user of the connection's record.
    pub(crate) fn is_used_by(&self, slot: u8) -> bool {
        self.record.is_recorded() && self.users.overlaps(RefSet::only(slot))
    }

    pub(crate) fn is_established(&self) -> bool {
        self.state == FlowState::Established
    }

    /// Returns whether the connection has been silent for `ConnectionTimeout`, without a close.
    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.state, FlowState::Silent | FlowState::Idle)
    }

    /// Returns whether this is an open TCP connection that only a full table may evict.
    pub(crate) fn is_silent(&self) -> bool {
        self.state == FlowState::Silent
    }

    /// Returns the time of the last packet, if the connection [is silent](Self::is_silent).
    pub(crate) fn silent_since(&self) -> Option<Instant> {
        self.is_silent().then_some(self.seen)
    }

    /// Returns whether the connection has held packets. It may still have some just after its sync
    /// record is committed.
    pub(crate) const fn has_held(&self) -> bool {
        self.held.is_some()
    }

    /// Returns whether the connection has had only its first packets.
    pub(crate) fn is_starting(&self) -> bool {
        self.state == FlowState::first(self.protocol)
    }

    /// Returns whether a UDP flow has had only a request and a reply, and is too old for more. Its
    /// next datagram may begin a new flow from the same port.
    pub(crate) fn is_finished_exchange(&self, now: Instant) -> bool {
        self.state == FlowState::Exchange && now >= self.seen + EXCHANGE_MAX
    }

    /// Returns whether the entry belongs to no connection.
    pub(crate) fn is_free(&self) -> bool {
        self.state == FlowState::Gone
    }

    pub(crate) fn is_half_open(&self) -> bool {
        self.state == FlowState::HalfOpen
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.state == FlowState::Leaving
    }

    /// Returns whether the connection had a packet within the last 500 ms. If so, a new SYN may be
    /// a delayed duplicate, or a SYN-ACK may still be in flight.
    pub(crate) fn is_busy(&self, now: Instant) -> bool {
        let is_active = self.is_half_open() || self.is_established() || self.state.is_inherited();
        is_active && now < self.seen + MOMENT
    }

    /// Returns whether the connection has had no packet since it was taken over.
    pub(crate) const fn is_inherited(&self) -> bool {
        self.state.is_inherited()
    }

    /// Returns whether a FIN or an RST has closed the connection.
    pub(crate) const fn is_over(&self) -> bool {
        self.state.is_closing() || matches!(self.state, FlowState::Reset)
    }

    /// Returns whether the FIN or RST that closed the connection may have been forged. If so, the
    /// entry has the same timeout as an established connection.
    pub(crate) fn may_be_alive(&self) -> bool {
        self.is_over() && self.trust != Trust::Full
    }

    /// Returns whether the connection's segments may bypass user space.
    pub(crate) fn may_offload(&self) -> bool {
        matches!(self.trust, Trust::None | Trust::Full) && self.doubt == Doubt::None
    }

    /// Returns whether the client has just confirmed that the connection has ended.
    pub(crate) fn is_refuted(&self) -> bool {
        self.trust == Trust::Refuted
    }

    /// Returns the connection's expiry queue, or `None` if it uses the timer wheel.
    pub(super) fn queue(&self) -> Option<ExpiryQueue> {
        self.state.queue().filter(|_| !self.may_be_alive())
    }

    pub(crate) const fn is_open(&self) -> bool {
        self.state.is_open()
    }

    pub(crate) const fn keeps_client(&self) -> bool {
        self.state.keeps_client(self.protocol)
    }

    /// Returns the state after a client packet of this kind. Further traffic revives a closed
    /// connection, because the FIN or RST may have been forged and ignored by the server.
    pub(super) fn after(&self, kind: SegmentKind, now: Instant) -> FlowState {
        match (self.protocol, self.state, kind) {
            (_, FlowState::Gone | FlowState::Pending | FlowState::Remote, _) => self.state,
            (Protocol::Udp, FlowState::Exchange, _)
                if !self.is_finished_exchange(now) && self.sequence < EXCHANGE_DATAGRAMS_MAX =>
            {
                self.state
            }
            (Protocol::Udp, FlowState::Leaving, _) => FlowState::Exchange,
            (Protocol::Udp, _, _) => FlowState::Established,
            // Ignore a FIN or RST that may be forged. Otherwise it would protect this entry from
            // eviction for a full `ConnectionTimeout`.
            (
                Protocol::Tcp,
                FlowState::HalfOpen | FlowState::Leaving,
                SegmentKind::Fin(_) | SegmentKind::Reset,
            ) if self.trust != Trust::Full => self.state,
            (Protocol::Tcp, _, SegmentKind::Syn) if self.may_be_alive() => FlowState::Established,
            (Protocol::Tcp, state, SegmentKind::Ack | SegmentKind::Fin(_))
                if state.is_closing() =>
            {
                state
            }
            // This may be the last ACK of a close that the previous ATM has seen.
            (Protocol::Tcp, FlowState::Unconfirmed, SegmentKind::Ack)
                if now < self.seen + REPEAT_WINDOW =>
            {
                self.state
            }
            (Protocol::Tcp, FlowState::Idle, SegmentKind::Ack)
            | (Protocol::Tcp, _, SegmentKind::Fin(_)) => FlowState::Closing,
            (Protocol::Tcp, _, SegmentKind::Reset) => FlowState::Reset,
            (Protocol::Tcp, state, SegmentKind::Data(end))
                if state.is_closing() && self.sequence.wrapping_sub(end) < REPEATED_MAX =>
            {
                state
            }
            (Protocol::Tcp, FlowState::HalfOpen | FlowState::Leaving, SegmentKind::Syn) => {
                FlowState::HalfOpen
            }
            (Protocol::Tcp, _, SegmentKind::Syn) if self.is_over() => FlowState::HalfOpen,
            (Protocol::Tcp, _, SegmentKind::Syn | SegmentKind::Data(_) | SegmentKind::Ack) => {
                FlowState::Established
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(protocol: Protocol, state: FlowState) -> Connection {
        Connection {
            recorded_phase: Phase::Active,
            requested_phase: Phase::Active,
            users: RefSet::EXCLUSIVE,
            flow: Flow::new([192, 0, 2, 1].into(), 1, VirtualServiceId(1), 1),
            binding: ServerId(1).into(),
            reverse_key: None,
            is_local: false,
            is_sampled: false,
            offloading: Offloading::No,
            protocol,
            state,
            record: SyncState::Local,
            seen: Instant::BOOT,
            held: None,
            sequence: 0,
            trust: Trust::Full,
            doubt: Doubt::None,
        }
    }

    #[test]
    fn what_each_packet_makes_of_each_state() {
        use FlowState::{Closing, Established, HalfOpen, Leaving, Pending, Reset, Silent};
        let states = [
            Pending,
            HalfOpen,
            Established,
            Silent,
            Closing,
            Reset,
            Leaving,
        ];
        let live = Established;
        for (kind, after) in [
            (
                SegmentKind::Syn,
                [Pending, HalfOpen, live, live, HalfOpen, HalfOpen, HalfOpen],
            ),
            (
                SegmentKind::Data(1),
                [Pending, live, live, live, live, live, live],
            ),
            (
                SegmentKind::Ack,
                [Pending, live, live, live, Closing, live, live],
            ),
            (
                SegmentKind::Fin(1),
                [
                    Pending, Closing, Closing, Closing, Closing, Closing, Closing,
                ],
            ),
            (
                SegmentKind::Reset,
                [Pending, Reset, Reset, Reset, Reset, Reset, Reset],
            ),
        ] {
            let found = states.map(|state| {
                let entry = entry(Protocol::Tcp, state);
                entry.after(kind, Instant::BOOT)
            });
            assert_eq!(found, after, "{kind:?}");
        }
    }

    #[test]
    fn a_udp_flow_is_established_after_two_seconds() {
        let request = entry(Protocol::Udp, FlowState::Exchange);
        for (ms, after) in [
            (0, FlowState::Exchange),
            (1_999, FlowState::Exchange),
            (2_000, FlowState::Established),
        ] {
            let now = Instant::BOOT + Duration::from_millis(ms);
            assert_eq!(request.after(SegmentKind::Ack, now), after, "{ms} ms");
        }
    }

    #[test]
    fn data_from_before_the_fin_is_repeated_and_other_data_disproves_it() {
        let mut closing = entry(Protocol::Tcp, FlowState::Closing);
        closing.sequence = 500;
        for (end, after) in [
            (500, FlowState::Closing),
            (500_u32.wrapping_sub(1_000_000), FlowState::Closing),
            (501, FlowState::Established),
            (500_u32.wrapping_sub(1 << 20), FlowState::Established),
        ] {
            let found = closing.after(SegmentKind::Data(end), Instant::BOOT);
            assert_eq!(found, after, "{end}");
        }
    }
}
