//! An ATM that cannot serve clients hands over to one that can.
//!
//! The lease proves that the other ATMs hear the active one. Its link towards clients and servers
//! may be gone all the same.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::MissedTickBehavior;
use tracing::{info, warn};

use super::HealthView;
use crate::cluster::Node;
use crate::cluster::readiness::Need;
use crate::forwarding::dataplane::Dataplane;
use crate::vip::failover::{SwitchoverError, SwitchoverRequest};

/// How often this ATM looks at itself: a link that is gone is noticed as soon as an ATM that is.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Before the next try to hand over, and before two ATMs with a loose cable each can pass the VIPs
/// back.
const PAUSE: Duration = Duration::from_secs(5);

/// Looks for which an address may be missing: a network manager takes it away for a moment.
const CHECKS_WITHOUT_ADDRESS: u32 = 6;

/// A write that takes longer hangs. The others commit without this ATM, until they need it.
const WRITE_MAX: Duration = Duration::from_secs(3);

/// Watches whether this ATM can serve clients.
struct SelfCheck {
    node: Arc<Node>,
    dataplane: Arc<Dataplane>,
    health: HealthView,
    switchovers: mpsc::Sender<SwitchoverRequest>,
}

/// Checks this ATM until shutdown, and requests a switchover if it is active but unfit.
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
            loop {
                tick.tick().await;
                self.update_readiness(&mut without_address).await;
                if let Some(why) = self.node.local.readiness.unfit()
                    && self.node.is_active()
                    && let suspected = self.health.suspected()
                    && let Some(to) = self
                        .node
                        .local
                        .fit_successor(&self.node.peers, &suspected)
                        .await
                {
                    self.switchover(to, &why).await;
                    tokio::time::sleep(PAUSE).await;
                }
            }
        };
        tokio::select! {
            () = self.node.stop.cancelled() => {}
            () = checking => {}
        }
    }

    async fn update_readiness(&self, without_address: &mut u32) {
        let readiness = &self.node.local.readiness;
        let without = self.dataplane.without_link().await;
        let link = (!without.is_empty()).then(|| format!("{} has no carrier", without.join(", ")));
        let deaf = self.dataplane.silent_interface();
        let deaf = deaf.map(|name| format!("{name} receives nothing, not even from other ATMs"));
        let lost = self.dataplane.lost_address().await;
        *without_address = lost.map_or(0, |_| without_address.saturating_add(1));
        let lost = lost.filter(|_| *without_address > CHECKS_WITHOUT_ADDRESS);
        let lost = lost.map(|lost| format!("it has lost {lost}: restore that, or restart atmd"));
        readiness.lacks(Need::Link, link.or(lost).or(deaf));
        let port = (!self.dataplane.engine().stats().has_port())
            .then(|| "its interface is away, or set down".to_owned());
        readiness.lacks(Need::Port, port);
        let hangs = self.node.store.busy_for() > WRITE_MAX;
        readiness.lacks(
            Need::Disk,
            hangs.then(|| "the disk of its data_dir hangs".to_owned()),
        );
        let slow = self.dataplane.engine().offload_lack().into_iter();
        let slow = slow.map(|why| format!("{} {why}", self.node.local.name));
        readiness.notice("offload", slow.collect());
    }

    async fn switchover(&self, to: String, why: &str) {
        info!(to, why, "handing over to an ATM that can serve clients");
        let (respond_to, outcome) = oneshot::channel();
        let request = SwitchoverRequest {
            to: Some(to),
            why: why.to_owned(),
            respond_to,
        };
        if self.switchovers.send(request).await.is_err() {
            return;
        }
        match outcome.await {
            Ok(Ok(_) | Err(SwitchoverError::NotActive)) | Err(_) => {}
            Ok(Err(error)) => warn!(%error, "not handed over"),
        }
    }
}
