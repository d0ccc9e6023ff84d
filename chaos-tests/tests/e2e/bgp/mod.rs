//! `announce=bgp` in the routed lab: every host has a network of its own, and the ATMs run the
//! packaged configurations of BIRD or FRR. The routes are read from the router's kernel.

mod draining;
mod ecmp;
mod failover;
mod health;
mod pair;
mod session;
mod view;

use std::time::Duration;

use chaos_tests::cluster::{Cluster, SETTLE_MAX, only_lines, steady_configuration, wait_until};
use chaos_tests::lab::{
    Lab, RoutingDaemon, has_ipv6, read_configuration, ready, skipped, with_routing,
};
use chaos_tests::lines::Client;

/// Connections to each VIP.
const CONNECTIONS: usize = 10;

/// Starts three ATMs and two `tunnel` servers, and waits until the cluster is complete.
fn start(daemon: RoutingDaemon) -> Option<Cluster> {
    start_with(daemon, &steady_configuration(3, 2).unwrap())
}

fn start_with(daemon: RoutingDaemon, text: &str) -> Option<Cluster> {
    if !ready() {
        return None;
    }
    if let Err(missing) = daemon.require() {
        skipped(missing);
        return None;
    }
    if !has_ipv6() {
        skipped("this kernel has no IPv6");
        return None;
    }
    let mut config = read_configuration("generated", &only_lines(text).unwrap()).unwrap();
    for pool in &mut config.server_pools {
        let second = Duration::from_secs(1);
        (pool.check_server_frequency, pool.check_server_timeout) = (second, second);
        (pool.check_port_frequency, pool.check_port_timeout) = (second, second);
    }
    let text = with_routing(&conf::print(&config)).unwrap();
    let cluster = Cluster::start_with(Lab::builder().routed(Some(daemon)).conf(text)).unwrap();
    wait_until_complete(&cluster);
    Some(cluster)
}

/// Waits until the cluster is OK, BFD is up for every ATM, and only the active ATM has the routes.
/// Returns its host.
fn wait_until_complete(cluster: &Cluster) -> String {
    wait_for_check(cluster, "atm1", "OK", |code, _| code == 0);
    wait_until("BFD with every ATM", SETTLE_MAX, || {
        let sessions = birdc(cluster, "router", "show bfd sessions");
        let is_complete = sessions.matches(" Up ").count() == 2 * cluster.atms().len();
        is_complete.then_some(()).ok_or(sessions)
    })
    .unwrap();
    wait_for_routes_to_active(cluster)
}

/// Waits until the router sends both VIPs to the active ATM and to no other. Returns its host.
fn wait_for_routes_to_active(cluster: &Cluster) -> String {
    wait_until("routes to the active ATM only", SETTLE_MAX, || {
        let (active, _) = cluster.active().map_err(|error| error.to_string())?;
        match next_hops(cluster) {
            hops if hops == [[active.as_str()]; 2] => Ok(active),
            hops => Err(format!(
                "{active} is active, and the routes lead to {hops:?}"
            )),
        }
    })
    .unwrap()
}

fn wait_for_no_routes(cluster: &Cluster) {
    wait_until("no routes", SETTLE_MAX, || match next_hops(cluster) {
        hops if hops.iter().all(Vec::is_empty) => Ok(()),
        hops => Err(format!("{hops:?}")),
    })
    .unwrap();
}

/// Returns the router's next hops for the IPv4 VIP and for the IPv6 VIP.
fn next_hops(cluster: &Cluster) -> Vec<Vec<String>> {
    let lab = cluster.lab();
    let vips = lab.virtual_addresses().into_iter();
    vips.map(|vip| lab.next_hops(vip).unwrap()).collect()
}

/// Polls `atmctl status --check` on `host` until its exit code and output satisfy `holds`.
fn wait_for_check(cluster: &Cluster, host: &str, what: &str, holds: impl Fn(i32, &str) -> bool) {
    wait_until(&format!("status --check: {what}"), SETTLE_MAX, || {
        let output = cluster.atmctl(host, &["status", "--check"]).unwrap();
        match output.code {
            Some(code) if holds(code, &output.stdout) => Ok(()),
            _ => Err(format!("{output:?}")),
        }
    })
    .unwrap();
}

/// Returns BIRD's reply, or nothing while it starts.
fn birdc(cluster: &Cluster, host: &str, command: &str) -> String {
    let host = cluster.lab().host(host).unwrap();
    let output = host.exec(["birdc", "-s", "/run/atmd/bird.ctl", command]);
    String::from_utf8_lossy(&output.unwrap().stdout).into_owned()
}

/// Busy connections to both VIPs.
struct Traffic<'a> {
    cluster: &'a Cluster,
    clients: Vec<Client>,
}

impl<'a> Traffic<'a> {
    fn start(cluster: &'a Cluster) -> Self {
        let vips = cluster.lab().virtual_addresses().into_iter();
        let clients = vips.map(|vip| cluster.lines_to(vip, CONNECTIONS).unwrap());
        let clients = clients.collect();
        Self { cluster, clients }
    }

    fn wait_until_it_flows(&self) {
        for client in &self.clients {
            let flows = self.cluster.wait_until_all_flow(client, SETTLE_MAX);
            flows.unwrap();
        }
    }

    /// Fails if a connection has broken or lost a line.
    fn finish(self) {
        self.wait_until_it_flows();
        for client in self.clients {
            let report = client.finish(SETTLE_MAX);
            assert!(report.is_unbroken(), "{report:#?}");
            println!("longest stall: {} ms", report.longest_stall_ms);
        }
    }
}
