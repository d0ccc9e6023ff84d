//! What the cluster agrees to do, as it stands in the log.
//!
//! Stored form: the format level of the group that wrote it (one byte), the kind (one byte), then for `KIND_CONTROL` the
//! command as `atm/store/v1` has it, or for `KIND_CONNECTIONS` the epoch (8 bytes, big endian) and the records, fixed width.

use std::sync::Arc;
use std::time::Duration;

use crate::Prefix;
use crate::blocks::{BLOCKS_MAX, Block};
use crate::connections::{BadRecord, CHANGE_LEN, ConnectionChange, ConnectionKey};
use crate::health::{AdminState, CheckTarget, EventKind, OverrideKey, ScriptStep};
use crate::ids::{ConfigNumber, Epoch, NodeId};
use crate::level::{Level, UnknownLevel};
use crate::revoked::{REVOKED_MAX, RevokedKey};
use crate::state::{ConfigVersion, MemberEntry};
use crate::stored::{Malformed, Stored};
use conf::Config;

/// Changes in one entry at most: 52 KiB of records, small enough that one entry never delays a heartbeat noticeably.
pub const BATCH_CHANGES_MAX: usize = 2048;

/// A change to the replicated state. Idempotent, or refused by its epoch or expected version when it comes twice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Changes of the connection table, by the active ATM of this epoch.
    Connections {
        /// The ownership they were made in; another ownership's changes are refused.
        epoch: Epoch,
        /// At most [`BATCH_CHANGES_MAX`].
        changes: Vec<ConnectionChange>,
    },
    /// Everything that happens seldom.
    Control(Control),
}

/// A change that happens seldom.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Control {
    /// A new version of the configuration, checked by whoever proposes it.
    ApplyConfig {
        /// As people read it.
        version: ConfigVersion,
        /// What it means.
        config: Arc<Config>,
        /// Refuse unless this is the current version.
        expected: Option<ConfigNumber>,
    },
    /// As `ApplyConfig`, and the version is reverted unless it is confirmed in time.
    TryConfig {
        /// As people read it.
        version: ConfigVersion,
        /// What it means.
        config: Arc<Config>,
        /// Refuse unless this is the current version.
        expected: Option<ConfigNumber>,
        /// Milliseconds from the time of the version on.
        within_ms: u64,
    },
    /// Confirms or reverts a version on trial.
    EndConfirmedCommit {
        /// Refuse unless this is the current version.
        version: ConfigNumber,
        /// Who confirms it; `None`: its time is over.
        confirmed_by: Option<String>,
        /// Milliseconds since 1970 by the proposer's wall clock.
        at_ms: u64,
    },
    /// A change that is refused if an operator has changed anything since this event.
    AtRevision(u64, Box<Self>),
    /// The leader of `term` starts an ownership.
    BeginEpoch {
        /// The new active ATM.
        node: NodeId,
        /// Its name in AtmPool.
        name: String,
        /// The Raft term it leads.
        term: u64,
        /// How long its lease lasts after each acknowledged round.
        lease: Duration,
    },
    /// The active ATM has fallen silent, in order: its successor need not wait.
    EndEpoch {
        /// The ownership that is over.
        epoch: Epoch,
    },
    /// A member has started.
    Register {
        /// The member.
        node: NodeId,
        /// What it says of itself.
        member: MemberEntry,
    },
    /// An operator lets an ATM become active, or does not.
    SetAtmState {
        /// Its name in AtmPool.
        name: String,
        /// It may.
        enabled: bool,
        /// The ATM that took the order.
        by: String,
        /// Milliseconds since 1970 by its wall clock.
        at_ms: u64,
    },
    /// What the checks of the ATMs found, as the active one judged.
    Verdict {
        /// Its ownership.
        epoch: Epoch,
        /// What is judged.
        target: CheckTarget,
        /// Whether it passes its checks.
        healthy: bool,
        /// Milliseconds since 1970 by the proposer's wall clock.
        at_ms: u64,
        /// What a check said, for people.
        reason: String,
    },
    /// An operator's order about a server.
    SetAdminState {
        /// Whom it is about.
        key: OverrideKey,
        /// What is ordered.
        action: AdminState,
        /// The ATM that took it.
        by: String,
        /// Milliseconds since 1970 by its wall clock.
        at_ms: u64,
    },
    /// What the active ATM does with a script.
    Script {
        /// Its ownership.
        epoch: Epoch,
        /// The number of the run.
        run: u64,
        /// What it does, or what became of it.
        step: ScriptStep,
        /// Milliseconds since 1970 by its wall clock.
        at_ms: u64,
    },
    /// An operator keeps clients out.
    Block {
        /// All of a network.
        clients: Prefix,
        /// Until when.
        block: Block,
    },
    /// An operator lets clients in again.
    Unblock {
        /// All of a network.
        clients: Prefix,
        /// The ATM that took the order.
        by: String,
        /// Milliseconds since 1970 by its wall clock.
        at_ms: u64,
    },
    /// The active ATM says how late it is: blocks end by that.
    EndBlocks {
        /// Milliseconds since 1970 by its wall clock.
        at_ms: u64,
    },
    /// An administrator revokes a key.
    Revoke {
        /// Its serial number, in hexadecimal.
        serial: String,
        /// Whose it is, and who revokes it.
        key: RevokedKey,
    },
    /// Something that happened, for the record of events only.
    Note {
        /// Milliseconds since 1970 by the proposer's wall clock.
        at_ms: u64,
        /// What kind of thing.
        kind: EventKind,
        /// For people.
        text: String,
    },
}

