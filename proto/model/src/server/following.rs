//! Selects the plan that a server follows, among the plans that the ATMs send it.
//!
//! Invariants: within one cluster, the server never returns to an older configuration, or to an
//! earlier (larger) plan for the same configuration. It switches to another cluster only if that
//! cluster has more connected ATMs than the current one.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{Method, ServerSpec};
use crate::ids::ConfigNumber;

/// The setup that one configuration version requires of one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePlan {
    /// ID of the cluster that committed the version.
    pub group: Vec<u8>,
    /// The configuration version, or 0 if the plan comes from a local file.
    pub version: ConfigNumber,
    /// Increases with every configuration change, even within one version.
    pub generation: u64,
    /// The host's server setup, or `None` if it is not a server in this version. VIPs and the
    /// tunnel are dropped from it as connections from earlier versions drain.
    pub part: Option<ServerSpec>,
    /// Names and addresses of the configured ATMs, followed by ATMs that are leaving the cluster
    /// but may still be active. Within one version, this list only shrinks.
    pub atms: Vec<(String, IpAddr)>,
}

impl NodePlan {
    /// Returns a key that sorts a cluster's plans from oldest to newest. Within one generation the
    /// smaller plan is newer, because [draining](super::draining) requirements only shrink.
    fn rank(&self) -> (ConfigNumber, u64, Reverse<usize>) {
        let asks = self.part.as_ref().map_or(0, |part| {
            1 + 2 * part.vips.len()
                + usize::from(part.method == Method::Tunnel)
                + part.ports.count()
        });
        (
            self.version,
            self.generation,
            Reverse(asks + self.atms.len()),
        )
    }
}

/// Tracks the latest plan from each connected ATM, and selects the one to follow.
#[derive(Clone, Debug)]
pub struct PlanSelector {
    current: NodePlan,
    received: BTreeMap<IpAddr, NodePlan>,
}

impl PlanSelector {
    /// Creates a selector that follows `current` until an ATM sends a newer plan.
    #[must_use]
    pub fn new(current: NodePlan) -> Self {
        Self {
            current,
            received: BTreeMap::new(),
        }
    }

    /// Returns the selected plan.
    #[must_use]
    pub fn current(&self) -> &NodePlan {
        &self.current
    }

    /// Records a plan from the ATM at `from`. Returns true if the selected plan changed.
    pub fn receive(&mut self, from: IpAddr, plan: NodePlan) -> bool {
        self.received.insert(from, plan);
        self.reselect()
    }

    /// Records that the ATM at `from` has disconnected. Its plan stays selected, unless another
    /// cluster now has more connected ATMs. Returns true if the selected plan changed.
    pub fn disconnect(&mut self, from: IpAddr) -> bool {
        self.received.remove(&from);
        self.reselect()
    }

    /// Returns the connected ATMs that belong to a different cluster than the selected plan.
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
        // The current cluster wins a tie. A tie between two other clusters is broken by ATM
        // address, so the order in which plans arrive does not matter.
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
            generation: version,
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
            part: Some(ServerSpec {
                name: "serv1".to_owned(),
                address: atm(11),
                vips: (0..vips).map(|n| atm(100 + n)).collect(),
                dnat_vips: Vec::new(),
                ports: Default::default(),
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
        // A newer version may require more than the previous one.
        let higher = NodePlan {
            version: ConfigNumber(6),
            ..asking(Method::Tunnel, 3)
        };
        assert!(selector.receive(atm(1), higher.clone()));
        assert_eq!(selector.current(), &higher);
    }

    #[test]
    fn the_group_with_more_connected_atms_wins() {
        // The cluster was recreated and its versions restart at 1, while one ATM of the old cluster
        // still runs.
        let mut selector = PlanSelector::new(plan(1, 9));
        assert!(!selector.receive(atm(1), plan(1, 9)));
        assert!(!selector.receive(atm(2), plan(2, 1)), "as many");
        assert_eq!(selector.foreign_atms(), [atm(2)]);
        assert!(selector.receive(atm(3), plan(2, 1)));
        assert_eq!(followed(&selector), (2, 1));
        assert_eq!(selector.foreign_atms(), [atm(1)]);
        // A single ATM is enough once no ATM of the old cluster is connected.
        let mut selector = PlanSelector::new(plan(1, 9));
        selector.receive(atm(1), plan(1, 9));
        selector.receive(atm(2), plan(2, 1));
        assert!(selector.disconnect(atm(1)));
        assert_eq!(followed(&selector), (2, 1));
    }

    #[test]
    fn a_later_generation_of_the_same_version_wins() {
        let later = NodePlan {
            generation: 5,
            ..plan(1, 2)
        };
        let mut selector = PlanSelector::new(plan(1, 2));
        assert!(selector.receive([10, 0, 0, 1].into(), later.clone()));
        assert!(!selector.receive([10, 0, 0, 1].into(), plan(1, 2)));
        assert_eq!(*selector.current(), later);
    }
}
