//! Tracks address conflicts: other hosts that claim a VIP (RFC 5227 §2.4).
//!
//! Invariant: an entry expires [`QUIET`] after its last claim.

use std::net::IpAddr;
use std::time::Duration;

use model::Instant;

use crate::MacAddr;
use crate::neighbour::atms::Claimant;

/// The maximum number of recorded conflicts. Only forged MAC addresses can fill the table, and 64
/// entries are enough to diagnose the problem.
const CONFLICTS_MAX: usize = 64;
/// A conflict ends after this long without a claim. A host that uses an address broadcasts ARP
/// requests from it about every 30 s.
const QUIET: Duration = Duration::from_secs(60);

/// A host that claims a VIP, or probes for it in order to take it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    pub vip: IpAddr,
    /// The MAC address of the claiming host.
    pub mac: MacAddr,
    /// The kind of host that owns `mac`, as known at the time of the last claim.
    pub claimant: Claimant,
    pub first: Instant,
    pub last: Instant,
    /// The number of claims between `first` and `last`.
    pub claims: u64,
}

/// The current conflicts, oldest first.
#[derive(Debug, Default)]
pub(crate) struct ConflictTable {
    all: Vec<Conflict>,
}

impl ConflictTable {
    /// Records a claim. Returns `false` if it is a new conflict and the table is full.
    pub(crate) fn record_claim(
        &mut self,
        vip: IpAddr,
        mac: MacAddr,
        claimant: Claimant,
        now: Instant,
    ) -> bool {
        let known = self
            .all
            .iter_mut()
            .find(|conflict| (conflict.vip, conflict.mac) == (vip, mac));
        if let Some(conflict) = known {
            conflict.claimant = claimant;
            conflict.last = now;
            conflict.claims = conflict.claims.saturating_add(1);
            return true;
        }
        let room = self.all.len() < CONFLICTS_MAX;
        if room {
            self.all.push(Conflict {
                vip,
                mac,
                claimant,
                first: now,
                last: now,
                claims: 1,
            });
        }
        room
    }

    /// Removes the conflicts of a MAC address that turns out to belong to an ATM. An ATM looks like
    /// a foreign host until its MAC address is known, for example just after it joins or changes
    /// that address.
    pub(crate) fn forget(&mut self, mac: MacAddr) {
        self.all
            .retain(|it| it.mac != mac || matches!(it.claimant, Claimant::Atm(_)));
    }

    pub(crate) fn all(&self) -> &[Conflict] {
        &self.all
    }

    /// Returns when the next conflict expires.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.all.iter().map(|conflict| conflict.last + QUIET).min()
    }

    /// Removes the conflicts that have had no new claim for [`QUIET`].
    pub(crate) fn expire(&mut self, now: Instant) {
        self.all.retain(|conflict| now < conflict.last + QUIET);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 1, 0, 100));

    fn at(seconds: u64) -> Instant {
        Instant::BOOT + Duration::from_secs(seconds)
    }

    fn mac(last: u8) -> MacAddr {
        MacAddr([2, 0, 0, 0, 0, last])
    }

    #[test]
    fn a_conflict_lasts_until_it_is_quiet() {
        let mut conflicts = ConflictTable::default();
        assert_eq!(conflicts.poll_timeout(), None);
        for seconds in [10, 20, 50] {
            assert!(conflicts.record_claim(VIP, mac(1), Claimant::Foreign, at(seconds)));
        }
        let expected = Conflict {
            vip: VIP,
            mac: mac(1),
            claimant: Claimant::Foreign,
            first: at(10),
            last: at(50),
            claims: 3,
        };
        assert_eq!(conflicts.all(), std::slice::from_ref(&expected));
        assert_eq!(conflicts.poll_timeout(), Some(at(110)));
        conflicts.expire(at(109));
        assert_eq!(conflicts.all(), [expected]);
        conflicts.expire(at(110));
        assert_eq!(conflicts.all(), []);
    }

    #[test]
    fn a_full_table_keeps_its_entries() {
        let mut conflicts = ConflictTable::default();
        for last in 0..64 {
            assert!(conflicts.record_claim(VIP, mac(last), Claimant::Foreign, at(1)));
        }
        assert!(!conflicts.record_claim(VIP, mac(64), Claimant::Foreign, at(2)));
        assert!(conflicts.record_claim(VIP, mac(63), Claimant::Foreign, at(2)));
        assert_eq!(conflicts.all().len(), 64);
        conflicts.expire(at(61));
        assert!(conflicts.record_claim(VIP, mac(64), Claimant::Foreign, at(61)));
        assert_eq!(conflicts.all().len(), 2);
    }

    #[test]
    fn claims_by_an_atm_that_was_unknown_are_forgotten() {
        let mut conflicts = ConflictTable::default();
        conflicts.record_claim(VIP, mac(1), Claimant::Unknown, at(1));
        conflicts.record_claim(VIP, mac(2), Claimant::Unknown, at(1));
        conflicts.forget(mac(1));
        let left: Vec<_> = conflicts.all().iter().map(|c| c.mac).collect();
        assert_eq!(left, [mac(2)]);
    }
}