/// What became of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// Nothing to say (blank entries, membership, snapshots).
    None,
    /// The version is in force.
    Applied(ConfigNumber),
    /// The ownership began.
    EpochBegun {
        /// Its number.
        epoch: Epoch,
        /// The longest lease an older ownership may still hold; zero: none can.
        longest_older_lease: Duration,
    },
    /// The ownership is over.
    EpochEnded,
    /// The member's start is written down.
    Registered,
    /// The verdict or order is in force; `true`: something is another than before.
    Health(bool),
    /// The step of a script, the beginning of an ownership or an order about an ATM is written down;
    /// `true`: it was not before.
    Noted(bool),
    /// The batch was applied, but for these.
    Connections {
        /// What the packet path of every ATM carries out, in order: the changes that were applied. An `Open` of a
        /// sticky service makes its client belong to its server; where it could not, an `Unstick` that nobody
        /// proposed follows it, and is counted in `not_stuck`.
        accepted: Vec<ConnectionChange>,
        /// Not applied.
        refused: Vec<(ConnectionKey, Refusal)>,
        /// Connections that were accepted and left their sticky client without a server: `NumConnections` clients
        /// belong to one already, or the server does not offer the service any more.
        not_stuck: u32,
    },
    /// Nothing was changed.
    Refused(Refusal),
}

