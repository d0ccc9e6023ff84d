//! Tracks whether this ATM can serve clients, and collects notices for operators. Both are reported
//! to the other ATMs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use failover::fitness::Fitness;
pub(crate) use failover::fitness::Need;
use model::planted::{self, Bug};
use parking_lot::{Mutex, MutexGuard};
use proto::peer::v1::TrackedCheck;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{info, warn};

/// How long a refused caller is listed in the operator notices.
const REFUSED_FOR: Duration = Duration::from_mins(10);

/// The maximum number of refused callers to remember. An attacker could use any number of
/// addresses.
const REFUSED_MAX: usize = 16;

/// The topic of the active ATM's notice that another program still has the addresses (ADR-0047).
pub(crate) const STANDBY_TOPIC: &str = "standby";

/// A notice that requires operator action. The cluster is not OK while one exists (ADR-0027).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Warning {
    /// The name of the ATM or server that raised the warning.
    pub(crate) host: String,
    pub(crate) topic: String,
    pub(crate) text: String,
}

/// The result of measuring one of [`Need::DEGRADATIONS`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Quality {
    Good,
    /// The first results are bad. The ATM keeps its addresses, but gets none from a degraded ATM.
    Doubtful,
    /// Holds the warning for operators.
    Degraded(String),
}

/// The unmet requirements and notices of this ATM. All subsystems report to one instance.
#[derive(Debug, Default)]
pub(crate) struct Readiness(Mutex<ReadinessState>);

#[derive(Debug, Default)]
struct ReadinessState {
    faults: BTreeMap<Need, String>,
    /// The latest measurements. A missing one is [`Quality::Good`].
    qualities: BTreeMap<Need, Quality>,
    /// The VIPs to which the quality of [`Need::AllServers`] applies.
    impaired: BTreeSet<IpAddr>,
    tracked: watch::Sender<Vec<TrackedCheck>>,
    changes: watch::Sender<()>,
    /// Notices for operators, keyed by topic.
    notices: BTreeMap<String, BTreeSet<String>>,
    /// The topics whose notices are advisory and do not count as warnings.
    advisory: BTreeSet<&'static str>,
    /// The time and the reason of the latest refusal, for each caller address.
    refused: BTreeMap<IpAddr, (Instant, String)>,
}

impl Readiness {
    /// Returns why this ATM cannot serve clients, or `None` if no fault is known.
    pub(crate) fn fault(&self) -> Option<String> {
        self.lock().faults.values().next().cloned()
    }

    /// Like [`fault`](Self::fault), but only for faults that justify giving up the active role.
    pub(crate) fn failure(&self) -> Option<(Need, String)> {
        let state = self.lock();
        let found = state.faults.iter().find(|(need, _)| need.is_failure());
        found.map(|(need, why)| (*need, why.clone()))
    }

    /// Returns the faults and the measurements, without the tracked checks.
    pub(crate) fn fitness(&self) -> Fitness {
        let state = self.lock();
        let mut fitness = Fitness {
            faults: state.faults.clone(),
            impaired: state.impaired.clone(),
            ..Fitness::default()
        };
        for (need, quality) in &state.qualities {
            match quality {
                Quality::Good => {}
                Quality::Doubtful => fitness.unproven.extend([*need]),
                Quality::Degraded(why) => fitness.faults.extend([(*need, why.clone())]),
            }
        }
        fitness
    }

    /// Records a measurement. A degradation is a warning on `topic` and not a
    /// [`fault`](Self::fault), because the ATM still serves.
    pub(crate) fn set_quality(&self, need: Need, topic: &str, quality: Quality) {
        let warning = match &quality {
            Quality::Good | Quality::Doubtful => None,
            Quality::Degraded(why) => Some(why.clone()),
        };
        self.notice(topic, warning.into_iter().collect());
        let mut state = self.lock();
        if *state.qualities.get(&need).unwrap_or(&Quality::Good) != quality {
            state.qualities.insert(need, quality);
            state.changes.send_replace(());
        }
    }

    /// Sets the VIPs of the servers that only this ATM fails to reach. Call this before
    /// [`Self::set_quality`].
    pub(crate) fn set_impaired(&self, vips: BTreeSet<IpAddr>) {
        self.lock().impaired = vips;
    }

