//! The outcomes of forwarding. Each received frame gets exactly one verdict, and each verdict has
//! exactly one counter (P5).

use crate::Malformed;

/// What a stage of the pipeline has made of a packet.
pub(crate) type Outcome = Result<Verdict, DropReason>;

/// The outcome for one received frame.
#[must_use]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Verdict {
    /// Forwarded to a server, or from a server to its client, possibly in several frames.
    Transmit,
    /// Delivered to the local stack, because the server is this host.
    Deliver,
    /// Held until the connection's sync record is committed, the first fragment arrives, or a
    /// switchover is complete.
    Held,
    /// The ATM replied to an ARP request, a neighbour solicitation or a ping for a VIP.
    Replied,
    /// The packet is too big for the path. The ATM replied with fragmentation-needed (RFC 1191) or
    /// packet-too-big (RFC 4443).
    FragmentationNeeded,
    /// A NAT packet's TTL or hop limit expired. The ATM replied with time-exceeded (RFC 792, RFC
    /// 4443 §3.3).
    TimeExceeded,
    /// The connection must leave its server, so the ATM sent both of its ends a TCP reset.
    Reset,
    /// A SYN reuses the ports of a connection that may still be alive, so the ATM replied with a
    /// challenge ACK (ADR-0016). Or its client is at its limit, and is asked about its connections
    /// (ADR-0016). An RST in answer has this verdict, too.
    Challenge,
    /// This ATM is a backup, and passed the frame to the active ATM.
    Relayed,
    /// The packet belongs to a probe that an ATM has sent to a VIP (ADR-0046).
    Probe,
    /// The frame is not for the cluster, and is left to the host's kernel.
    Host,
    Drop(DropReason),
}

/// The reason why a frame was dropped, at once or after being held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DropReason {
    /// The frame's lengths or fields are inconsistent.
    Malformed(Malformed),
    /// The frame is for a VIP or from a NAT server, but this ATM is a backup.
    NotActive,
    /// The frame is for a VIP or from a NAT server, but this ATM's lease has expired.
    LeaseExpired,
    /// The frame should be relayed to the active ATM, but the rate limit was reached.
    RelayLimited,
    /// The frame waited too long in the socket, probably because the process was paused.
    Stale,
    /// No virtual service has this address, protocol and port.
    NoService,
    /// The service has no server that takes new connections.
    NoServer,
    /// Each server that could take the connection has as many as its `max-connections=` allows.
    ServersFull,
    /// The packet neither opens a connection nor belongs to a known one.
    NoConnection,
    /// The connection table has reached `NumConnections`.
    TableFull,
    /// Too many packets are waiting for sync records.
    PendingFull,
    /// The client has as many connections to the service as `max-per-client` allows.
    ClientFull,
    /// The replicator's queue is full.
    ReplicatorFull,
    /// The connection is pending, and has reached its limit of held packets.
    AlreadyHeld,
    /// The frame was held, but its sync record was not committed in time.
    HoldExpired,
    /// The frame was held, but the replicated state rejected its sync record.
    RecordRefused,
    /// The segment needs an ECMP record, but the rate limit for unknown connections was reached.
    RecordLimited,
    /// There is no route to the server, or the next hop's MAC address is not resolved.
    NoNeighbour,
    /// The packet is from a server behind NAT, and this ATM has no route to its destination.
    NoRoute,
    /// This ATM has no address of the IP version that the tunnel runs over.
    NoOwnAddress,
    /// The server is this host, but does not use the required `tunnel` method. This can happen if
    /// its address is not configured as an ATM address.
    NotByTunnel,
    /// The connection's server is not in the forwarding table.
    UnknownServer,
    /// A NAT packet's TTL or hop limit ran out, and no ICMP error could be sent. ICMP errors and
    /// later fragments never trigger one.
    TtlExpired,
    /// The client already uses this port towards the same NAT server through another VIP, so the
    /// server could not tell the two connections apart.
    NatCollision,
    /// Every port of the NAT source address is in use towards this destination.
    NatPortsExhausted,
    /// All of the service's servers use NAT, and their firewall rules are not installed yet.
    FirewallPending,
    /// The frame needs an unsupported kind of segmentation.
    UnsupportedOffload,
    /// The IP fragment is inconsistent, could overwrite a transport header (RFC 1858, RFC 3128), or
    /// is part of an ICMP message.
    Fragment,
    /// The datagram's first fragment has not arrived, and the limit on held fragments has been
    /// reached.
    FragmentFull,
    /// The fragment was held, but the first fragment did not arrive in time.
    FragmentExpired,
    /// The fragment was held, and then evicted to free space for newer fragments.
    FragmentDisplaced,
    /// The protocol is not TCP, UDP or ICMP.
    UnsupportedProtocol,
    /// The ICMP message is neither a ping nor an error about a connection.
    UnsupportedIcmp,
    /// The packet called for an ICMP error, but the rate limit was reached.
    IcmpLimited,
    /// The packet is too big, and neither fragmentation nor an ICMP error can help.
    PathTooNarrow,
    /// A unicast IP packet came in a broadcast or multicast frame (RFC 1812 §5.3.4).
    LinkBroadcast,
    /// The packet has an IPv6 routing header with segments left (RFC 5095).
    SourceRoute,
    /// The source address is impossible for a host (RFC 1812 §5.3.7), or is a VIP.
    Martian,
    /// An operator has blocked the client.
    ClientBlocked,
    /// The client is outside the service's `allow=` ranges, and the packet matches no connection.
    ClientNotAllowed,
    /// Another MAC address claims a VIP while this ATM holds the lease.
    ForeignClaim,
}

