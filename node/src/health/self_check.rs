//! Detects that this ATM cannot serve clients, and switches over to one that can. With `Preempt`,
//! it also switches over to an ATM that comes earlier in `AtmPool`.
//!
//! The lease only proves that the other ATMs can reach the active one. Its link to the clients and
//! servers may still be down.

use std::sync::Arc;
use std::time::Duration;

use model::planted::{self, Bug};
use model::preemption::{self, Preemption};
use tokio::sync::{mpsc, oneshot};
use tokio::time::MissedTickBehavior;
use tracing::{info, warn};

use super::HealthView;
use super::silence::SilenceCheck;
use crate::cluster::Node;
use crate::cluster::readiness::Need;
use crate::cluster::survey::{DISK_HANGS, WRITE_MAX};
use crate::forwarding::dataplane::Dataplane;
use crate::vip::failover::{SwitchoverError, SwitchoverRequest};

/// The interval between self-checks, short enough to detect a lost link about as quickly as a dead
/// ATM.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The pause after a switchover attempt. It also limits flapping between two ATMs with bad links.
const PAUSE: Duration = Duration::from_secs(5);

/// The number of consecutive self-checks that tolerate a missing address, because network managers
/// sometimes remove addresses briefly.
const CHECKS_WITHOUT_ADDRESS: u32 = 6;

struct SelfCheck {
    node: Arc<Node>,
    dataplane: Arc<Dataplane>,
    health: HealthView,
    switchovers: mpsc::Sender<SwitchoverRequest>,
}

/// Checks this ATM until shutdown, and requests a switchover if it is active but not ready.
pub(crate) async fn run(
    node: Arc<Node>,
    dataplane: Arc<Dataplane>,
    health: HealthView,
    switchovers: mpsc::Sender<SwitchoverRequest>,
) {
    let check = SelfCheck {
        node,
        dataplane,
        health,
        switchovers,
    };
    check.run().await;
}

impl SelfCheck {
    async fn run(self) {
        let mut tick = tokio::time::interval(CHECK_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let checking = async {
            let mut without_address = 0;
            let mut silence = SilenceCheck::default();
            let mut tracked = self.node.local.readiness.watch_tracked();
            loop {
                tokio::select! {
                    _ = tick.tick() => {
                        self.update_readiness(&mut without_address, &mut silence).await;
                    }
                    Ok(()) = tracked.changed() => {}
                }
                if let Some((_, why)) = self.node.local.readiness.failure()
                    && !planted::is(Bug::FaultKeepsRole)
                    && self.node.is_active()
                    && let Some(to) = self.fit_successors().await.into_iter().next()
                    // The fault may have ended while the others were asked.
                    && self.node.local.readiness.failure().is_some()
                {
                    self.switchover(to, &why).await;
                    tokio::time::sleep(PAUSE).await;
                }
                if planted::is(Bug::SwitchoverForPeerFault)
                    && self.node.is_active()
                    && let fit = self.fit_successors().await
                    && fit.len() < self.node.peers.now().len()
                    && let Some(to) = fit.into_iter().next()
                {
                    self.switchover(to, "another ATM is unfit").await;
                    tokio::time::sleep(PAUSE).await;
                }
            }
        };
        tokio::select! {
            () = self.node.stop.cancelled() => {}
            () = checking => {}
            () = self.preempt() => {}
        }
    }

    /// Follows the rules of `Preempt` while this ATM is active. Never returns.
    async fn preempt(&self) {
        let mut rules = Preemption::default();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let (order, delay) = self.node.preemption().unwrap_or_default();
            let preferred = preemption::preferred(&order, &self.node.local.name);
            if preferred.is_empty() || !self.node.is_active() || self.node.is_alone() {
                rules.restart_delays();
                continue;
            }
            let fit = self.fit_successors().await;
            let Some(to) = rules.observe(preferred, &fit, delay, self.node.clock.now()) else {
                continue;
            };
            let why = "it preempts, as it comes earlier in AtmPool";
            if self.switchover(to.clone(), why).await {
                rules.record_switchover(to, self.node.clock.now());
            } else {
                // The rules cannot see a switchover that fails after it has interrupted traffic.
                tokio::time::sleep(PAUSE).await;
                rules.restart_delays();
            }
        }
    }

