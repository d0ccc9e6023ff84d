//! Open TCP connections and UDP flows keep their server when the active ATM is killed or switches
//! over. Covers every forwarding method, with IPv4 and IPv6.

use chaos_tests::nemesis::Fault;

use crate::common::slow_tests;
use crate::forwarding::scenarios::{Family, Method, Path, Scenario, none_lost, run};

fn survives(wanted: impl Fn(&Scenario) -> bool) {
    let is_wanted =
        |row: &Scenario| matches!(row.path, Path::Flat | Path::TwoNetworks) && wanted(row);
    run(is_wanted, |cluster, _| {
        none_lost(cluster, Fault::KILL);
        none_lost(cluster, Fault::SWITCHOVER);
    });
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
    row.servers.len() == 4 && (row.family == Family::V6) == (row.path == Path::TwoNetworks)
}
