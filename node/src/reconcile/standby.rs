//! Keeps a starting ATM from serving while another program, such as keepalived, has the cluster's
//! addresses (ADR-0047).
//!
//! Invariant: a process stands by only from its start. Once it has stopped doing so, it never
//! stands by again, so no other host can take the addresses from a cluster that serves.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use dataplane::MacAddr;
use futures_util::future::join_all;
use proto::peer::v1;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::cluster::Node;
use crate::cluster::readiness::STANDBY_TOPIC;
use crate::forwarding::dataplane::Dataplane;
use crate::host::{self, Host};

/// The file in the data directory that exists while this ATM stands by. It outlasts a restart.
const MARKER: &str = "standby";

/// The interval for reading this host's addresses. It adds to the gap of the takeover.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The interval for looking for keepalived among the processes.
const PROCESS_INTERVAL: Duration = Duration::from_millis(250);

/// The time that a host gets to answer for an address, and the pause after it has answered.
const PROBE_TIMEOUT: Duration = Duration::from_millis(120);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of addresses that are probed. Each probe needs a socket and a broadcast.
const PROBED_MAX: usize = 32;

/// The time that a VRRP backup may need to take over. With the default advertisement interval, it
/// is less than 4 s (RFC 9568, section 6.1).
const VRRP_TAKEOVER_MAX: Duration = Duration::from_secs(5);

/// Decides at startup whether this ATM stands by, and records that in `data_dir`. `vips` are the
/// addresses that are announced by ARP or NDP.
///
/// A member looks for another owner only if keepalived runs on its host. A stray host with one of
/// the addresses must not keep a cluster from serving all others after a power cut.
pub(crate) async fn begin(
    host: &Arc<dyn Host>,
    (data_dir, is_member): (&Path, bool),
    interfaces: &[String],
    vips: &[IpAddr],
) -> bool {
    let marker = data_dir.join(MARKER);
    if marker.exists() {
        return true;
    } else if is_member && !host.runs_keepalived().await {
        return false;
    }
    let probed = vips.iter().take(PROBED_MAX);
    let everywhere = probed.flat_map(|vip| interfaces.iter().map(|name| (*vip, name.as_str())));
    let everywhere = Vec::from_iter(everywhere);
    let is_taken = find_on_host(&**host, vips).is_some()
        || matches!(
            find_owner(host, &everywhere, PROBE_TIMEOUT).await,
            Ok(Some(_))
        );
    if is_taken && let Err(error) = atomic_file::write(&marker, 0o644, b"") {
        warn!(%error, "cannot record whether this ATM stands by");
    }
    is_taken
}

/// Probes each address on its interface. Returns the first one that a host answers for within
/// `wait`, with that host's MAC address.
pub(crate) async fn find_owner(
    host: &Arc<dyn Host>,
    addresses: &[(IpAddr, &str)],
    wait: Duration,
) -> io::Result<Option<(IpAddr, MacAddr)>> {
    Ok(find_owners(host, addresses, wait).await?.first().copied())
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

/// Waits until the addresses are free or the cluster serves them, and then lets this ATM serve.
pub(crate) async fn run(
    node: Arc<Node>,
    dataplane: Arc<Dataplane>,
    host: Arc<dyn Host>,
    data_dir: PathBuf,
) {
    if !dataplane.is_standby() {
        return;
    }
    info!("standing by, because the addresses are in use");
    let mut watch = Watch {
        answered: None,
        runs_keepalived: None,
        probed_at: None,
        node: &node,
        dataplane: &dataplane,
        host: &host,
    };
    let (local, name) = (&node.local, &node.local.name);
    while let Some(why) = watch.find_obstacle().await {
        let notice = (!why.is_empty() && node.has_leader_lease()).then(|| {
            format!("the cluster stands by, and {name} will take over the addresses: {why}")
        });
        local.note(STANDBY_TOPIC, notice);
        sleep(POLL_INTERVAL).await;
    }
    dataplane.end_standby().await;
    local.set_standby(None);
    local.note(STANDBY_TOPIC, None);
    info!("no longer standing by");
    let removed = host::blocking(&*host, move || fs::remove_file(data_dir.join(MARKER))).await;
    if let Err(error) = removed.and_then(|removed| removed) {
        warn!(%error, "cannot record whether this ATM stands by");
    }
}

/// This ATM's knowledge of the other program.
struct Watch<'a> {
    node: &'a Node,
    dataplane: &'a Dataplane,
    host: &'a Arc<dyn Host>,

    /// The last answer to a probe, from a host that has not reported the address itself.
    answered: Option<(IpAddr, MacAddr, Instant)>,
    /// The result and the time of the last search for keepalived.
    runs_keepalived: Option<(bool, Instant)>,
    probed_at: Option<Instant>,
}

