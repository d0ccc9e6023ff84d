//! Whose word a server follows, of all ATMs that tell it what to do.
//!
//! Invariants: of one group no version is ever followed after a higher one, and of one version nothing that asks for more after
//! what asks for less; another group is followed only while more of the ATMs that can be heard speak for it than for the one that
//! is followed.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{Method, ServerPart};
use crate::ids::ConfigNumber;

/// What one version of the configuration asks of one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePlan {
    /// The group of ATMs whose version it is.
    pub group: Vec<u8>,
    /// The version. 0: none, as what a file says.
    pub version: ConfigNumber,
    /// What the host has to do; `None`: it is no server of this version. As the connections end that were opened under earlier
    /// versions it becomes less.
    pub part: Option<ServerPart>,
    /// The ATMs of the version: as AtmPool writes them, and their addresses. Behind them those that
    /// are about to leave the group, and may still be active: within a version they become fewer.
    pub atms: Vec<(String, IpAddr)>,
}

impl NodePlan {
    /// What is said later in the life of a group ranks higher: a higher version, and within a version what asks for less, for
    /// [remnants](super::remnants) only shrink.
    fn rank(&self) -> (ConfigNumber, Reverse<usize>) {
        let asks = self.part.as_ref().map_or(0, |part| {
            1 + 2 * part.vips.len() + usize::from(part.method == Method::Tunnel)
        });
        (self.version, Reverse(asks + self.atms.len()))
    }
}

/// The word that is followed, and what each ATM said last.
#[derive(Clone, Debug)]
pub struct PlanSelector {
    current: NodePlan,
    received: BTreeMap<IpAddr, NodePlan>,
}

impl PlanSelector {
    /// Begins with `current`, until an ATM says something newer.
    #[must_use]
    pub fn new(current: NodePlan) -> Self {
        Self {
            current,
            received: BTreeMap::new(),
        }
    }

    /// What is followed.
    #[must_use]
    pub fn current(&self) -> &NodePlan {
        &self.current
    }

    /// The ATM at `from` says `plan`. Returns whether another word is followed from now on.
    pub fn receive(&mut self, from: IpAddr, plan: NodePlan) -> bool {
        self.received.insert(from, plan);
        self.reselect()
    }

    /// The ATM at `from` cannot be heard any more. What it said last stays in force, unless the other ATMs are of another group.
    pub fn disconnect(&mut self, from: IpAddr) -> bool {
        self.received.remove(&from);
        self.reselect()
    }

    /// The ATMs that can be heard and speak for another group than the one that is followed.
    #[must_use]
    pub fn foreign_atms(&self) -> Vec<IpAddr> {
        let received = self.received.iter();
        let foreign_atms = received.filter(|(_, plan)| plan.group != self.current.group);
        foreign_atms.map(|(from, _)| *from).collect()
    }

    fn reselect(&mut self) -> bool {
        let votes = |group: &[u8]| {
            let received = self.received.values();
            received.filter(|plan| plan.group == group).count()
        };
        // Of equally many the group that is followed; of two others the one of the lower address, whichever came first.
        let mut group = self.current.group.as_slice();
        for plan in self.received.values() {
            if votes(&plan.group) > votes(group) {
                group = &plan.group;
            }
        }
        let in_group = self.received.values().filter(|plan| plan.group == group);
        let newest = in_group.max_by_key(|plan| plan.rank());
        match newest {
            Some(plan) if plan.group != self.current.group || plan.rank() > self.current.rank() => {
                self.current = plan.clone();
                true
            }
            Some(_) | None => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(group: u8, version: u64) -> NodePlan {
        NodePlan {
            group: vec![group],
            version: ConfigNumber(version),
            part: None,
            atms: vec![],
        }
    }

    fn atm(n: u8) -> IpAddr {
        [10, 1, 0, n].into()
    }

    fn followed(selector: &PlanSelector) -> (u8, u64) {
        let current = selector.current();
        (
            current.group.first().copied().unwrap_or(0),
            current.version.0,
        )
    }

    #[test]
    fn the_highest_version_is_followed_and_never_an_older_one() {
        let mut selector = PlanSelector::new(plan(1, 3));
        assert!(!selector.receive(atm(1), plan(1, 3)), "ties are the same");
        assert!(!selector.receive(atm(2), plan(1, 2)), "one that is behind");
        assert!(selector.receive(atm(3), plan(1, 5)));
        assert!(!selector.receive(atm(1), plan(1, 4)));
        assert!(!selector.disconnect(atm(3)), "what it said stays in force");
        assert_eq!(followed(&selector), (1, 5));
        assert!(selector.receive(atm(2), plan(1, 6)));
    }

    #[test]
    fn the_local_file_applies_until_an_atm_sends_a_plan() {
        let file = NodePlan {
            group: vec![],
            ..plan(0, 0)
        };
        let mut selector = PlanSelector::new(file);
        assert!(selector.receive(atm(1), plan(1, 1)));
        assert_eq!(followed(&selector), (1, 1));
    }

    #[test]
    fn a_plan_shrinks_as_connections_drain() {
        let asking = |method, vips: u8| NodePlan {
            part: Some(ServerPart {
                name: "serv1".to_owned(),
                address: atm(11),
                vips: (0..vips).map(|n| atm(100 + n)).collect(),
                method,
                nat_gateway: None,
            }),
            ..plan(1, 5)
        };
        let mut selector = PlanSelector::new(asking(Method::Tunnel, 2));
        assert!(!selector.receive(atm(1), asking(Method::Tunnel, 2)));
        assert!(selector.receive(atm(1), asking(Method::Tunnel, 1)));
        assert!(
            !selector.receive(atm(2), asking(Method::Tunnel, 2)),
            "behind"
        );
        assert!(selector.receive(atm(2), asking(Method::Direct, 1)));
        assert!(selector.receive(atm(1), plan(1, 5)));
        // A higher version may ask for anything.
        let higher = NodePlan {
            version: ConfigNumber(6),
            ..asking(Method::Tunnel, 3)
        };
        assert!(selector.receive(atm(1), higher.clone()));
        assert_eq!(selector.current(), &higher);
    }

    #[test]
    fn the_group_with_more_connected_atms_wins() {
        // A group made anew, with versions from 1 again, while one ATM of the old one still runs.
        let mut selector = PlanSelector::new(plan(1, 9));
        assert!(!selector.receive(atm(1), plan(1, 9)));
        assert!(!selector.receive(atm(2), plan(2, 1)), "as many");
        assert_eq!(selector.foreign_atms(), [atm(2)]);
        assert!(selector.receive(atm(3), plan(2, 1)));
        assert_eq!(followed(&selector), (2, 1));
        assert_eq!(selector.foreign_atms(), [atm(1)]);
        // One ATM alone, when nobody of the old group answers.
        let mut selector = PlanSelector::new(plan(1, 9));
        selector.receive(atm(1), plan(1, 9));
        selector.receive(atm(2), plan(2, 1));
        assert!(selector.disconnect(atm(1)));
        assert_eq!(followed(&selector), (2, 1));
    }
}
