//! Configures the kernel's network stack for the VIPs.
//!
//! The guard stops the kernel from answering for the VIPs, and lets the host's firewall judge their
//! new connections (ADR-0054). Multicast memberships let the interfaces receive neighbour
//! solicitations for them. Hairpin routes send this host's own traffic for a VIP to the engine
//! while this ATM is active.

mod closed_ports;
mod tables;

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use dataplane::network::{HairpinRoutes, source_towards};
use dataplane::{
    FirewallSpec, Guard, GuardError, Handle, Rehearsal, ServicePort, SolicitedNodes, SystemClock,
};
use futures_util::future::BoxFuture;
use model::server::ServicePorts;
use parking_lot::Mutex;
use rtnetlink::MulticastGroup;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use self::tables::Tables;
pub(super) use self::tables::is_guard_table;
use super::HostFirewall;
use super::changes::{Changes, Schedule};
use super::filter;
use super::hairpin_routes::KeptHairpinRoutes;
use super::host_filter::{FilterReader, HostFilter};
use super::workers::may_block;
use crate::settings::FirewallMode;
use crate::timing::next_poll;

/// The interval between two passes. Neither iptables-legacy nor tcx reports its changes.
const INTERVAL: Duration = Duration::from_secs(2);

/// The netlink groups whose changes can remove a part of the guard.
const GROUPS: [MulticastGroup; 3] = [
    MulticastGroup::Tc,
    MulticastGroup::Ipv4Rule,
    MulticastGroup::Ipv6Rule,
];

/// The delay after such a change, which lets a script that deletes a qdisc add its own.
const SETTLE: Duration = Duration::from_millis(500);

/// The pause after a pass, as a multiple of its duration. fail2ban may change rules all the time.
const PAUSE_FACTOR: u32 = 4;

/// The effect of the host's own firewall on the balanced ports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FirewallReport {
    /// The reason why that firewall does not see new connections, although it should.
    pub bypassed: Option<String>,
    /// The ports at which it admits no client.
    pub closed: BTreeSet<ServicePort>,
    /// True if the ports cannot be tried, because nft does not write the screen's table.
    pub lacks_table: bool,
    /// The VIPs whose ports have not been tried since the firewall began to judge them.
    pub untried: BTreeSet<IpAddr>,
}

/// The guard, our nftables tables, the multicast memberships and the hairpin routes.
pub(super) struct KernelFirewall {
    pass: Arc<Mutex<Pass>>,
    outcome: watch::Receiver<Outcome>,
    report: watch::Sender<FirewallReport>,
    filter_changes: Option<Arc<Changes>>,
    schedule: Schedule,
    tables: Tables,
    rehearsal: Option<Rehearsal>,
    groups: Vec<Mutex<Groups>>,
    hairpin_routes: KeptHairpinRoutes,
}

/// The state of the passes, each of which adapts the guard to the spec and to the host's filter.
struct Pass {
    guard: Guard,
    mode: FirewallMode,
    reader: FilterReader,
    filter_changes: Option<Arc<Changes>>,
    /// `None` until the first call of `put`. Until then, an earlier process's guard stays.
    spec: Option<Arc<FirewallSpec>>,
    outcome: watch::Sender<Outcome>,
    report: watch::Sender<FirewallReport>,
}

/// The result of the latest pass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Outcome {
    spec: Option<Arc<FirewallSpec>>,
    filter: HostFilter,
    /// The number of passes that found a change of nftables.
    changes: u64,
    /// True if nftables must hide the traffic, because BPF does not.
    needs_guard_table: bool,
    screens: bool,
}

impl Pass {
    fn run(&mut self) {
        // Take the notifications in any case, or they would stay due.
        let has_changed = self.filter_changes.as_ref().and_then(|it| it.take()) != Some(0);
        let Some(spec) = &self.spec else { return };
        let filter = self.reader.read(has_changed);
        let should_screen =
            filter.has_firewall && self.mode == FirewallMode::Apply && !spec.services.is_empty();
        let error = self.guard.put(spec, should_screen).err();
        let before = self.outcome.borrow().clone();
        let outcome = Outcome {
            spec: Some(Arc::clone(spec)),
            filter,
            changes: before.changes + u64::from(has_changed),
            needs_guard_table: matches!(error, Some(GuardError::NotHidden(_))),
            screens: should_screen && error.is_none(),
        };
        if let Some(error) = error
            .as_ref()
            .filter(|_| outcome.needs_guard_table && !before.needs_guard_table)
        {
            info!(%error, "nftables hides the VIPs: `nft flush ruleset` may reset connections");
        }
        self.report.send_if_modified(|report| {
            let old = report.clone();
            report.bypassed = error.filter(|_| should_screen).map(|it| it.to_string());
            if outcome.screens != before.screens {
                report.closed.clear();
                report.lacks_table = false;
                report.untried = spec
                    .services
                    .keys()
                    .copied()
                    .filter(|_| outcome.screens)
                    .collect();
            }
            *report != old
        });
        if outcome != before {
            self.outcome.send_replace(outcome);
        }
    }
}

