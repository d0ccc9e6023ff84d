//! `announce=bgp` in the routed lab: every host has a network of its own, and the ATMs run the
//! packaged configurations of BIRD or FRR. The routes are read from the router's kernel.

mod degraded;
mod draining;
mod ecmp;
mod failover;
mod health;
mod pair;
mod session;
mod view;

use std::time::Duration;

use chaos_tests::cluster::{Cluster, only_lines, steady_configuration};
use chaos_tests::lab::{Lab, RoutingDaemon, read_configuration, ready, skipped, with_routing};
use chaos_tests::lines::Client;

use crate::common::{assert_unbroken, ensure, lacks_ipv6, retry, wait_for_check, wait_for_flow};

/// Connections to each VIP.
const CONNECTIONS: usize = 10;

/// Starts three ATMs and two `tunnel` servers, and waits until the cluster is complete.
fn start(daemon: RoutingDaemon) -> Option<Cluster> {
    start_with(daemon, &steady_configuration(3, 2).unwrap())
}

fn start_with(daemon: RoutingDaemon, text: &str) -> Option<Cluster> {
    if !ready() || daemon.require().map_err(skipped).is_err() || lacks_ipv6() {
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

/// Waits until the cluster is OK, BFD is up for every ATM, and all routes point to the active ATM
/// alone. Returns that ATM's host.
fn wait_until_complete(cluster: &Cluster) -> String {
    wait_for_check(cluster, "atm1", "OK", |code, _| code == 0);
    retry("BFD with every ATM", || {
        let sessions = birdc(cluster, "router", "show bfd sessions");
        let is_complete = sessions.matches(" Up ").count() == 2 * cluster.atms().len();
        ensure(is_complete, sessions)
    });
    wait_for_routes_to_active(cluster)
}

/// Waits until the router sends both VIPs only to the active ATM. Returns that ATM's host.
fn wait_for_routes_to_active(cluster: &Cluster) -> String {
    retry("routes to the active ATM only", || {
        let (active, _) = cluster.active().map_err(|error| error.to_string())?;
        match next_hops(cluster) {
            hops if hops == [[active.as_str()]; 2] => Ok(active),
            hops => Err(format!(
                "{active} is active, and the routes lead to {hops:?}"
            )),
        }
    })
}

#[track_caller]
fn wait_for_routes_to(cluster: &Cluster, hosts: &[&str]) {
    retry(&format!("routes to {hosts:?}"), || {
        let mut hops = next_hops(cluster);
        hops.iter_mut().for_each(|hops| hops.sort());
        ensure(hops == [hosts; 2], format!("{hops:?}"))
    });
}

fn wait_for_no_routes(cluster: &Cluster) {
    retry("no routes", || match next_hops(cluster) {
        hops if hops.iter().all(Vec::is_empty) => Ok(()),
        hops => Err(format!("{hops:?}")),
    });
}

/// Returns the router's next hops for the IPv4 VIP and for the IPv6 VIP.
fn next_hops(cluster: &Cluster) -> Vec<Vec<String>> {
    let lab = cluster.lab();
    let vips = lab.virtual_addresses().into_iter();
    vips.map(|vip| lab.next_hops(vip).unwrap()).collect()
}

/// Returns BIRD's reply, which is empty while BIRD is starting.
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
            wait_for_flow(self.cluster, client);
        }
    }

    /// Fails if a connection has broken or lost a line.
    fn finish(self) {
        self.wait_until_it_flows();
        for client in self.clients {
            let report = assert_unbroken(client);
            println!("longest stall: {} ms", report.longest_stall_ms);
        }
    }
}
