//! Proposes a move for each address group that is not on its intended ATM.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use model::Instant;
use model::command::{Control, Response};
use model::ha::ownership::Ownership;
use model::ids::{Epoch, NodeId};
use model::state::address_groups::AddressGroup;

use super::{Action, Context, Outcome, Report, Task};
use crate::placement::{Placement, Reason};
use crate::rank::Candidate;

/// Delay before retrying a move that was not committed.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Maximum number of virtual hosts listed in one report.
const LISTED_MAX: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Moves {
    placement: Placement,
    /// The proposals in flight, by the index of their group. The next pass waits for all of them.
    proposed: BTreeMap<usize, Proposed>,
    retry_at: Instant,
}

#[derive(Debug, Default)]
struct Proposed {
    report: Option<Report>,
    /// For a preemption, the group's name.
    preemption: Option<String>,
}

impl Moves {
    pub(super) fn step(&mut self, cx: &mut Context<'_>) {
        let is_used = cx.state().has_node_leases() && cx.state().needs_node_leases();
        let Some(epoch) = cx.leader_epoch().filter(|_| is_used && !cx.is_forked()) else {
            self.placement = Placement::default();
            return;
        };
        if !self.proposed.is_empty() || cx.now < self.retry_at {
            return cx.wake_at(self.retry_at);
        }
        let (groups, candidates) = (cx.groups.clone(), cx.forwarders());
        self.placement.retain(&groups, |id| cx.member(id).is_some());
        for (at, group) in groups.iter().enumerate() {
            if let Some((control, proposed)) = self.plan(cx, epoch, group, &candidates) {
                self.proposed.insert(at, proposed);
                cx.run(Task::Move(at), Action::Propose(control));
            }
        }
    }

    pub(super) fn complete(
        &mut self,
        cx: &mut Context<'_>,
        at: usize,
        result: &Result<Outcome, String>,
    ) {
        let proposed = self.proposed.remove(&at).unwrap_or_default();
        if matches!(result, Ok(Outcome::Response(Response::Refused(_))) | Err(_)) {
            self.retry_at = cx.now + RETRY_DELAY;
            return;
        }
        if let Some(group) = proposed.preemption {
            self.placement.record_preemption(&group);
        }
        cx.step.reports.extend(proposed.report);
    }

    fn plan(
        &mut self,
        cx: &Context<'_>,
        epoch: Epoch,
        group: &AddressGroup,
        candidates: &[Candidate<'_>],
    ) -> Option<(Control, Proposed)> {
        let (state, is_ecmp) = (cx.state(), group.is_ecmp);
        let target = |address: &IpAddr| state.ownership(*address).map(Ownership::target);
        let find = |id: NodeId| candidates.iter().find(|it| it.id == id).copied();
        // The group's addresses may be on different ATMs after a change of the configuration.
        let mut leases = group.addresses.iter().filter_map(|it| target(it)?.0);
        let owner = leases.find_map(|lease| find(state.leases().node_lease(lease)?.node));
        let (from, mut proposed) = (owner.map(|it| it.id), Proposed::default());
        // A former active ATM may have begun the move.
        let mut ownerships = group.addresses.iter().filter_map(|it| state.ownership(*it));
        if ownerships.any(|it| it.moving.is_some()) {
            self.placement.hold_down(group, cx.now);
        }
        let to = if group.is_default() || is_ecmp {
            // Keep an ECMP address with its current coordinator: any ATM can do that job, and a
            // move would create unsynced connections.
            let stays = owner.filter(|it| is_ecmp && !it.is_leaving);
            stays.or(find(cx.settings.me)).or(owner)?
        } else if let Some((to, why)) = self
            .placement
            .choose(group, from, candidates, &cx.pool, cx.now)
            && (!why.is_voluntary() || cx.moves_quickly_to(to.id))
        {
            // A failover from a closed lease is never seen as pending.
            if why != Reason::Preferred {
                self.placement.hold_down(group, cx.now);
            }
            proposed.report = Some(describe(group, owner, to, &why));
            proposed.preemption = (why == Reason::Preferred).then(|| group.name().to_owned());
            to
        } else {
            owner?
        };
        let to = cx.node_lease(to.id)?;
        // An address gets a single owner first, who records its notes.
        let wants_ecmp = |address| is_ecmp && state.may_share(address);
        let misplaced = |is_ecmp: bool| {
            let all = group.addresses.iter().copied();
            let addresses = all
                .filter(|it| wants_ecmp(*it) == is_ecmp && target(it) != Some((Some(to), is_ecmp)));
            Some((Vec::from_iter(addresses), is_ecmp)).filter(|it| !it.0.is_empty())
        };
        let (addresses, is_ecmp) = misplaced(false).or_else(|| misplaced(true))?;
        Some((
            Control::Move {
                epoch,
                addresses,
                to,
                is_ecmp,
            },
            proposed,
        ))
    }
}

fn describe(
    group: &AddressGroup,
    from: Option<Candidate<'_>>,
    to: Candidate<'_>,
    why: &Reason,
) -> Report {
    let names = group.virtual_hosts.iter().take(LISTED_MAX);
    let mut names: Vec<&str> = names.map(String::as_str).collect();
    names.extend((group.virtual_hosts.len() > LISTED_MAX).then_some("..."));
    let from = from.map_or(String::new(), |it| format!(" from {}", it.name));
    Report::Moved(format!("{}{from} to {}: {why}", names.join(", "), to.name))
}
