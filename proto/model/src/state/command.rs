//! The commands in the Raft log.
//!
//! A stored command starts with the cluster's format level (one byte) and the kind (one byte).
//! `KIND_CONTROL` is followed by an `atm/store/v1` protobuf message. `KIND_CONNECTIONS` is followed
//! by the epoch (8 bytes, big endian) and fixed-width sync records.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use conf::{Config, Diagnostic, Severity};

use crate::Prefix;
use crate::access::blocks::Block;
use crate::access::joining::JoinToken;
use crate::access::revoked::RevokedKey;
use crate::config::parts::PartChange;
use crate::connections::handover::Handover;
use crate::connections::{BadRecord, CHANGE_LEN, ConnectionChange};
use crate::ha::node_leases::LeaseChange;
use crate::health::{AdminState, EventKind, HealthVerdict, OverrideKey, Role, ScriptStep};
use crate::ids::{ConfigNumber, Epoch, NodeId, ServerId, VirtualServiceId};
use crate::level::{Level, UnknownLevel};
pub use crate::response::{Refusal, Response};
use crate::state::merge::Merge;
use crate::state::stored::{MalformedRecord, Stored};
use crate::state::{ConfigVersion, MemberEntry};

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
        /// The latest version of the hash table that the proposer had seen when it made the
        /// changes. Only ECMP addresses need it (ADR-0037).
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
        /// Any service with a hash table that is not listed may have unsynced connections from now
        /// on (ADR-0032).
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
    /// Makes each listed service's next server set current, and clears its flag for unsynced
    /// connections. The active ATM proposes this once no connection depends on the old set
    /// (ADR-0032).
    CommitHashTable {
        /// The proposer's epoch.
        epoch: Epoch,
        /// Each service and the expected version of its hash table. A service is skipped if its
        /// version differs.
        services: Vec<(VirtualServiceId, u32)>,
    },
    /// Marks the listed services as able to open unrecorded connections, so that a successor
    /// forwards their SYNs to the hashed servers (ADR-0032).
    MarkHashed {
        /// The proposer's epoch.
        epoch: Epoch,
        /// The services to mark. Services without a hash table are skipped.
        services: Vec<VirtualServiceId>,
    },
    /// Makes the connections of these hashed servers need a record until the next
    /// `CommitHashTable`, so that the ATMs of an ECMP address may choose other servers for them
    /// (ADR-0037).
    WatchServers {
        /// The proposer's node lease.
        epoch: Epoch,
        servers: Vec<(VirtualServiceId, ServerId)>,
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
    /// Records that every ATM with an open node lease has this version of the hash table, and has
    /// recorded the connections that it knows in the remapped slots (ADR-0037).
    HashingRecorded {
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
    /// Creates a batch for the active ATM's epoch, which needs no sequence number or hash table
    /// version.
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

    /// Returns the epoch of an encoded batch of connection changes, or `None` for other commands.
    #[must_use]
    pub fn batch_epoch(bytes: &[u8]) -> Option<Epoch> {
        let [_, kind, epoch @ ..] = *bytes.first_chunk::<10>()?;
        (kind == KIND_CONNECTIONS).then_some(Epoch(u64::from_be_bytes(epoch)))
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

impl Control {
    /// Turns an `ApplyConfig` command into a confirmed commit with a timeout of `within_ms`
    /// milliseconds. A timeout of 0 leaves the command unchanged.
    #[must_use]
    pub fn awaiting_confirmation(self, within_ms: u64) -> Self {
        if within_ms > 0
            && let Self::ApplyConfig {
                version,
                config,
                expected,
            } = self
        {
            return Self::TryConfig {
                version,
                config,
                expected,
                within_ms,
            };
        }
        self
    }

    /// Makes the command conditional on `revision` being up to date. Revision 0 leaves it
    /// unconditional.
    #[must_use]
    pub fn at_revision(self, revision: u64) -> Self {
        match revision {
            0 => self,
            _ => Self::AtRevision(revision, Box::new(self)),
        }
    }

    /// Parses and validates a configuration file, and returns the command that applies it. `hosts`
    /// maps the file's host names to addresses.
    ///
    /// # Errors
    ///
    /// Returns all diagnostics, including warnings, if any of them is an error.
    pub fn apply_text(
        source: impl Into<String>,
        hosts: BTreeMap<String, IpAddr>,
        expected: Option<ConfigNumber>,
        by: &str,
    ) -> Result<Self, Vec<Diagnostic>> {
        const FILE: &str = "clusterserver.conf";
        let source = source.into();
        let checked = conf::check(FILE, &source);
        let mut found = checked.check_resolved(FILE, &source, &hosts);
        found.extend(checked.diagnostics.iter().cloned());
        let is_error = |found: &Diagnostic| found.severity == Severity::Error;
        let config = checked.config.filter(|_| !found.iter().any(is_error));
        Ok(Self::ApplyConfig {
            config: Arc::new(config.ok_or(found)?),
            version: ConfigVersion {
                source,
                hosts,
                by: by.to_owned(),
                at_ms: 0,
            },
            expected,
        })
    }
}
