//! Checks the order of the `Notify` programs (ADR-0030).
//!
//! While the ATMs can reach each other, a promotion begins only after every other running ATM has
//! finished its demotion. Its fencing token must be higher than the previous ATM's.

use std::collections::{BTreeMap, BTreeSet};

use super::Cluster;
use super::addresses::AFTERMATH_MS;
use crate::checker::{Checker, NOTIFY};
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

impl Promotions {
    pub(super) fn check(&mut self, cluster: &Cluster, checker: &mut Checker) {
        let mut promoting = Vec::new();
        for (index, atm) in cluster.atms.iter().enumerate() {
            let promoted = &mut self.promoted;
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
            let are_in_touch = cluster.is_free_of(Severity::Host, AFTERMATH_MS);
            let mut promoted = self.promoted.iter();
            let other = promoted.find(|(other, its)| *other != atm && *its == instance);
            let last = self.last.insert(instance.clone(), (epoch, atm));
            let problem = match (other, last) {
                (Some((other, _)), _) => Some(format!("before atm{} has demoted", other + 1)),
                // ATMs that served alone one after another may not have seen each other's fencing
                // tokens.
                (None, Some((token, by)))
                    if by != atm && epoch <= token && !cluster.shape.has_tie_breaker =>
                {
                    Some(format!("with the token {epoch}, after {token}"))
                }
                (None, _) => None,
            };
            self.count += 1;
            self.promoted.insert((atm, instance.clone()));
            if let Some(problem) = problem.filter(|_| are_in_touch) {
                let message = format!("atm{} promotes {instance} {problem}", atm + 1);
                checker.report(NOTIFY, message);
            }
        }
    }
}
