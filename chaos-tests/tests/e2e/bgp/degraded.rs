//! The routes leave an ATM that runs, but cannot deliver the clients' packets (P11).

use chaos_tests::lab::RoutingDaemon::Bird;

use super::{start, wait_for_routes_to_active, wait_until_complete};
use crate::common::{exec_line, wait_for_check, wait_for_status};

#[test]
#[ignore = "slow: make test-full"]
fn the_routes_leave_an_atm_that_misses_one_server() {
    let Some(cluster) = start(Bird) else { return };
    let (active, before) = cluster.active().unwrap();
    let server = cluster.lab().host("serv1").unwrap().address();
    exec_line(
        &cluster,
        &active,
        &format!("ip route add blackhole {server}"),
    );
    wait_for_status(&cluster, "another active ATM", &[&active], |status| {
        status.active.is_some() && status.active != before.active
    });
    wait_for_check(&cluster, &active, "a warning", |code, text| {
        code == 1 && text.contains("serv1 fails the checks of")
    });
    let successor = wait_for_routes_to_active(&cluster);
    exec_line(
        &cluster,
        &active,
        &format!("ip route del blackhole {server}"),
    );
    assert_eq!(wait_until_complete(&cluster), successor);
}
