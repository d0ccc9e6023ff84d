//! One connection: its key, how far it is, and how long it may be silent.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use conf::Protocol;
use model::Instant;
use model::connections::{Binding, ConnectionKey};
use model::ids::{ServerId, VirtualServiceId};

use super::held::SlotId;
use super::wheel::ExpiryQueue;
use crate::conntrack::packed::Packed;
use crate::fast_path::EntryOwner;
use crate::neighbour::ifaces::L2Peer;

/// How long first packets wait for their record. A client sends its SYN again after 1 s (RFC 6298
/// §2.1), and that one starts over.
pub(super) const HOLD_MAX: Duration = Duration::from_secs(1);
/// Datagrams that come within this time of the first one belong to one question and its answer, as
/// the A and AAAA of one lookup do. Who still sends after it has a conversation.
const EXCHANGE_MAX: Duration = Duration::from_secs(2);
/// Data this close before a FIN belongs to what the FIN ended: it was lost and comes again. A
/// forged FIN looks like that once in 4096 times, unless the server believes it, too.
const REPEATED_MAX: u32 = 1 << 20;
/// Longer than packets are on their way, and shorter than any client waits before it repeats a SYN:
/// 1 s (RFC 6298 §2.1).
const MOMENT: Duration = Duration::from_millis(500);
/// What a connection that is over is granted after its last packet, also when room is needed: its
/// last ACK, and a FIN that is sent again.
pub(super) const GRACE: Duration = Duration::from_secs(1);

/// A connection's key in three words, quick to hash: client address (IPv4 mapped, RFC 4291
/// §2.5.5.2), client port, port of the VIP and virtual service. Mapped and true IPv6 addresses
/// cannot meet in one service: it has one VIP, of one family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Flow {
    high: u64,
    low: u64,
    /// Port of the VIP, client port and service, from the second 16 bits on. Three words of one
    /// size: they are read as they were written (`forward` says why).
    end: u64,
}

impl Flow {
    pub(crate) fn new(client: IpAddr, port: u16, service: VirtualServiceId, vip_port: u16) -> Self {
        let bytes = match client {
            IpAddr::V4(v4) => v4.to_ipv6_mapped(),
            IpAddr::V6(v6) => v6,
        }
        .octets();
        let [a, b, c, d, e, f, g, h, i, j, k, l, m, n, o, p] = bytes;
        Self {
            high: u64::from_be_bytes([a, b, c, d, e, f, g, h]),
            low: u64::from_be_bytes([i, j, k, l, m, n, o, p]),
            end: u64::from(vip_port) << 32 | u64::from(port) << 16 | u64::from(service.0),
        }
    }

    pub(crate) fn from_key(key: &ConnectionKey) -> Self {
        Self::new(key.client, key.port, key.service, key.vip_port)
    }

    pub(crate) const fn service(self) -> VirtualServiceId {
        let [.., a, b] = self.end.to_be_bytes();
        VirtualServiceId(u16::from_be_bytes([a, b]))
    }

    pub(crate) fn client(self) -> IpAddr {
        let bits = u128::from(self.high) << 64 | u128::from(self.low);
        Ipv6Addr::from_bits(bits).to_canonical()
    }

    pub(crate) const fn port(self) -> u16 {
        let [.., a, b, _, _] = self.end.to_be_bytes();
        u16::from_be_bytes([a, b])
    }

    pub(crate) const fn vip_port(self) -> u16 {
        let [_, _, a, b, ..] = self.end.to_be_bytes();
        u16::from_be_bytes([a, b])
    }

    /// The same for all connections of this client to this service.
    pub(super) fn client_key(self) -> Self {
        Self {
            end: self.service().0.into(),
            ..self
        }
    }

    pub(crate) fn key(self) -> ConnectionKey {
        ConnectionKey {
            client: self.client(),
            port: self.port(),
            service: self.service(),
            vip_port: self.vip_port(),
        }
    }
}

