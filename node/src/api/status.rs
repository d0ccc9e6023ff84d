//! Builds the cluster status from this ATM's state and lease, and from its peers' responses.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dataplane_core::IfaceId;
use model::ids::NodeId;
use model::state::{Ineligibility, State};
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use proto::admin::v1;

use super::addresses::{self, Waits};
use super::assessment::assess;
use super::confirmed_commit::unconfirmed;
use super::limits::LimitUsage;
use super::{clients, convert, members};
use crate::cluster::Node;
use crate::cluster::peer::local_node::HelloPurpose;
use crate::cluster::raft::Atm;
use crate::cluster::readiness::Warning;
use crate::cluster_file::peer_addrs;
use crate::forwarding::dataplane::Dataplane;
use crate::health::HealthView;
use crate::real_server::plans::Servers;
use crate::vip::conflicts::Conflicts;
use crate::vip::failover::Timeline;

/// The one case in which a cluster with a tie-breaker can have a split brain (ADR-0031).
const WEAKER_PROMISE: &str = "two ATMs that both reach it but not each other can both serve";

/// The data sources for `atmctl status`.
pub(crate) struct StatusSources {
    pub(crate) node: Arc<Node>,
    pub(crate) dataplane: Arc<Dataplane>,
    pub(crate) conflicts: Conflicts,
    pub(crate) health: HealthView,
    pub(crate) servers: Arc<Servers>,
    pub(crate) timeline: Arc<Mutex<Timeline>>,
    pub(crate) limits: LimitUsage,
    pub(crate) forwarders: Arc<super::Forwarders>,
    pub(crate) waits: Arc<Waits>,
}

impl StatusSources {
    /// Queries the peers and builds the status. `asked_leader` explains why the request could not
    /// be relayed to the leader, if that was tried.
    pub(super) async fn collect(&self, asked_leader: Option<String>) -> v1::GetStatusResponse {
        self.collect_with_sources(asked_leader).await.0
    }

    /// Like [`Self::collect`], but with the selection and the members that `request` asks for.
    pub(super) async fn respond(
        &self,
        asked_leader: Option<String>,
        request: &v1::GetStatusRequest,
    ) -> Result<v1::GetStatusResponse, tonic::Status> {
        let (mut status, state, loads) = self.collect_with_sources(asked_leader).await;
        members::refine(&mut status, &state, &loads, request)?;
        Ok(status)
    }

