//! Builds the cluster status from this ATM's state and lease, and from its peers' responses.

use std::time::Duration;

use model::ha::assignment::Owner;
use model::state::State;
use openraft::async_runtime::WatchReceiver;
use proto::admin::v1;

use super::assessment::{Warning, add_states, assess, assess_part};
use super::cluster_view::ClusterView;
use super::confirmed_commit::unconfirmed;
use super::usage::{self, AtmUsage};
use super::{Api, addresses, clients, convert, members};
use crate::cluster::monitor::Kind;
use crate::ha::driver::Timeline;
use crate::server_state::add_member_states;

/// The one case in which a cluster with a tie-breaker can have a split brain (ADR-0031).
const WEAKER_PROMISE: &str = "two ATMs that both reach it but not each other can both serve";

impl Api {
    /// Queries the peers and builds the status.
    pub(super) async fn status(&self) -> v1::GetStatusResponse {
        self.status_with_sources(None).await.0
    }

    /// Like [`Self::status`], but applies the selection in `request` and adds the server lists
    /// that it asks for. `asked_leader` explains why the request could not be relayed to the
    /// leader, if that was tried.
    pub(super) async fn selected_status(
        &self,
        asked_leader: Option<String>,
        request: &v1::GetStatusRequest,
    ) -> Result<v1::GetStatusResponse, tonic::Status> {
        let (mut status, state, loads) = self.status_with_sources(asked_leader).await;
        members::refine(&mut status, &state, &loads, request)?;
        add_member_states(&mut status);
        Ok(status)
    }

    async fn status_with_sources(
        &self,
        asked_leader: Option<String>,
    ) -> (v1::GetStatusResponse, State, convert::Loads) {
        let responses = self.node.query_peers();
        // A follower reports only local usage, unless it is responding in place of the leader.
        let is_leader = self.node.raft.metrics().borrow_watched().state.is_leader();
        let asks_others = is_leader || self.node.has_leader_lease() || asked_leader.is_some();
        let others = async {
            match asks_others {
                true => self.forwarders.ask_others().await,
                false => Vec::new(),
            }
        };
        let (responses, others) = tokio::join!(responses, others);
        let view = ClusterView::new(&self.node, responses);
        let (state, is_active) = (&view.state, view.is_active());
        let mut conflicts = self.node.local.conflicts.lock().clone();
        conflicts.extend(view.hellos().flat_map(|it| it.conflicts.iter().cloned()));
        let is_alone = is_active && self.node.serves_alone();
        let announced = self.dataplane.announced().await;
        let atms = view.atms(&announced, &self.health.suspected());
        let mut notices = view.notices(&atms, asked_leader);
        notices.extend(self.fenced_notice(&view));
        let snapshot = self.dataplane.engine().snapshot().await.ok();
        let unrecorded = snapshot.iter().flat_map(|it| it.unrecorded.values());
        let unrecorded = unrecorded.copied().map(u64::from).sum::<u64>();
        let usage = self.forwarders.combine(state, snapshot.as_ref(), &others);
        // If no forwarding ATM has responded, estimate the usage from this ATM's replicated sync
        // records.
        let stand_in = snapshot.filter(|_| usage.parts.iter().all(|(_, it)| it.is_err()));
        let total =
            stand_in.map_or_else(|| usage.sum(), |it| AtmUsage::own(&self.node, state, &it));
        let loads = total.loads;
        let (connections, idle_connections) = convert::sum(&loads);
        let mut servers =
            convert::servers(state, &loads, &self.health.details(), self.node.unix_ms());
        let of_servers = self.servers.add_reports(&mut servers).into_iter();
        let mut warnings = Vec::from_iter(of_servers.map(|(host, text)| Warning {
            host,
            kind: None,
            subject: String::new(),
            text,
        }));
        notices.extend(warnings.iter().map(|warning| warning.text.clone()));
        warnings.extend(view.warnings());
        warnings.extend(
            self.early_migration_warning(&warnings)
                .filter(|_| is_active),
        );
        let unconfirmed = unconfirmed(&self.node, state);
        notices.extend(unconfirmed.map(|it| unconfirmed_notice(it, is_alone)));
        let find_owner = |address| match state.leases().owner(address) {
            Owner::Leader => {
                let has_it = is_active && !self.node.floating.borrow().absent.contains(&address);
                has_it.then(|| self.node.local.name.clone())
            }
            Owner::Nobody | Owner::Node(_) | Owner::All { .. } => {
                state.owner_of(address).map(|lease| lease.name.clone())
            }
        };
        let mut status = v1::GetStatusResponse {
            assessment: None,
            agent: None,
            history: None,
            pending_confirmation: unconfirmed,
            revision: state.events().last(),
            limits: self.limits.borrow().clone(),
            answered_by: self.node.local.name.clone(),
            active: is_active.then(|| self.node.local.name.clone()),
            epoch: state
                .leader_epoch()
                .map_or(0, |leader_epoch| leader_epoch.epoch.0),
            lease_left_ms: convert::millis(view.lease_left),
            config_version: state.config_number().0,
            applied_index: view.applied,
            atms,
            virtual_hosts: convert::virtual_hosts(state, &loads, find_owner),
            servers,
            connections,
            idle_connections,
            connections_max: state.records_max() as u64,
            unreplicated_connections: total.unreplicated,
            unrecorded_connections: match is_active || self.node.is_forwarding() {
                true => unrecorded,
                false => 0,
            },
            notices,
            last_failover: is_active.then(|| self.timeline(state)),
            conflicts: conflicts.into_iter().map(convert::conflict).collect(),
            format_level: state.level().0.into(),
            blocked: clients::blocked(state, self.node.unix_ms()),
            parts: super::parts::summaries(state),
            membership_change: view.membership_change(),
            membership_blocked: view.is_membership_blocked(),
            tie_breaker: self.node.tie_breaker().map(|own| v1::TieBreakerStatus {
                address: own.address.map(|it| it.to_string()).unwrap_or_default(),
                promise: WEAKER_PROMISE.to_owned(),
            }),
            alone: is_alone,
            heard_active: view.heard_active.clone().unwrap_or_default(),
            shares: self.forwarders.shares_with_rates(&usage),
            addresses: Vec::new(),
            forwarders_unchanged_ms: 0,
        };
        usage::add_traffic(&mut status, state, &total.traffic);
        usage::add_auto_modes(&mut status, state, &total.hashing);
        addresses::describe(&mut status, state, &self.waits);
        self.evidence
            .describe(&mut status, state, self.node.clock.now());
        status.assessment = Some(assess(&status, &warnings));
        let parts = status.parts.iter().map(|it| assess_part(&status, &it.name));
        for (part, assessment) in Vec::from_iter(parts).into_iter().enumerate() {
            status.parts[part].assessment = assessment;
        }
        add_states(&mut status);
        (status, view.state, loads)
    }

