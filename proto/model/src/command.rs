//! The commands in the Raft log, and the state machine's responses to them.
//!
//! A stored command starts with the cluster's format level (one byte) and the kind (one byte).
//! `KIND_CONTROL` is followed by an `atm/store/v1` protobuf message. `KIND_CONNECTIONS` is followed
//! by the epoch (8 bytes, big endian) and fixed-width sync records.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::Prefix;
use crate::access::blocks::{BLOCKS_MAX, Block};
use crate::access::joining::{JoinToken, TOKENS_MAX};
use crate::access::revoked::{REVOKED_MAX, RevokedKey};
use crate::config::parts::PartChange;
use crate::connections::handover::Handover;
use crate::connections::{BadRecord, CHANGE_LEN, ConnectionChange, ConnectionKey};
use crate::ha::node_leases::LeaseChange;
use crate::health::{AdminState, EventKind, HealthVerdict, OverrideKey, Role, ScriptStep};
use crate::ids::{ConfigNumber, Epoch, NodeId, ServerId, VirtualServiceId};
use crate::state::level::{Level, UnknownLevel};
use crate::state::merge::Merge;
use crate::state::stored::{MalformedRecord, Stored};
use crate::state::{ConfigVersion, MemberEntry};
use conf::Config;

/// Maximum number of changes in one log entry. A full batch has 56 KiB of records, small enough
/// that an entry never delays a heartbeat noticeably.
pub const BATCH_CHANGES_MAX: usize = 2048;

/// A change to the replicated state. A duplicate command is either idempotent, or refused because
/// of its epoch or expected version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// A batch of changes to the connection table, proposed by an ATM that forwards.
    Connections {
        /// The epoch of the proposer's ownership or node lease. A stale batch is refused.
        epoch: Epoch,
        /// A sequence number within the node lease, used to refuse late or duplicate batches.
        batch: u64,
        /// The latest version of the homes that the proposer had seen when it made the changes.
        /// Only ECMP addresses need it (ADR-0037).
        seen: u32,
        /// The changes, in order. A batch holds at most [`BATCH_CHANGES_MAX`].
        changes: Vec<ConnectionChange>,
    },
    Control(Control),
}