    async fn collect_with_sources(
        &self,
        asked_leader: Option<String>,
    ) -> (v1::GetStatusResponse, State, convert::Loads) {
        let responses = self.node.peers.hello(&self.node.local, HelloPurpose::Query);
        // A follower that is not standing in for the leader reports only what it has itself.
        let is_leader = self.node.raft.metrics().borrow_watched().state.is_leader();
        let asks_others = is_leader || self.node.is_active() || asked_leader.is_some();
        let others = async {
            match asks_others {
                true => self.forwarders.ask_others().await,
                false => Vec::new(),
            }
        };
        let (responses, others) = tokio::join!(responses, others);
        let peers = responses.into_iter();
        let peers: Vec<_> = peers
            .map(|(other, response)| (other.name, other.address, response.ok()))
            .collect();
        let mut conflicts = self.conflicts.report(&self.node.local.name);
        let hellos = peers.iter().filter_map(|(_, _, hello)| hello.as_ref());
        conflicts.extend(hellos.flat_map(|hello| hello.conflicts.iter().cloned()));
        let (state, applied) = self.node.state_machine.state();
        let left = self.node.lease.left();
        let is_active = !left.is_zero();
        let leads = matches!(
            super::relay::leadership(&self.node),
            super::relay::Leadership::Mine
        );
        let is_alone = is_active && self.node.is_alone();
        let tie_breaker = self.node.tie_breaker();
        let heard_active = self.node.serving_peer().filter(|_| !is_active);
        let wanted = peer_addrs(&state, self.node.peer_port);
        let (members, voters, last_log) = {
            let metrics = self.node.raft.metrics();
            let metrics = metrics.borrow_watched();
            let members: Vec<_> = metrics
                .membership_config
                .nodes()
                .map(|(id, atm)| (*id, atm.clone()))
                .collect();
            let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
            (members, voters, metrics.last_log_index.unwrap_or(0))
        };
        let suspected = self.health.suspected();
        let announced = self.dataplane.announced().await;
        let reported = peers.iter().filter_map(|(_, _, hello)| hello.as_ref());
        let reported = reported.flat_map(|hello| hello.notices.iter().cloned());
        // Use a set, because several ATMs may report the same notice.
        let reported: BTreeSet<String> = reported
            .chain(self.node.local.readiness.notices())
            .collect();
        let mut notices: Vec<String> = reported.into_iter().collect();
        notices.extend(held_back(&state, &members));
        let are_as_wanted = members.len() == wanted.len()
            && members.iter().all(|(id, atm)| {
                voters.contains(id) && wanted.iter().any(|peer_addr| peer_addr.name == atm.name)
            });
        let membership_change = if are_as_wanted {
            String::new()
        } else {
            let reported = self.node.local.readiness.notices_for("members");
            let reported = reported.into_iter().next();
            let pending = if leads {
                "the next step is under way"
            } else {
                "the membership cannot change without a leader"
            };
            reported.unwrap_or_else(|| pending.to_owned())
        };
        let known: BTreeSet<&String> = members.iter().map(|(_, atm)| &atm.incarnation).collect();
        let waiting = self.node.local.waiting().into_iter();
        let waiting = waiting.filter(|(_, incarnation)| !known.contains(incarnation));
        let waiting = waiting.map(|(name, _)| v1::AtmStatus {
            address: peers
                .iter()
                .find(|(other, _, _)| *other == name)
                .map_or_else(String::new, |(_, address, _)| address.clone()),
            name,
            role: v1::atm_status::Role::Joining.into(),
            reachable: true,
            without_vote: true,
            ..Default::default()
        });
        let waiting: Vec<_> = waiting.collect();
        let settled_index = self.node.local.survey.settled_index();
        let hellos = || peers.iter().filter_map(|(_, _, hello)| hello.as_ref());
        let mut responding: Vec<(u64, &String)> = hellos()
            .filter(|hello| hello.group == self.node.group && voters.contains(&hello.node))
            .map(|hello| (hello.node, &hello.name))
            .collect();
        responding.push((self.node.id.0, &self.node.local.name));
        let atms = members.into_iter().map(|(node, atm)| {
            let address = self.node.channels.find(&atm.name, &atm.address);
            let mine = atm.name == self.node.local.name;
            let hello = peers
                .iter()
                .find(|(name, _, _)| *name == atm.name)
                .and_then(|(_, _, hello)| hello.as_ref())
                // Match on the node ID, because an ATM with a new data directory keeps its name but
                // is a different member.
                .filter(|hello| hello.node == node);
            let reachable = mine || hello.is_some();
            let applied_index = if mine {
                applied
            } else {
                hello.map_or(0, |hello| hello.applied_index)
            };
            let bar = state.ineligibility(&atm.name);
            let role = match (mine, reachable) {
                (_, true) if !voters.contains(&node) => v1::atm_status::Role::Joining,
                (_, true) if bar == Some(Ineligibility::Witness) => v1::atm_status::Role::Witness,
                (true, _) if is_active => v1::atm_status::Role::Active,
                (true, _) if leads => v1::atm_status::Role::Claiming,
                // Only the leader can be sure that another ATM is a backup.
                (false, true) if !leads => v1::atm_status::Role::Unspecified,
                (_, true) => v1::atm_status::Role::Backup,
                (_, false) => v1::atm_status::Role::Unspecified,
            };
            let known = state.members().get(&NodeId(node));
            let announced = if mine { &announced[..] } else { &[] };
            let interfaces = known
                .into_iter()
                .flat_map(|known| (0..).map(IfaceId).zip(&known.ifaces));
            let interfaces = interfaces.map(|(iface, entry)| {
                let here = announced.iter().filter(|(_, by)| *by == iface);
                v1::InterfaceStatus {
                    interface: entry.interface.clone(),
                    addresses: entry.addresses.iter().map(ToString::to_string).collect(),
                    virtual_addresses: here.map(|(vip, _)| vip.to_string()).collect(),
                }
            });
            let unreached = responding.iter().filter(|(other, _)| {
                *other != node && hello.is_some_and(|hello| !hello.reached.contains(other))
            });
            let tracked = match hello {
                _ if mine => self.node.local.readiness.tracked(),
                Some(hello) => hello.tracked.clone(),
                None => Vec::new(),
            };
            let bgp = match hello {
                _ if mine => self.node.local.bgp(),
                Some(hello) => hello.bgp.clone(),
                None => None,
            };
            v1::AtmStatus {
                node_lease: addresses::lease_state(&state, &atm.name).to_owned(),
                bgp: bgp.map(|session| v1::BgpSessionStatus {
                    state: session.state,
                    peer: session.peer,
                    routes: session.routes,
                    error: session.error,
                }),
                tracked: tracked.into_iter().map(tracked_check).collect(),
                tie_breaker_silent: tie_breaker.as_ref().is_some_and(|own| match hello {
                    // A witness or a disabled ATM never serves alone.
                    _ if bar.is_some() => false,
                    _ if mine => !own.answers,
                    Some(hello) => !hello.hears_tie_breaker,
                    None => false,
                }),
                without_vote: !voters.contains(&node),
                behind: reachable && applied_index < settled_index,
                cannot_reach: unreached.map(|(_, name)| (*name).clone()).collect(),
                interfaces: interfaces.collect(),
                software: known.map_or_else(String::new, |known| known.software.clone()),
                format_level: known.map_or(0, |known| known.reads.0.into()),
                name: atm.name,
                role: role.into(),
                applied_index,
                lag: if reachable {
                    last_log.saturating_sub(applied_index)
                } else {
                    0
                },
                reachable,
                node,
                address,
                suspected: suspected.contains(&NodeId(node)),
                disabled_by: match &bar {
                    Some(Ineligibility::Disabled(by)) => by.clone(),
                    Some(Ineligibility::Witness) | None => String::new(),
                },
                fault: match hello {
                    _ if mine => self.node.fault().unwrap_or_default(),
                    // A witness or a disabled ATM is only expected to vote.
                    Some(hello) if bar.is_some() || hello.fault.is_empty() => {
                        hello.vote_fault.clone()
                    }
                    Some(hello) => hello.fault.clone(),
                    None => String::new(),
                },
            }
        });
        let atms: Vec<_> = atms.chain(waiting).collect();
        let not_ready = atms.iter().filter(|atm| !atm.fault.is_empty());
        notices.extend(
            not_ready.map(|atm| format!("{} cannot serve clients: {}", atm.name, atm.fault)),
        );
        let silent = peers.iter().filter(|(_, _, hello)| hello.is_none());
        match super::relay::no_majority(&self.node, silent.map(|(name, _, _)| name.as_str())) {
            // Its advice to recover the group would cause a split brain.
            Some(_) if heard_active.is_some() => {}
            Some(why) => notices.push(why),
            None => notices.extend(asked_leader),
        }
        if leads
            && !is_active
            && heard_active.is_none()
            && state.ownership().is_some_and(|ownership| {
                let timeline = self.timeline.lock();
                ownership.name == self.node.local.name && has_served(&timeline, ownership.epoch)
            })
        {
            let name = &self.node.local.name;
            notices.push(format!(
                "{name} was active and has lost quorum: it is fenced, and another ATM may be active"
            ));
        }
        let snapshot = self.dataplane.engine().snapshot().await.ok();
        let unrecorded = snapshot.iter().flat_map(|it| it.unrecorded.values());
        let unrecorded = unrecorded.copied().map(u64::from).sum::<u64>();
        let usage = self.forwarders.combine(&state, snapshot.as_ref(), &others);
        let super::usage::Part {
            loads,
            hashing,
            traffic,
            unreplicated,
            ..
        } = usage.sum();
        let (connections, idle_connections) = convert::sum(&loads);
        let mut servers = convert::servers(&state, &loads, &self.health.details());
        let mut warnings = self.servers.add_reports(&mut servers);
        notices.extend(warnings.iter().map(|warning| warning.text.clone()));
        warnings.extend(self.node.local.readiness.warnings(&self.node.local.name));
        warnings.extend(hellos().flat_map(|hello| {
            hello.warnings.iter().map(move |warning| Warning {
                host: hello.name.clone(),
                topic: warning.topic.clone(),
                text: warning.text.clone(),
            })
        }));
        let unconfirmed = unconfirmed(&self.node, &state);
        notices.extend(unconfirmed.map(|v1::PendingConfirmation { version, reverts_to, left_ms }| {
            let left = left_ms.div_ceil(1000);
            if is_alone {
                return format!("version {version} can be neither confirmed nor reverted while this ATM serves alone; it reverts to {reverts_to} when the group is back, in {left} s at the earliest");
            }
            format!("version {version} reverts to {reverts_to} in {left} s, unless you run `atmctl config confirm`")
        }));
        let holder = |address| {
            if state.has_node_leases() {
                return state.holder_of(address).map(|lease| lease.name.clone());
            }
            let has_it = is_active && !self.node.floating.borrow().absent.contains(&address);
            has_it.then(|| self.node.local.name.clone())
        };
        let mut status = v1::GetStatusResponse {
            assessment: None,
            agent: None,
            pending_confirmation: unconfirmed,
            revision: state.events().last(),
            limits: self.limits.borrow().clone(),
            answered_by: self.node.local.name.clone(),
            active: is_active.then(|| self.node.local.name.clone()),
            epoch: state.ownership().map_or(0, |ownership| ownership.epoch.0),
            lease_left_ms: u64::try_from(left.as_millis()).unwrap_or(u64::MAX),
            config_version: state.config_number().0,
            applied_index: applied,
            atms,
            virtual_hosts: convert::virtual_hosts(&state, &loads, holder),
            servers,
            connections,
            idle_connections,
            connections_max: state.connections_max() as u64,
            unreplicated_connections: unreplicated,
            unrecorded_connections: match is_active || self.node.is_forwarding() {
                true => unrecorded,
                false => 0,
            },
            notices,
            last_failover: is_active.then(|| self.timeline(&state)),
            conflicts: conflicts.into_iter().map(convert::conflict).collect(),
            format_level: state.level().0.into(),
            blocked: clients::blocked(&state),
            parts: super::parts::summaries(&state),
            membership_change,
            tie_breaker: tie_breaker.map(|own| v1::TieBreakerStatus {
                address: own.address.map(|it| it.to_string()).unwrap_or_default(),
                promise: WEAKER_PROMISE.to_owned(),
            }),
            alone: is_alone,
            heard_active: heard_active.unwrap_or_default(),
            shares: self.forwarders.shares_with_rates(&usage),
            addresses: Vec::new(),
            forwarders_unchanged_ms: 0,
        };
        super::usage::add_traffic(&mut status, &state, &traffic);
        super::usage::add_auto_modes(&mut status, &state, &hashing);
        addresses::describe(&mut status, &state, &self.waits);
        status.assessment = Some(assess(&status, &warnings));
        (status, state, loads)
    }

