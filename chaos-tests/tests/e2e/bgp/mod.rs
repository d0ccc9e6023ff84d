//! `announce=bgp` in the routed lab: every host has a network of its own, and the ATMs run the
//! packaged configurations of BIRD or FRR. The routes are read from the router's kernel.

mod degraded;
mod draining;
mod ecmp;
mod health;
mod pair;
mod session;
mod view;

use std::time::Duration;

use chaos_tests::lab::RoutingDaemon;

use crate::common::{ensure, retry};
use crate::fixture::{Spec, TestCluster};

/// Three ATMs and two `tunnel` servers.
pub(crate) fn spec(daemon: RoutingDaemon) -> Spec {
    Spec::healthy(3, 2)
        .checks_every(Duration::from_secs(1))
        .routed(daemon)
}

/// Waits until the cluster is OK, BFD is up for every ATM, and all routes point to the active ATM
/// alone. Returns that ATM's host.
pub(crate) fn wait_until_complete(cluster: &TestCluster) -> String {
    cluster.wait_until_ok("atm1");
    retry("BFD with every ATM", || {
        let sessions = birdc(cluster, "router", "show bfd sessions");
        let is_complete = sessions.matches(" Up ").count() == 2 * cluster.atms().len();
        ensure(is_complete, sessions)
    });
    wait_for_routes_to_active(cluster)
}

/// Waits until the router sends both VIPs only to the active ATM. Returns that ATM's host.
pub(crate) fn wait_for_routes_to_active(cluster: &TestCluster) -> String {
    retry("routes to the active ATM only", || {
        let (active, _) = cluster.active();
        match next_hops(cluster) {
            hops if hops == [[active.as_str()]; 2] => Ok(active),
            hops => Err(format!(
                "{active} is active, and the routes lead to {hops:?}"
            )),
        }
    })
}

#[track_caller]
fn wait_for_routes_to(cluster: &TestCluster, hosts: &[&str]) {
    retry(&format!("routes to {hosts:?}"), || {
        let mut hops = next_hops(cluster);
        hops.iter_mut().for_each(|hops| hops.sort());
        ensure(hops == [hosts; 2], format!("{hops:?}"))
    });
}

fn wait_for_no_routes(cluster: &TestCluster) {
    retry("no routes", || match next_hops(cluster) {
        hops if hops.iter().all(Vec::is_empty) => Ok(()),
        hops => Err(format!("{hops:?}")),
    });
}

/// Returns the router's next hops for the IPv4 VIP and for the IPv6 VIP.
fn next_hops(cluster: &TestCluster) -> Vec<Vec<String>> {
    let lab = cluster.lab();
    let vips = lab.virtual_addresses().into_iter();
    vips.map(|vip| lab.next_hops(vip).unwrap()).collect()
}

/// Returns BIRD's reply, which is empty while BIRD is starting.
fn birdc(cluster: &TestCluster, host: &str, command: &str) -> String {
    let host = cluster.host(host);
    let output = host.exec(["birdc", "-s", "/run/atmd/bird.ctl", command]);
    String::from_utf8_lossy(&output.unwrap().stdout).into_owned()
}
