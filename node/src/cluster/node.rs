//! The handles that every subsystem of a running ATM shares.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use dataplane::Clock;
use failover::serving::Serving;
use model::command::{Command, Control, Response};
use model::health::EventKind;
use model::ids::{Epoch, NodeId};
use model::notes::Notebook;
use model::state::State;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason, RaftError};
use parking_lot::Mutex;
use prost::bytes::Bytes;
use tokio::sync::watch;
use tracing::debug;

use crate::cluster::lease::LeaseKeeper;
use crate::cluster::peer::bootstrap::SILENCE;
use crate::cluster::peer::local_node::LocalNode;
use crate::cluster::peer::peers::Peers;
use crate::cluster::raft::{LogStore, QUEUE_MAX, Raft, membership};
use crate::cluster::replica::StateMachine;
use crate::cluster::rpc::channels::Channels;
use crate::host::{Host, Programs};
use crate::timing::{Timing, unix_ms};

/// The timeout for committing an entry to the event log. A lost entry is harmless.
const EVENT_TIMEOUT: Duration = Duration::from_secs(2);

/// This ATM as a member of its Raft cluster. It is built once, when Raft has started.
pub(crate) struct Node {
    pub(crate) id: NodeId,
    /// The random identifier of the Raft cluster.
    pub(crate) group: Bytes,
    pub(crate) local: Arc<LocalNode>,
    pub(crate) peers: Peers,
    /// The port of the Peer service, which is the same on all ATMs.
    pub(crate) peer_port: u16,
    pub(crate) channels: Channels,
    pub(crate) raft: Raft,
    pub(crate) store: LogStore,
    pub(crate) state_machine: StateMachine,
    pub(crate) lease: LeaseKeeper,
    pub(crate) engine: dataplane::Handle,
    /// The owners' notes, including this ATM's own (ADR-0066).
    pub(crate) notebook: Mutex<Notebook>,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) data_dir: PathBuf,
    /// The addresses that this ATM should serve, according to the controller's latest decision.
    pub(crate) serving: watch::Sender<Arc<Serving>>,
    /// The floating addresses, routes and rules as last applied to the kernel.
    pub(crate) floating: watch::Sender<FloatingReached>,
    /// Set at shutdown to withdraw the BGP routes. The receiver is dropped once the routes have
    /// drained.
    pub(crate) bgp_stopping: watch::Sender<bool>,
    /// The floating addresses at which another ATM's probes fail, or whose claim is in doubt there.
    pub(crate) doubted_addresses: watch::Sender<std::collections::BTreeSet<IpAddr>>,
    /// The addresses with a `Claim` line that the provider has yet to route to this ATM.
    pub(crate) unrouted_addresses: watch::Sender<std::collections::BTreeSet<IpAddr>>,
    /// The latest epoch in which this ATM sent its BGP routes, and the time they were first sent.
    pub(crate) routes_sent: watch::Sender<Option<(Epoch, model::Instant)>>,
    /// The reason why this ATM started an election, or empty. It is reported as the cause of the
    /// failover.
    pub(crate) why_elected: Mutex<String>,
    /// Heartbeat and lease intervals. They are fixed until the process restarts.
    pub(crate) timing: Timing,
    /// True if the process started as a witness and therefore has no packet port.
    pub(crate) is_portless: bool,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) programs: Programs,
}

/// The result of the latest reconciliation of the kernel's state. It tracks [`Serving`] even if
/// there are no floating addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FloatingReached {
    pub(crate) serving: Arc<Serving>,
    /// The floating addresses that the kernel lacks, although this ATM has a lease.
    pub(crate) absent: Vec<IpAddr>,
    /// The latest epoch for which cleanup is complete: everything that this ATM stopped owning by
    /// then has been removed from the kernel. An address move waits for this epoch (ADR-0036).
    pub(crate) released: Epoch,
}