impl Watch<'_> {
    /// Returns the reason to go on standing by, if there is one.
    async fn find_obstacle(&mut self) -> Option<String> {
        if self.is_cluster_serving() {
            return None;
        }
        let addresses = self.dataplane.announced().await;
        let vips = Vec::from_iter(addresses.iter().map(|(vip, _)| *vip));
        if let Some(why) = self.compare_hosts(&vips).await {
            self.answered = None;
            return Some(why);
        }
        // Only the active ATM decides. The others follow it.
        if !self.node.has_leader_lease() {
            return Some(String::new());
        }
        let is_due = self
            .probed_at
            .is_none_or(|at| at.elapsed() >= PROBE_INTERVAL);
        let is_recent = |(.., at): &(_, _, Instant)| at.elapsed() < VRRP_TAKEOVER_MAX;
        let known = self.answered.filter(is_recent);
        if is_due || known.is_none() {
            // While one address is answered for, the others need no broadcasts.
            let is_wanted = |vip: IpAddr| known.is_none_or(|(answered, ..)| answered == vip);
            let wanted = addresses.iter().filter(|(vip, _)| is_wanted(*vip));
            let named = wanted.map(|(vip, iface)| (*vip, self.dataplane.interface_name(*iface)));
            let named = Vec::from_iter(named.take(PROBED_MAX));
            self.probed_at = Some(Instant::now());
            let owners = find_owners(self.host, &named, PROBE_TIMEOUT).await;
            match owners.map(|all| all.into_iter().find(|(_, mac)| !self.is_of_atm(*mac))) {
                Ok(Some((vip, mac))) => self.answered = Some((vip, mac, Instant::now())),
                Ok(None) if known.is_none() => return self.compare_hosts(&vips).await,
                Ok(None) => {}
                Err(error) => return Some(format!("it cannot probe them: {error}")),
            }
        }
        let (vip, mac, _) = self.answered?;
        Some(format!("the host at {mac} has {vip}"))
    }

    /// Returns true if `mac` belongs to an ATM that reports its addresses itself. An answer with it
    /// may come from the cache of a switch with ARP suppression.
    fn is_of_atm(&self, mac: MacAddr) -> bool {
        let statuses = self.node.local.peer_table.statuses();
        let mut others = statuses.iter().flat_map(|it| &it.standby);
        others.any(|it| it.macs.contains(&mac.to_string()))
            || self
                .dataplane
                .engine()
                .interfaces()
                .iter()
                .any(|it| it.mac == mac)
    }

    /// Returns true if another ATM may own addresses, and does not stand by.
    fn is_cluster_serving(&self) -> bool {
        let statuses = self.node.local.peer_table.statuses();
        let mut serving = statuses.iter().filter(|it| it.standby.is_none());
        self.node.read(|state| {
            serving.any(|atm| {
                state.leader_epoch().is_some_and(|it| it.name == atm.name)
                    || state.node_leases().any(|it| it.name == atm.name)
            })
        })
    }

    /// Publishes the state of this host. Returns a description if another program on an ATM's host
    /// has one of the `vips`, or keepalived runs there and may take it at any time.
    async fn compare_hosts(&mut self, vips: &[IpAddr]) -> Option<String> {
        let node = self.node;
        let local = &node.local;
        let statuses = local.peer_table.statuses();
        let others = statuses.iter();
        let others = others.filter_map(|it| Some((&it.name, it.standby.as_ref()?)));
        let mut all = Vec::from_iter(others);
        let address = find_on_host(&**self.host, vips);
        let own = v1::Standby {
            address: address.map(|it| it.to_string()).unwrap_or_default(),
            may_take_over: self.runs_keepalived().await,
            macs: self
                .dataplane
                .engine()
                .interfaces()
                .iter()
                .map(|it| it.mac.to_string())
                .collect(),
        };
        local.set_standby(Some(own.clone()));
        all.push((&local.name, &own));
        if let Some((atm, it)) = all.iter().find(|(_, it)| !it.address.is_empty()) {
            return Some(format!("another program on {atm} has {}", it.address));
        }
        let (atm, _) = all.iter().find(|(_, it)| it.may_take_over)?;
        Some(format!("keepalived still runs on {atm}"))
    }

    async fn runs_keepalived(&mut self) -> bool {
        let known = self.runs_keepalived;
        if let Some((runs, _)) = known.filter(|(_, at)| at.elapsed() < PROCESS_INTERVAL) {
            return runs;
        }
        let runs = self.host.runs_keepalived().await;
        self.runs_keepalived = Some((runs, Instant::now()));
        runs
    }
}
