//! Keeps a starting ATM from serving while another program, such as keepalived, has the cluster's
//! addresses (ADR-0047). This module observes, and the controller decides when that ends.
//!
//! Invariant: a process enters migration mode only at its start. Once it has left that mode, it
//! never returns to it, so no other host can take the addresses from a cluster that serves.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use dataplane::MacAddr;
use futures_util::future::join_all;
use proto::peer::v1;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::cluster::Node;
use crate::cluster::peer::identity::DataDir;
use crate::cluster_file::ClusterFile;
use crate::forwarding::dataplane::Dataplane;
use crate::host::workers::block_in_place;
use crate::host::{self, Host};

/// The file in the data directory that exists while this ATM is in migration mode. It outlasts a
/// restart.
const MARKER: &str = "standby";

/// The interval for reading this host's addresses. It adds to the gap of the takeover.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The interval for looking for keepalived among the processes.
const PROCESS_INTERVAL: Duration = Duration::from_millis(250);

/// The time that a host gets to answer for an address.
const PROBE_TIMEOUT: Duration = Duration::from_millis(120);

/// The maximum number of addresses that are probed. Each probe needs a socket and a broadcast.
const PROBED_MAX: usize = 32;

/// Decides at startup whether this ATM is in migration mode, and records that in `data`. An address
/// with a `Claim` line cannot be probed, and counts as taken while keepalived runs.
///
/// A member looks for another owner only if keepalived runs on its host. A stray host with one of
/// the addresses must not keep a cluster from serving all others after a power cut.
pub(crate) async fn begin(
    host: &Arc<dyn Host>,
    data: &DataDir,
    interfaces: &[String],
    file: &ClusterFile,
) -> bool {
    let marker = data.path().join(MARKER);
    if marker.exists() {
        return true;
    } else if data.member().is_some() && !host.runs_keepalived().await {
        return false;
    }
    let vips = vips(file);
    let has_claims = file
        .config
        .virtual_hosts
        .iter()
        .any(|it| it.claim.is_some());
    let probed = &vips[..vips.len().min(PROBED_MAX)];
    let owner = find_owner(host, interfaces, probed, PROBE_TIMEOUT);
    let is_taken = find_on_host(&**host, &vips).is_some()
        || (has_claims && host.runs_keepalived().await)
        || matches!(owner.await, Ok(Some(_)));
    if is_taken && let Err(error) = atomic_file::write(&marker, 0o644, b"") {
        warn!(%error, "cannot record whether this ATM is in migration mode");
    }
    is_taken
}

/// Returns the VIPs that can be probed.
pub(crate) fn vips(file: &ClusterFile) -> Vec<IpAddr> {
    let hosts = file.config.virtual_hosts.iter();
    let by_arp = hosts.flat_map(|host| {
        let vips = host.virtual_addresses().filter_map(|it| file.address(&it));
        // Skip VIPs announced by BGP: they may be anycast, and a router with proxy ARP would reply
        // for them.
        vips.filter(move |vip| host.announce_of(*vip) == conf::Announce::Arp)
    });
    by_arp.collect()
}

/// Probes each address on each interface. Returns the first one that a host answers for within
/// `wait`, with that host's MAC address.
pub(crate) async fn find_owner(
    host: &Arc<dyn Host>,
    interfaces: &[String],
    vips: &[IpAddr],
    wait: Duration,
) -> io::Result<Option<(IpAddr, MacAddr)>> {
    let everywhere = |vip| interfaces.iter().map(move |name| (vip, name.as_str()));
    let all = Vec::from_iter(vips.iter().copied().flat_map(everywhere));
    Ok(find_owners(host, &all, wait).await?.first().copied())
}

async fn find_owners(
    host: &Arc<dyn Host>,
    addresses: &[(IpAddr, &str)],
    wait: Duration,
) -> io::Result<Vec<(IpAddr, MacAddr)>> {
    let mut probes = Vec::new();
    for (vip, interface) in addresses {
        let (asking, vip, interface) = (Arc::clone(host), *vip, (*interface).to_owned());
        let probe = move || Ok(asking.who_has(&interface, vip, wait)?.map(|mac| (vip, mac)));
        probes.push(host::blocking::<io::Result<_>>(&**host, probe));
    }
    let replies = join_all(probes).await.into_iter();
    replies.filter_map(|it| it.flatten().transpose()).collect()
}

fn find_on_host(host: &dyn Host, vips: &[IpAddr]) -> Option<IpAddr> {
    let added = host.answering_addresses();
    vips.iter().copied().find(|vip| added.contains(vip))
}

/// Probes one of the addresses, or all. Returns those that a host answers for, with its MAC
/// address.
pub(crate) async fn probe(
    host: &Arc<dyn Host>,
    dataplane: &Dataplane,
    only: Option<IpAddr>,
) -> io::Result<Vec<(IpAddr, String)>> {
    let addresses = dataplane.announced().await.into_iter();
    let wanted = addresses.filter(|(vip, _)| only.is_none_or(|it| it == *vip));
    let named = wanted.map(|(vip, iface)| (vip, dataplane.interface_name(iface)));
    let named = Vec::from_iter(named.take(PROBED_MAX));
    let owners = find_owners(host, &named, PROBE_TIMEOUT).await?;
    Ok(owners
        .into_iter()
        .map(|(vip, mac)| (vip, mac.to_string()))
        .collect())
}

/// Publishes the state of this host for as long as this ATM is in migration mode.
pub(crate) async fn run(node: Arc<Node>, dataplane: Arc<Dataplane>) {
    let (host, marker) = (&*node.host, node.data_dir.join(MARKER));
    if node.local.migration().is_none() {
        return;
    }
    info!("in migration mode, because the addresses are in use");
    let macs = Vec::from_iter(node.engine.interfaces().iter().map(|it| it.mac.to_string()));
    let (mut may_take_over, mut search_at) = (true, Instant::now());
    while dataplane.is_migrating() {
        if Instant::now() >= search_at {
            (may_take_over, search_at) = (
                host.runs_keepalived().await,
                Instant::now() + PROCESS_INTERVAL,
            );
        }
        let vips = Vec::from_iter(dataplane.announced().await.into_iter().map(|(vip, _)| vip));
        let address = block_in_place(|| find_on_host(host, &vips))
            .map(|it| it.to_string())
            .unwrap_or_default();
        node.local.set_migration(Some(v1::Standby {
            address,
            may_take_over,
            macs: macs.clone(),
        }));
        sleep(POLL_INTERVAL).await;
    }
    node.local.set_migration(None);
    info!("migration mode has ended");
    let removed = host::blocking(host, move || fs::remove_file(marker)).await;
    if let Err(error) = removed.flatten() {
        warn!(%error, "cannot record whether this ATM is in migration mode");
    }
}