/// The results of this ATM's latest requests to its tie-breaker (ADR-0031).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TieBreakerStatus {
    /// `None` if the tie-breaker is not on the network of an interface or a floating address, is an
    /// ATM or a VIP, or is set to the default gateway and the host has none.
    pub(crate) address: Option<IpAddr>,
    pub(crate) answers: bool,
    /// The other ATM whose recent beacon says that it is active, and that beacon's arrival time.
    pub(crate) heard_active: Option<(NodeId, model::Instant)>,
    /// True if any other ATM's beacon has arrived recently.
    pub(crate) hears_peer: bool,
}

/// The reason why a proposed command was not committed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProposeError {
    /// This ATM is not the leader, so the caller should retry at the leader.
    #[error("{0}")]
    NotLeader(&'static str),
    /// Raft has stopped or rejected the write.
    #[error("{0}")]
    Raft(String),
    /// The commit timed out. The command may still be committed later.
    #[error("no quorum within {0:?}")]
    Timeout(Duration),
    /// This ATM serves alone, and the command needs a quorum. Nothing was changed.
    #[error(
        "this ATM serves alone, so it accepts no change of the configuration or of the ATMs; start \
         the other ATMs, or repair the network between them (if they are gone for good, run \
         `atmctl atm forget NAME --force` in a pair, and otherwise `atmd --recover`)"
    )]
    Alone,
}

