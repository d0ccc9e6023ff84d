//! Detects that this ATM cannot serve clients. The controller then looks for a successor.
//!
//! The lease only proves that the other ATMs can reach the active one. Its link to the clients and
//! servers may still be down.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::MissedTickBehavior;

use super::silence::SilenceCheck;
use crate::cluster::Node;
use crate::cluster::readiness::Need;
use crate::cluster::survey::{DISK_HANGS, WRITE_MAX};
use crate::forwarding::dataplane::Dataplane;

/// The interval between self-checks, short enough to detect a lost link about as quickly as a dead
/// ATM.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The number of consecutive self-checks for which an address may be missing. Network managers
/// sometimes remove addresses briefly.
const CHECKS_WITHOUT_ADDRESS: u32 = 6;

/// Checks this ATM until the task is aborted.
pub(crate) async fn run(node: Arc<Node>, dataplane: Arc<Dataplane>) {
    let mut tick = tokio::time::interval(CHECK_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut without_address, mut silence) = (0, SilenceCheck::default());
    loop {
        tick.tick().await;
        update_readiness(&node, &dataplane, &mut without_address, &mut silence).await;
    }
}

async fn update_readiness(
    node: &Node,
    dataplane: &Dataplane,
    without_address: &mut u32,
    silence: &mut SilenceCheck,
) {
    let readiness = &node.local.readiness;
    let without = dataplane.without_link().await;
    let link = (!without.is_empty()).then(|| format!("{} has no carrier", without.join(", ")));
    let (deaf, unheard) = silence.run(node, dataplane).await;
    readiness.notice("neighbours", unheard);
    let lost = dataplane.lost_address().await;
    *without_address = lost.map_or(0, |_| without_address.saturating_add(1));
    let lost = lost.filter(|_| *without_address > CHECKS_WITHOUT_ADDRESS);
    let lost = lost.map(|lost| format!("it has lost {lost}: restore that, or restart atmd"));
    readiness.set_fault(Need::Link, link.or(lost).or(deaf));
    let port = (!dataplane.engine().stats().has_port())
        .then(|| "its interface is missing or down".to_owned());
    readiness.set_fault(Need::Port, port);
    let ipv4 = dataplane.without_ipv4().await.map(|(name, by)| {
        format!("{by} needs IPv4 on {name}: give it an IPv4 address, and restart atmd")
    });
    readiness.set_fault(Need::Ipv4, ipv4);
    let hangs = node.store.busy_for() > WRITE_MAX;
    readiness.set_fault(Need::Disk, hangs.then(|| DISK_HANGS.to_owned()));
    let firewall = dataplane.firewall();
    readiness.set_fault(Need::Firewall, firewall.fault());
    let late = firewall.is_late().then(|| {
        let name = &node.local.name;
        format!("the firewall or the routes of {name} are out of date: see whether nft hangs")
    });
    readiness.notice("firewall", late.into_iter().collect());
    let slow = dataplane.engine().offload_lack().into_iter();
    let slow = slow.map(|why| format!("{} {why}", node.local.name));
    readiness.advise("offload", slow.collect());
    let lost = dataplane.engine().lost_filters().into_iter();
    let lost = lost.map(|why| format!("{} {why}", node.local.name));
    readiness.notice("tc-filters", lost.collect());
    let on_link = dataplane.routed_on_link().await.map(|vip| {
        format!(
            "{vip} has announce=bgp, but is on a network of the ATMs, whose hosts ask for it \
             by ARP and get no reply: use announce=arp, or an address outside that network"
        )
    });
    readiness.advise("bgp-on-link", on_link.into_iter().collect());
    let off_link = crate::forwarding::off_link::notice(node, dataplane).await;
    readiness.notice("arp-off-link", off_link.into_iter().collect());
}
