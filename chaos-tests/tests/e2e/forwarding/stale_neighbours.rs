//! Clients and NAT servers with a stale neighbour entry keep working after a failover. A foreign
//! host that claims the VIP is reported, and the active ATM defends the address.

use std::net::IpAddr;

use chaos_tests::lab::{format_mac, read_configuration};
use chaos_tests::observer::{Kind, Observer, RawPort, gratuitous_arp};
use serde_json::Value;

use crate::common::{assert_unbroken, ensure, retry, wait};
use crate::fixture::{Spec, TestCluster, start};
use crate::forwarding::replies::nat_spec;
use crate::forwarding::scenarios::{Family, Path};

/// Adds a permanent neighbour entry on `host` that maps `address` to the MAC address of ATM `at`.
fn pin_neighbour(cluster: &TestCluster, host: &str, address: IpAddr, at: &str) {
    let mac = format_mac(cluster.host(at).mac());
    let pinned = format!("ip neigh replace {address} lladdr {mac} nud permanent dev eth0");
    cluster.exec_line(host, &pinned);
}

/// Switches over from the ATM `before`, and checks that this ATM then relays both old and new
/// connections. Returns the new active ATM.
fn switchover_and_talk(cluster: &TestCluster, before: &str) -> String {
    let lines = cluster.flowing_lines(20);
    // Another ATM may have become active since the caller asked.
    cluster.switchover(before);
    cluster.wait_for_flow(&lines);
    let after = cluster.others(before).remove(0);
    let relayed = |atm: &str| cluster.counter(atm, "relayed");
    let (by_old, by_new) = (relayed(before), relayed(&after));
    cluster.switchover(&after);
    cluster.wait_for_flow(&lines);
    let new = cluster.flowing_lines(20);
    wait("100 relayed packets", || relayed(before) > by_old + 100);
    assert_eq!(relayed(&after), by_new);
    assert_unbroken(lines);
    assert_unbroken(new);
    after
}

#[test]
fn a_client_with_a_stale_entry_goes_on_talking_after_a_failover() {
    let cluster = start!(Spec::new(3, 3).patient());
    let (before, _) = cluster.active();
    pin_neighbour(&cluster, "client", cluster.vip().into(), &before);
    let observer = Observer::start(cluster.lab()).unwrap();
    let after = switchover_and_talk(&cluster, &before);

    // Relaying packets does not count as split brain.
    let observation = observer.stop();
    observation.assert_single_owner();

    let mac = |host: &str| cluster.host(host).mac();
    let count_of_kind = |host: &str, kind: Kind| {
        let events = observation.events.iter();
        events
            .filter(|event| event.source == mac(host) && event.kind == kind)
            .count()
    };
    assert!(count_of_kind(&before, Kind::Relayed) > 100);
    assert!(count_of_kind(&after, Kind::Tunnelled) > 100);
}

#[test]
fn a_nat_server_with_a_stale_entry_goes_on_answering_after_a_failover() {
    for family in [Family::V4, Family::V6] {
        // An extra failover could give the lease back to the ATM that must relay.
        let cluster = start!(nat_spec(family, Path::Flat).patient());
        let config = read_configuration("generated", &cluster.text).unwrap();
        let gateway = config.nat.unwrap().gateways().next().unwrap();
        let (before, _) = cluster.active();
        for server in ["serv1", "serv2"] {
            pin_neighbour(&cluster, server, gateway, &before);
        }
        eprintln!("{family:?}");
        // The servers' replies arrive at the previously active ATM.
        switchover_and_talk(&cluster, &before);
    }
}

fn conflicts(cluster: &TestCluster, host: &str) -> Vec<Value> {
    let status: Value = cluster.atmctl_json(host, &["status"]);
    status["conflicts"].as_array().unwrap().clone()
}

#[test]
fn a_vip_conflict_is_reported_by_every_atm_and_the_vip_is_defended() {
    let cluster = start!(Spec::new(3, 3).patient());
    let (active, _) = cluster.active();
    // The active ATM's own announcements are not reported as conflicts.
    assert_eq!(conflicts(&cluster, &active), Vec::<Value>::new());
    // An announcement may wait for the ARP budget, so the counter has to be polled.
    let wait_for_announcements = |least: u64| {
        retry(&format!("{least} gratuitous ARP packets"), || {
            let sent = cluster.counter(&active, "gratuitous-arp");
            ensure(sent >= least, sent.to_string()).map(|()| sent)
        })
    };
    // The burst after a failover consists of four announcements, each in two forms.
    let announced = wait_for_announcements(8);

    let client = cluster.host("client");
    let port = RawPort::open(client.namespace(), "eth0").unwrap();
    let foreign = [2, 0xaa, 0, 0, 0, 9];
    port.send(&gratuitous_arp(foreign, cluster.vip(), false))
        .unwrap();
    port.send(&gratuitous_arp(foreign, cluster.vip(), true))
        .unwrap();

    retry("every ATM tells of it", || {
        let reported = conflicts(&cluster, &active);
        let of_it = reported.iter().filter(|conflict| {
            conflict["mac"] == format_mac(foreign)
                && conflict["vip"] == cluster.vip().to_string()
                && conflict["claimant"] == "foreign"
                && conflict["claims"] == 2
        });
        ensure(
            of_it.count() == cluster.atms().len() && reported.len() == cluster.atms().len(),
            format!("{reported:#?}"),
        )
    });
    for atm in cluster.atms() {
        retry(&format!("one warning on {atm}"), || {
            let log = cluster.log(&atm);
            let warned = log.matches("another host claims a virtual address").count();
            ensure(warned == 1, log)
        });
    }
    // Each of the two claims is contested. A periodic announcement would add only half of that.
    wait_for_announcements(announced + 4);
}
