//! Tests every forwarding method with IPv4 and IPv6. The tests cover HTTP, conversations and bulk
//! transfers over real TCP stacks with default offloads. They also cover UDP, real DNS and FTP
//! servers, and the connection life cycle.
//!
//! The scenarios and checks are in `crate::forwarding::scenarios`. Only one cluster runs at a time.

use chaos_tests::lab::{kernel_has_ipip, skipped};

use crate::common::{require_lab, slow_tests, tests};
use crate::fixture::TestCluster;
use crate::forwarding::scenarios::{
    Method, Path, Scenario, Vips, all_servers_serve, bulk_up, run, serves_every_client,
};

fn alone(method: Method) -> impl Fn(&Scenario) -> bool {
    move |row| row.path == Path::Flat && row.servers == [method, method]
}

fn holds(wanted: impl Fn(&Scenario) -> bool) {
    run(wanted, serves_every_client);
}

tests! {
    tunnel_serves_every_client: holds(|row| alone(Method::Tunnel)(row) && row.vips == Vips::Both);
    direct_serves_every_client: holds(alone(Method::Direct));
    nat_serves_every_client: holds(alone(Method::Nat));
    full_nat_serves_every_client: holds(alone(Method::NatSource));
}

slow_tests! {
    tunnel_serves_every_client_with_each_ip_version_inside_each:
        holds(|row| alone(Method::Tunnel)(row) && row.vips != Vips::Both);
    a_mixed_pool_serves_every_client:
        holds(|row| row.path == Path::Flat && row.servers[0] != row.servers[1]);
    servers_on_a_network_of_their_own_serve_every_client:
        holds(|row| row.path == Path::TwoNetworks);
    servers_behind_a_router_serve_every_client: holds(|row| row.path == Path::ServerRouter);
}

/// Checks our encapsulation against Linux, for IPv4 and IPv6 inside IPv4 and IPv6.
#[test]
fn the_kernel_of_a_server_decapsulates_every_tunnel() {
    require_lab!();
    if !kernel_has_ipip() {
        return skipped("this kernel has no ipip devices: make test-guest");
    }
    let wanted = |row: &Scenario| alone(Method::Tunnel)(row) && row.vips != Vips::Both;
    run(wanted, kernel_devices_received_packets);
}

fn kernel_devices_received_packets(cluster: &TestCluster, _: &Scenario) {
    all_servers_serve(cluster);
    bulk_up(cluster);
    let is_busy_tunnel = |link: &serde_json::Value| {
        let kind = link["linkinfo"]["info_kind"].as_str();
        matches!(kind, Some("ipip" | "sit" | "ip6tnl"))
            && link["stats64"]["rx"]["packets"].as_u64() > Some(0)
    };
    for host in ["serv1", "serv2"] {
        let links = cluster.exec_line(host, "ip -json -details -statistics link");
        let links: Vec<_> = serde_json::from_str(&links).unwrap();
        assert!(links.iter().any(is_busy_tunnel), "{host}: {links:?}");
    }
}