impl Verdict {
    /// Explains the verdict to an operator, in one short phrase without a final full stop.
    pub const fn why(self) -> &'static str {
        match self {
            Self::Transmit => "sent on to the other end of its connection",
            Self::Deliver => "given to this host's own stack: its server is the active ATM itself",
            Self::Held => "waits for its connection's record, the first fragment or a switchover",
            Self::Replied => "a request to the VIP itself, which got its reply",
            Self::FragmentationNeeded => {
                "too big for the path to the server, and the sender was told the MTU that fits"
            }
            Self::Relayed => "this ATM is a backup, and passed it to the active ATM",
            Self::Probe => "part of an ATM's probe of the VIP, which has no connection entry",
            Self::Challenge => "part of asking a client whether an earlier connection has ended",
            Self::Reset => "its server is down, and the client was told to reconnect",
            Self::TimeExceeded => "its TTL ran out here, and the sender was told",
            Self::Host => {
                "not for a VIP at this ATM's MAC address, so it is left to the host's kernel"
            }
            Self::Drop(reason) => reason.why(),
        }
    }
}

impl DropReason {
    /// Returns whether a service turns a new connection away for this reason.
    pub const fn is_refusal(self) -> bool {
        matches!(
            self,
            Self::NoServer
                | Self::ServersFull
                | Self::TableFull
                | Self::PendingFull
                | Self::ClientFull
                | Self::ReplicatorFull
                | Self::NatCollision
                | Self::NatPortsExhausted
                | Self::FirewallPending
                | Self::ClientNotAllowed
        )
    }

    const fn why(self) -> &'static str {
        match self {
            Self::Malformed(malformed) => malformed.why(),
            Self::NotActive => "for a VIP, but this ATM is a backup",
            Self::LeaseExpired => "for a VIP, but the lease of this ATM has run out",
            Self::RelayLimited => "for a VIP, but this backup already passes on too many",
            Self::Stale => "waited too long in the socket",
            Self::NoService => "no service of the VIP has this protocol and port",
            Self::NoServer => "the service has no server that takes new connections",
            Self::ServersFull => "each server has as many connections as max-connections allows",
            Self::NoConnection => "not a first packet, and its connection is not known",
            Self::TableFull => "NumConnections is reached",
            Self::PendingFull => "too much waits for the records of connections",
            Self::ClientFull => "its client has as many connections as max-per-client allows",
            Self::ReplicatorFull => "too many records wait to be replicated",
            Self::AlreadyHeld => "its connection waits for its record, and holds as much as it may",
            Self::HoldExpired => "its connection's record was not committed in time",
            Self::RecordRefused => "its connection's record was refused",
            Self::RecordLimited => "too many packets of unknown connections need a record",
            Self::NoNeighbour => "the MAC address of the next hop is not known",
            Self::NoRoute => "from a server behind NAT, and this ATM has no route to the client",
            Self::NoOwnAddress => "this ATM has no address of the tunnel's IP version",
            Self::NotByTunnel => "its server is this very host, which is reached by tunnel only",
            Self::UnknownServer => "its connection's server is not in the forwarding table",
            Self::TtlExpired => "an ICMP error or later fragment whose TTL ran out here",
            Self::NatCollision => "its server has a connection from this client and port already",
            Self::NatPortsExhausted => "every port of the source address is taken at its server",
            Self::FirewallPending => "its servers are new, and not in the host firewall yet",
            Self::UnsupportedOffload => "needs a kind of segmentation that is not supported",
            Self::Fragment => "a fragment that contradicts itself or belongs to no service",
            Self::FragmentFull => "its first fragment has not come, and too many are already held",
            Self::FragmentExpired => "its first fragment did not come in time",
            Self::FragmentDisplaced => {
                "its first fragment had not come, and newer ones took its place"
            }
            Self::UnsupportedProtocol => "a protocol that a VIP does not serve",
            Self::UnsupportedIcmp => "ICMP that is neither a request nor about a known connection",
            Self::IcmpLimited => "its TTL ran out, and the sender was told a moment ago",
            Self::PathTooNarrow => {
                "too big for the path to the server, and an ICMP error cannot help"
            }
            Self::LinkBroadcast => "unicast IP in a broadcast or multicast frame",
            Self::SourceRoute => "has a routing header that leads on from here",
            Self::Martian => "a source address that no client can have",
            Self::ClientBlocked => "an operator has blocked the client",
            Self::ClientNotAllowed => "the client is outside the allow= ranges of the service",
            Self::ForeignClaim => "another MAC address claims the VIP",
        }
    }
}