/// An infrequent command: any command other than a batch of connection changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Control {
    /// Applies a new configuration version. The proposer must have validated it.
    ApplyConfig {
        /// The source text and its metadata.
        version: ConfigVersion,
        /// The parsed configuration.
        config: Arc<Config>,
        /// If set, the command is refused unless this version is current.
        expected: Option<ConfigNumber>,
    },
    /// Applies a new configuration version that is reverted unless it is confirmed in time.
    TryConfig {
        /// The source text and its metadata.
        version: ConfigVersion,
        /// The parsed configuration.
        config: Arc<Config>,
        /// If set, the command is refused unless this version is current.
        expected: Option<ConfigNumber>,
        /// Time allowed for the confirmation, in milliseconds after `version.at_ms`.
        within_ms: u64,
    },
    /// Confirms or reverts a version that awaits confirmation.
    EndConfirmedCommit {
        /// The command is refused unless this version is current.
        version: ConfigNumber,
        /// The operator who confirmed the version, or `None` to revert it after the timeout.
        confirmed_by: Option<String>,
        /// Unix time in milliseconds, from the proposer's wall clock.
        at_ms: u64,
    },
    /// Changes the objects of a part, and creates no version (ADR-0041).
    ChangePart(Box<PartChange>),
    /// Wraps a command with an expected revision (an event number). The command is refused if an
    /// operator has changed anything since that event.
    AtRevision(u64, Box<Self>),
    /// Makes the leader of `term` the owner of the VIPs, in a new epoch.
    BeginEpoch {
        /// The new active ATM.
        node: NodeId,
        /// The ATM's name in `AtmPool`.
        name: String,
        /// The Raft term in which the ATM is leader.
        term: u64,
        /// Duration of the lease, measured from the send time of each acknowledged heartbeat round.
        lease: Duration,
        /// The highest epoch that an ATM may have used without a quorum. The new epoch must be
        /// higher (ADR-0031).
        above: Epoch,
    },
    /// Records that the active ATM has stopped forwarding, so its successor can skip the lease
    /// wait.
    EndEpoch {
        epoch: Epoch,
        /// Any service with homes that is not listed may have orphans from now on (ADR-0032).
        handover: Handover,
    },
    /// Passes on the connections of addresses that are moving away from the proposer (ADR-0032).
    HandOver {
        /// The proposer's node lease.
        epoch: Epoch,
        /// The latest epoch in which the proposer became the owner of one of these addresses. It
        /// keeps a late duplicate from matching a later move.
        since: Epoch,
        handover: Handover,
    },
    /// Makes each listed service's next server set current, and clears its orphan flag. The active
    /// ATM proposes this once no connection depends on the old set (ADR-0032).
    Settle {
        /// The proposer's epoch.
        epoch: Epoch,
        /// Each service and the expected version of its homes. A service is skipped if its version
        /// differs.
        services: Vec<(VirtualServiceId, u32)>,
    },
    /// Marks the listed services as able to open unrecorded connections, so that a successor
    /// forwards their SYNs to the home servers (ADR-0032).
    MarkHashed {
        /// The proposer's epoch.
        epoch: Epoch,
        /// The services to mark. Services without homes are skipped.
        services: Vec<VirtualServiceId>,
    },
    /// Makes the connections of these homes need a record until the next `Settle`, so that the ATMs
    /// of an ECMP address may choose other servers for them (ADR-0037).
    WatchHomes {
        /// The proposer's node lease.
        epoch: Epoch,
        homes: Vec<(VirtualServiceId, ServerId)>,
    },
    /// Changes the node leases (ADR-0036).
    Lease {
        /// The proposer's epoch as the active ATM.
        epoch: Epoch,
        change: LeaseChange,
    },
    /// Starts moving addresses to a new owner, or turns ECMP on or off for them. Conflicting roles
    /// end immediately. New roles begin once the ATMs confirm that they have released the old ones.
    Move {
        /// The proposer's epoch as the active ATM.
        epoch: Epoch,
        addresses: Vec<IpAddr>,
        /// The next owner's node lease, which must not be revoked.
        to: Epoch,
        is_ecmp: bool,
    },
    /// Records that every ATM with an open node lease has this version of the homes, and has
    /// recorded the connections that it knows in the remapped slots (ADR-0037).
    HomesRecorded {
        /// The proposer's epoch as the active ATM.
        epoch: Epoch,
        version: u32,
    },
    /// Records that a member has started.
    Register { node: NodeId, member: MemberEntry },
    /// Allows or forbids an ATM to become active.
    SetAtmState {
        /// The ATM's name in `AtmPool`.
        name: String,
        enabled: bool,
        /// The requesting user (or the ATM's name if there is none), with an optional comment.
        by: String,
        /// Unix time in milliseconds, from the proposer's wall clock.
        at_ms: u64,
    },
    /// Records health verdicts, which the active ATM derived from the checks of all ATMs. Verdicts
    /// are batched because each log entry makes every ATM rebuild its forwarding table.
    Verdicts {
        /// The proposer's epoch.
        epoch: Epoch,
        verdicts: Vec<HealthVerdict>,
        /// Unix time in milliseconds, from the proposer's wall clock.
        at_ms: u64,
    },
    /// Records a server's role in a single-writer service, as detected by the health checks.
    SetRole {
        /// The proposer's epoch.
        epoch: Epoch,
        server: ServerId,
        service: String,
        role: Role,
        /// Unix time in milliseconds, from the proposer's wall clock.
        at_ms: u64,
    },
    /// Sets the admin state or weight of a server, or of one of its services.
    SetAdminState {
        key: OverrideKey,
        action: AdminState,
        /// The requesting user (or the ATM's name if there is none), with an optional comment.
        by: String,
        /// Unix time in milliseconds, from the proposer's wall clock.
        at_ms: u64,
    },
    /// Records that the active ATM has started or finished an `Up` or `Down` script.
    Script {
        /// The proposer's epoch.
        epoch: Epoch,
        /// The ID of the script run.
        run: u64,
        step: ScriptStep,
        /// Unix time in milliseconds, from the proposer's wall clock.
        at_ms: u64,
    },
    /// Blocks all clients in a network.
    Block { clients: Prefix, block: Block },
    /// Unblocks all clients in a network.
    Unblock {
        clients: Prefix,
        /// The requesting user (or the ATM's name if there is none), with an optional comment.
        by: String,
        /// Unix time in milliseconds, from the proposer's wall clock.
        at_ms: u64,
    },
    /// Removes the blocks that have expired by `at_ms`.
    EndBlocks {
        /// Unix time in milliseconds, from the active ATM's wall clock.
        at_ms: u64,
    },
    /// Revokes a certificate.
    Revoke {
        /// The certificate's serial number, in hexadecimal.
        serial: String,
        key: RevokedKey,
    },
    /// Records a new join token.
    AddToken { id: String, token: JoinToken },
    /// Removes a join token.
    RevokeToken {
        id: String,
        /// The requesting user, with an optional comment.
        by: String,
        /// Unix time in milliseconds, from the proposer's wall clock.
        at_ms: u64,
    },
    /// Merges the changes made while the active ATM served alone, except for connections and sticky
    /// clients. This command is idempotent.
    Merge(Box<Merge>),
    /// Adds an entry to the event log, and changes nothing else.
    Note {
        /// Unix time in milliseconds, from the proposer's wall clock.
        at_ms: u64,
        kind: EventKind,
        /// A human-readable description of the event.
        text: String,
    },
}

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
    /// A verdict, admin state, block, revocation or `Settle` was applied. Holds `true` if the state
    /// changed.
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
    #[error("{BLOCKS_MAX} networks are blocked already; unblock some, or block wider ones")]
    TooManyBlocks,
    #[error("{REVOKED_MAX} certificates are revoked already; create a new certificate authority")]
    TooManyRevoked,
    #[error("{TOKENS_MAX} tokens are valid already; revoke some with `atmctl token revoke`")]
    TooManyTokens,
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