    fn fenced_notice(&self, view: &ClusterView<'_>) -> Option<String> {
        let (name, latest) = (&self.node.local.name, view.state.leader_epoch()?);
        let was_active =
            latest.name == *name && has_served(&self.takeover.lock().timeline, latest.epoch);
        let is_fenced = view.leads && !view.is_active() && view.heard_active.is_none();
        let effect = "it has stopped serving, and another ATM may be active";
        (was_active && is_fenced)
            .then(|| format!("{name} was active and has lost its majority: {effect}"))
    }

    /// Returns a warning if this ATM is in migration mode and none of `warnings` says so. A new
    /// active ATM publishes its own only after it has probed the addresses.
    fn early_migration_warning(&self, warnings: &[Warning]) -> Option<Warning> {
        let name = &self.node.local.name;
        let is_reported = warnings.iter().any(Warning::is_of_migration);
        (self.dataplane.is_migrating() && !is_reported).then(|| Warning {
            host: name.clone(),
            kind: Some(Kind::Migration),
            subject: String::new(),
            text: format!(
                "the cluster is in migration mode until {name} finds the addresses unused"
            ),
        })
    }

    fn timeline(&self, state: &State) -> v1::FailoverTimeline {
        let takeover = *self.takeover.lock();
        let (timeline, first) = (takeover.timeline, takeover.first_frames(&self.node));
        let nanos = |at: Option<model::Instant>| at.map_or(0, model::Instant::as_nanos);
        let has_nothing_to_announce = state.leases().owning_leader().is_none()
            || state
                .current()
                .is_none_or(|it| it.config.virtual_hosts.is_empty());
        let announced = match has_nothing_to_announce {
            true => Some(timeline.claimed),
            false => first.arp.into_iter().chain(first.routes).min(),
        };
        let (now, since_1970) = self.read_clocks();
        v1::FailoverTimeline {
            epoch: timeline.epoch.0,
            kind: takeover.kind.into(),
            elected_at_ns: timeline.leader.as_nanos(),
            committed_at_ns: timeline.begun.as_nanos(),
            table_at_ns: timeline.table.as_nanos(),
            wait_until_ns: timeline.wait_until.as_nanos(),
            claimed_at_ns: timeline.claimed.as_nanos(),
            first_arp_at_ns: nanos(first.arp),
            announced_at_ns: nanos(announced),
            first_forward_at_ns: nanos(first.forwarded),
            now_ns: now.as_nanos(),
            now_unix_ns: u64::try_from(since_1970.as_nanos()).unwrap_or(u64::MAX),
            last_contact_at_ns: timeline.last_heard.as_nanos(),
        }
    }

    /// Reads the monotonic and wall clocks together. The thread may be preempted between the reads,
    /// so this uses the faster of two attempts.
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

/// Returns false while a newly elected leader is still waiting for its first lease in `epoch`.
fn has_served(timeline: &Timeline, epoch: model::ids::Epoch) -> bool {
    timeline.epoch == epoch && timeline.claimed > model::Instant::BOOT
}

fn unconfirmed_notice(pending: v1::PendingConfirmation, is_alone: bool) -> String {
    let (version, reverts_to) = (pending.version, pending.reverts_to);
    let left = pending.left_ms.div_ceil(1000);
    match is_alone {
        true => format!(
            "version {version} can be neither confirmed nor reverted while this ATM serves alone; \
             it reverts to {reverts_to} when the group is back, in {left} s at the earliest"
        ),
        false => format!(
            "version {version} reverts to {reverts_to} in {left} s, unless you run \
             `atmctl config confirm`"
        ),
    }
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
