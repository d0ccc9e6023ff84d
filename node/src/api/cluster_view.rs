//! Builds the ATM section of the cluster status from this ATM's state and its peers' responses.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use dataplane_core::IfaceId;
use failover::condition::Conditions;
use model::ids::NodeId;
use model::state::{Ineligibility, State};
use openraft::async_runtime::WatchReceiver;
use proto::admin::v1;
use proto::admin::v1::atm_status::Role;
use proto::peer::v1::HelloResponse;

use super::addresses;
use super::assessment::Warning;
use super::relay::{self, Leadership};
use crate::cluster::Node;
use crate::cluster::monitor::{Kind, wire};
use crate::cluster::peer::local_node::address_from;
use crate::cluster::peer::peers::HelloResults;
use crate::cluster::raft::Atm;
use crate::cluster_file::peer_addrs;

/// A point-in-time view of the cluster from this ATM, so that all parts of a status report agree.
pub(super) struct ClusterView<'n> {
    node: &'n Node,
    pub(super) state: State,
    pub(super) applied: u64,
    pub(super) lease_left: Duration,
    pub(super) leads: bool,
    /// The active ATM, according to received beacons.
    pub(super) heard_active: Option<String>,
    peers: HelloResults,
    members: Vec<(u64, Atm)>,
    voters: BTreeSet<u64>,
    last_log: u64,
}

impl<'n> ClusterView<'n> {
    pub(super) fn new(node: &'n Node, peers: HelloResults) -> Self {
        let (state, applied) = node.state_machine.state();
        let lease_left = node.lease.left();
        let metrics = node.raft.metrics().borrow_watched().clone();
        let members = metrics.membership_config.nodes();
        Self {
            node,
            state,
            applied,
            lease_left,
            leads: matches!(relay::leadership(node), Leadership::Mine),
            heard_active: node.serving_peer().filter(|_| lease_left.is_zero()),
            peers,
            members: members.map(|(id, atm)| (*id, atm.clone())).collect(),
            voters: metrics.membership_config.voter_ids().collect(),
            last_log: metrics.last_log_index.unwrap_or(0),
        }
    }

    pub(super) const fn is_active(&self) -> bool {
        !self.lease_left.is_zero()
    }

    pub(super) fn hellos(&self) -> impl Iterator<Item = &HelloResponse> {
        self.peers.iter().filter_map(|(_, it)| it.as_ref().ok())
    }

    /// Lists the members, followed by the configured ATMs that wait to join. `announced` contains
    /// the VIPs that this ATM announces.
    pub(super) fn atms(
        &self,
        announced: &[(IpAddr, IfaceId)],
        suspected: &BTreeSet<NodeId>,
    ) -> Vec<v1::AtmStatus> {
        let members = self.members.iter().map(|(id, atm)| v1::AtmStatus {
            suspected: suspected.contains(&NodeId(*id)),
            ..self.member(*id, atm, announced)
        });
        let mut atms: Vec<_> = members.collect();
        // An ATM that was removed asks to be admitted again until it is stopped.
        let configured = peer_addrs(&self.state, self.node.peer_port);
        for (name, incarnation) in self.node.local.waiting() {
            let is_member = |(_, atm): &(u64, Atm)| atm.incarnation == incarnation;
            if configured.iter().any(|it| it.name == name) && !self.members.iter().any(is_member) {
                let peer = self.peers.iter().find(|(peer, _)| peer.name == name);
                atms.push(v1::AtmStatus {
                    address: peer.map_or_else(String::new, |(peer, _)| peer.address.clone()),
                    name,
                    role: Role::Joining.into(),
                    reachable: true,
                    without_vote: true,
                    ..Default::default()
                });
            }
        }
        atms
    }

