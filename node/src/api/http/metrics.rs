//! Exports Prometheus metrics.
//!
//! Each scrape is built from scratch from the status and the counters, so a removed server leaves
//! no stale series behind.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use dataplane_core::Verdict;
use openraft::async_runtime::WatchReceiver;
use proto::admin::v1;
use proto::admin::v1::failover_timeline::Kind;

use super::Web;
use super::scrape::{Labels, Scrape};
use crate::api::{Api, counters};
use crate::host::{own_usage, workers};

/// One line per metric, with its name and help text.
const HELP: &str = include_str!("metrics.txt");

impl Web {
    pub(super) async fn metrics(&self) -> Result<String, String> {
        let mut scrape = Scrape::default();
        scrape.add(
            "atm_build_info",
            &[("version", env!("CARGO_PKG_VERSION"))],
            true,
        );
        scrape.add(
            "atm_active",
            &[],
            self.admin
                .api()
                .is_ok_and(|api| api.node.has_leader_lease()),
        );
        if let Some(keys) = self.access.keyring.now() {
            let left = keys.own.not_after.duration_since(SystemTime::now());
            scrape.add_time(
                "atm_certificate_remaining_seconds",
                &[],
                left.unwrap_or_default(),
            );
        }
        for (name, value) in own_usage::metrics() {
            scrape.push(name, &[], value);
        }
        let mut own = None;
        if let Ok(api) = self.admin.api() {
            let counters = counters::of_this_atm(api, &Default::default()).await;
            let counters = counters.map_err(|status| status.message().to_owned())?;
            scrape.counters(&counters);
            for (address, traffic) in &counters.floating {
                let names = ["atm_address_packets_total", "atm_address_bytes_total"];
                scrape.add_traffic(names, &[("address", address)], traffic);
            }
            let status = api.status().await;
            scrape.process(api);
            scrape.cluster(&status);
            scrape.servers(api, &status);
            scrape.addresses(api, &status);
            if status.active.is_some() || api.node.is_forwarding() {
                scrape.connections(&status, &counters.by_path);
            }
            if let Some(timeline) = status.last_failover.filter(|it| it.kind() != Kind::Start) {
                scrape.failover(&timeline);
            }
            own = status.active.is_some().then_some(status);
        }
        // A backup cannot assess the cluster, so it exports the leader's assessment.
        let status = match own {
            Some(status) => status,
            None => self.cluster_status().await,
        };
        scrape.states(&status);
        let assessment = status.assessment.unwrap_or_default();
        scrape.add("atm_ready", &[], self.is_ready(&assessment));
        scrape.assessment(&assessment);
        if !self.settings.metrics_by_server {
            scrape.omit_servers(&mut self.sums.lock());
        }
        scrape.encode(HELP).map_err(|error| error.to_string())
    }
}

