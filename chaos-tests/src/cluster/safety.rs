//! The checks that every cluster gets, whatever its test is about: no split brain (P1), and no
//! lost connection (P2, P8). Dropping the cluster panics if one has failed.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::thread;

use checkers::Checker;

use crate::history::Evidence;
use crate::lab::{Lab, LabError};
use crate::lines::Report;
use crate::observer::{Observer, split_brains};
use crate::worker::lock;

/// The number of quick returns of a VIP that count as a split brain. A test may switch over and
/// back at once, whereas two owners alternate for as long as both announce.
const ALTERNATIONS_MIN: usize = 3;

#[derive(Default)]
pub(super) struct Safety {
    observer: Mutex<Option<Observer>>,
    /// The reports of the clients that lost a connection or a line.
    losses: Arc<Mutex<Vec<Report>>>,
    waived: Mutex<BTreeSet<Checker>>,
}

impl Safety {
    /// Begins to capture the ATMs' frames. A routed lab has no ARP that would show the owner.
    pub(super) fn start(lab: &Lab) -> Result<Self, LabError> {
        let safety = Self::default();
        if lab.record().central_router().is_none() {
            *lock(&safety.observer) = Some(Observer::start(lab)?);
        }
        Ok(safety)
    }

    pub(super) fn waive(&self, checker: Checker) {
        lock(&self.waived).insert(checker);
        lock(&self.observer).take_if(|_| checker == Checker::SingleOwner);
    }

    /// Returns the function that takes a client's last report.
    pub(super) fn collector(&self) -> impl FnOnce(Report) + Send + Sync + use<> {
        let losses = Arc::clone(&self.losses);
        move |report| {
            if report.resets > 0 || report.lost > 0 {
                lock(&losses).push(report);
            }
        }
    }
}

impl Drop for Safety {
    fn drop(&mut self) {
        if thread::panicking() {
            return;
        }
        if let Some(observer) = lock(&self.observer).take() {
            let found = split_brains(&observer.take_until_first_loss());
            let has_sent = found.iter().any(|it| matches!(it.kind, Evidence::Sent(_)));
            let first = &found[..found.len().min(ALTERNATIONS_MIN)];
            assert!(
                !has_sent && found.len() < ALTERNATIONS_MIN,
                "split brain: {first:?}"
            );
        }
        let losses = lock(&self.losses);
        let is_waived = lock(&self.waived).contains(&Checker::Connections);
        assert!(
            is_waived || losses.is_empty(),
            "connections were lost: {losses:?}"
        );
    }
}
