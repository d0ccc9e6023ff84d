//! Interfaces without an IPv4 address of their own.

use std::fs;

use chaos_tests::cluster::{Cluster, SETTLE_MAX, only_lines, pair_configuration};
use chaos_tests::lab::{Lab, ready};
use chaos_tests::nemesis::Fault;

use crate::common::{ensure, exec_line, flowing_lines, host_file, retry, wait_for_check};

fn configuration() -> String {
    only_lines(&pair_configuration(2).unwrap()).unwrap()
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
        use_uplink(cluster.lab(), host);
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

/// The backup cannot resolve the holder's MAC address there, and must not take it for another host.
#[test]
#[ignore = "slow: make test-full"]
fn a_pair_whose_uplinks_have_no_addresses_is_ok() {
    if !ready() {
        return;
    }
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
    let builder = Lab::builder().gateway().conf(text.to_owned());
    let cluster = Cluster::start_prepared(builder, add_uplinks).unwrap();
    cluster.put_in_force(&format!("{text}{uplink}")).unwrap();
    let (active, _) = cluster.active().unwrap();
    let backup = cluster.others(&active).remove(0);
    wait_for_check(&cluster, &active, "OK", |code, _| code == 0);
    cluster.switchover(&backup).unwrap();
    wait_for_check(&cluster, &backup, "OK", |code, _| code == 0);
    assert_eq!(cluster.counter(&active, "foreign-claim").unwrap(), 0);
}