const KIND_CONTROL: u8 = 1;
const KIND_CONNECTIONS: u8 = 2;

/// An error from decoding a stored command.
#[derive(Debug, thiserror::Error)]
pub enum BadCommand {
    /// The command is shorter than its two-byte header.
    #[error("command of {0} byte(s)")]
    Short(usize),
    /// The command was written by a newer version of atmd.
    #[error("a command in the log cannot be read: {0}")]
    Level(#[from] UnknownLevel),
    #[error("command of unknown kind {0}")]
    Kind(u8),
    /// The batch is truncated, or has more than [`BATCH_CHANGES_MAX`] records.
    #[error("connection batch of {0} bytes")]
    Length(usize),
    #[error(transparent)]
    Record(#[from] BadRecord),
    #[error("a command in the log cannot be read: {0}")]
    Malformed(#[from] MalformedRecord),
}

impl Command {
    /// Creates a batch for the active ATM's epoch, which needs no sequence number or homes version.
    #[must_use]
    pub const fn connections(epoch: Epoch, changes: Vec<ConnectionChange>) -> Self {
        Self::Connections {
            epoch,
            batch: 0,
            seen: 0,
            changes,
        }
    }

    /// Encodes the command for the log of a cluster at format level `level`.
    pub fn encode(&self, level: Level) -> Vec<u8> {
        match self {
            Self::Connections {
                epoch,
                batch,
                seen,
                changes,
            } => {
                let mut bytes = Vec::with_capacity(22 + changes.len() * CHANGE_LEN);
                bytes.extend([level.0, KIND_CONNECTIONS]);
                bytes.extend_from_slice(&epoch.0.to_be_bytes());
                bytes.extend_from_slice(&batch.to_be_bytes());
                bytes.extend_from_slice(&seen.to_be_bytes());
                for change in changes {
                    bytes.extend_from_slice(&change.encode());
                }
                bytes
            }
            Self::Control(control) => {
                let mut bytes = vec![level.0, KIND_CONTROL];
                bytes.extend(control.to_bytes());
                bytes
            }
        }
    }

    /// Decodes a command that was written by [`encode`](Self::encode).
    pub fn decode(bytes: &[u8]) -> Result<Self, BadCommand> {
        let ([level, kind], rest) = bytes
            .split_first_chunk()
            .ok_or(BadCommand::Short(bytes.len()))?;
        Level(*level).check()?;
        match *kind {
            KIND_CONTROL => Ok(Self::Control(Stored::from_bytes(rest)?)),
            KIND_CONNECTIONS => {
                let short = || BadCommand::Length(rest.len());
                let (epoch, records) = rest.split_first_chunk().ok_or_else(short)?;
                let (batch, records) = records.split_first_chunk().ok_or_else(short)?;
                let (seen, records) = records.split_first_chunk().ok_or_else(short)?;
                let (records, odd) = records.as_chunks();
                if !odd.is_empty() || records.len() > BATCH_CHANGES_MAX {
                    return Err(BadCommand::Length(rest.len()));
                }
                let changes = records.iter().map(ConnectionChange::decode);
                Ok(Self::Connections {
                    epoch: Epoch(u64::from_be_bytes(*epoch)),
                    batch: u64::from_be_bytes(*batch),
                    seen: u32::from_be_bytes(*seen),
                    changes: changes.collect::<Result<_, _>>()?,
                })
            }
            other => Err(BadCommand::Kind(other)),
        }
    }
}