/// How far a connection is, as far as the packets that pass here tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FlowState {
    /// There is none: its place is free.
    Gone,
    /// Its record is not committed, and its packets are held.
    Pending,
    /// TCP: only SYNs were seen.
    HalfOpen,
    /// UDP: datagrams of one question, and `seen` is when the first of them came.
    Exchange,
    /// Within `ConnectionTimeout`, which it is guaranteed.
    Established,
    /// Taken over from another ownership, and not heard since. It may be one that was closed there, so
    /// it counts for nobody; it has the guarantee of one that was not.
    Inherited,
    /// Silent for longer than that. It lives on while nobody needs its place.
    Idle,
    /// The client's FIN was seen; the server may still send.
    Closing,
    /// An RST was seen.
    Reset,
    /// The record of its end is on its way. `seen` is when that was asked for.
    Leaving,
}

impl FlowState {
    /// For people.
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Gone => "gone",
            Self::Pending => "pending",
            Self::HalfOpen => "half-open",
            Self::Exchange => "exchange",
            Self::Established => "established",
            Self::Inherited => "inherited",
            Self::Idle => "idle",
            Self::Closing => "closing",
            Self::Reset => "reset",
            Self::Leaving => "leaving",
        }
    }

    /// Counts among the connections of its server.
    pub(super) const fn is_live(self) -> bool {
        matches!(
            self,
            Self::Pending | Self::HalfOpen | Self::Exchange | Self::Established
        )
    }

    /// Keeps a sticky client at its server.
    pub(super) const fn is_open(self) -> bool {
        self.is_live() || matches!(self, Self::Inherited | Self::Idle)
    }

    /// Where it waits for its end; `None`: on the wheel.
    pub(super) const fn queue(self, protocol: Protocol) -> Option<ExpiryQueue> {
        match (self, protocol) {
            (Self::HalfOpen, _) => Some(ExpiryQueue::HalfOpen),
            (Self::Exchange, _) => Some(ExpiryQueue::Exchange),
            (Self::Closing | Self::Reset, _) => Some(ExpiryQueue::Over),
            (Self::Idle, Protocol::Tcp) => Some(ExpiryQueue::IdleTcp),
            (Self::Idle, Protocol::Udp) => Some(ExpiryQueue::IdleUdp),
            (Self::Leaving, _) => Some(ExpiryQueue::Leaving),
            (Self::Gone | Self::Pending | Self::Established | Self::Inherited, _) => None,
        }
    }

    /// What a connection is that has shown its first packet.
    pub(super) const fn first(protocol: Protocol) -> Self {
        match protocol {
            Protocol::Tcp => Self::HalfOpen,
            Protocol::Udp => Self::Exchange,
        }
    }
}

/// What the replicated table knows of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SyncState {
    /// Nothing, and it will not be told.
    Local,
    /// Its opening was asked for.
    Requested,
    Committed,
}

/// What a packet says about its connection's life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentKind {
    /// It goes on: a datagram, or TCP without data, which also comes after a FIN.
    Ack,
    /// TCP data, and the sequence number after it.
    Data(u32),
    Syn,
    /// A FIN, and its sequence number.
    Fin(u32),
    Reset,
}

/// One connection, in one line of the cache: with many of them a packet's decision is mostly
/// waiting for memory.
#[derive(Clone, Debug)]
#[repr(align(64))]
pub(crate) struct Connection {
    pub(crate) flow: Flow,
    pub(crate) binding: Binding,
    /// How its server knows it, where the server's answers pass here.
    pub(super) reverse_key: Option<Packed>,
    /// Where the client's last packet of this ownership came from, where the server's answers pass
    /// here.
    pub(super) client_hop: Option<L2Peer>,
    pub(super) protocol: Protocol,
    pub(super) state: FlowState,
    pub(crate) record: SyncState,
    /// When its last packet came, but for what [`FlowState`] says.
    pub(super) seen: Instant,
    /// The first of the packets that wait with it.
    pub(super) held: Option<SlotId>,
    /// The sequence number of its FIN.
    pub(super) fin: u32,
}

const _: () = assert!(size_of::<Connection>() == 64, "one line of the cache");

impl Connection {
    /// The service and the server that it needs.
    pub(super) const fn offer(&self) -> (VirtualServiceId, ServerId) {
        (self.flow.service(), self.binding.server)
    }

    /// What its rules in the kernel are made of.
    pub(crate) const fn owner(&self) -> EntryOwner {
        (self.flow, self.binding)
    }

    /// Its record is not committed, and its packets are held.
    pub(crate) fn waits(&self) -> bool {
        self.state == FlowState::Pending
    }

