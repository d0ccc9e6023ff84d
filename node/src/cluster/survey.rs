//! Tries out what an election needs and an idle backup does not use: its connections to the other
//! backups, and its disk (ADR-0027).
//!
//! The results never cause a failover, and only [`Survey::take_beacon_senders`] can prevent one.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::{sleep, timeout};

use crate::cluster::Node;
use crate::cluster::peer::local_node::HelloPurpose;
use crate::host::Host;

/// The pause between two rounds of Hello requests.
const PEERS_INTERVAL: Duration = Duration::from_secs(1);

/// The pause between two probes of the disk. Each costs one sync.
const DISK_INTERVAL: Duration = Duration::from_secs(5);

/// The disk is considered hung if a write takes longer than this. The other ATMs can keep
/// committing in the meantime.
pub(crate) const WRITE_MAX: Duration = Duration::from_secs(3);

/// The fault of an ATM whose write has exceeded [`WRITE_MAX`].
pub(crate) const DISK_HANGS: &str = "the disk of its data_dir hangs";

/// The latest results.
#[derive(Debug, Default)]
pub(crate) struct Survey(Mutex<Results>);

#[derive(Debug, Default)]
struct Results {
    /// The last two rounds, so that one late response does not count as a lost connection.
    rounds: [Round; 2],
    disk_fault: Option<String>,
    hears_tie_breaker: bool,
    beacon_senders: Option<Vec<u64>>,
}

#[derive(Debug, Default)]
struct Round {
    /// The node IDs of the members that responded.
    reached: BTreeSet<u64>,
    /// The index that this ATM had applied when the round began.
    applied: u64,
}

impl Survey {
    /// Returns the node IDs of the members that have responded to this ATM in the last two rounds.
    pub(crate) fn reached(&self) -> Vec<u64> {
        let [older, newer] = &self.results().rounds;
        older.reached.union(&newer.reached).copied().collect()
    }

    /// Returns an index that this ATM had applied at least a second ago. An ATM that lacks it is
    /// behind, whereas later entries may still be in flight.
    pub(crate) fn settled_index(&self) -> u64 {
        self.results().rounds[0].applied
    }

    /// Returns why the last probe of the disk failed, if it did.
    pub(crate) fn disk_fault(&self) -> Option<String> {
        self.results().disk_fault.clone()
    }

    /// Returns true if the tie-breaker answered this ATM when the last round ended.
    pub(crate) fn hears_tie_breaker(&self) -> bool {
        self.results().hears_tie_breaker
    }

    /// Returns, once for each round, the node IDs of the members whose tie-breaker answers them.
    pub(crate) fn take_beacon_senders(&self) -> Option<Vec<u64>> {
        self.results().beacon_senders.take()
    }

    fn record(&self, round: Round) {
        let [older, newer] = &mut self.results().rounds;
        *older = std::mem::replace(newer, round);
    }

    fn results(&self) -> MutexGuard<'_, Results> {
        self.0.lock()
    }
}

/// Keeps this ATM's [`Survey`] up to date. Never returns.
pub(crate) async fn run(node: Arc<Node>, host: Arc<dyn Host>, data_dir: PathBuf) {
    tokio::join!(ask_peers(&node), probe_disk(&node, &*host, &data_dir));
}

async fn ask_peers(node: &Node) {
    loop {
        let applied = node.state_machine.read_at(|_, applied| applied);
        let responses = node.peers.hello(&node.local, HelloPurpose::Query).await;
        let responses = responses.into_iter().filter_map(|(_, reply)| reply.ok());
        let members: Vec<_> = responses.filter(|it| it.group == node.group).collect();
        let reached = members.iter().map(|reply| reply.node).collect();
        let senders = members.iter().filter(|reply| reply.hears_tie_breaker);
        node.local.survey.results().beacon_senders = Some(senders.map(|it| it.node).collect());
        node.local.survey.record(Round { reached, applied });
        let hears_tie_breaker = node.tie_breaker().is_some_and(|it| it.answers);
        node.local.survey.results().hears_tie_breaker = hears_tie_breaker;
        sleep(PEERS_INTERVAL).await;
    }
}

async fn probe_disk(node: &Node, host: &dyn Host, data_dir: &Path) {
    let report = |fault| node.local.survey.results().disk_fault = fault;
    loop {
        sleep(DISK_INTERVAL).await;
        let mut probe = host.probe_disk(data_dir);
        let outcome = match timeout(WRITE_MAX, &mut probe).await {
            Ok(outcome) => outcome,
            Err(_) => {
                report(Some(DISK_HANGS.to_owned()));
                // Wait for this probe, because every further one would block another thread.
                probe.await
            }
        };
        let error = outcome.err();
        report(error.map(|error| format!("it cannot write to its data_dir: {error}")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_reached_until_it_has_missed_two_rounds() {
        let survey = Survey::default();
        let round = |reached: &[u64], applied| {
            let reached = reached.iter().copied().collect();
            survey.record(Round { reached, applied });
            (survey.reached(), survey.settled_index())
        };
        assert!(survey.reached().is_empty());
        assert_eq!(round(&[2, 3], 10), (vec![2, 3], 0));
        assert_eq!(round(&[2], 20), (vec![2, 3], 10));
        assert_eq!(round(&[2], 30), (vec![2], 20));
    }
}
