//! Logs and reports address conflicts, in which another host claims one of our VIPs.
//!
//! The engine detects and expires them (`dataplane_core::Conflict`). This module only observes.

use dataplane_core::{Claimant, Conflict};
use model::Instant;
use proto::peer::v1;
use tracing::{info, warn};

use crate::cluster::Node;
use crate::timing::millis;

/// Publishes the engine's current conflicts, and logs those that have begun or ended since
/// `before`. The engine keeps a conflict for at least a minute, so none is missed.
pub(crate) fn publish(node: &Node, before: &[Conflict], current: &[Conflict]) {
    for conflict in missing_from(before, current) {
        warn!(
            vip = %conflict.vip,
            mac = %conflict.mac,
            claimant = describe(conflict.claimant),
            "another host claims a virtual address"
        );
    }
    for conflict in missing_from(current, before) {
        info!(
            vip = %conflict.vip,
            mac = %conflict.mac,
            claims = conflict.claims,
            lasted_s = conflict.last.saturating_since(conflict.first).as_secs(),
            "the other host no longer claims the virtual address"
        );
    }
    let (local, now) = (&node.local, node.clock.now());
    *local.conflicts.lock() = current
        .iter()
        .map(|it| convert(it, now, &local.name))
        .collect();
}

/// Returns those of `conflicts` that `list` lacks. The start time is compared too, so a conflict
/// that ends and recurs between two polls counts as new.
fn missing_from<'a>(list: &[Conflict], conflicts: &'a [Conflict]) -> Vec<&'a Conflict> {
    let key = |it: &Conflict| (it.vip, it.mac, it.first);
    let is_missing = |it: &&Conflict| list.iter().all(|other| key(other) != key(it));
    conflicts.iter().filter(is_missing).collect()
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
    let ago = |then: Instant| millis(now.saturating_since(then));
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
    use std::net::IpAddr;
    use std::time::Duration;

    use dataplane::MacAddr;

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
        let (first, later) = (
            [conflict(1, 10, 10)],
            [conflict(1, 10, 40), conflict(2, 40, 40)],
        );
        assert_eq!(missing_from(&[], &first), [&first[0]]);
        assert_eq!(missing_from(&first, &later), [&later[1]]);
        assert!(missing_from(&later, &first).is_empty());
        let again = [conflict(2, 300, 300)];
        assert_eq!(missing_from(&later, &again), [&again[0]]);
        assert_eq!(missing_from(&again, &later).len(), 2);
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
