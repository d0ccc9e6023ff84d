//! Every forwarding method, with IPv4 and with IPv6: HTTP, conversations and bulk transfer by real
//! TCP stacks with default offloads, UDP, a real DNS server, a real FTP server, and the life of a
//! connection. Rows and checks are in `chaos_tests::forwarding`; one cluster runs at a time.

use chaos_tests::forwarding::{
    CONVERSATION, DNS, FALL_SILENT, FTP, HTTP, LIFE, Method, Path, Scenario, UDP, run,
};
use chaos_tests::lab::ready;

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
    holds(alone(Method::Tunnel));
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

#[test]
fn a_mixed_pool_serves_every_client() {
    holds(|row| row.path == Path::Flat && row.servers[0] != row.servers[1]);
}

#[test]
fn servers_on_a_network_of_their_own_serve_every_client() {
    holds(|row| row.path == Path::TwoNetworks);
}

#[test]
fn servers_behind_a_router_serve_every_client() {
    holds(|row| row.path == Path::ServerRouter);
}