/// The multicast memberships of one interface.
struct Groups {
    interface: String,
    joined: SolicitedNodes,
    /// The last error from joining the groups, kept so that it is logged only once.
    failure: Option<String>,
}

impl Groups {
    fn join(&mut self, vips: &[IpAddr]) {
        let failure = self.joined.follow(vips).err();
        let failure = failure.map(|error| match error.source() {
            Some(source) => format!("{error}: {source}"),
            None => error.to_string(),
        });
        if let Some(error) = failure.as_ref().filter(|_| failure != self.failure) {
            warn!(
                error,
                interface = self.interface,
                "neighbour solicitations for IPv6 VIPs may not arrive"
            );
        }
        self.failure = failure;
    }
}

impl KernelFirewall {
    /// Creates the firewall without installing any rules.
    pub(super) fn new(interfaces: &[String], engine: &Handle, mode: FirewallMode) -> Self {
        let groups = interfaces.iter().map(|interface| Groups {
            interface: interface.clone(),
            joined: SolicitedNodes::new(interface),
            failure: None,
        });
        let (guard, filter_changes) = (
            Guard::new(interfaces, engine),
            filter::changes().map(Arc::new),
        );
        let (report, (sender, outcome)) =
            (watch::Sender::default(), watch::channel(Outcome::default()));
        Self {
            rehearsal: guard.rehearsal(),
            pass: Arc::new(Mutex::new(Pass {
                guard,
                mode,
                reader: FilterReader::default(),
                filter_changes: filter_changes.clone(),
                spec: None,
                outcome: sender,
                report: report.clone(),
            })),
            tables: Tables::new(interfaces, outcome.clone()),
            outcome,
            report,
            filter_changes,
            schedule: Schedule::default(),
            groups: groups.map(Mutex::new).collect(),
            hairpin_routes: KeptHairpinRoutes::new(HairpinRoutes::Engine, interfaces),
        }
    }

    /// Runs a pass, with a new spec if there is one. It finishes even if the caller is cancelled.
    async fn run_pass(&self, spec: Option<FirewallSpec>) {
        let pass = Arc::clone(&self.pass);
        let run = move || {
            let mut pass = pass.lock();
            pass.spec = spec.map(Arc::new).or(pass.spec.take());
            pass.run();
        };
        let _shutting_down = spawn_blocking(run).await;
    }

    /// Runs a pass after each change of nftables, of tc filters or of routing rules. Never returns.
    async fn keep_guard(&self) {
        let _polled_anyway = self.schedule.subscribe(&GROUPS);
        loop {
            let begun = Instant::now();
            self.schedule.take();
            self.run_pass(None).await;
            self.schedule.finish(begun, SETTLE, None);
            let rest = sleep(begun.elapsed() * PAUSE_FACTOR);
            let filter_changed = async {
                match &self.filter_changes {
                    Some(changes) => changes.wait().await,
                    None => pending().await,
                }
                rest.await;
            };
            tokio::select! {
                () = filter_changed => {}
                () = self.schedule.wait() => {}
                () = next_poll(&SystemClock, INTERVAL) => {}
            }
        }
    }
}

impl HostFirewall for KernelFirewall {
    fn put(&self, mut spec: FirewallSpec) -> BoxFuture<'_, ()> {
        Box::pin(may_block(async move {
            // Find the source address of health checks to each NAT server. Replies to this host's
            // other addresses belong to connections that go through the engine.
            for server in &mut spec.nat_servers {
                server.checked_from = source_towards(server.address).ok();
            }
            self.groups.iter().for_each(|it| it.lock().join(&spec.vips));
            self.run_pass(Some(spec)).await;
            // With BPF, no client waits for nft.
            if self.outcome.borrow().needs_guard_table {
                self.tables.update().await;
            }
        }))
    }

    fn put_routes(
        &self,
        vips: Vec<IpAddr>,
        mixed: BTreeMap<IpAddr, ServicePorts>,
    ) -> BoxFuture<'_, ()> {
        Box::pin(self.hairpin_routes.put_with(vips, mixed))
    }

    fn report(&self) -> watch::Receiver<FirewallReport> {
        self.report.subscribe()
    }

    fn keep(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let rehearse = async {
                match &self.rehearsal {
                    Some(rehearsal) => {
                        closed_ports::run(
                            rehearsal,
                            self.outcome.clone(),
                            &self.tables,
                            &self.report,
                        )
                        .await
                    }
                    None => pending().await,
                }
            };
            tokio::select! {
                () = self.keep_guard() => {}
                () = self.tables.keep() => {}
                () = self.hairpin_routes.keep() => {}
                () = rehearse => {}
            }
        })
    }

    fn remove(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.hairpin_routes.put(Vec::new()).await;
            self.run_pass(Some(FirewallSpec::default())).await;
            self.tables.update().await;
        })
    }
}
