//! Measures for how long each address was not served (ADR-0046).
//!
//! Every ATM follows every address, because any of them may be active when an outage ends. Only
//! that one records it, so no outage is counted twice.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use failover::serving::Serving;
use failover::tie_breaker::BEACON_VALIDITY;
use model::Instant;
use model::ha::assignment::Owner;
use model::ha::beacon::Role;
use model::health::EventKind;
use model::ids::Epoch;
use model::lease::LeaderEpoch;
use model::state::State;
use openraft::async_runtime::WatchReceiver;
use tracing::warn;

use super::plan::Plan;
use super::{Endpoint, Evidence, Observations};
use crate::cluster::{Node, monitor};

/// The interval between two updates while nothing changes.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// A shorter gap, as in a switchover, is not recorded. A client's retransmission covers it.
const LENGTH_MIN: Duration = Duration::from_millis(500);

/// A backup knows only its own probes. If they fail for longer than this without a failover, the
/// fault is probably its own.
const OWN_FAILURE_MAX: Duration = Duration::from_mins(1);

/// The cause of an outage, as it was at the start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(super) enum Cause {
    #[error("no ATM held the address")]
    NoOwner,
    #[error("no server took new connections")]
    NoServer,
    #[error("the probes from other ATMs failed")]
    ProbesFailed,
    /// This replaces an earlier cause, because it is also true while the address has no owner.
    #[error("the provider did not route it to an ATM that held it")]
    NotRouted,
}

/// The ATM that serves an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SeenOwner {
    Own,
    /// Another ATM, under the leader lease of this epoch.
    Leader(Epoch),
    /// Another ATM, under this node lease.
    Node(Epoch),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Seen {
    /// The address is served, and no outage that is still to be counted precedes this time.
    Served(SeenOwner, Instant),
    /// The address has been served, and is not since this time.
    Out(Instant, Cause),
}

/// The latest state of each address that has been served.
#[derive(Debug, Default)]
pub(super) struct Outages {
    addresses: BTreeMap<IpAddr, Seen>,
    updated: Instant,
}

/// The times at which each kind of [`SeenOwner`] last served, if it has stopped since the last
/// update.
struct Ends<F> {
    own: Instant,
    leader: Instant,
    node: F,
    /// The last beacon of another ATM that served without a quorum.
    alone: Instant,
}

impl Outages {
    /// Updates one address. `owner` serves it now, unless there is a `failure`. Returns the length
    /// and the cause of an outage that has just ended.
    fn observe(
        &mut self,
        address: IpAddr,
        (owner, failure): (Option<SeenOwner>, Option<(Instant, Cause)>),
        ends: &Ends<impl Fn(Epoch) -> Instant>,
        now: Instant,
    ) -> Option<(Duration, Cause)> {
        let before = self.addresses.get(&address).copied();
        let outage = match before {
            None => None,
            // The other ATM may have served alone while this one was cut off.
            Some(Seen::Out(since, Cause::NoOwner)) => Some((since.max(ends.alone), Cause::NoOwner)),
            Some(Seen::Out(since, cause)) => Some((since, cause)),
            // Probes may still report the failures of an outage that has just been counted.
            Some(Seen::Served(last, counted)) if Some(last) == owner => {
                failure.map(|(since, cause)| (since.max(counted), cause))
            }
            Some(Seen::Served(SeenOwner::Own, _)) => Some((ends.own, Cause::NoOwner)),
            Some(Seen::Served(SeenOwner::Leader(_), _)) => Some((ends.leader, Cause::NoOwner)),
            Some(Seen::Served(SeenOwner::Node(lease), _)) => {
                Some(((ends.node)(lease), Cause::NoOwner))
            }
        };
        let outage = outage.map(|(since, cause)| match failure {
            Some((_, Cause::NotRouted)) => (since, Cause::NotRouted),
            Some(_) | None => (since, cause),
        });
        let Some(owner) = owner.filter(|_| failure.is_none()) else {
            self.addresses
                .extend(outage.map(|(since, cause)| (address, Seen::Out(since, cause))));
            return None;
        };
        let counted = match before {
            Some(Seen::Served(_, counted)) if outage.is_none() => counted,
            Some(_) | None => now,
        };
        self.addresses.insert(address, Seen::Served(owner, counted));
        let ended = outage.map(|(since, cause)| (now.saturating_since(since), cause));
        ended.filter(|(length, _)| *length >= LENGTH_MIN)
    }
}

/// The addresses of a plan at which nothing works, each with the start and the cause of that.
#[derive(Debug, Default)]
pub(super) struct Failures {
    plan: Arc<Plan>,
    addresses: BTreeMap<IpAddr, (Instant, Cause)>,
}