impl Scrape {
    fn assessment(&mut self, assessment: &v1::Assessment) {
        self.add("atm_status", &[], assessment.level().code());
        for problem in &assessment.problems {
            let labels: Labels<'_> = &[
                ("level", &problem.level().word().to_lowercase()),
                ("kind", &problem.kind().name()),
                ("host", &problem.host),
                ("subject", &problem.subject),
            ];
            self.add("atm_problem", labels, true);
        }
    }

    fn states(&mut self, status: &v1::GetStatusResponse) {
        let mut add = |name, labels: Labels<'_>, health: &Option<v1::Health>| {
            let word = health.as_ref().map(v1::Health::word).unwrap_or_default();
            self.add(name, &[labels, &[("state", &word)]].concat(), true);
        };
        for it in &status.atms {
            add("atm_member_state", &[("atm", &it.name)], &it.health);
        }
        for it in &status.addresses {
            add("atm_address_state", &[("address", &it.address)], &it.health);
        }
        for it in status.virtual_hosts.iter().flat_map(|it| &it.services) {
            let labels: Labels<'_> = &[("service", &it.name), ("vip", &it.vip)];
            add("atm_service_state", labels, &it.health);
        }
        // A configured server stands for a removed one of the same name.
        let mut servers = Vec::from_iter(&status.servers);
        servers.sort_by_key(|it| (&it.name, it.removed));
        servers.dedup_by_key(|it| it.name.clone());
        for it in servers {
            add("atm_server_state", &[("server", &it.name)], &it.health);
        }
    }

    fn process(&mut self, api: &Api) {
        self.add("atm_self_check_ok", &[], api.node.fault().is_none());
        let monitor = &api.node.local.monitor;
        let conditions = monitor.conditions();
        let raised = Vec::from_iter(conditions.raised());
        for same in raised.chunk_by(|a, b| a.kind == b.kind) {
            let (kind, now) = (same[0].kind, monitor.now());
            let labels: Labels<'_> = &[("effect", kind.effect().name()), ("kind", kind.name())];
            let age = same.iter().map(|it| now.saturating_since(it.since)).max();
            self.add_time("atm_condition_seconds", labels, age.unwrap_or_default());
        }
        let engine = &api.node.engine.stats().longest_pause;
        for (thread, pause) in [("raft", &workers::LONGEST_PAUSE), ("engine", engine)] {
            let pause = pause.get(api.node.clock.now());
            self.add_time("atm_thread_pause_max_seconds", &[("thread", thread)], pause);
        }
        self.add_time("atm_lease_remaining_seconds", &[], api.node.lease.left());
        let lapses = api.node.lease.read(|leases| leases.lapses());
        self.add("atm_node_lease_lapses_total", &[], lapses);
        self.add_time(
            "atm_leader_silence_max_seconds",
            &[],
            api.node.lease.longest_silence(),
        );
        if let Some(tie_breaker) = api.node.tie_breaker() {
            self.add("atm_tie_breaker_up", &[], tie_breaker.answers);
        }
        if let Some(session) = api.node.local.bgp() {
            self.add("atm_bgp_session_up", &[], session.is_usable());
            self.add("atm_bgp_routes", &[], session.routes.len() as u64);
        }
        let calls = &api.notified;
        for (result, count) in [
            ("ok", &calls.ok),
            ("failed", &calls.failed),
            ("dropped", &calls.dropped),
        ] {
            self.add(
                "atm_notifications_total",
                &[("result", result)],
                count.load(Ordering::Relaxed),
            );
        }
        let log = &api.connection_log;
        for (result, count) in [("written", &log.written), ("dropped", &log.dropped)] {
            let (labels, count) = ([("result", result)], count.load(Ordering::Relaxed));
            self.add("atm_connection_log_lines_total", &labels, count);
        }
        let raft = api.node.raft.metrics().borrow_watched().clone();
        self.add("atm_raft_term", &[], raft.current_term);
        self.add("atm_raft_is_leader", &[], raft.state.is_leader());
        self.add("atm_raft_last_index", &[], raft.last_log_index.unwrap_or(0));
        self.add(
            "atm_raft_voters",
            &[],
            raft.membership_config.voter_ids().count() as u64,
        );
    }

    fn cluster(&mut self, status: &v1::GetStatusResponse) {
        for (name, value) in [
            ("atm_alone", status.alone.into()),
            ("atm_epoch", status.epoch),
            ("atm_config_version", status.config_version),
            (
                "atm_config_unconfirmed",
                status.pending_confirmation.is_some().into(),
            ),
            ("atm_raft_applied_index", status.applied_index),
            ("atm_unrecorded_connections", status.unrecorded_connections),
            ("atm_vip_conflicts", status.conflicts.len() as u64),
            ("atm_notices", status.notices.len() as u64),
        ] {
            self.add(name, &[], value);
        }
        // An ATM that is waiting to join has no node ID yet.
        for atm in status.atms.iter().filter(|atm| atm.node != 0) {
            self.add("atm_member_reachable", &[("atm", &atm.name)], atm.reachable);
            self.add("atm_member_lag_entries", &[("atm", &atm.name)], atm.lag);
            for check in atm.tracked.iter().filter(|it| it.state != "unchecked") {
                let labels: Labels<'_> = &[("atm", &atm.name), ("check", &check.name)];
                self.add("atm_tracked_check_up", labels, !check.is_down());
            }
        }
        for part in &status.parts {
            if let Some(assessment) = &part.assessment {
                let labels: Labels<'_> = &[("part", &part.name)];
                self.add("atm_part_status", labels, assessment.level().code());
            }
        }
        for limit in &status.limits {
            let labels: Labels<'_> = &[("limit", &limit.name), ("setting", &limit.setting)];
            self.add("atm_limit_used", labels, limit.used);
            self.add("atm_limit_capacity", labels, limit.capacity);
        }
    }

    fn servers(&mut self, api: &Api, status: &v1::GetStatusResponse) {
        for host in &status.virtual_hosts {
            for service in &host.services {
                let labels: Labels<'_> = &[
                    ("virtual_host", &host.name),
                    ("vip", &service.vip),
                    ("service", &service.name),
                ];
                self.add("atm_service_servers_up", labels, service.servers_up);
                self.add(
                    "atm_service_servers_accepting",
                    labels,
                    service.servers_accepting,
                );
                // `rate` would miss the first refusals of a series that began with them.
                let reason = ("reason", "no-server");
                self.add(
                    "atm_service_refusals_total",
                    &[labels[2], labels[1], reason],
                    0_u64,
                );
                if let Some(hashing) = &service.homes {
                    self.add("atm_service_homes_moving", labels, hashing.moving);
                    self.add("atm_service_orphans", labels, hashing.orphans);
                }
            }
        }
        for server in &status.servers {
            if let Ok(address) = server.address.parse()
                && let Some(until) = api.servers.key_expiry(address)
            {
                let left = until.duration_since(SystemTime::now()).unwrap_or_default();
                let labels: Labels<'_> = &[("server", &server.name)];
                self.add_time("atm_server_certificate_remaining_seconds", labels, left);
            }
            for service in &server.services {
                let labels: Labels<'_> = &[("server", &server.name), ("service", &service.name)];
                self.add("atm_server_up", labels, service.healthy);
                self.add("atm_server_enabled", labels, service.mode == "enabled");
                self.push("atm_server_weight", labels, service.present_weight());
                if let Some(checks) = service.checks {
                    let time = Duration::from_micros(checks.last_us);
                    self.add_time("atm_server_check_seconds", labels, time);
                    self.add("atm_server_check_failures_total", labels, checks.failed);
                }
            }
        }
    }

    /// Exports only this ATM's own connections, so that a sum over all ATMs is right.
    fn connections(&mut self, status: &v1::GetStatusResponse, own: &[v1::PathCounters]) {
        let live: u64 = own.iter().map(|row| row.connections).sum();
        let idle: u64 = own.iter().map(|row| row.idle_connections).sum();
        self.add("atm_connections", &[("state", "live")], live);
        self.add("atm_connections", &[("state", "idle")], idle);
        let mut by_server = BTreeMap::<(&String, &String), u64>::new();
        for server in &status.servers {
            let services = server.services.iter();
            by_server.extend(services.map(|it| ((&server.name, &it.name), 0)));
        }
        for row in own {
            *by_server.entry((&row.server, &row.service)).or_default() += row.connections;
        }
        let mut by_service = BTreeMap::<&String, u64>::new();
        for ((_, service), connections) in &by_server {
            *by_service.entry(service).or_default() += connections;
        }
        for (service, connections) in by_service {
            self.add(
                "atm_service_connections",
                &[("service", service)],
                connections,
            );
        }
        for ((server, service), connections) in by_server {
            let labels: Labels<'_> = &[("server", server), ("service", service)];
            self.add("atm_server_connections", labels, connections);
        }
    }

    fn addresses(&mut self, api: &Api, status: &v1::GetStatusResponse) {
        let left = api.node.forwarding_left();
        self.add_time("atm_node_lease_remaining_seconds", &[], left);
        for it in &status.addresses {
            let Ok(address) = it.address.parse() else {
                continue;
            };
            let labels: Labels<'_> = &[("address", &it.address)];
            self.add(
                "atm_address_served",
                labels,
                api.node.serving().status(address).has_role(),
            );
            let outages = api.evidence.outage_total(address);
            self.add_time("atm_address_outage_seconds_total", labels, outages);
        }
    }

    fn traffic(&mut self, row: &v1::PathCounters) {
        let (traffic, vip) = (row.traffic.unwrap_or_default(), without_port(&row.vip));
        let labels: Labels<'_> = &[
            ("service", &row.service),
            ("vip", &vip),
            ("server", &row.server),
        ];
        let names = ["atm_service_packets_total", "atm_service_bytes_total"];
        self.add_traffic(names, labels, &traffic);
        self.add("atm_service_opened_total", labels, traffic.opened);
        self.add("atm_service_retries_total", labels, traffic.retries);
        let time = Duration::from_micros(traffic.connect_us);
        self.add("atm_service_connects_total", labels, traffic.connects);
        self.add_time("atm_service_connect_seconds_total", labels, time);
        let resets = [
            ("client", traffic.client_resets),
            ("server", traffic.server_resets),
        ];
        for (by, count) in resets
            .into_iter()
            .take(if traffic.replies_bypass { 1 } else { 2 })
        {
            let labels = [labels, &[("by", by)]].concat();
            self.add("atm_service_resets_total", &labels, count);
        }
    }

    /// Adds the packets and the bytes in each direction, under these `names`.
    fn add_traffic(&mut self, names: [&'static str; 2], labels: Labels<'_>, traffic: &v1::Traffic) {
        let directions = [
            ("in", traffic.packets_in, traffic.bytes_in),
            ("out", traffic.packets_out, traffic.bytes_out),
        ];
        // Omit the `out` direction if replies bypass the ATM, because zero would suggest that the
        // server is not replying.
        let seen = if traffic.replies_bypass { 1 } else { 2 };
        for (direction, packets, bytes) in directions.into_iter().take(seen) {
            let labels = [labels, &[("direction", direction)]].concat();
            self.add(names[0], &labels, packets);
            self.add(names[1], &labels, bytes);
        }
    }

    fn failover(&mut self, timeline: &v1::FailoverTimeline) {
        let mut begin = timeline.last_contact_at_ns;
        for (phase, end) in [
            ("election", timeline.elected_at_ns),
            ("commit", timeline.committed_at_ns),
            ("table", timeline.table_at_ns),
            ("lease-wait", timeline.claimed_at_ns),
            ("announcement", timeline.announced_at_ns),
        ] {
            if (1..=end).contains(&begin) {
                self.add_time(
                    "atm_failover_phase_seconds",
                    &[("phase", phase)],
                    Duration::from_nanos(end - begin),
                );
            }
            begin = end;
        }
    }

    fn counters(&mut self, all: &v1::GetCountersResponse) {
        const GAUGES: [&str; 3] = [
            "leader-silence-max-us",
            "engine-connections",
            "engine-pending",
        ];
        for (name, value) in &all.counters {
            if Verdict::ALL.iter().any(|verdict| verdict.name() == name) {
                self.add("atm_frames_total", &[("verdict", name)], *value);
            } else if name == crate::api::usage::UNREPLICATED {
                self.add("atm_unreplicated_connections", &[], *value);
            } else if !GAUGES.contains(&name.as_str()) {
                self.add("atm_events_total", &[("event", name)], *value);
            }
        }
        for row in &all.by_path {
            self.traffic(row);
        }
        let refusals = Verdict::ALL.into_iter();
        let refusals = refusals.filter(|it| matches!(it, Verdict::Drop(why) if why.is_refusal()));
        let refusals = Vec::from_iter(refusals.map(Verdict::name));
        for row in &all.by_service {
            let vip = without_port(&row.vip);
            let labels: Labels<'_> = &[
                ("service", &row.service),
                ("vip", &vip),
                ("server", &row.server),
                ("verdict", &row.verdict),
            ];
            self.add("atm_service_frames_total", labels, row.value);
            if refusals.contains(&row.verdict.as_str()) {
                let labels = [labels[0], labels[1], ("reason", &row.verdict)];
                self.add("atm_service_refusals_total", &labels, row.value);
            }
        }
        for iface in &all.by_interface {
            for (kind, frames) in [
                ("received", iface.received),
                ("sent", iface.sent),
                ("missed", iface.missed),
            ] {
                self.add(
                    "atm_interface_frames_total",
                    &[("interface", &iface.interface), ("kind", kind)],
                    frames,
                );
            }
        }
    }
}

fn without_port(vip: &str) -> String {
    let vip = vip.parse::<std::net::SocketAddr>();
    vip.map_or_else(|_| String::new(), |vip| vip.ip().to_string())
}
