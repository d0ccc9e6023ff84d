//! Open TCP connections and UDP flows keep their server when the active ATM is killed or switches
//! over. Covers every forwarding method, with IPv4 and IPv6.

use chaos_tests::lab::ready;
use chaos_tests::nemesis::Fault;

use crate::common::slow_tests;
use crate::forwarding::scenarios::{Check, Method, Path, Rig, Scenario, none_lost, run};

const CHECKS: [(&str, Check); 2] = [
    ("kill -9 loses nothing", kill),
    ("a switchover loses nothing", switchover),
];

fn kill(rig: &Rig) -> Result<Option<String>, String> {
    none_lost(rig, Fault::KILL)
}

fn switchover(rig: &Rig) -> Result<Option<String>, String> {
    none_lost(rig, Fault::SWITCHOVER)
}

fn survives(wanted: impl Fn(&Scenario) -> bool) {
    if ready() {
        let without_router = |row: &Scenario| matches!(row.path, Path::Flat | Path::TwoNetworks);
        run(|row| without_router(row) && wanted(row), &CHECKS);
    }
}

#[test]
fn nothing_open_is_lost_in_a_mixed_pool() {
    survives(is_main_mixed_pool);
}

slow_tests! {
    nothing_open_is_lost_by_tunnel: survives(|row| row.servers == [Method::Tunnel, Method::Tunnel]);
    nothing_open_is_lost_by_direct: survives(|row| row.servers == [Method::Direct, Method::Direct]);
    nothing_open_is_lost_by_nat: survives(|row| row.servers == [Method::Nat, Method::Nat]);
    nothing_open_is_lost_by_full_nat:
        survives(|row| row.servers == [Method::NatSource, Method::NatSource]);
    nothing_open_is_lost_in_the_other_mixed_pools:
        survives(|row| row.servers[0] != row.servers[1] && !is_main_mixed_pool(row));
}

/// Selects two rows that together cover every method, both IP versions and both paths.
fn is_main_mixed_pool(row: &Scenario) -> bool {
    row.servers.len() == 4 && row.has_ipv6() == (row.path == Path::TwoNetworks)
}