    async fn fit_successors(&self) -> Vec<String> {
        let (local, suspected) = (&self.node.local, self.health.suspected());
        local.fit_successors(&self.node.peers, &suspected).await
    }

    async fn update_readiness(&self, without_address: &mut u32, silence: &mut SilenceCheck) {
        let readiness = &self.node.local.readiness;
        let without = self.dataplane.without_link().await;
        let link = (!without.is_empty()).then(|| format!("{} has no carrier", without.join(", ")));
        let (deaf, unheard) = silence.run(&self.node, &self.dataplane).await;
        readiness.notice("neighbours", unheard);
        let lost = self.dataplane.lost_address().await;
        *without_address = lost.map_or(0, |_| without_address.saturating_add(1));
        let lost = lost.filter(|_| *without_address > CHECKS_WITHOUT_ADDRESS);
        let lost = lost.map(|lost| format!("it has lost {lost}: restore that, or restart atmd"));
        readiness.set_fault(Need::Link, link.or(lost).or(deaf));
        let port = (!self.dataplane.engine().stats().has_port())
            .then(|| "its interface is missing or down".to_owned());
        readiness.set_fault(Need::Port, port);
        let ipv4 = self.dataplane.without_ipv4().await.map(|(name, by)| {
            format!("{by} needs IPv4 on {name}: give it an IPv4 address, and restart atmd")
        });
        readiness.set_fault(Need::Ipv4, ipv4);
        let hangs = self.node.store.busy_for() > WRITE_MAX;
        readiness.set_fault(Need::Disk, hangs.then(|| DISK_HANGS.to_owned()));
        let firewall = self.dataplane.firewall();
        readiness.set_fault(Need::Firewall, firewall.fault());
        let late = firewall.is_late().then(|| {
            let name = &self.node.local.name;
            format!("the firewall or the routes of {name} are out of date: see whether nft hangs")
        });
        readiness.notice("firewall", late.into_iter().collect());
        let slow = self.dataplane.engine().offload_lack().into_iter();
        let slow = slow.map(|why| format!("{} {why}", self.node.local.name));
        readiness.advise("offload", slow.collect());
        let lost = self.dataplane.engine().lost_filters().into_iter();
        let lost = lost.map(|why| format!("{} {why}", self.node.local.name));
        readiness.notice("tc-filters", lost.collect());
        let on_link = self.dataplane.routed_on_link().await.map(|vip| {
            format!(
                "{vip} has announce=bgp, but is on a network of the ATMs, whose hosts ask for it \
                 by ARP and get no reply: use announce=arp, or an address outside that network"
            )
        });
        readiness.advise("bgp-on-link", on_link.into_iter().collect());
        let off_link = crate::forwarding::off_link::notice(&self.node, &self.dataplane).await;
        readiness.notice("arp-off-link", off_link.into_iter().collect());
    }

    /// Returns true if another ATM has taken over.
    async fn switchover(&self, to: String, why: &str) -> bool {
        info!(to, why, "switching over to an ATM that can serve clients");
        let (respond_to, outcome) = oneshot::channel();
        let request = SwitchoverRequest {
            to: Some(to),
            why: why.to_owned(),
            respond_to,
        };
        if self.switchovers.send(request).await.is_err() {
            return false;
        }
        match outcome.await {
            Ok(Ok(_)) => return true,
            Ok(Err(SwitchoverError::NotActive)) | Err(_) => {}
            Ok(Err(error)) => warn!(%error, "switchover failed"),
        }
        false
    }
}
