//! Stable codes for the problems that a configuration can have.

use std::fmt;

use serde::{Serialize, Serializer};

macro_rules! codes {
    ($($(#[$doc:meta])* $variant:ident = $text:literal,)*) => {
        /// The kind of a configuration problem. Its text form is stable, so scripts may depend on
        /// it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum Code {
            $($(#[$doc])* $variant,)*
        }

        impl Code {
            /// All codes, in the order in which the documentation lists them.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Returns the stable kebab-case name of the code.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $text,)*
                }
            }
        }
    };
}

codes! {
    /// The file is larger than [`FILE_BYTES_MAX`](super::FILE_BYTES_MAX) bytes.
    FileTooLarge = "file-too-large",
    /// A line is longer than [`LINE_BYTES_MAX`](super::LINE_BYTES_MAX) bytes.
    LineTooLong = "line-too-long",
    InvalidUtf8 = "invalid-utf8",
    /// The file contains a control character other than a tab or a line ending.
    ControlCharacter = "control-character",
    /// A word has a character that only looks like a space, a quote or a hyphen, or is invisible.
    MisreadCharacter = "misread-character",
    /// Further problems were found but are not shown.
    TooManyProblems = "too-many-problems",
    /// The first word of a line is not a keyword.
    UnknownKeyword = "unknown-keyword",
    /// A keyword appears outside the block that it belongs in.
    MisplacedKeyword = "misplaced-keyword",
    /// A block has no `End` line.
    UnclosedBlock = "unclosed-block",
    /// A block is closed by the `End` keyword of a different kind of block.
    WrongEnd = "wrong-end",
    /// An `End` keyword appears while no block is open.
    StrayEnd = "stray-end",
    MissingArgument = "missing-argument",
    ExtraArgument = "extra-argument",
    /// A block lacks a required line.
    MissingDirective = "missing-directive",
    /// A directive that may appear only once is repeated.
    DuplicateDirective = "duplicate-directive",
    /// A block that may appear only once is repeated.
    DuplicateBlock = "duplicate-block",
    /// A name is declared twice, or added to the same list twice.
    DuplicateName = "duplicate-name",
    DuplicateOption = "duplicate-option",
    /// A name is too long or contains invalid characters.
    BadName = "bad-name",
    /// A program's path is not absolute, or is too long.
    BadPath = "bad-path",
    /// A port list is not of the form `tcp:<ports>` or `udp:<ports>`.
    BadPort = "bad-port",
    /// A weight is malformed or out of range.
    BadWeight = "bad-weight",
    /// A number is malformed or out of range.
    BadNumber = "bad-number",
    /// A duration is malformed, zero or out of range.
    BadDuration = "bad-duration",
    /// An IP address is malformed, or is not a usable unicast address.
    BadAddress = "bad-address",
    /// A host is neither an IP address nor a valid host name.
    BadHost = "bad-host",
    /// A network mask or prefix length is invalid.
    BadMask = "bad-mask",
    /// The forwarding method is not `direct`, `tunnel` or `nat`.
    UnknownMethod = "unknown-method",
    UnknownOption = "unknown-option",
    BadOptionValue = "bad-option-value",
    /// An option has no effect in combination with the other settings.
    OptionWithoutEffect = "option-without-effect",
    /// A UDP service uses a built-in check that supports only TCP.
    TcpOnlyAgent = "tcp-only-agent",
    /// `tls=` selects a mode that the built-in check's protocol, or UDP, does not support.
    TlsNotSpoken = "tls-not-spoken",
    /// A service names a check that does not exist.
    UnknownAgent = "unknown-agent",
    /// A pool offers a service that does not exist.
    UnknownService = "unknown-service",
    /// A pool adds a server that does not exist.
    UnknownServer = "unknown-server",
    /// A virtual host adds a pool that does not exist.
    UnknownPool = "unknown-pool",
    /// `prefer=` names an ATM that does not exist, or a witness.
    UnknownAtm = "unknown-atm",
    /// A `UserCheck` block has the name of a built-in check.
    BuiltInAgent = "built-in-agent",
    /// The file has more services than `NumServices` allows.
    TooManyServices = "too-many-services",
    /// The file has more servers than `NumServers` allows.
    TooManyServers = "too-many-servers",
    /// The file has more than [`ATMS_MAX`](super::ATMS_MAX) ATMs.
    TooManyAtms = "too-many-atms",
    /// The file has more than [`VIRTUAL_ADDRESSES_MAX`](super::VIRTUAL_ADDRESSES_MAX) VIPs, or more
    /// than [`SOURCE_ADDRESSES_MAX`](super::SOURCE_ADDRESSES_MAX) source addresses.
    TooManyAddresses = "too-many-addresses",
    /// The file has more than [`TRACKS_MAX`](super::TRACKS_MAX) `Track` lines, or too many `Route`,
    /// `Rule` or `AddCheck` lines.
    TooManyLines = "too-many-lines",
    NoAtmPool = "no-atm-pool",
    /// All ATMs are witnesses, so none can forward traffic.
    OnlyWitnesses = "only-witnesses",
    /// The cluster has two ATMs and neither a witness nor a tie-breaker, so it cannot survive a failure.
    TwoAtms = "two-atms",
    /// A cluster with three or more votes has a tie-breaker, and so can have a split brain.
    TieBreakerSplitBrain = "tie-breaker-split-brain",
    /// The tie-breaker is the default gateway, and a `Route` line sets the default route.
    TieBreakerRoute = "tie-breaker-route",
    /// The cluster relies on a tie-breaker, but its ATMs seem to be on different networks.
    TieBreakerApart = "tie-breaker-apart",
    /// A cluster of two ATMs has a `Claim` line.
    ClaimWithoutWitness = "claim-without-witness",
    /// A virtual host that is not floating has `ports=`, or a `Route`, `Rule` or `Claim` line.
    NotFloating = "not-floating",
    /// A process is tracked for a floating address, but no line names its ports.
    PortsUnknown = "ports-unknown",
    /// The `NAT` block lacks the `Gateway` that is required by an `Outbound` line or by a `nat`
    /// server without `source=`.
    NatWithoutGateway = "nat-without-gateway",
    /// The address on an `Outbound` line is not a VIP.
    OutboundFrom = "outbound-from",
    /// A server has `source=`, but its method is not `nat`.
    SourceWithoutNat = "source-without-nat",
    /// A server has `port=`, but its method is not `nat` or one of its services has several ports.
    PortNotPossible = "port-not-possible",
    /// `per-packet` is set on a TCP service, a sticky one, or one that a `nat` server offers.
    PerPacketNotPossible = "per-packet-not-possible",
    /// A service with `standby=` has a fallback or a backup, or its check cannot detect a standby.
    StandbyNotPossible = "standby-not-possible",
    /// The services of a sticky group differ in their servers, `mask=` or `persist=`, or are too
    /// many.
    StickyGroupNotPossible = "sticky-group-not-possible",
    /// A virtual host with `active=all` uses a feature that works only with a single forwarding
    /// ATM.
    ActiveAllNotPossible = "active-all-not-possible",
    /// Addresses that must be on the same ATM have conflicting placement settings.
    PlacementConflict = "placement-conflict",
    /// A server with method `direct` is also an ATM.
    DirectToAtm = "direct-to-atm",
    /// A server with method `nat` is also an ATM, and not a witness.
    NatToAtm = "nat-to-atm",
    /// A health check's timeout is longer than its interval.
    TimeoutExceedsFrequency = "timeout-exceeds-frequency",
    /// A subnet's address has host bits set.
    HostBits = "host-bits",
    /// No server offers the service.
    ServiceNotOffered = "service-not-offered",
    /// The server is not in any pool.
    ServerNotInPool = "server-not-in-pool",
    /// A server pool has no servers.
    EmptyPool = "empty-pool",
    /// No virtual host uses the server pool.
    PoolNotUsed = "pool-not-used",
    /// No service uses the `UserCheck` block.
    AgentNotUsed = "agent-not-used",
    NoVirtualHost = "no-virtual-host",
    /// A host name could not be resolved.
    UnresolvedHost = "unresolved-host",
    /// Two ATMs have the same address, or a virtual host lists the same VIP twice.
    DuplicateAddress = "duplicate-address",
    /// One server address offers a service twice within one virtual host.
    DuplicateOffer = "duplicate-offer",
    /// A VIP, gateway or source address is already in use, for example by an ATM or a server.
    AddressConflict = "address-conflict",
    /// Two services use the same protocol and port on one VIP.
    ServiceOverlap = "service-overlap",
    /// A server's address family differs from that of its source address, or a server that does not
    /// use `tunnel` serves a VIP of the other family.
    MixedFamilies = "mixed-families",
    /// An ATM is not in the same network as the first ATM.
    OutsideNetwork = "outside-network",
    /// A `nat` server is outside the `Subnet` of the `NAT` block.
    OutsideSubnet = "outside-subnet",
    /// A service or a server can get no connection as it is written.
    NeverServed = "never-served",
}

impl Code {
    /// Returns true if a service with this problem cannot work as written.
    #[must_use]
    pub const fn breaks_service(self) -> bool {
        matches!(
            self,
            Self::TcpOnlyAgent
                | Self::TlsNotSpoken
                | Self::PerPacketNotPossible
                | Self::MisreadCharacter
        )
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl Serialize for Code {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_kebab_case_and_differ() {
        let mut seen = std::collections::BTreeSet::new();
        for code in Code::ALL {
            assert!(
                code.as_str()
                    .bytes()
                    .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
            );
            assert!(seen.insert(code.as_str()), "{code}");
        }
    }
}