    fn timeline(&self, state: &State) -> v1::FailoverTimeline {
        let timeline = *self.timeline.lock();
        let stats = self.dataplane.engine().stats();
        // Until the engine has sent a frame in this epoch, its times are those of an earlier one.
        let is_current = stats.epoch() == Some(timeline.epoch);
        let nanos = |at: Option<model::Instant>| {
            at.filter(|_| is_current)
                .map_or(0, model::Instant::as_nanos)
        };
        let first_arp = stats
            .first_gratuitous_arp_of_epoch_at()
            .filter(|_| is_current);
        let routes_sent = *self.node.routes_sent.borrow();
        let first_routes = routes_sent.filter(|(epoch, _)| *epoch == timeline.epoch);
        let has_nothing_to_announce = state.has_node_leases()
            || state
                .current()
                .is_none_or(|it| it.config.virtual_hosts.is_empty());
        let announced = match has_nothing_to_announce {
            true => Some(timeline.claimed),
            false => first_arp
                .into_iter()
                .chain(first_routes.map(|(_, at)| at))
                .min(),
        };
        let (now, since_1970) = self.read_clocks();
        v1::FailoverTimeline {
            epoch: timeline.epoch.0,
            elected_at_ns: timeline.leader.as_nanos(),
            committed_at_ns: timeline.begun.as_nanos(),
            table_at_ns: timeline.table.as_nanos(),
            wait_until_ns: timeline.wait_until.as_nanos(),
            claimed_at_ns: timeline.claimed.as_nanos(),
            first_arp_at_ns: nanos(first_arp),
            announced_at_ns: announced.map_or(0, model::Instant::as_nanos),
            first_forward_at_ns: nanos(stats.first_transmit_of_epoch_at()),
            now_ns: now.as_nanos(),
            now_unix_ns: u64::try_from(since_1970.as_nanos()).unwrap_or(u64::MAX),
            last_contact_at_ns: timeline.last_heard.as_nanos(),
        }
    }