    /// Its packets change nothing but when it was last seen, unless they end it.
    pub(crate) fn is_established(&self) -> bool {
        self.state == FlowState::Established
    }

    /// It has held packets (which it keeps for a moment after its record was committed).
    pub(crate) const fn has_held(&self) -> bool {
        self.held.is_some()
    }

    /// The record of its end is on its way, and nothing was heard of it since.
    pub(crate) fn is_leaving(&self) -> bool {
        self.state == FlowState::Leaving
    }

    /// Something was said a moment ago: a SYN that comes now may be older than that, and a SYN-ACK
    /// may be on its way.
    pub(crate) fn is_busy(&self, now: Instant) -> bool {
        use FlowState::{Established, HalfOpen, Inherited};
        let is_active = matches!(self.state, HalfOpen | Established | Inherited);
        is_active && now < self.seen + MOMENT
    }

    /// Its client ended it.
    pub(crate) const fn is_over(&self) -> bool {
        matches!(self.state, FlowState::Closing | FlowState::Reset)
    }

    /// It keeps a sticky client at its server.
    pub(crate) const fn is_open(&self) -> bool {
        self.state.is_open()
    }

    /// The state after a packet of the client that says this. Who speaks lives, whatever was said
    /// before: a server ignores an RST or a FIN that was forged.
    pub(super) fn after(&self, kind: SegmentKind, now: Instant) -> FlowState {
        match (self.protocol, self.state, kind) {
            (_, FlowState::Gone | FlowState::Pending, _) => self.state,
            (Protocol::Udp, FlowState::Exchange, _) if now < self.seen + EXCHANGE_MAX => self.state,
            (Protocol::Udp, FlowState::Leaving, _) => FlowState::Exchange,
            (Protocol::Udp, _, _) => FlowState::Established,
            (Protocol::Tcp, _, SegmentKind::Fin(_)) => FlowState::Closing,
            (Protocol::Tcp, _, SegmentKind::Reset) => FlowState::Reset,
            (Protocol::Tcp, FlowState::Closing, SegmentKind::Ack) => FlowState::Closing,
            (Protocol::Tcp, FlowState::Closing, SegmentKind::Data(end))
                if self.fin.wrapping_sub(end) < REPEATED_MAX =>
            {
                FlowState::Closing
            }
            (
                Protocol::Tcp,
                FlowState::HalfOpen | FlowState::Closing | FlowState::Reset | FlowState::Leaving,
                SegmentKind::Syn,
            ) => FlowState::HalfOpen,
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
            flow: Flow::new([192, 0, 2, 1].into(), 1, VirtualServiceId(1), 1),
            binding: ServerId(1).into(),
            reverse_key: None,
            client_hop: None,
            protocol,
            state,
            record: SyncState::Local,
            seen: Instant::BOOT,
            held: None,
            fin: 0,
        }
    }

    #[test]
    fn what_each_packet_makes_of_each_state() {
        use FlowState::{Closing, Established, HalfOpen, Idle, Leaving, Pending, Reset};
        let states = [
            Pending,
            HalfOpen,
            Established,
            Idle,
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
    fn who_still_sends_after_two_seconds_has_a_conversation() {
        let question = entry(Protocol::Udp, FlowState::Exchange);
        for (ms, after) in [
            (0, FlowState::Exchange),
            (1_999, FlowState::Exchange),
            (2_000, FlowState::Established),
        ] {
            let now = Instant::BOOT + Duration::from_millis(ms);
            assert_eq!(question.after(SegmentKind::Ack, now), after, "{ms} ms");
        }
    }

    #[test]
    fn data_from_before_the_fin_is_repeated_and_other_data_disproves_it() {
        let mut closing = entry(Protocol::Tcp, FlowState::Closing);
        closing.fin = 500;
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

    #[test]
    fn a_flow_is_its_key() {
        for client in ["192.0.2.255", "2001:db8:1:2:3:4:5:6", "::1"] {
            let key = ConnectionKey {
                client: client.parse().unwrap(),
                port: 65_535,
                service: VirtualServiceId(0x0102),
                vip_port: 0x0304,
            };
            assert_eq!(Flow::from_key(&key).key(), key);
        }
    }
}