/// Finds the failures. The services of parts are left out, because a tenant could fill the event
/// log with them.
pub(super) fn find_failures(node: &Node, evidence: &Evidence, own: &Observations) -> Failures {
    let (is_active, now) = (node.has_leader_lease(), node.clock.now());
    let unrouted = find_unrouted_elsewhere(node).into_iter();
    let unrouted = unrouted.map(|address| (address, (now, Cause::NotRouted)));
    let shared = evidence.shared.lock();
    let view = shared.view((&node.local.name, own), now);
    let probes_fail = |endpoint: Endpoint| {
        let since = view.down_since(endpoint)?;
        (is_active || now < since + OWN_FAILURE_MAX).then_some((since, Cause::ProbesFailed))
    };
    let services = shared.plan.services.values().filter(|it| !it.is_of_part);
    let services = services.flat_map(|it| {
        it.endpoints().map(|at| match it.has_server {
            true => (at.address, probes_fail(at)),
            false => (at.address, Some((now, Cause::NoServer))),
        })
    });
    let floating = shared.plan.floating.iter();
    let floating = floating.flat_map(|(address, it)| it.endpoints(*address));
    let floating = floating.map(|at| (at.address, probes_fail(at)));
    let mut failures = BTreeMap::new();
    for (address, failure) in services.chain(floating) {
        let known = failures.entry(address).or_insert(failure);
        *known = known.zip(failure).map(|(one, other)| one.max(other));
    }
    let failures = failures.into_iter();
    Failures {
        plan: Arc::clone(&shared.plan),
        addresses: failures
            .filter_map(|(address, failure)| Some((address, failure?)))
            .chain(unrouted)
            .collect(),
    }
}

/// Returns the addresses whose owner, another ATM, is still claiming them.
fn find_unrouted_elsewhere(node: &Node) -> Vec<IpAddr> {
    let mut found = Vec::new();
    for status in node.local.peer_table.statuses().iter() {
        let conditions = monitor::wire::read(status);
        let all = conditions.all().iter();
        let claims = all.filter(|it| it.kind == monitor::Kind::ClaimFailed);
        let is_owner = |address: &&IpAddr| {
            node.read(|state| match state.leases().owner(**address) {
                Owner::Node(epoch) => {
                    let lease = state.leases().node_lease(epoch);
                    lease.is_some_and(|it| it.name == status.name)
                }
                Owner::Leader => state
                    .leader_epoch()
                    .is_some_and(|it| it.name == status.name),
                Owner::Nobody | Owner::All { .. } => false,
            })
        };
        found.extend(claims.flat_map(|it| &it.addresses).filter(is_owner));
    }
    found
}

/// Updates all addresses, and records the outages that have ended if this ATM is active.
pub(super) fn update(node: &Node, evidence: &Evidence, outages: &mut Outages, failures: &Failures) {
    let plan = &failures.plan;
    let services = plan.services.values().map(|it| it.endpoint.address);
    let addresses = BTreeSet::from_iter(services.chain(plan.floating.keys().copied()));
    let (serving, is_active, now) = (node.serving(), node.has_leader_lease(), node.clock.now());
    let has_lease = is_active || serving.lease.is_some();
    let (alone, lease) = (last_beacon(node, Role::Serves), node.timing.lease);
    let appended = node.lease.last_append().unwrap_or(Instant::BOOT);
    let leader = appended.max(alone).max(last_beacon(node, Role::Leads));
    // Heartbeats of a new leader say nothing about the old one's addresses.
    let heard = (now < leader + BEACON_VALIDITY.max(2 * lease))
        .then(|| node.raft.metrics().borrow_watched().current_leader);
    let unrouted = node.unrouted_addresses.borrow().clone();
    let mut ended = BTreeMap::<(Duration, Cause), Vec<IpAddr>>::new();
    node.read(|state| {
        let ends = Ends {
            // This process may have been paused since the last update.
            own: now.min(outages.updated + INTERVAL + lease),
            leader,
            alone,
            node: |epoch| match state.leases().node_lease(epoch) {
                Some(it) if has_lease && !it.is_revoked => now,
                Some(_) | None => now.saturating_sub(lease),
            },
        };
        outages.addresses.retain(|it, _| addresses.contains(it));
        for address in addresses.iter().copied() {
            let is_heard =
                |it: &LeaderEpoch| heard.is_some_and(|raft| raft.is_none_or(|id| id == it.node.0));
            let owner = find_owner(node, state, (&serving, has_lease), address).filter(|it| {
                !matches!(it, SeenOwner::Leader(_)) || state.leader_epoch().is_some_and(is_heard)
            });
            let is_unrouted = owner == Some(SeenOwner::Own) && unrouted.contains(&address);
            let failure = is_unrouted.then_some((now, Cause::NotRouted));
            let failure = failure.or(failures.addresses.get(&address).copied());
            if let Some(outage) = outages.observe(address, (owner, failure), &ends, now) {
                ended.entry(outage).or_default().push(address);
            }
        }
    });
    outages.updated = now;
    evidence
        .shared
        .lock()
        .outages
        .retain(|it, _| addresses.contains(it));
    for ((length, cause), addresses) in ended.into_iter().filter(|_| is_active) {
        for address in &addresses {
            *evidence.shared.lock().outages.entry(*address).or_default() += length;
        }
        let text = describe(&addresses, length, cause);
        warn!(outage = text, "an outage has ended");
        node.record_event(EventKind::Outage, text);
    }
}

