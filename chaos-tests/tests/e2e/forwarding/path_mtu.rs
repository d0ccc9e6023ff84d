//! Path MTU discovery through a router with MTUs of 1400 and 1280 bytes. ICMP errors from the
//! router and the ATM must let bulk transfers finish in both directions and update the client's
//! route.

use chaos_tests::forwarding::{Check, Method, Path, content_passes_path_mtu, run};
use chaos_tests::lab::ready;

const CHECKS: [(&str, Check); 1] = [("bulk across a smaller path MTU", content_passes_path_mtu)];

fn client_behind_router(method: Method) {
    if ready() {
        run(
            |row| row.path == Path::ClientRouter && row.servers == [method, method],
            &CHECKS,
        );
    }
}

#[test]
fn tunnel_learns_the_path_mtu_of_clients() {
    client_behind_router(Method::Tunnel);
}

#[test]
#[ignore = "slow: make test-full"]
fn direct_learns_the_path_mtu_of_clients() {
    client_behind_router(Method::Direct);
}

#[test]
#[ignore = "slow: make test-full"]
fn nat_learns_the_path_mtu_of_clients() {
    client_behind_router(Method::Nat);
}

#[test]
#[ignore = "slow: make test-full"]
fn full_nat_learns_the_path_mtu_of_clients() {
    client_behind_router(Method::NatSource);
}

#[test]
#[ignore = "slow: make test-full"]
fn clients_learn_the_path_mtu_of_full_nat_servers_behind_a_router() {
    servers_behind_router(Method::NatSource);
}

#[test]
fn clients_learn_the_path_mtu_of_tunnel_servers_behind_a_router() {
    servers_behind_router(Method::Tunnel);
}

fn servers_behind_router(method: Method) {
    if ready() {
        run(
            |row| row.path == Path::ServerRouter && row.servers == [method, method],
            &CHECKS,
        );
    }
}
