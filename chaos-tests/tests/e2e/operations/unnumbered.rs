//! Interfaces without an IPv4 address of their own.

use chaos_tests::cluster::{Cluster, SETTLE_MAX, only_lines, pair_configuration};
use chaos_tests::lab::{Lab, ready};
use chaos_tests::nemesis::Fault;

use crate::common::{exec_line, flowing_lines, wait_for_check};

/// Starts a pair, runs `change` on the backup while its daemon is
/// stopped, and then lets it take over.
fn restart_backup(change: impl FnOnce(&Cluster, &str)) -> Option<(Cluster, String)> {
    if !ready() {
        return None;
    }
    let text = only_lines(&pair_configuration(2).unwrap()).unwrap();
    let cluster = Cluster::start_with(Lab::builder().gateway().conf(text)).unwrap();
    let (active, _) = cluster.active().unwrap();
    let backup = cluster.others(&active).remove(0);
    cluster.lab().inject(Fault::KILL, &backup).unwrap();
    change(&cluster, &backup);
    cluster.lab().inject(Fault::RESTART, &backup).unwrap();
    cluster.wait_until_whole(SETTLE_MAX).unwrap();
    wait_for_check(&cluster, &backup, "OK", |code, _| code == 0);
    cluster.switchover(&backup).unwrap();
    flowing_lines(&cluster, 4);
    Some((cluster, backup))
}

#[test]
#[ignore = "slow: make test-full"]
fn an_unnumbered_interface_borrows_the_atms_address_from_lo() {
    restart_backup(|cluster, host| {
        let own = cluster.lab().host(host).unwrap().address();
        let gateway = cluster.lab().host("gateway").unwrap().address();
        for change in [
            "address flush dev eth0 scope global".to_owned(),
            format!("address add {own}/32 dev lo"),
            "route add 10.1.0.0/24 dev eth0".to_owned(),
            format!("route add default via {gateway}"),
        ] {
            exec_line(cluster, host, &format!("ip {change}"));
        }
    });
}