    /// Returns the monotonic and the wall-clock time of one moment. The thread may be preempted
    /// between the two, so this takes the quicker of two attempts.
    fn read_clocks(&self) -> (model::Instant, Duration) {
        let clock = &self.node.clock;
        let [first, second] = [(); 2].map(|()| {
            let (now, since_1970) = (clock.now(), clock.since_1970());
            (clock.now().saturating_since(now), now, since_1970)
        });
        let (_, now, since_1970) = first.min(second);
        (now, since_1970)
    }
}

/// Returns false while the winner of an election still waits for its first lease in `epoch`.
fn has_served(timeline: &Timeline, epoch: model::ids::Epoch) -> bool {
    timeline.epoch == epoch && timeline.claimed > model::Instant::BOOT
}

fn tracked_check(check: proto::peer::v1::TrackedCheck) -> v1::TrackedCheckStatus {
    let state = match check.up {
        Some(true) => "up",
        Some(false) => "down",
        None => "unchecked",
    };
    v1::TrackedCheckStatus {
        name: check.name,
        state: state.to_owned(),
        reason: check.failure,
        drops_addresses: check.drops_addresses,
    }
}

/// Returns a notice that lists the ATMs whose old software prevents an upgrade of the format level.
fn held_back(state: &State, members: &[(u64, Atm)]) -> Option<String> {
    let newest = state.members().values().map(|member| member.reads).max()?;
    if newest <= state.level() {
        return None;
    }
    let holders =
        members
            .iter()
            .filter_map(|(node, atm)| match state.members().get(&NodeId(*node)) {
                Some(known) if known.reads >= newest => None,
                Some(known) => Some(format!("{} (atmd {})", atm.name, known.software)),
                None => Some(format!("{} (never started)", atm.name)),
            });
    let holders = holders.collect::<Vec<_>>().join(", ");
    Some(format!(
        "the group stays at format level {}, without the features of level {newest}, until these ATMs run a newer \
         atmd: {holders}",
        state.level()
    ))
}

#[cfg(test)]
mod tests {
    use model::ids::Epoch;

    use super::*;

    #[test]
    fn an_atm_that_waits_for_older_leases_has_not_served() {
        let mut timeline = Timeline {
            epoch: Epoch(2),
            ..Timeline::default()
        };
        assert!(!has_served(&timeline, Epoch(2)));
        timeline.claimed = model::Instant::BOOT + Duration::from_secs(1);
        assert!(has_served(&timeline, Epoch(2)) && !has_served(&timeline, Epoch(3)));
    }
}
