//! The operations and facts that a history can contain.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::facts::{
    ActivePeriod, FaultStart, Flow, Lease, Link, Listing, Observation, Ownership, Probe, SplitBrain,
};

/// An operation or a fact. In a file it is an object whose field `f` names the variant in
/// kebab-case; variants and fields are only ever added, and fields that a reader does not know are
/// passed over.
///
/// *Client operations* are invoked by a process and completed by the same one. Results are absent
/// on invocation and count on completion. *Facts* are [`Info`](super::Kind::Info) of the
/// [`HARNESS`](super::HARNESS).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "f", rename_all = "kebab-case")]
pub enum Op {
    /// Client operation: reads the version of the configuration that is in force.
    VersionRead {
        #[serde(default)]
        version: u64,
        /// Result: the value that its text carries; 0: none.
        #[serde(default)]
        value: u64,
    },
    /// Client operation: puts another value into the configuration if the expected version is in
    /// force.
    VersionChange {
        expected: u64,
        /// The value; each is written once in a run.
        value: u64,
        /// Result: the number of the new version.
        #[serde(default)]
        version: u64,
    },
    /// Client operation: opens a connection. [`Ok`](super::Kind::Ok) as soon as the client has its
    /// SYN-ACK.
    ConnectionOpen {
        /// Result: which connection it is.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        connection: Option<Link>,
    },
    /// Client operation: closes a connection. From the invocation on it may be gone from any table.
    ConnectionClose { connection: Link },
    /// Client operation: asks an ATM for its connection table.
    ConnectionListing(Box<Listing>),
    /// Fact: the state of one connection, so far or at its end.
    ConnectionFlow(Box<Flow>),
    /// Fact: consecutive frames of one ATM for one VIP; see
    /// [`active_periods`](crate::observer::active_periods).
    ActivePeriod(Box<ActivePeriod>),
    /// Fact: a split brain; see [`split_brains`](crate::observer::split_brains).
    SplitBrain(Box<SplitBrain>),
    /// Fact: the router of a routed lab has a new route to a VIP.
    Route {
        address: IpAddr,
        /// The hosts that are its next hops. Empty means that there is no route.
        hops: Vec<String>,
    },
    /// Fact: the completeness of the capture.
    Observation(Observation),
    /// Fact: an interval in which an ATM held the lease, from its own trace.
    Lease(Lease),
    /// Fact: an epoch as the replicated state has it.
    Epoch {
        epoch: u64,
        /// The ATM whose ownership it is.
        atm: String,
        /// Log index of its BeginEpoch.
        index: u64,
        /// The ATM that reported it.
        seen_by: String,
    },
    /// Fact: how an ownership began, from the timeline of the ATM that holds it.
    Ownership(Box<Ownership>),
    /// Fact: the digest of an ATM's replicated state at one applied index.
    Digest {
        atm: String,
        applied: u64,
        /// The digest as text. Equal states have equal digests.
        digest: String,
    },
    /// Fact: the assessment of the cluster, as `atmctl status --check` would show it on an ATM.
    Assessment {
        atm: String,
        ok: bool,
        summary: String,
    },
    /// Client operation without invocation: one sample of availability. [`Ok`](super::Kind::Ok)
    /// answered, [`Fail`](super::Kind::Fail) not.
    Probe(Probe),
    /// Fact: a fault begins.
    FaultStart(Box<FaultStart>),
    /// Fact: a fault is over.
    FaultStop {
        /// The id from the fault's start.
        id: u64,
    },
    /// Fact: something worth a line in the report, such as `all healed`.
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

    /// Whether `self` may complete `invoked`: the same operation with the same arguments. Results
    /// are not compared, nor the connection of a [`ConnectionOpen`](Op::ConnectionOpen), whose port
    /// the kernel chooses.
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
            expected,
            value,
            version: 0,
        }
    }

    /// An invocation of opening a connection, from whatever port the kernel chooses.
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
