//! Tests every forwarding method with IPv4 and IPv6. The tests cover HTTP, conversations and bulk
//! transfers over real TCP stacks with default offloads. They also cover UDP, real DNS and FTP
//! servers, and the connection life cycle.
//!
//! The scenarios and checks are in `crate::forwarding::scenarios`. Only one cluster runs at a time.

use chaos_tests::lab::{kernel_has_ipip, ready, skipped};

use crate::common::{require_lab, slow_tests};
use crate::forwarding::scenarios::{
    CONVERSATION, Check, DNS, FALL_SILENT, FTP, HTTP, LIFE, Method, Path, Rig, Scenario, UDP, Vips,
    run,
};

fn alone(method: Method) -> impl Fn(&Scenario) -> bool {
    move |row| row.path == Path::Flat && row.servers == [method, method]
}

fn holds(wanted: impl Fn(&Scenario) -> bool) {
    if ready() {
        run(
            wanted,
            &[
                &[FALL_SILENT],
                &HTTP[..],
                &[CONVERSATION],
                &UDP,
                &[DNS, FTP],
                &LIFE,
            ]
            .concat(),
        );
    }
}

#[test]
fn tunnel_serves_every_client() {
    holds(|row| alone(Method::Tunnel)(row) && row.vips == Vips::Both);
}

#[test]
fn direct_serves_every_client() {
    holds(alone(Method::Direct));
}

#[test]
fn nat_serves_every_client() {
    holds(alone(Method::Nat));
}

#[test]
fn full_nat_serves_every_client() {
    holds(alone(Method::NatSource));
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
    let counted: (&str, Check) = ("kernel devices", kernel_devices_received_packets);
    let wanted = |row: &Scenario| alone(Method::Tunnel)(row) && row.vips != Vips::Both;
    run(wanted, &[HTTP[0], HTTP[1], counted]);
}

fn kernel_devices_received_packets(rig: &Rig) -> Result<Option<String>, String> {
    for host in rig
        .cluster()
        .lab()
        .hosts()
        .iter()
        .filter(|host| host.is_server())
    {
        let links = host
            .capture_stdout(["ip", "-json", "-details", "-statistics", "link"])
            .unwrap();
        let is_busy_tunnel = |link: &serde_json::Value| {
            matches!(
                link["linkinfo"]["info_kind"].as_str(),
                Some("ipip" | "sit" | "ip6tnl")
            ) && link["stats64"]["rx"]["packets"].as_u64() > Some(0)
        };
        if !serde_json::from_str::<Vec<_>>(&links)
            .unwrap()
            .iter()
            .any(is_busy_tunnel)
        {
            return Err(format!(
                "no tunnel of {} received a packet: {links}",
                host.name()
            ));
        }
    }
    Ok(None)
}
