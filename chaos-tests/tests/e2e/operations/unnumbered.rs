//! Interfaces without an IPv4 address of their own.

use std::fs;

use chaos_tests::cluster::{Cluster, SETTLE_MAX, only_lines, pair_configuration};
use chaos_tests::lab::{Lab, ready};
use chaos_tests::nemesis::Fault;

use crate::common::{ensure, exec_line, flowing_lines, host_file, retry, wait_for_check};

fn configuration() -> String {
    only_lines(&pair_configuration(2).unwrap()).unwrap()
}

/// Starts a pair, runs `change` on the backup while its daemon is
/// stopped, and then lets it take over.
fn restart_backup(change: impl FnOnce(&Cluster, &str)) -> Option<(Cluster, String)> {
    if !ready() {
        return None;
    }
    let cluster = Cluster::start_with(Lab::builder().gateway().conf(configuration())).unwrap();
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

#[test]
#[ignore = "slow: make test-full"]
fn a_floating_address_may_be_the_only_one_of_its_interface() {
    let restarted = restart_backup(|cluster, host| {
        exec_line(
            cluster,
            host,
            "ip link add wan up type veth peer name provider",
        );
        exec_line(cluster, host, "ip link set provider up");
        let file = host_file(cluster.lab(), host, "atmd.toml");
        let settings = fs::read_to_string(&file).unwrap();
        let others = settings
            .lines()
            .filter(|line| !line.starts_with("interface"));
        let lines = Vec::from_iter(
            [r#"interfaces = ["eth0", "wan"]"#]
                .into_iter()
                .chain(others),
        );
        fs::write(file, lines.join("\n")).unwrap();
    });
    let Some((cluster, host)) = restarted else {
        return;
    };
    let text = configuration();
    let uplink = "VirtualHost uplink\n Address 203.0.113.9/24 dev wan\nEndVirtualHost\n";
    cluster.put_in_force(&(text + uplink)).unwrap();
    retry("the floating address", || {
        let shown = exec_line(&cluster, &host, "ip address show dev wan");
        ensure(shown.contains("203.0.113.9/24"), shown)
    });
    let status = cluster.status(&host).unwrap();
    let own = status.atm(&cluster.name_of(&host).unwrap()).unwrap();
    assert_eq!(own.fault, "");
}
