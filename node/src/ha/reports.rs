//! Reports the controller's decisions in the log, the events and `status`.

use std::time::Duration;

use failover::controller::Report;
use failover::leases::Leases;
use failover::takeover::Timeline;
use failover::tie_breaker::Change;
use model::health::EventKind;
use model::ids::Epoch;
use tracing::{info, trace, warn};

use super::driver::{Driver, Responder};
use super::last_takeover::LastTakeover;
use crate::cluster::Node;
use crate::cluster::monitor::Kind;
use crate::timing::millis;

#[derive(Default)]
pub(super) struct Reporter {
    /// The caller that waits for the result of a switchover.
    pub(super) requester: Option<Responder>,
    /// The reason why a quorum suspected the last leader. Empty if the election had another cause.
    suspicion: String,
    /// The time from the last append to the election, or `None` if no append was received.
    silence: Option<Duration>,
    /// The latest epoch in which this process was active.
    held: Option<Epoch>,
    /// The latest epoch in which the leader lease was valid. A founder gets its epoch before that.
    served: Option<Epoch>,
    /// True once the expiry of the leader lease has been logged.
    is_fenced: bool,
    lapses: u64,
}

impl Reporter {
    pub(super) fn report(&mut self, driver: &Driver, report: Report) {
        let node = &driver.node;
        match report {
            Report::Elected(term) => {
                self.suspicion = std::mem::take(&mut *node.why_elected.lock());
                self.silence = node.lease.silence();
                driver.takeover.lock().keep_first_frames(node);
                info!(term, "elected");
            }
            Report::SteppingDown { to, why } => {
                node.why_elected.lock().clear();
                info!(
                    to,
                    why, "transferring leadership to an ATM that can serve clients"
                );
            }
            Report::StepDownTimedOut => warn!("leadership transfer timed out"),
            Report::Acquired(term, timeline) => {
                if node.lease.standalone_report().serving.is_some() {
                    driver.takeover.lock().timeline.epoch = timeline.epoch;
                } else {
                    let before = node.state_machine.predecessor();
                    *driver.takeover.lock() = LastTakeover::new(node, timeline, before.as_ref());
                }
                trace_claim(timeline);
                let why = self.why_elected(node);
                info!(why, "reason for the election");
                *node.why_elected.lock() = why;
                self.held = Some(timeline.epoch);
                info!(
                    epoch = timeline.epoch.0,
                    term,
                    since_elected_ms = millis(timeline.claimed.saturating_since(timeline.leader)),
                    waited_ms = millis(timeline.wait_until.saturating_since(timeline.table)),
                    "lease acquired"
                );
            }
            Report::TookOverAlone(timeline) => {
                let before = node.read_group(|state| state.leader_epoch().cloned());
                *driver.takeover.lock() = LastTakeover::new(node, timeline, before.as_ref());
            }
            Report::Deposed(Epoch(epoch)) => {
                let left_ms = millis(node.lease.left());
                info!(epoch, left_ms, "lost leadership; the lease will expire");
                node.why_elected.lock().clear();
            }
            Report::SwitchingOver { to, why } => {
                info!(to, why, "switchover begins");
                let text = format!("{} to {to}: {why}", node.local.name);
                node.record_event(EventKind::Switchover, text);
            }
            Report::Releasing => {
                node.why_elected.lock().clear();
                info!("releasing the lease for a switchover");
            }
            // The requester may have disconnected.
            Report::Response(outcome) => drop(self.requester.take().map(|it| it.send(outcome))),
            Report::SwitchedOver(Ok(done)) => info!(to = done.to, "switchover complete"),
            Report::SwitchedOver(Err(error)) => warn!(%error, "switchover failed"),
            Report::Migrating(why) => node.local.monitor.set(Kind::Migration, why),
            Report::Forking { is_stalled: true } => {
                warn!("log stalled: serving without replication")
            }
            Report::Forking { .. } => {
                warn!("no quorum: serving alone while the tie-breaker answers")
            }
            Report::Prepared(timeline) => trace_claim(timeline),
            Report::Standalone(Change::TookOver(Epoch(epoch))) => {
                let why = "no other ATM was heard, and the tie-breaker answers";
                *node.why_elected.lock() = why.to_owned();
                warn!(epoch, "no other ATM is heard: took over alone");
            }
            Report::Standalone(Change::Lapsed) => {
                warn!("no quorum and no reply from the tie-breaker: forwarding stopped");
            }
            Report::Standalone(Change::Yielded(to, why)) => {
                warn!(to = node.name_of(to), %why, "yielding to another ATM");
            }
            Report::NodeLeases { text, is_failure } if is_failure => {
                warn!(why = text, "node lease revoked");
                node.record_event(EventKind::LeaseRevoked, text);
            }
            Report::NodeLeases { text, .. } => info!(change = text, "node leases changed"),
            Report::Moved(text) => {
                info!(change = text, "moving addresses");
                node.record_event(EventKind::AddressesMoved, text);
            }
        }
    }

    /// Logs when a lease has expired or resumed. `epoch` is set if this ATM should be active.
    pub(super) fn log_lapses(&mut self, node: &Node, epoch: Option<Epoch>) {
        let has_lease = node.has_leader_lease();
        if has_lease {
            self.served = epoch;
        }
        let has_epoch = epoch.is_some() && epoch == self.served;
        let is_fenced = has_epoch && !has_lease;
        if is_fenced && !self.is_fenced {
            warn!("lost quorum: lease expired, forwarding stopped");
        } else if self.is_fenced && !is_fenced && has_epoch {
            info!("quorum restored: forwarding resumed");
        }
        let lapses = node.lease.read(Leases::lapses);
        if lapses > self.lapses {
            warn!("node lease lapsed: forwarding stopped");
        }
        (self.is_fenced, self.lapses) = (is_fenced, lapses);
    }

    /// Describes the cause of an election for operators. Call this after the new epoch has begun,
    /// because only then has this ATM applied the end of the previous epoch.
    fn why_elected(&self, node: &Node) -> String {
        let suspicion = self.suspicion.clone();
        match (node.state_machine.predecessor(), self.silence) {
            _ if node.lease.standalone_report().serving.is_some() => {
                "it served alone, and has a majority again".to_owned()
            }
            (None, _) => "the first of this cluster".to_owned(),
            (Some(before), _) if before.ended => format!("{} switched over", before.name),
            (Some(_), _) if !suspicion.is_empty() => suspicion,
            (Some(before), _) if self.held == Some(before.epoch) => {
                "it was active before, and lost its majority in between".to_owned()
            }
            (Some(before), Some(silence)) if silence < node.timing.detection => {
                format!(
                    "another ATM transferred leadership; {} was active",
                    before.name
                )
            }
            (Some(before), Some(silence)) => {
                format!(
                    "no leader was heard for {} ms; {} was active",
                    millis(silence),
                    before.name
                )
            }
            (Some(before), None) => {
                format!("all ATMs have been restarted; {} was active", before.name)
            }
        }
    }
}

fn trace_claim(timeline: Timeline) {
    let (applied_ns, table_ns) = (timeline.begun.as_nanos(), timeline.table.as_nanos());
    let (epoch, now_ns) = (timeline.epoch.0, timeline.claimed.as_nanos());
    trace!(target: "lease", epoch, applied_ns, table_ns, now_ns, "claimed");
}
