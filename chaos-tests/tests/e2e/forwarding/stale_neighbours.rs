//! Clients and NAT servers with a stale neighbour entry keep working after a failover. A foreign
//! host that claims the VIP is reported, and the active ATM defends the address.

use std::net::IpAddr;

use chaos_tests::cluster::{Cluster, SETTLE_MAX, eventually};
use chaos_tests::lab::{Lab, format_mac, has_ipv6, read_configuration, skipped};
use chaos_tests::observer::{Kind, Observer, RawPort, gratuitous_arp};
use serde_json::Value;

use crate::common::{
    assert_success, assert_unbroken, atmctl_json, ensure, exec_line, flowing_lines, require_lab,
    retry, wait_for_flow, wait_for_successor,
};
use crate::forwarding::scenarios::{Family, Method, Path, SCENARIOS, Scenario, configuration};

/// Adds a permanent neighbour entry on `host` that maps `address` to the MAC address of ATM `at`.
fn pin_neighbour(cluster: &Cluster, host: &str, address: IpAddr, at: &str) {
    let mac = format_mac(cluster.lab().host(at).unwrap().mac());
    let pinned = format!("ip neigh replace {address} lladdr {mac} nud permanent dev eth0");
    exec_line(cluster, host, &pinned);
}

/// Switches over from the ATM `before`, and checks that this ATM then relays both old and new
/// connections. Returns the new active ATM.
fn switchover_and_talk(cluster: &Cluster, before: &str) -> String {
    let lines = flowing_lines(cluster, 20);
    assert_success(cluster.atmctl(before, &["switchover"]).unwrap());
    let after = wait_for_successor(cluster, before);
    wait_for_flow(cluster, &lines);
    let new = flowing_lines(cluster, 20);
    let relays = || cluster.counter(before, "relayed").unwrap() > 100;
    eventually("100 relayed packets", SETTLE_MAX, relays).unwrap();
    assert_eq!(cluster.counter(&after, "relayed").unwrap(), 0);
    assert_unbroken(lines);
    assert_unbroken(new);
    after
}

#[test]
fn a_client_with_a_stale_entry_goes_on_talking_after_a_failover() {
    require_lab!();
    let cluster = Cluster::start_patient().unwrap();
    let (before, _) = cluster.active().unwrap();
    pin_neighbour(&cluster, "client", cluster.vip().into(), &before);
    let observer = Observer::start(cluster.lab()).unwrap();
    let after = switchover_and_talk(&cluster, &before);

    // Relaying packets does not count as split brain.
    let observation = observer.stop();
    observation.assert_single_owner();

    let mac = |host: &str| cluster.lab().host(host).unwrap().mac();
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
    require_lab!();
    for family in [Family::V4, Family::V6] {
        let row = |row: &&Scenario| {
            row.servers == [Method::Nat, Method::Nat]
                && row.path == Path::Flat
                && row.family == family
        };
        let row = SCENARIOS.iter().find(row).unwrap();
        if row.has_ipv6() && !has_ipv6() {
            skipped(format_args!("{row}: this kernel has no IPv6"));
            continue;
        }
        // An extra failover could give the lease back to the ATM that must relay.
        let text = configuration(row).replace("MaxLostHeartbeats 5", "MaxLostHeartbeats 25");
        let config = read_configuration("generated", &text).unwrap();
        let gateway = config.nat.unwrap().gateways().next().unwrap();
        let cluster = Cluster::start_with(Lab::builder().conf(text)).unwrap();
        let (before, _) = cluster.active().unwrap();
        for server in ["serv1", "serv2"] {
            pin_neighbour(&cluster, server, gateway, &before);
        }
        eprintln!("{row}");
        // The servers' replies arrive at the previously active ATM.
        switchover_and_talk(&cluster, &before);
    }
}

fn conflicts(cluster: &Cluster, host: &str) -> Vec<Value> {
    let status: Value = atmctl_json(cluster, host, &["status"]);
    status["conflicts"].as_array().unwrap().clone()
}

#[test]
fn a_vip_conflict_is_reported_by_every_atm_and_the_vip_is_defended() {
    require_lab!();
    let cluster = Cluster::start_patient().unwrap();
    let (active, _) = cluster.active().unwrap();
    // The active ATM's own announcements are not reported as conflicts.
    assert_eq!(conflicts(&cluster, &active), Vec::<Value>::new());
    // An announcement may wait for the ARP budget, so the counter has to be polled.
    let wait_for_announcements = |least: u64| {
        retry(&format!("{least} gratuitous ARP packets"), || {
            let sent = cluster.counter(&active, "gratuitous-arp").unwrap();
            ensure(sent >= least, sent.to_string()).map(|()| sent)
        })
    };
    // The burst after a failover consists of four announcements, each in two forms.
    let announced = wait_for_announcements(8);

    let client = cluster.lab().host("client").unwrap();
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
            let log = cluster.log(&atm).unwrap();
            let warned = log.matches("another host claims a virtual address").count();
            ensure(warned == 1, log)
        });
    }
    // Each of the two claims is contested. A periodic announcement would add only half of that.
    wait_for_announcements(announced + 4);
}
