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
use crate::vip::failover::{Switchover, SwitchoverError};

/// How often this ATM looks at itself: a link that is gone is noticed as soon as an ATM that is.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Before the next try to hand over, and before two ATMs with a loose cable each can pass the VIPs
/// back.
const PAUSE: Duration = Duration::from_secs(5);

/// Looks for which an address may be missing: a network manager takes it away for a moment.
const LOOKS_WITHOUT_ADDRESS: u32 = 6;

/// A write that takes longer hangs. The others commit without this ATM, until they need it.
const WRITE_MAX: Duration = Duration::from_secs(3);

/// Watches whether this ATM can serve clients.
struct SelfCheck {
    node: Arc<Node>,
    packets: Arc<Dataplane>,
    health: HealthView,
    switchovers: mpsc::Sender<Switchover>,
}

/// Checks this ATM until shutdown, and requests a switchover if it is active but unfit.
pub(crate) async fn run(
    node: Arc<Node>,
    packets: Arc<Dataplane>,
    health: HealthView,
    switchovers: mpsc::Sender<Switchover>,
) {
    let check = SelfCheck {
        node,
        packets,
        health,
        switchovers,
    };
    check.run().await;
}

impl SelfCheck {
    async fn run(self) {
        let mut tick = tokio::time::interval(LOOK_EVERY);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let looking = async {
            let mut without_address = 0;
            loop {
                tick.tick().await;
                self.look(&mut without_address).await;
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
            () = looking => {}
        }
    }

    async fn look(&self, without_address: &mut u32) {
        let readiness = &self.node.local.readiness;
        let without = self.packets.without_link().await;
        let link = (!without.is_empty()).then(|| format!("{} has no carrier", without.join(", ")));
        let deaf = self.packets.deaf_interface();
        let deaf = deaf.map(|name| format!("{name} receives nothing, not even from other ATMs"));
        let lost = self.packets.lost_address().await;
        *without_address = lost.map_or(0, |_| without_address.saturating_add(1));
        let lost = lost.filter(|_| *without_address > LOOKS_WITHOUT_ADDRESS);
        let lost = lost.map(|lost| format!("it has lost {lost}: restore that, or restart atmd"));
        readiness.lacks(Need::Link, link.or(lost).or(deaf));
        let port = (!self.packets.engine().stats().has_port())
            .then(|| "its interface is away, or set down".to_owned());
        readiness.lacks(Need::Port, port);
        let hangs = self.node.store.busy_for() > WRITE_MAX;
        readiness.lacks(
            Need::Disk,
            hangs.then(|| "the disk of its data_dir hangs".to_owned()),
        );
        let slow = self.packets.engine().offload_lack().into_iter();
        let slow = slow.map(|why| format!("{} {why}", self.node.local.name));
        readiness.notice("offload", slow.collect());
    }

    async fn switchover(&self, to: String, why: &str) {
        info!(to, why, "handing over to an ATM that can serve clients");
        let (answer, outcome) = oneshot::channel();
        let request = Switchover {
            to: Some(to),
            why: why.to_owned(),
            answer,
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
