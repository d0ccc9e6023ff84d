//! The operations and facts that a history can contain.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::facts::{
    ActivePeriod, Assessment, FaultStart, Flow, Lease, Link, Listing, Observation, Ownership,
    Probe, SplitBrain,
};
use super::tally::Tally;

/// An operation or a fact. It is stored as an object whose field `f` names the variant in
/// kebab-case. Variants and fields are only ever added, and readers ignore unknown fields.
///
/// A *client operation* is invoked and completed by the same process. Its result fields are valid
/// only on completion. *Facts* are [`Info`](super::Kind::Info) events of the
/// [`HARNESS`](super::HARNESS).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "f", rename_all = "kebab-case")]
pub enum Op {
    /// Client operation: reads the current configuration version.
    VersionRead {
        #[serde(default)]
        version: u64,
        /// Result: the value stored in the configuration text, or 0 if there is none.
        #[serde(default)]
        value: u64,
    },
    /// Client operation: writes a new value to the configuration if the expected version is
    /// current.
    VersionChange {
        /// `None` for an unconditional change.
        expected: Option<u64>,
        /// The value to write, unique within a run.
        value: u64,
        /// Result: the number of the new version.
        #[serde(default)]
        version: u64,
    },
    /// Client operation: opens a connection. [`Ok`](super::Kind::Ok) as soon as the client has its
    /// SYN-ACK.
    ConnectionOpen {
        /// Result: the connection's endpoints.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        connection: Option<Link>,
    },
    /// Client operation: closes a connection. Once this is invoked, any ATM may remove the
    /// connection from its table.
    ConnectionClose { connection: Link },
    /// Client operation: asks an ATM for its connection table.
    ConnectionListing(Box<Listing>),
    /// Fact: the current or final state of one connection.
    ConnectionFlow(Box<Flow>),
    /// Fact: consecutive frames of one ATM for one VIP; see
    /// `active_periods`.
    ActivePeriod(Box<ActivePeriod>),
    /// Fact: a split brain; see `split_brains`.
    SplitBrain(Box<SplitBrain>),
    /// Fact: the router of a routed lab has a new route to a VIP.
    Route {
        address: IpAddr,
        /// The route's next hops, as host names. Empty if there is no route.
        hops: Vec<String>,
    },
    /// Fact: the completeness of the capture.
    Observation(Observation),
    /// Fact: an interval in which an ATM held the lease, from its own trace.
    Lease(Lease),
    /// Fact: an epoch as recorded in the replicated state.
    Epoch {
        epoch: u64,
        /// The ATM that owns the epoch.
        atm: String,
        /// Log index of the epoch's BeginEpoch entry.
        index: u64,
        /// The ATM that reported the epoch.
        seen_by: String,
        /// Whether the ATM began the epoch without a quorum. The entry is then not in the log.
        #[serde(default)]
        alone: bool,
    },
    /// Fact: the start of an ownership, from the owning ATM's timeline.
    Ownership(Box<Ownership>),
    /// Fact: the digest of an ATM's replicated state at one applied index.
    Digest {
        atm: String,
        applied: u64,
        /// The digest as text. Equal states have equal digests.
        digest: String,
    },
    /// Fact: the assessment of the cluster, as `atmctl status --check` would show it on an ATM.
    Assessment(Assessment),
    /// Client operation without an invocation: one availability sample. [`Ok`](super::Kind::Ok) if
    /// it was answered, otherwise [`Fail`](super::Kind::Fail).
    Probe(Probe),
    /// Fact: the results of everyday traffic since the last such fact.
    Traffic(Box<Tally>),
    /// Fact: a fault begins.
    FaultStart(Box<FaultStart>),
    /// Fact: a fault is over.
    FaultStop {
        /// The id from the fault's start.
        id: u64,
    },
    /// Fact: a note to include in the report, such as `all healed`.
    Mark { text: String },
}

impl Op {
    /// Returns whether clients invoke this operation, so that it has a completion; see
    /// [`pairs`](super::pairs).
    pub const fn is_invoked(&self) -> bool {
        matches!(
            self,
            Self::VersionRead { .. }
                | Self::VersionChange { .. }
                | Self::ConnectionOpen { .. }
                | Self::ConnectionClose { .. }
                | Self::ConnectionListing(_)
        )
    }

    /// Returns whether `self` may complete `invoked`, that is, has the same operation and
    /// arguments. Ignores results, including the connection of a
    /// [`ConnectionOpen`](Op::ConnectionOpen), whose port the kernel chooses.
    pub fn completes(&self, invoked: &Self) -> bool {
        match (self, invoked) {
            (Self::VersionRead { .. }, Self::VersionRead { .. })
            | (Self::ConnectionOpen { .. }, Self::ConnectionOpen { .. }) => true,
            (
                Self::VersionChange {
                    expected, value, ..
                },
                Self::VersionChange {
                    expected: e,
                    value: v,
                    ..
                },
            ) => (expected, value) == (e, v),
            (Self::ConnectionClose { connection: a }, Self::ConnectionClose { connection: b }) => {
                a == b
            }
            (Self::ConnectionListing(a), Self::ConnectionListing(b)) => a.atm == b.atm,
            _ => false,
        }
    }

    /// An invocation of a read.
    pub const fn read() -> Self {
        Self::VersionRead {
            version: 0,
            value: 0,
        }
    }

    /// An invocation of a change.
    pub const fn change(expected: u64, value: u64) -> Self {
        Self::VersionChange {
            expected: Some(expected),
            value,
            version: 0,
        }
    }

    /// Returns the invocation that opens a connection from a kernel-chosen port.
    pub const fn open() -> Self {
        Self::ConnectionOpen { connection: None }
    }

    /// The outcome of opening a connection.
    pub const fn opened(client: SocketAddr, service: SocketAddr) -> Self {
        Self::ConnectionOpen {
            connection: Some(Link { client, service }),
        }
    }
}