    /// Subscribes to the changes of this ATM's fitness.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.lock().changes.subscribe()
    }

    /// Notifies subscribers of a fitness change that does not come from a fault or a check.
    pub(crate) fn announce_change(&self) {
        self.lock().changes.send_replace(());
    }

    /// Publishes the state of the tracked checks. Faults are updated first, so a reader that sees
    /// the new state also sees the new faults.
    pub(crate) fn set_tracked(&self, results: Vec<TrackedCheck>) {
        let of_pool = || results.iter().filter(|check| check.is_of_pool());
        let down = of_pool().find(|check| check.is_fault());
        let down = down.map(|it| format!("the tracked check `{}` fails: {}", it.name, it.failure));
        let new = of_pool().find(|check| check.up.is_none());
        let new = new.map(|it| format!("the tracked check `{}` has not passed yet", it.name));
        // Update the faults in this order, so that the ATM does not briefly appear fit when a
        // check's first verdict is down.
        if new.is_some() {
            self.set_fault(Need::Checked, new.clone());
        }
        self.set_fault(Need::Tracked, down);
        self.set_fault(Need::Checked, new);
        let state = self.lock();
        if *state.tracked.borrow() != results {
            state.tracked.send_replace(results);
            state.changes.send_replace(());
        }
    }

    pub(crate) fn tracked(&self) -> Vec<TrackedCheck> {
        self.watch_tracked().borrow().clone()
    }

    /// Subscribes to the state of the tracked checks.
    pub(crate) fn watch_tracked(&self) -> watch::Receiver<Vec<TrackedCheck>> {
        self.lock().tracked.subscribe()
    }

    /// Returns why this ATM cannot vote. No other fault matters on a witness or a disabled ATM.
    pub(crate) fn vote_fault(&self) -> Option<String> {
        self.fitness().faults.remove(&Need::Disk)
    }

    /// Marks a requirement as unmet for the given reason, or as met if `why` is `None`.
    pub(crate) fn set_fault(&self, need: Need, why: Option<String>) {
        if planted::is(Bug::FaultNeverCleared)
            && why.is_none()
            && matches!(need, Need::Link | Need::Tracked)
        {
            return;
        }
        let mut state = self.lock();
        let before = match &why {
            Some(why) => state.faults.insert(need, why.clone()),
            None => state.faults.remove(&need),
        };
        if before.is_some() != why.is_some() {
            state.changes.send_replace(());
        }
        match (before, why) {
            _ if !need.is_failure() => {}
            (None, Some(why)) => warn!("this ATM cannot serve clients: {why}"),
            (Some(why), None) => {
                info!("readiness problem resolved: {why}")
            }
            (Some(_), Some(_)) | (None, None) => {}
        }
    }

    /// Replaces the notices on a topic, and logs those that are new. They count as warnings.
    pub(crate) fn notice(&self, topic: &str, sentences: BTreeSet<String>) {
        let mut state = self.lock();
        let before = state.notices.remove(topic).unwrap_or_default();
        for sentence in sentences.difference(&before) {
            warn!("{sentence}");
        }
        if !sentences.is_empty() {
            state.notices.insert(topic.to_owned(), sentences);
        }
    }

    /// Like [`notice`](Self::notice), but for a condition that is acceptable indefinitely. The
    /// cluster can still be OK.
    pub(crate) fn advise(&self, topic: &'static str, sentences: BTreeSet<String>) {
        self.lock().advisory.insert(topic);
        self.notice(topic, sentences);
    }

    /// Returns the notices that require operator action, with `host` as their origin. Refused
    /// callers are excluded, because any host on the network could cause a refusal.
    pub(crate) fn warnings(&self, host: &str) -> Vec<Warning> {
        let state = self.lock();
        let topics = state.notices.iter();
        let topics = topics.filter(|(topic, _)| !state.advisory.contains(topic.as_str()));
        let warnings = topics.flat_map(|(topic, texts)| {
            texts.iter().map(move |text| Warning {
                host: host.to_owned(),
                topic: topic.clone(),
                text: text.clone(),
            })
        });
        warnings.collect()
    }

    /// Records that a caller was refused. At most [`REFUSED_MAX`] addresses are listed at a time.
    pub(crate) fn record_refusal(&self, address: IpAddr, why: &str) {
        let mut state = self.lock();
        let refused = &mut state.refused;
        refused.retain(|_, (at, _)| at.elapsed() < REFUSED_FOR);
        let now = (Instant::now(), why.to_owned());
        if let Some(known) = refused.get_mut(&address) {
            *known = now;
        } else if refused.len() < REFUSED_MAX {
            warn!(%address, "refused: {why}");
            refused.insert(address, now);
        }
    }

    /// Returns the notices on one topic.
    pub(crate) fn notices_for(&self, topic: &str) -> Vec<String> {
        let state = self.lock();
        state
            .notices
            .get(topic)
            .into_iter()
            .flatten()
            .cloned()
            .collect()
    }

    /// Returns all notices, including recent refusals.
    pub(crate) fn notices(&self) -> Vec<String> {
        let state = self.lock();
        let refused = state.refused.values();
        let refused = refused.filter(|(at, _)| at.elapsed() < REFUSED_FOR);
        let refused = refused.map(|(_, why)| format!("refused: {why}"));
        let notices = state.notices.values().flatten().cloned();
        notices.chain(refused).collect()
    }

    fn lock(&self) -> MutexGuard<'_, ReadinessState> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_no_fault_when_all_needs_are_met() {
        let readiness = Readiness::default();
        readiness.set_fault(Need::Servers, Some("no server answers".to_owned()));
        readiness.set_fault(Need::Link, Some("no cable".to_owned()));
        assert_eq!(readiness.fault().as_deref(), Some("no cable"));
        readiness.set_fault(Need::Link, None);
        assert_eq!(readiness.fault().as_deref(), Some("no server answers"));
        readiness.set_fault(Need::Servers, None);
        assert_eq!(readiness.fault(), None);
    }

    #[test]
    fn a_check_without_a_verdict_keeps_the_role_away_but_is_no_failure() {
        let readiness = Readiness::default();
        for (up, is_fault, is_failure) in [
            (None, true, false),
            (Some(false), true, true),
            (Some(true), false, false),
        ] {
            let checks = vec![TrackedCheck {
                up,
                ..TrackedCheck::default()
            }];
            readiness.set_tracked(checks);
            assert_eq!(readiness.fault().is_some(), is_fault, "{up:?}");
            assert_eq!(readiness.failure().is_some(), is_failure, "{up:?}");
            assert_eq!(readiness.vote_fault(), None);
        }
    }

    #[test]
    fn a_witness_that_may_not_serve_still_reports_its_disk() {
        let readiness = Readiness::default();
        readiness.set_fault(Need::Permission, Some("it is a witness".to_owned()));
        readiness.set_fault(Need::Link, Some("no cable".to_owned()));
        assert_eq!(readiness.vote_fault(), None);
        readiness.set_quality(Need::Disk, "disk", Quality::Degraded("it hangs".to_owned()));
        assert_eq!(readiness.vote_fault().as_deref(), Some("it hangs"));
    }

    #[test]
    fn a_degradation_is_a_warning_and_no_fault() {
        let readiness = Readiness::default();
        for (quality, doubts, warnings) in [
            (Quality::Doubtful, 1, 0),
            (Quality::Degraded("it is slow".to_owned()), 0, 1),
            (Quality::Good, 0, 0),
        ] {
            readiness.set_quality(Need::FastDisk, "disk", quality);
            let fitness = readiness.fitness();
            assert_eq!(
                (fitness.unproven.len(), fitness.faults.len()),
                (doubts, warnings)
            );
            assert_eq!(readiness.warnings("atm1").len(), warnings);
            assert_eq!(readiness.fault(), None);
        }
    }

    #[test]
    fn advice_and_refused_callers_are_no_warnings() {
        let readiness = Readiness::default();
        readiness.advise("offload", ["it is slower".to_owned()].into());
        readiness.record_refusal(IpAddr::from([10, 0, 0, 1]), "no key");
        readiness.notice("file", ["it differs".to_owned()].into());
        assert_eq!(readiness.notices().len(), 3);
        let warnings = readiness.warnings("atm1").into_iter();
        let topics: Vec<String> = warnings.map(|warning| warning.topic).collect();
        assert_eq!(topics, ["file"]);
    }

    #[test]
    fn notices_stay_until_the_same_source_has_others() {
        let readiness = Readiness::default();
        let set_notices = |topic, what: &[&str]| {
            readiness.notice(topic, what.iter().map(|&what| what.to_owned()).collect());
        };
        set_notices("file", &["it differs"]);
        set_notices("checks", &["a", "b"]);
        set_notices("checks", &["b"]);
        assert_eq!(readiness.notices(), ["b", "it differs"]);
        set_notices("checks", &[]);
        set_notices("file", &[]);
        assert!(readiness.notices().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn refused_callers_are_listed_until_they_expire() {
        let readiness = Readiness::default();
        for host in 0..100 {
            readiness.record_refusal(IpAddr::from([10, 0, 0, host]), "why");
        }
        assert_eq!(readiness.notices(), vec!["refused: why"; REFUSED_MAX]);
        tokio::time::advance(REFUSED_FOR).await;
        assert!(readiness.notices().is_empty());
    }
}