impl Node {
    /// Runs `read` on the replicated state, or on its fork while this ATM serves alone. No entry is
    /// applied in the meantime.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        self.state_machine.read(read)
    }

    /// Runs `read` on Raft's own state, whether or not there is a fork.
    pub(crate) fn read_group<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        self.state_machine.read_group(read)
    }

    /// Returns true while this ATM holds an unexpired lease as the active ATM.
    pub(crate) fn has_leader_lease(&self) -> bool {
        !self.lease.left().is_zero()
    }

    /// See [`StateMachine::has_caught_up`].
    pub(crate) fn has_caught_up(&self) -> bool {
        self.state_machine.has_caught_up(&self.local)
    }

    /// Returns why this ATM cannot serve clients or, if it is a witness or disabled, why it cannot
    /// vote.
    pub(crate) fn fault(&self) -> Option<String> {
        let bar = self.read(|state| state.ineligibility(&self.local.name));
        let conditions = self.local.monitor.conditions();
        let fault = conditions.failure();
        let fault = fault.filter(|_| bar.is_none() && self.has_caught_up());
        // An ATM needs no disk to go on serving.
        fault.or_else(|| conditions.vote_fault().filter(|_| !self.has_leader_lease()))
    }

    /// Returns the addresses that this ATM should serve now.
    pub(crate) fn serving(&self) -> Arc<Serving> {
        // Check for expiry here: after a process pause, the caller may run before the controller.
        // Publish the expiry, so that a renewal wakes the caller again.
        self.serving.send_if_modified(|serving| {
            let has_expired = serving.lease.is_some() && !self.is_forwarding();
            if has_expired {
                *serving = serving.expired().into();
            }
            has_expired
        });
        Arc::clone(&self.serving.borrow())
    }

    /// Returns the state of this ATM's tie-breaker, or `None` if the cluster has none.
    pub(crate) fn tie_breaker(&self) -> Option<TieBreakerStatus> {
        self.local.tie_breaker.lock().clone()
    }

    /// Returns true if this ATM is active, or has recently had an append from a leader.
    pub(crate) fn has_leader(&self) -> bool {
        self.has_leader_lease() || self.lease.silence().is_some_and(|it| it < SILENCE)
    }

    /// Returns the name of an ATM whose beacons say that it is active, but whose heartbeats do not
    /// reach this ATM.
    pub(crate) fn serving_peer(&self) -> Option<String> {
        let (peer, heard_at) = self.tie_breaker()?.heard_active?;
        // Only a beacon from after a missed heartbeat shows that its sender has not crashed.
        let is_cut_off = self.lease.last_append().is_none_or(|appended| {
            self.clock.now() >= appended + self.timing.detection
                && heard_at > appended + self.timing.heartbeat
        });
        is_cut_off.then(|| self.name_of(peer))
    }

    /// Returns the wall-clock time in milliseconds since 1970.
    pub(crate) fn unix_ms(&self) -> u64 {
        unix_ms(&*self.clock)
    }

    /// Returns the name of a member, or "node N" if the cluster has no such member.
    pub(crate) fn name_of(&self, member: NodeId) -> String {
        let members = membership(&self.raft);
        let known = members.get_node(&member.0);
        known.map_or_else(|| format!("node {}", member.0), |atm| atm.name.clone())
    }

    /// Commits a command through Raft, whether or not there is a fork. Returns the state machine's
    /// response and the entry's log index. This only succeeds on the leader.
    pub(crate) fn propose_to_group(
        &self,
        command: &Command,
        timeout: Duration,
    ) -> impl Future<Output = Result<(Response, u64), ProposeError>> + use<> {
        let (raft, stored) = (self.raft.clone(), self.state_machine.stored(command));
        let backlog = self.backlog();
        let is_refused = backlog >= backlog_max(command);
        async move {
            if is_refused {
                return Err(ProposeError::Raft(format!(
                    "{backlog} changes wait for a disk; `atmctl status` shows which one hangs"
                )));
            }
            match tokio::time::timeout(timeout, raft.client_write(stored)).await {
                Ok(Ok(written)) => Ok((written.data, written.log_id.index())),
                Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(error)))) => {
                    Err(ProposeError::NotLeader(match error.reason {
                        ForwardReason::NotLeader => "this ATM is not the leader",
                        ForwardReason::LeadershipTransfer => "a switchover is in progress",
                        ForwardReason::LeaseExpired => "no majority has just answered the leader",
                    }))
                }
                Ok(Err(error)) => Err(ProposeError::Raft(error.to_string())),
                Err(_) => Err(ProposeError::Timeout(timeout)),
            }
        }
    }

    /// Returns the number of entries that wait for this ATM's disk, or for a quorum.
    fn backlog(&self) -> usize {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        // A leader knows the commit index only once it has committed an entry.
        let committed = metrics.cluster_committed.map(|id| id.index());
        let last = metrics.last_log_index.unwrap_or(0);
        let uncommitted = last.saturating_sub(committed.unwrap_or(last));
        let uncommitted = usize::try_from(uncommitted).unwrap_or(usize::MAX);
        uncommitted.max(self.store.queued())
    }

    /// Adds an entry to the event log in the background, on a best-effort basis.
    pub(crate) fn record_event(&self, kind: EventKind, text: String) {
        tokio::spawn(self.commit_event(kind, text));
    }

    /// Like [`Self::record_event`], but waits for the outcome.
    pub(crate) fn commit_event(
        &self,
        kind: EventKind,
        text: String,
    ) -> impl Future<Output = ()> + use<> {
        let at_ms = self.unix_ms();
        let event = Command::Control(Control::Note { at_ms, kind, text });
        let proposal = self.propose(&event, EVENT_TIMEOUT);
        async move {
            if let Err(error) = proposal.await {
                debug!(%error, "event not committed");
            }
        }
    }
}

/// Returns the backlog at which `command` is refused. A full queue of writes would stop the
/// leader's heartbeats. The engine's requests are refused first, so that an operator can still
/// enable a successor, and a switchover is never refused.
fn backlog_max(command: &Command) -> usize {
    if matches!(
        command,
        Command::Control(Control::BeginEpoch { .. } | Control::EndEpoch { .. })
    ) {
        usize::MAX
    } else if matches!(
        command,
        Command::Connections { .. }
            | Command::Control(
                Control::CommitHashTable { .. }
                    | Control::MarkHashed { .. }
                    | Control::WatchServers { .. }
            )
    ) {
        QUEUE_MAX / 4 * 3
    } else {
        QUEUE_MAX / 8 * 7
    }
}
