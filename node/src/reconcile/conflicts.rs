//! Logs and reports address conflicts, in which another host claims one of our VIPs.
//!
//! The engine detects and expires them (`dataplane_core::Conflict`). This module only observes.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use dataplane::{Clock, Handle, MacAddr};
use dataplane_core::{Claimant, Conflict, Rival};
use model::Instant;
use parking_lot::Mutex;
use proto::peer::v1;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::timing::next_poll;

/// The polling interval. The engine keeps a conflict for at least a minute, so none is missed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The current conflicts. Clones share the list.
#[derive(Clone, Debug)]
pub(crate) struct Conflicts {
    known: Arc<Mutex<Vec<Conflict>>>,
    rivals: Arc<Mutex<Vec<Rival>>>,
    clock: Arc<dyn Clock>,
}

#[derive(Debug, PartialEq, Eq)]
enum Transition {
    Began(Conflict),
    Ended(Conflict),
}

impl Conflicts {
    /// Creates an empty list. `clock` must be the engine's clock.
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            known: Arc::default(),
            rivals: Arc::default(),
            clock,
        }
    }

    /// Polls the engine until `stop`, or until the engine stops.
    pub(crate) async fn watch(self, engine: Handle, stop: CancellationToken) {
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = next_poll(&*self.clock, POLL_INTERVAL) => {}
            }
            let Ok(snapshot) = engine.snapshot().await else {
                return;
            };
            *self.rivals.lock() = snapshot.rivals;
            for transition in self.update(snapshot.conflicts) {
                log_transition(&transition);
            }
        }
    }

    /// Returns the current conflicts, marked as seen by the ATM named `atm`.
    pub(crate) fn report(&self, atm: &str) -> Vec<v1::Conflict> {
        let now = self.clock.now();
        let all = self.known.lock();
        all.iter()
            .map(|conflict| convert(conflict, now, atm))
            .collect()
    }

    /// Returns the VIPs that another cluster also claims.
    pub(crate) fn rivals(&self) -> Vec<Rival> {
        self.rivals.lock().clone()
    }

    /// Replaces the list, and returns the conflicts that began or ended.
    fn update(&self, now: Vec<Conflict>) -> Vec<Transition> {
        let mut known = self.known.lock();
        let is_in =
            |list: &[Conflict], one: &Conflict| list.iter().any(|other| key(other) == key(one));
        let begun = now.iter().filter(|one| !is_in(&known, one));
        let over = known.iter().filter(|one| !is_in(&now, one));
        let transition = begun
            .cloned()
            .map(Transition::Began)
            .chain(over.cloned().map(Transition::Ended))
            .collect();
        *known = now;
        transition
    }
}

/// Returns the key that identifies a conflict. It includes the start time, so a conflict that ends
/// and recurs between two polls is treated as new.
fn key(conflict: &Conflict) -> (IpAddr, MacAddr, Instant) {
    (conflict.vip, conflict.mac, conflict.first)
}

fn log_transition(transition: &Transition) {
    match transition {
        Transition::Began(conflict) => warn!(
            vip = %conflict.vip,
            mac = %conflict.mac,
            claimant = describe(conflict.claimant),
            "another host claims a virtual address"
        ),
        Transition::Ended(conflict) => info!(
            vip = %conflict.vip,
            mac = %conflict.mac,
            claims = conflict.claims,
            lasted_s = conflict.last.saturating_since(conflict.first).as_secs(),
            "the other host no longer claims the virtual address"
        ),
    }
}

fn describe(claimant: Claimant) -> String {
    match claimant {
        Claimant::Foreign => "a foreign host".to_owned(),
        Claimant::Atm(address) => format!("the ATM {address}"),
        Claimant::Unknown => "another ATM or a foreign host".to_owned(),
    }
}

fn convert(conflict: &Conflict, now: Instant, reported_by: &str) -> v1::Conflict {
    use v1::conflict::Claimant as Wire;
    let ago =
        |then: Instant| u64::try_from(now.saturating_since(then).as_millis()).unwrap_or(u64::MAX);
    let (claimant, atm) = match conflict.claimant {
        Claimant::Foreign => (Wire::Foreign, String::new()),
        Claimant::Atm(address) => (Wire::Atm, address.to_string()),
        Claimant::Unknown => (Wire::Unspecified, String::new()),
    };
    v1::Conflict {
        vip: conflict.vip.to_string(),
        mac: conflict.mac.to_string(),
        claimant: claimant.into(),
        atm,
        first_ms_ago: ago(conflict.first),
        last_ms_ago: ago(conflict.last),
        claims: conflict.claims,
        reported_by: reported_by.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use dataplane::SystemClock;

    use super::*;

    fn conflict(mac: u8, first_s: u64, last_s: u64) -> Conflict {
        let at = |seconds| Instant::BOOT + Duration::from_secs(seconds);
        Conflict {
            vip: IpAddr::from([10, 1, 0, 100]),
            mac: MacAddr([2, 0, 0, 0, 0, mac]),
            claimant: Claimant::Foreign,
            first: at(first_s),
            last: at(last_s),
            claims: 3,
        }
    }

    #[test]
    fn the_start_and_end_of_a_conflict_are_logged_once() {
        let conflicts = Conflicts::new(Arc::new(SystemClock));
        assert_eq!(conflicts.update(vec![]), []);
        let a = conflict(1, 10, 10);
        assert_eq!(conflicts.update(vec![a.clone()]), [Transition::Began(a)]);
        let (later, b) = (conflict(1, 10, 40), conflict(2, 40, 40));
        let both = vec![later.clone(), b.clone()];
        assert_eq!(conflicts.update(both), [Transition::Began(b.clone())]);
        assert_eq!(
            conflicts.update(vec![b.clone()]),
            [Transition::Ended(later)]
        );
        let again = conflict(2, 300, 300);
        assert_eq!(
            conflicts.update(vec![again.clone()]),
            [Transition::Began(again), Transition::Ended(b)]
        );
    }

    #[test]
    fn conflicts_are_reported_with_ages() {
        let now = Instant::BOOT + Duration::from_secs(50);
        let wire = convert(&conflict(1, 10, 40), now, "atm2");
        assert_eq!((wire.first_ms_ago, wire.last_ms_ago), (40_000, 10_000));
        assert_eq!(
            (wire.mac.as_str(), wire.reported_by.as_str()),
            ("02:00:00:00:00:01", "atm2")
        );
    }
}
