//! Tracks the usage of bounded resources, and warns before one runs out.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::state::State;
use proto::admin::v1;
use tokio::sync::watch;

use super::convert::{self, Loads};
use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind};
use crate::host;
use crate::timing::{FILE_POLL, Timing, next_poll};

/// The latest usage of each bounded resource.
pub(super) type LimitUsage = watch::Sender<Vec<v1::Limit>>;

/// The message of [`Kind::NearLimit`] names this share.
const WARN_PERCENT: u64 = 80;

/// The number of source ports (1024 to 65535) available to SNAT for each server port.
const SOURCE_PORTS: u64 = 64_512;

fn needs_restart(node: &Node) -> bool {
    let timing = node.read(|state| Some(Timing::from_pool(&state.current()?.config.atm_pool)));
    timing.is_some_and(|it| it != node.timing) && node.has_caught_up()
}

/// Periodically publishes the resource usage and updates the related notices. Never returns.
pub(crate) async fn watch_limits(node: Arc<Node>, published: LimitUsage) {
    loop {
        let mut limits = Vec::new();
        // Only the active ATM knows which connections are idle and could be evicted.
        if node.has_leader_lease()
            && let Ok(snapshot) = node.engine.snapshot().await
        {
            limits.extend(node.read(|state| table_limits(state, &snapshot.loads)));
        }
        let (disk, data) = (Arc::clone(&node.host), node.data_dir.clone());
        let measure = move || disk.disk_usage(&data);
        if let Ok(Some((used, all))) = host::blocking(&*node.host, measure).await {
            limits.push(limit("log-disk", used, all, "data_dir"));
        }
        let scarce = limits
            .iter()
            .filter(|limit| limit.used > 0 && limit.used * 100 >= limit.capacity * WARN_PERCENT);
        let monitor = &node.local.monitor;
        let scarce = scarce.map(|it| Finding::new(&it.name, &it.setting));
        monitor.observe(Kind::NearLimit, scarce);
        monitor.set_if(Kind::RestartNeeded, needs_restart(&node));
        published.send_replace(limits);
        next_poll(&*node.clock, FILE_POLL).await;
    }
}

fn table_limits(state: &State, loads: &Loads) -> [v1::Limit; 3] {
    let mut ports = BTreeMap::new();
    for ((service, server), load) in loads {
        if let (Some(service), Some(server)) =
            (state.services().get(service), state.servers().get(server))
            && let Some(source) = server.source
        {
            let endpoint = server.endpoint(service.server_port.unwrap_or(service.ports.first()));
            let target = (source, endpoint, service.protocol);
            *ports.entry(target).or_insert(0) += u64::from(load.live);
        }
    }
    let most = state.catalog().connections_max() as u64;
    let (open, records_max) = (convert::sum(loads).0, state.records_max() as u64);
    let sticky = state.sticky().len() as u64;
    let ports = ports.into_values().max().unwrap_or(0);
    [
        limit("connections", open, records_max, "NumConnections"),
        limit("sticky-clients", sticky, most, "NumConnections"),
        limit("source-ports", ports, SOURCE_PORTS, "source="),
    ]
}

fn limit(name: &str, used: u64, capacity: u64, setting: &str) -> v1::Limit {
    v1::Limit {
        name: name.to_owned(),
        used,
        capacity,
        setting: setting.to_owned(),
    }
}