/// Generates `Verdict::ALL`, `index` and `name` from a table with one row per verdict.
macro_rules! verdicts {
    (
        $($verdict:ident $name:literal)+;
        $($malformed:ident $malformed_name:literal)+;
        $($reason:ident $reason_name:literal)+
    ) => {
        impl Verdict {
            /// All verdicts, each at its [`index`](Self::index).
            pub const ALL: [Self; Self::COUNT] = [
                $(Self::$verdict,)+
                $(Self::Drop(DropReason::Malformed(Malformed::$malformed)),)+
                $(Self::Drop(DropReason::$reason),)+
            ];
            pub const COUNT: usize = [$($name,)+ $($malformed_name,)+ $($reason_name,)+].len();

            /// Returns the verdict's index in arrays of counters, `0..COUNT`.
            pub const fn index(self) -> usize {
                self.row() as usize
            }

            /// Returns the verdict's counter name, which is in kebab-case and is never reused.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$verdict => $name,)+
                    $(Self::Drop(DropReason::Malformed(Malformed::$malformed)) => $malformed_name,)+
                    $(Self::Drop(DropReason::$reason) => $reason_name,)+
                }
            }

            const fn row(self) -> Row {
                match self {
                    $(Self::$verdict => Row::$verdict,)+
                    $(Self::Drop(DropReason::Malformed(Malformed::$malformed)) => Row::$malformed,)+
                    $(Self::Drop(DropReason::$reason) => Row::$reason,)+
                }
            }
        }

        /// A flat enum whose discriminants are the verdicts' indexes.
        #[derive(Clone, Copy)]
        enum Row {
            $($verdict,)+
            $($malformed,)+
            $($reason,)+
        }
    };
}

verdicts! {
    Transmit "transmit"
    Deliver "deliver"
    Held "held"
    Replied "replied"
    FragmentationNeeded "fragmentation-needed"
    TimeExceeded "time-exceeded"
    Reset "reset"
    Challenge "challenge"
    Relayed "relayed"
    Probe "probe"
    Host "host";
    Truncated "malformed-truncated"
    Version "malformed-version"
    HeaderLength "malformed-header-length"
    TotalLength "malformed-total-length"
    Checksum "malformed-checksum"
    Arp "malformed-arp"
    NeighbourDiscovery "malformed-neighbour-discovery"
    Offload "malformed-offload";
    NotActive "not-active"
    LeaseExpired "lease-expired"
    RelayLimited "relay-limited"
    Stale "stale"
    NoService "no-service"
    NoServer "no-server"
    ServersFull "servers-full"
    NoConnection "no-connection"
    TableFull "table-full"
    PendingFull "pending-full"
    ClientFull "client-full"
    ReplicatorFull "replicator-full"
    AlreadyHeld "already-held"
    HoldExpired "hold-expired"
    RecordRefused "record-refused"
    RecordLimited "record-limited"
    NoNeighbour "no-neighbour"
    NoRoute "no-route"
    NoOwnAddress "no-own-address"
    NotByTunnel "not-by-tunnel"
    UnknownServer "unknown-server"
    TtlExpired "ttl-expired"
    NatCollision "nat-collision"
    NatPortsExhausted "nat-ports-exhausted"
    FirewallPending "firewall-pending"
    UnsupportedOffload "unsupported-offload"
    Fragment "fragment"
    FragmentFull "fragment-full"
    FragmentExpired "fragment-expired"
    FragmentDisplaced "fragment-displaced"
    UnsupportedProtocol "unsupported-protocol"
    UnsupportedIcmp "unsupported-icmp"
    IcmpLimited "icmp-limited"
    PathTooNarrow "path-too-narrow"
    LinkBroadcast "link-broadcast"
    SourceRoute "source-route"
    Martian "martian"
    ClientBlocked "client-blocked"
    ClientNotAllowed "client-not-allowed"
    ForeignClaim "foreign-claim"
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_verdict_is_at_its_index() {
        for (index, verdict) in Verdict::ALL.iter().enumerate() {
            assert_eq!(verdict.index(), index, "{verdict:?}");
        }
    }

    #[test]
    fn names_are_kebab_case_and_unique() {
        let names: BTreeSet<_> = Verdict::ALL.iter().map(|verdict| verdict.name()).collect();
        assert_eq!(names.len(), Verdict::COUNT);
        assert!(
            names
                .iter()
                .all(|name| name.chars().all(|c| c.is_ascii_lowercase() || c == '-')),
            "{names:?}"
        );
    }

    #[test]
    fn every_why_is_one_short_sentence_of_its_own() {
        let all: BTreeSet<_> = Verdict::ALL.iter().map(|verdict| verdict.why()).collect();
        assert_eq!(all.len(), Verdict::COUNT);
        for why in all {
            assert!(
                why.len() <= 90 && !why.contains('\n') && !why.ends_with('.'),
                "{why}"
            );
        }
    }
}