/// Why a command, or one record of it, changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The epoch is not the current one.
    #[error("epoch {given} has ended; the current epoch is {current}")]
    StaleEpoch {
        /// The command's.
        given: Epoch,
        /// The state's.
        current: Epoch,
    },
    /// An ownership of a later term has begun.
    #[error("term {given} is stale; a leader of term {current} has already become active")]
    StaleTerm {
        /// The command's.
        given: u64,
        /// The state's.
        current: u64,
    },
    /// Another version is current.
    #[error("version {current} is current, not {expected}")]
    OtherVersion {
        /// What the command expected.
        expected: ConfigNumber,
        /// What is.
        current: ConfigNumber,
    },
    /// An operator has changed something meanwhile.
    #[error("revision {current} is current, not {expected}: read the status again")]
    OtherRevision {
        /// What the command expected.
        expected: u64,
        /// What is.
        current: u64,
    },
    /// The configuration has no such ATM.
    #[error("the configuration has no ATM {0}")]
    UnknownAtm(String),
    /// A witness never becomes active, whatever is ordered.
    #[error("{0} is a witness, as set by its AddAtm line")]
    Witness(String),
    /// Every other ATM is a witness or disabled.
    #[error("{0} is the last ATM that may become active; enable another one first")]
    LastAtm(String),
    /// All numbers of servers or virtual services are taken by live connections.
    #[error("no ID is free for another {0}")]
    NoNumber(&'static str),
    /// `NumConnections` is reached.
    #[error("the connection table is full")]
    TableFull,
    /// No such server or virtual service.
    #[error("unknown server or service")]
    Unknown,
    /// The configuration has no such server, or it does not offer that service.
    #[error("the configuration has no server {0}")]
    UnknownServer(String),
    /// No more networks can be blocked.
    #[error("{BLOCKS_MAX} networks are blocked already; unblock some, or block wider ones")]
    TooManyBlocks,
    /// No more keys can be revoked.
    #[error("{REVOKED_MAX} certificates are revoked already; create a new certificate authority")]
    TooManyRevoked,
    /// Clients cannot be let in while a network is blocked that contains theirs.
    #[error("{0} is blocked as a whole; unblock that network instead")]
    BlockedWith(Prefix),
    /// The connection already belongs to another server.
    #[error("the connection belongs to another server")]
    OtherServer,
    /// The connection already has another source port.
    #[error("the connection has another source port")]
    OtherSourcePort,
    /// The server has `source=`, and the record has no source port.
    #[error("the server is reached by full NAT, and the connection has no source port")]
    NoSourcePort,
    /// The server has no `source=`, and the record has a source port.
    #[error("the server is not reached by full NAT, and the connection has a source port")]
    NeedlessSourcePort,
    /// Another live connection looks the same to the server.
    #[error("another connection to the server has this source port")]
    SourcePortTaken,
    /// The member cannot read what the group writes.
    #[error("the group writes format level {level}, and node {node} reads up to level {reads}")]
    OldSoftware {
        /// The member.
        node: NodeId,
        /// The newest level that it reads.
        reads: Level,
        /// The group's.
        level: Level,
    },
    /// The member has started with an older copy of its data directory.
    #[error("node {0} was started from an outdated copy of its data directory")]
    OldCopy(NodeId),
}

const KIND_CONTROL: u8 = 1;
const KIND_CONNECTIONS: u8 = 2;

/// A stored command that this version cannot read.
#[derive(Debug, thiserror::Error)]
pub enum BadCommand {
    /// Too short to have a kind.
    #[error("command of {0} byte(s)")]
    Short(usize),
    /// Written by a newer version.
    #[error("a command in the log cannot be read: {0}")]
    Level(#[from] UnknownLevel),
    /// Damaged.
    #[error("command of unknown kind {0}")]
    Kind(u8),
    /// The batch's length does not fit.
    #[error("connection batch of {0} bytes")]
    Length(usize),
    /// A record in it.
    #[error(transparent)]
    Record(#[from] BadRecord),
    /// The rest.
    #[error("a command in the log cannot be read: {0}")]
    Malformed(#[from] Malformed),
}

impl Command {
    /// The stored form, for a group of this level.
    pub fn encode(&self, level: Level) -> Vec<u8> {
        match self {
            Self::Connections { epoch, changes } => {
                let mut bytes = Vec::with_capacity(10 + changes.len() * CHANGE_LEN);
                bytes.extend([level.0, KIND_CONNECTIONS]);
                bytes.extend_from_slice(&epoch.0.to_be_bytes());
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

    /// Whether this is the stored form of [`Connections`](Self::Connections).
    pub const fn has_records(stored: &[u8]) -> bool {
        matches!(stored, [_level, KIND_CONNECTIONS, ..])
    }

    /// The inverse of [`encode`](Self::encode).
    pub fn decode(bytes: &[u8]) -> Result<Self, BadCommand> {
        let ([level, kind], rest) = bytes
            .split_first_chunk()
            .ok_or(BadCommand::Short(bytes.len()))?;
        Level(*level).check()?;
        match *kind {
            KIND_CONTROL => Ok(Self::Control(Stored::from_bytes(rest)?)),
            KIND_CONNECTIONS => {
                let (epoch, records) = rest
                    .split_first_chunk()
                    .ok_or(BadCommand::Length(rest.len()))?;
                let (records, odd) = records.as_chunks();
                if !odd.is_empty() || records.len() > BATCH_CHANGES_MAX {
                    return Err(BadCommand::Length(rest.len()));
                }
                let changes = records.iter().map(ConnectionChange::decode);
                Ok(Self::Connections {
                    epoch: Epoch(u64::from_be_bytes(*epoch)),
                    changes: changes.collect::<Result<_, _>>()?,
                })
            }
            other => Err(BadCommand::Kind(other)),
        }
    }
}
