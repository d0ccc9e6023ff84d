//! Interfaces without an IPv4 address of their own.

use std::fs;

use chaos_tests::lab::{Lab, ready};
use chaos_tests::nemesis::Fault;

use crate::common::{ensure, host_file, require_lab, retry};
use crate::fixture::{Spec, TestCluster};

fn configuration() -> String {
    Spec::healthy(2, 2).text
}

/// Adds the interface `wan` to the settings of `host`.
fn use_uplink(lab: &Lab, host: &str) {
    let file = host_file(lab, host, "atmd.toml");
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
}

/// Starts a pair, runs `change` on the backup while its daemon is
/// stopped, and then lets it take over.
fn restart_backup(change: impl FnOnce(&TestCluster, &str)) -> Option<(TestCluster, String)> {
    if !ready() {
        return None;
    }
    let cluster = Spec::file(configuration()).gateway().start();
    let (_, backup) = cluster.active_and_backup();
    cluster.inject(Fault::KILL, &backup);
    change(&cluster, &backup);
    cluster.inject(Fault::RESTART, &backup);
    cluster.wait_until_whole();
    cluster.wait_until_ok(&backup);
    cluster.switchover(&backup);
    cluster.flowing_lines(4);
    Some((cluster, backup))
}

#[test]
#[ignore = "slow: make test-full"]
fn an_unnumbered_interface_borrows_the_atms_address_from_lo() {
    restart_backup(|cluster, host| {
        let own = cluster.host(host).address();
        let gateway = cluster.host("gateway").address();
        for change in [
            "address flush dev eth0 scope global".to_owned(),
            format!("address add {own}/32 dev lo"),
            "route add 10.1.0.0/24 dev eth0".to_owned(),
            format!("route add default via {gateway}"),
        ] {
            cluster.exec_line(host, &format!("ip {change}"));
        }
    });
}

#[test]
#[ignore = "slow: make test-full"]
fn a_floating_address_may_be_the_only_one_of_its_interface() {
    let restarted = restart_backup(|cluster, host| {
        cluster.exec_line(host, "ip link add wan up type veth peer name provider");
        cluster.exec_line(host, "ip link set provider up");
        use_uplink(cluster.lab(), host);
    });
    let Some((cluster, host)) = restarted else {
        return;
    };
    let text = configuration();
    let uplink = "VirtualHost uplink\n Address 203.0.113.9/24 dev wan\nEndVirtualHost\n";
    cluster.put_in_force(&(text + uplink));
    retry("the floating address", || {
        let shown = cluster.exec_line(&host, "ip address show dev wan");
        ensure(shown.contains("203.0.113.9/24"), shown)
    });
    let status = cluster.status(&host);
    let own = status.atm(&cluster.name_of(&host)).unwrap();
    assert_eq!(own.fault, "");
}

/// The backup cannot resolve the owner's MAC address there, and must not take it for another host.
#[test]
#[ignore = "slow: make test-full"]
fn a_pair_whose_uplinks_have_no_addresses_is_ok() {
    require_lab!();
    let text = "AtmPool ATMs\n AddAtm 10.1.0.1\n AddAtm 10.1.0.2\nEndAtmPool\n\
                VirtualHost 10.1.0.100/24\nEndVirtualHost\n";
    let uplink = "VirtualHost uplink\n Address 203.0.113.9/24 dev wan\nEndVirtualHost\n";
    let add_uplinks = |lab: &Lab| {
        let other = lab.host("atm2")?;
        let add = format!(
            "ip link add wan type veth peer name wan netns {}",
            other.namespace()
        );
        lab.host("atm1")?.capture_stdout(add.split(' '))?;
        for atm in ["atm1", "atm2"] {
            lab.host(atm)?
                .capture_stdout("ip link set wan up".split(' '))?;
            use_uplink(lab, atm);
        }
        Ok(())
    };
    let cluster = Spec::file(text).gateway().start_after(add_uplinks);
    cluster.put_in_force(&format!("{text}{uplink}"));
    let (active, backup) = cluster.active_and_backup();
    cluster.wait_until_ok(&active);
    cluster.switchover(&backup);
    cluster.wait_until_ok(&backup);
    assert_eq!(cluster.counter(&active, "foreign-claim"), 0);
}