    fn member(&self, id: u64, atm: &Atm, announced: &[(IpAddr, IfaceId)]) -> v1::AtmStatus {
        let (node, state) = (self.node, &self.state);
        let mine = atm.name == node.local.name;
        let peer = self.peers.iter().find(|(peer, _)| peer.name == atm.name);
        // An ATM with a new data directory keeps its name, but is a different member.
        let hello = peer.and_then(|(_, it)| it.as_ref().ok().filter(|it| it.node == id));
        let reachable = mine || hello.is_some();
        let (applied_index, tracked, bgp) = match hello {
            _ if mine => (self.applied, node.local.monitor.tracked(), node.local.bgp()),
            Some(it) => (it.applied_index, it.tracked.clone(), it.bgp.clone()),
            None => (0, Vec::new(), None),
        };
        let names = conf::check_names(tracked.iter().map(|check| &check.name));
        let bar = state.ineligibility(&atm.name);
        let role = match (mine, reachable) {
            (_, true) if !self.voters.contains(&id) => Role::Joining,
            (_, true) if bar == Some(Ineligibility::Witness) => Role::Witness,
            (true, _) if self.is_active() => Role::Active,
            (true, _) if self.leads => Role::Claiming,
            // Only the leader can be sure that another ATM is a backup.
            (false, true) if !self.leads => Role::Unspecified,
            (_, true) => Role::Backup,
            (_, false) => Role::Unspecified,
        };
        let known = state.members().get(&NodeId(id));
        let interfaces = known.into_iter().flat_map(|known| &known.ifaces);
        let interfaces = IfaceId::all().zip(interfaces).map(|(iface, entry)| {
            let here = announced.iter().filter(|(_, by)| mine && *by == iface);
            v1::InterfaceStatus {
                interface: entry.interface.clone(),
                addresses: entry.addresses.iter().map(ToString::to_string).collect(),
                virtual_addresses: here.map(|(vip, _)| vip.to_string()).collect(),
            }
        });
        let lag = self.last_log.saturating_sub(applied_index);
        let tie_breaker = match hello {
            _ if mine => node.tie_breaker().and_then(|own| own.address),
            _ => hello.and_then(|it| address_from(&it.tie_breaker)),
        };
        v1::AtmStatus {
            node_lease: addresses::lease_state(state, &atm.name).to_owned(),
            bgp: bgp.map(|session| v1::BgpSessionStatus {
                state: session.state,
                peer: session.peer,
                routes: session.routes,
                error: session.error,
            }),
            tracked: tracked.into_iter().zip(names).map(tracked_check).collect(),
            tie_breaker_silent: node.tie_breaker().is_some_and(|own| match hello {
                // A witness or a disabled ATM never serves alone.
                _ if bar.is_some() => false,
                _ if mine => !own.answers,
                Some(hello) => !hello.hears_tie_breaker,
                None => false,
            }),
            tie_breaker: tie_breaker.map(|it| it.to_string()).unwrap_or_default(),
            without_vote: !self.voters.contains(&id),
            behind: reachable && applied_index < node.local.peer_table.settled_index(),
            cannot_reach: hello.map_or_else(Vec::new, |it| self.unreached_by(it)),
            interfaces: interfaces.collect(),
            software: known.map_or_else(String::new, |known| known.software.clone()),
            format_level: known.map_or(0, |known| known.reads.0.into()),
            name: atm.name.clone(),
            role: role.into(),
            applied_index,
            lag: if reachable { lag } else { 0 },
            reachable,
            // Only in a pair does a beacon tell which ATM has sent it.
            is_heard: !reachable
                && self.members.len() == 2
                && node.tie_breaker().is_some_and(|own| own.hears_peer),
            node: id,
            address: node.channels.find(&atm.name, &atm.address),
            suspected: false,
            health: None,
            disabled_by: match &bar {
                Some(Ineligibility::Disabled(by)) => by.clone(),
                Some(Ineligibility::Witness) | None => String::new(),
            },
            fault: match hello.map(wire::read) {
                _ if mine => node.fault(),
                // A witness or a disabled ATM is only expected to vote.
                Some(it) => it.fault().filter(|_| bar.is_none()).or(it.vote_fault()),
                None => None,
            }
            .unwrap_or_default(),
        }
    }

    /// Returns the names of running ATMs that `peer` cannot reach.
    fn unreached_by(&self, peer: &HelloResponse) -> Vec<String> {
        self.hellos()
            .filter(|it| it.group == self.node.group && self.voters.contains(&it.node))
            .map(|it| (it.node, &it.name))
            .chain([(self.node.id.0, &self.node.local.name)])
            .filter(|(id, _)| *id != peer.node && !peer.reached.contains(id))
            .map(|(_, name)| name.clone())
            .collect()
    }

