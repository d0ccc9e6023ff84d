//! Tracks address conflicts: other hosts that claim a VIP (RFC 5227 §2.4).
//!
//! Invariant: an entry expires [`QUIET`] after its last claim, or earlier if the host no longer
//! replies for the VIP.

use std::collections::BTreeMap;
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

/// A conflict ends early after this many requests for its VIP without a claim.
const UNANSWERED_MAX: u8 = 6;
/// The shortest time between two requests for a VIP that has no conflict.
const ROUND: Duration = Duration::from_secs(15);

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
    /// The number of requests since the last claim, for each VIP and MAC address in `all`.
    unanswered: BTreeMap<(IpAddr, MacAddr), u8>,
    /// The last VIP that was requested in this round, or `None` between rounds.
    position: Option<IpAddr>,
    next_round: Instant,
    /// Set if the last request was for a VIP with a conflict.
    was_disputed: bool,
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
        self.unanswered.remove(&(vip, mac));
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

    /// Chooses the VIP to request next, in order to find a host that has it but never announces it.
    /// Call this about once a second. VIPs with a conflict take every other turn, or all turns
    /// between two rounds over `others`, the VIPs that this ATM does not serve.
    pub(crate) fn next_request(
        &mut self,
        others: impl Iterator<Item = IpAddr>,
        now: Instant,
    ) -> Option<IpAddr> {
        let count = |it: &Conflict| self.unanswered.get(&(it.vip, it.mac)).copied();
        self.all.retain(|it| count(it) < Some(UNANSWERED_MAX));
        let disputed = self.all.iter().min_by_key(|it| count(it)).map(|it| it.vip);
        let is_known = |key: &(IpAddr, MacAddr)| self.all.iter().any(|it| (it.vip, it.mac) == *key);
        self.unanswered.retain(|key, _| is_known(key));
        if (self.position.is_some() || now >= self.next_round)
            && (self.was_disputed || disputed.is_none())
        {
            if self.position.is_none() {
                self.next_round = now + ROUND;
            }
            self.position = others.filter(|vip| Some(*vip) > self.position).min();
            self.was_disputed = false;
            return self.position;
        }
        self.was_disputed = true;
        for conflict in self.all.iter().filter(|it| Some(it.vip) == disputed) {
            *self
                .unanswered
                .entry((conflict.vip, conflict.mac))
                .or_default() += 1;
        }
        disputed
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

    #[test]
    fn every_vip_is_requested_once_in_a_round() {
        let (mut table, vips) = (
            ConflictTable::default(),
            [2, 1].map(|it| IpAddr::from([10, 0, 0, it])),
        );
        let at = |second| Instant::BOOT + Duration::from_secs(second);
        let asked = (0..20)
            .filter_map(|second| Some((second, table.next_request(vips.into_iter(), at(second))?)));
        let expected = [(0, vips[1]), (1, vips[0]), (15, vips[1]), (16, vips[0])];
        assert_eq!(Vec::from_iter(asked), expected);
    }

    #[test]
    fn a_conflict_lasts_while_the_other_host_replies_and_ends_soon_after() {
        let (mut table, vip) = (ConflictTable::default(), IpAddr::from([10, 0, 0, 1]));
        let (mac, gone_at) = (MacAddr([2, 0, 0, 0, 0, 9]), 100);
        for second in 0..gone_at + 9 {
            let now = Instant::BOOT + Duration::from_secs(second);
            if table.next_request([vip].into_iter(), now).is_some() && second < gone_at {
                table.record_claim(vip, mac, Claimant::Foreign, now);
            }
            table.expire(now);
            assert!(second > gone_at || table.all().len() == 1, "at {second}");
        }
        assert_eq!(table.all(), []);
    }
}
