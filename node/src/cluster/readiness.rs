//! Tracks whether this ATM can serve clients, and collects notices for operators. Both are reported
//! to the other ATMs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};

/// How long a refused caller is listed in the operator notices.
const REFUSED_FOR: Duration = Duration::from_mins(10);

/// The maximum number of refused callers to remember. An attacker could use any number of
/// addresses.
const REFUSED_MAX: usize = 16;

/// A requirement that an ATM must meet to serve clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    /// Neither the configuration nor an operator prevents this ATM from becoming active.
    Permission,
    /// The interfaces have a carrier and their addresses, and receive traffic.
    Link,
    /// The packet port is open.
    Port,
    /// The disk completes its writes in time.
    Disk,
    /// At least one server responds.
    Servers,
}

/// The unmet requirements and notices of this ATM. All subsystems report to one instance.
#[derive(Debug, Default)]
pub(crate) struct Readiness(Mutex<ReadinessState>);

#[derive(Debug, Default)]
struct ReadinessState {
    faults: BTreeMap<Need, String>,
    /// Notices for operators, keyed by topic.
    notices: BTreeMap<String, BTreeSet<String>>,
    /// The time and the reason of the latest refusal, for each caller address.
    refused: BTreeMap<IpAddr, (Instant, String)>,
}

impl Readiness {
    /// Returns why this ATM cannot serve clients, or `None` if it knows of no problem.
    pub(crate) fn fault(&self) -> Option<String> {
        self.lock().faults.values().next().cloned()
    }

    /// Marks a requirement as unmet for the given reason, or as met if `why` is `None`.
    pub(crate) fn set_fault(&self, need: Need, why: Option<String>) {
        let mut state = self.lock();
        let before = match &why {
            Some(why) => state.faults.insert(need, why.clone()),
            None => state.faults.remove(&need),
        };
        match (before, why) {
            (None, Some(why)) => warn!("this ATM cannot serve clients: {why}"),
            (Some(why), None) => {
                info!("readiness problem resolved: {why}")
            }
            (Some(_), Some(_)) | (None, None) => {}
        }
    }

    /// Replaces the notices on a topic, and logs those that are new.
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
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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