    /// Explains why the members differ from `AtmPool`. Returns an empty string if they match.
    pub(super) fn membership_change(&self) -> String {
        let wanted = peer_addrs(&self.state, self.node.peer_port);
        let is_wanted = |(id, atm): &(u64, Atm)| {
            self.voters.contains(id) && wanted.iter().any(|it| it.name == atm.name)
        };
        if self.members.len() == wanted.len() && self.members.iter().all(is_wanted) {
            return String::new();
        }
        let pending = match self.leads {
            true => "the next step is under way",
            false => "the membership cannot change without a leader",
        };
        let own = self.node.local.monitor.conditions();
        own.text_of(Kind::MembersChanging)
            .unwrap_or_else(|| pending.to_owned())
    }

    pub(super) fn is_membership_blocked(&self) -> bool {
        self.node
            .local
            .is_membership_blocked
            .load(Ordering::Relaxed)
    }

    /// Returns the notices about the ATMs. `obstacle` explains why the leader was unavailable.
    pub(super) fn notices(&self, atms: &[v1::AtmStatus], obstacle: Option<String>) -> Vec<String> {
        // Several ATMs may report the same notice.
        let mut reported = BTreeSet::new();
        for (_, conditions) in self.conditions() {
            reported.extend(conditions.notices().map(|it| it.text.clone()));
        }
        let mut notices = Vec::from_iter(reported);
        notices.extend(held_back(&self.state, &self.members));
        for atm in atms.iter().filter(|atm| !atm.fault.is_empty()) {
            notices.push(format!("{} cannot serve clients: {}", atm.name, atm.fault));
        }
        match relay::no_majority(self.node, &self.peers) {
            // Omit the no-quorum notice: its advice to recover the cluster would cause a split
            // brain.
            Some(_) if self.heard_active.is_some() => {}
            Some(why) => notices.push(why),
            None => notices.extend(obstacle),
        }
        notices
    }

    /// Returns the notices that need operator action, from all ATMs.
    pub(super) fn warnings(&self) -> Vec<Warning> {
        let mut warnings = Vec::new();
        for (atm, conditions) in self.conditions() {
            warnings.extend(conditions.warnings().map(|it| Warning {
                host: atm.to_owned(),
                kind: Some(it.kind),
                subject: it.subject.clone(),
                text: it.text.clone(),
            }));
        }
        warnings
    }

    /// Returns the name and the conditions of this ATM, and of each that has replied.
    fn conditions(&self) -> impl Iterator<Item = (&str, Conditions)> {
        let local = &self.node.local;
        let others = self.hellos().map(|it| (it.name.as_str(), wire::read(it)));
        std::iter::once((local.name.as_str(), local.monitor.conditions())).chain(others)
    }
}

fn tracked_check((check, name): (proto::peer::v1::TrackedCheck, String)) -> v1::TrackedCheckStatus {
    let state = match check.up {
        Some(true) => "up",
        Some(false) => "down",
        None => "unchecked",
    };
    v1::TrackedCheckStatus {
        name,
        state: state.to_owned(),
        reason: check.failure,
        drops_addresses: check.drops_addresses,
        weight: check.weight,
    }
}

/// Returns a notice that lists the ATMs whose old software prevents an upgrade of the format level.
fn held_back(state: &State, members: &[(u64, Atm)]) -> Option<String> {
    let newest = state.members().values().map(|member| member.reads).max()?;
    if newest <= state.level() {
        return None;
    }
    let outdated =
        members
            .iter()
            .filter_map(|(node, atm)| match state.members().get(&NodeId(*node)) {
                Some(known) if known.reads >= newest => None,
                Some(known) => Some(format!("{} (atmd {})", atm.name, known.software)),
                None => Some(format!("{} (never started)", atm.name)),
            });
    let outdated = outdated.collect::<Vec<_>>().join(", ");
    // The level also waits for ATMs that have not joined, which have a warning of their own.
    (!outdated.is_empty()).then(|| {
        format!(
            "the group stays at format level {}, without the features of level {newest}, until \
             these ATMs run a newer atmd: {outdated}",
            state.level()
        )
    })
}
