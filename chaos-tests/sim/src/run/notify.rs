//! Checks the order of the `Notify` programs (ADR-0030).
//!
//! While the ATMs reach each other, a promotion begins only after every other running ATM has
//! ended its demotion, and its fencing token is higher than that of the last ATM.

use std::collections::{BTreeMap, BTreeSet};

use super::World;
use super::addresses::AFTERMATH_MS;
use crate::checker::NOTIFY;
use crate::fault::Severity;
use crate::machine::RoleChange;

#[derive(Default)]
pub(super) struct Promotions {
    pub(super) count: u64,
    /// The ATMs that have been promoted and not yet demoted, each with the instance.
    promoted: BTreeSet<(usize, String)>,
    /// The fencing token and the ATM of each instance's last promotion.
    last: BTreeMap<String, (u64, usize)>,
}

impl World<'_> {
    pub(super) fn check_notify(&mut self) {
        let mut promoting = Vec::new();
        for (index, atm) in self.atms.iter().enumerate() {
            let promoted = &mut self.promotions.promoted;
            if atm.starts_at.is_some() {
                promoted.retain(|(other, _)| *other != index);
            }
            for change in atm.machine.take_role_changes() {
                match change {
                    RoleChange::Promoting { instance, epoch } => {
                        promoting.push((index, instance, epoch))
                    }
                    RoleChange::Demoted { instance } => drop(promoted.remove(&(index, instance))),
                }
            }
        }
        for (atm, instance, epoch) in promoting {
            self.check_promotion(atm, instance, epoch);
        }
    }

    fn check_promotion(&mut self, atm: usize, instance: String, epoch: u64) {
        let are_in_touch = self.is_free_of(Severity::Host, AFTERMATH_MS);
        let history = &mut self.promotions;
        let mut promoted = history.promoted.iter();
        let other = promoted.find(|(other, its)| *other != atm && *its == instance);
        let last = history.last.insert(instance.clone(), (epoch, atm));
        let problem = match (other, last) {
            (Some((other, _)), _) => Some(format!("before atm{} has demoted", other + 1)),
            // ATMs that have served alone in turn may not know each other's tokens.
            (None, Some((token, by)))
                if by != atm && epoch <= token && !self.shape.has_tie_breaker =>
            {
                Some(format!("with the token {epoch}, after {token}"))
            }
            (None, _) => None,
        };
        history.count += 1;
        history.promoted.insert((atm, instance.clone()));
        if let Some(problem) = problem.filter(|_| are_in_touch) {
            let message = format!("atm{} promotes {instance} {problem}", atm + 1);
            self.checker.report(NOTIFY, self.now(), message);
        }
    }
}
