//! The state machine's responses to commands.

use std::net::IpAddr;
use std::time::Duration;

use crate::Prefix;
use crate::connections::{ConnectionChange, ConnectionKey};
use crate::ids::{ConfigNumber, Epoch, NodeId};
use crate::level::Level;

/// The result of applying a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// The response to log entries that carry no command: blank entries, membership changes and
    /// snapshots.
    None,
    /// The configuration was applied, and has this version number.
    Applied(ConfigNumber),
    /// The part was changed. Holds its new version.
    PartChanged(u64),
    /// The change had no effect on the part. Holds its current version.
    PartUnchanged(u64),
    /// A new epoch has begun.
    EpochBegun {
        epoch: Epoch,
        /// Duration of the longest lease that an earlier owner may still hold. Zero if no earlier
        /// lease can still be valid.
        longest_older_lease: Duration,
    },
    /// The epoch has ended, or the handover was applied. Holds the records that it has added.
    HandedOver(Vec<ConnectionChange>),
    Registered,
    /// A verdict, admin state, block, revocation or `CommitHashTable` was applied. Holds `true` if
    /// the state changed.
    Changed(bool),
    /// An event, script step, confirmation or ATM admin state was recorded. Holds `true` if the
    /// state changed.
    Noted(bool),
    /// A batch was applied, except for the changes listed in `refused`.
    Connections {
        /// The applied changes, in the order in which every ATM's dataplane must replay them.
        ///
        /// An `Open` on a sticky service also binds the client to that server. If this fails, the
        /// state machine inserts an `Unstick` after the `Open` and increments `not_stuck`.
        accepted: Vec<ConnectionChange>,
        refused: Vec<(ConnectionKey, Refusal)>,
        /// Number of accepted connections for which no sticky entry was created, because the sticky
        /// table is full (`NumConnections`) or the server no longer offers the service.
        not_stuck: u32,
    },
    /// The command was refused, and the state is unchanged.
    Refused(Refusal),
}

impl Response {
    /// Returns the records that every dataplane must replay, before it gets any new table.
    pub fn records(&self) -> &[ConnectionChange] {
        if let Self::HandedOver(records)
        | Self::Connections {
            accepted: records, ..
        } = self
        {
            return records;
        }
        &[]
    }

    /// Returns whether the forwarding table must be compiled again.
    pub fn changes_forwarding(&self) -> bool {
        match self {
            Self::Connections { accepted, .. } => {
                let mut changes = accepted.iter();
                changes.any(|it| matches!(it, ConnectionChange::Settle(..)))
            }
            // A registration may change a member's interface addresses.
            Self::Registered
            | Self::EpochBegun { .. }
            | Self::HandedOver(_)
            | Self::Applied(_)
            | Self::PartChanged(_)
            | Self::Changed(true) => true,
            Self::None
            | Self::Changed(false)
            | Self::PartUnchanged(_)
            | Self::Noted(_)
            | Self::Refused(_) => false,
        }
    }
}

/// The reason why a command, or one record in a batch, was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The epoch has ended or has been superseded.
    #[error("epoch {given} has ended; the current epoch is {current}")]
    StaleEpoch { given: Epoch, current: Epoch },
    #[error("node lease {0} is revoked or closed")]
    NoLease(Epoch),
    /// The node lease was not opened, because the member has restarted or already has a lease, or
    /// because no slot is free.
    #[error("no lease can be opened for node {0} now")]
    LeaseNotOpened(NodeId),
    /// The batch is a duplicate, or a later batch has already been applied.
    #[error("batch {0} is out of order")]
    StaleBatch(u64),
    #[error("another ATM holds {0}")]
    NotOwner(IpAddr),
    /// A leader of a later term has already begun an epoch.
    #[error("term {given} is stale; a leader of term {current} has already become active")]
    StaleTerm { given: u64, current: u64 },
    /// The current configuration version is not the expected one.
    #[error("version {current} is current, not {expected}")]
    OtherVersion {
        expected: ConfigNumber,
        current: ConfigNumber,
    },
    /// An operator has changed something since the expected revision.
    #[error("revision {current} is current, not {expected}: read the status again")]
    OtherRevision { expected: u64, current: u64 },
    #[error("the configuration has no part {0}")]
    UnknownPart(String),
    #[error("the part has version {current}, not {expected}: read it again")]
    OtherPartVersion { expected: u64, current: u64 },
    /// A change to a part contains a malformed object or violates the `Part` block.
    #[error("{0}")]
    BadPart(String),
    /// The new configuration version would not allow one of a part's existing objects.
    #[error("with this version, {0}; remove that first: see `atmctl part --help`")]
    PartInUse(String),
    #[error("the configuration has no ATM {0}")]
    UnknownAtm(String),
    /// A witness can never become active, so it cannot be enabled or disabled.
    #[error("{0} is a witness, as set by its AddAtm line")]
    Witness(String),
    /// The ATM cannot be disabled, because every other ATM is disabled or a witness.
    #[error("{0} is the last ATM that may become active; enable another one first")]
    LastAtm(String),
    /// All server IDs or all virtual service IDs are in use.
    #[error("no ID is free for another {0}")]
    NoNumber(&'static str),
    /// The connection table has reached the `NumConnections` limit.
    #[error("the connection table is full")]
    TableFull,
    /// The record refers to an unknown server, virtual service or port.
    #[error("unknown server or service")]
    Unknown,
    /// The server is not configured, or does not offer the given service.
    #[error("the configuration has no server {0}")]
    UnknownServer(String),
    #[error("{0} networks are blocked already; unblock some, or block wider ones")]
    TooManyBlocks(usize),
    #[error("{0} certificates are revoked already; create a new certificate authority")]
    TooManyRevoked(usize),
    #[error("{0} tokens are valid already; revoke some with `atmctl token revoke`")]
    TooManyTokens(usize),
    /// The clients cannot be unblocked while this wider network is blocked.
    #[error("{0} is blocked as a whole; unblock that network instead")]
    BlockedWith(Prefix),
    #[error("the connection belongs to another server")]
    OtherServer,
    /// The address has moved to another ATM, or has become an ECMP address.
    #[error("this ATM is not the only one that forwards the connection's address")]
    OtherRole,
    #[error("the connection has another source port")]
    OtherSourcePort,
    /// The connection needs a source port (full NAT or outbound), but the record has none.
    #[error("the server is reached by full NAT, and the connection has no source port")]
    NoSourcePort,
    /// The record has a source port, but the server has no `source=` option.
    #[error("the server is not reached by full NAT, and the connection has a source port")]
    NeedlessSourcePort,
    /// Another live connection has the same five-tuple on the server side.
    #[error("another connection to the server has this source port")]
    SourcePortTaken,
    /// The member's software is too old to read the cluster's format level.
    #[error("the group writes format level {level}, and node {node} reads up to level {reads}")]
    OldSoftware {
        node: NodeId,
        /// The newest format level that the member can read.
        reads: Level,
        /// The cluster's format level.
        level: Level,
    },
    /// The member was started from an outdated copy of its data directory.
    #[error("node {0} was started from an outdated copy of its data directory")]
    OldCopy(NodeId),
}