fn find_owner(
    node: &Node,
    state: &State,
    (serving, has_lease): (&Serving, bool),
    address: IpAddr,
) -> Option<SeenOwner> {
    if serving.status(address).is_announced() {
        return Some(SeenOwner::Own);
    }
    let is_other = |name: &String| *name != node.local.name;
    match state.leases().owner(address) {
        Owner::Nobody => None,
        // Behind ECMP, this ATM withdraws only in favour of another.
        Owner::All { .. } => has_lease.then_some(SeenOwner::Own),
        Owner::Leader => {
            let leader = state
                .leader_epoch()
                .filter(|it| is_other(&it.name) && !it.ended)?;
            Some(SeenOwner::Leader(leader.epoch))
        }
        Owner::Node(epoch) => {
            let lease = state.leases().node_lease(epoch)?;
            (is_other(&lease.name) && !lease.is_revoked && has_lease)
                .then_some(SeenOwner::Node(epoch))
        }
    }
}

/// Returns the time of the last beacon in which another ATM has stated this `role`.
fn last_beacon(node: &Node, role: Role) -> Instant {
    let heard = node.engine.heard();
    let heard = heard.borrow();
    let beacons = heard.beacons.values();
    let matching = beacons.filter(|(it, _)| it.node != node.id && it.role == role);
    matching.map(|(_, at)| *at).max().unwrap_or(Instant::BOOT)
}

fn describe(addresses: &[IpAddr], length: Duration, cause: Cause) -> String {
    const NAMED_MAX: usize = 3;
    let named = Vec::from_iter(addresses.iter().take(NAMED_MAX).map(IpAddr::to_string)).join(", ");
    let more = match addresses.len().saturating_sub(NAMED_MAX) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    format!(
        "{named}{more}: not served for {:.1} s, because {cause}",
        length.as_secs_f64()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: Option<SeenOwner> = Some(SeenOwner::Leader(Epoch(1)));
    const OWN: Option<SeenOwner> = Some(SeenOwner::Own);

    fn at(second: u64) -> Instant {
        Instant::BOOT + Duration::from_secs(second)
    }

    /// Each step has its time, the owner, the start of a failure, and the leader's last sign.
    /// Returns the outages, in seconds.
    fn run(steps: &[(u64, Option<SeenOwner>, Option<u64>, u64)]) -> Vec<(u64, Cause)> {
        let mut outages = Outages::default();
        let ended = steps.iter().filter_map(|&(now, owner, failure, leader)| {
            let ends = Ends {
                own: at(now),
                leader: at(leader),
                alone: at(leader),
                node: |_| at(now),
            };
            let failure = failure.map(|since| (at(since), Cause::ProbesFailed));
            outages.observe([10, 0, 0, 1].into(), (owner, failure), &ends, at(now))
        });
        ended
            .map(|(length, cause)| (length.as_secs(), cause))
            .collect()
    }

    #[test]
    fn an_outage_begins_with_the_last_sign_of_the_old_owner() {
        let steps = [
            (9, LEADER, None, 9),
            (79, LEADER, None, 10),
            (80, OWN, None, 10),
        ];
        assert_eq!(run(&steps), [(70, Cause::NoOwner)]);
        assert_eq!(
            run(&[(9, OWN, None, 0), (10, None, None, 0), (80, OWN, None, 0)]),
            [(70, Cause::NoOwner)]
        );
    }

    #[test]
    fn the_time_in_which_the_other_atm_served_alone_is_no_outage() {
        let steps = [(9, OWN, None, 0), (10, None, None, 0), (80, OWN, None, 79)];
        assert_eq!(run(&steps), [(1, Cause::NoOwner)]);
    }

    #[test]
    fn failed_probes_are_an_outage_even_if_a_switchover_ends_it() {
        let steps = [
            (9, LEADER, None, 9),
            (13, LEADER, Some(10), 13),
            (20, OWN, None, 20),
        ];
        assert_eq!(run(&steps), [(10, Cause::ProbesFailed)]);
    }

    #[test]
    fn probes_that_failed_during_an_outage_do_not_count_it_again() {
        let steps = [
            (9, OWN, None, 0),
            (10, None, None, 0),
            (20, OWN, None, 0),
            (20, OWN, Some(11), 0),
            (21, OWN, None, 0),
        ];
        assert_eq!(
            run(&steps),
            [(10, Cause::NoOwner), (1, Cause::ProbesFailed)]
        );
    }

    #[test]
    fn the_first_start_and_a_switchover_are_no_outages() {
        assert_eq!(
            run(&[
                (0, None, None, 0),
                (9, LEADER, None, 9),
                (20, OWN, None, 20)
            ]),
            []
        );
    }
}
