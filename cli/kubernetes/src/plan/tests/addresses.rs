use serde_json::json;

use super::{NONE, World, empty_part};

const REQUEST: &str = "atm.internal/addresses";

#[test]
fn the_oldest_services_get_the_addresses_and_the_next_waits_for_a_free_one() {
    let mut world = World::new();
    for name in ["d", "c", "b", "a"] {
        world.create(name, json!({}));
    }
    assert_eq!(
        world.settle(),
        ["d Assigned", "c Assigned", "b Assigned", "a NoAddress"]
    );
    assert_eq!(world.addresses("a"), NONE);
    assert_eq!(world.ready("a")["status"], "False");
    assert!(world.services["a"]["metadata"]["finalizers"][0].is_null());

    world.delete("c");
    assert_eq!(world.settle(), ["c Released", "a Assigned"]);
    assert_eq!(world.addresses("d"), ["10.1.0.100"]);
    assert_eq!(world.addresses("a"), ["10.1.0.101"]);
    assert_eq!(world.addresses("b"), ["10.1.0.110"]);
}

#[test]
fn an_older_service_does_not_take_a_requested_address() {
    let mut world = World::new();
    world.create("any", json!({}));
    world.create("fixed", json!({"loadBalancerIP": "10.1.0.100"}));
    world.settle();
    assert_eq!(world.addresses("any"), ["10.1.0.101"]);
    assert_eq!(world.addresses("fixed"), ["10.1.0.100"]);
}

#[test]
fn a_request_that_cannot_be_met_gives_no_address_and_takes_none_away() {
    for (request, reason) in [
        ("10.1.0.100", "belongs to another Service"),
        ("10.1.0.1", "outside the ranges of the part k8s"),
        ("fd00::100", "spec.ipFamilies lacks IPv6"),
        ("10.1.0.110,10.1.0.111", "remove one"),
        ("shop.example", "is no IP address"),
    ] {
        let mut world = World::new();
        world.create("first", json!({}));
        world.create("running", json!({}));
        world.settle();
        world.create("new", json!({}));
        world.annotate("running", REQUEST, request);
        world.annotate("new", REQUEST, request);
        assert_eq!(world.settle(), ["running NoAddress", "new NoAddress"]);
        assert_eq!(world.addresses("running"), ["10.1.0.101"]);
        assert_eq!(world.addresses("new"), NONE);
        world.assert_problem("new", reason);
    }
}

#[test]
fn a_new_request_moves_the_service_and_its_removal_does_not() {
    let mut world = World::new();
    world.create("shop", json!({}));
    world.settle();
    world.edit("shop", json!({"spec": {"loadBalancerIP": "10.1.0.110"}}));
    assert_eq!(world.settle(), ["shop Assigned"]);
    world.edit("shop", json!({"spec": {"loadBalancerIP": null}}));
    assert_eq!(world.settle(), NONE);
    assert_eq!(world.addresses("shop"), ["10.1.0.110"]);
}

#[test]
fn dual_stack_follows_the_families_and_their_policy() {
    let mut world = World::new();
    let dual = |policy| json!({"ipFamilies": ["IPv6", "IPv4"], "ipFamilyPolicy": policy});
    world.create("both", dual("RequireDualStack"));
    world.annotate("both", REQUEST, "10.1.0.110, FD00:0::100");
    world.create("requires", dual("RequireDualStack"));
    world.create("prefers", dual("PreferDualStack"));
    world.settle();
    assert_eq!(world.addresses("both"), ["fd00::100", "10.1.0.110"]);
    assert_eq!(world.addresses("requires"), NONE);
    assert_eq!(world.addresses("prefers"), ["10.1.0.100"]);

    // A Service that gains an IP family keeps its address, even if no second address is free.
    world.edit("prefers", json!({"spec": dual("RequireDualStack")}));
    world.settle();
    assert_eq!(world.addresses("prefers"), ["10.1.0.100"]);
}

#[test]
fn the_status_restores_a_lost_part_and_the_part_a_lost_status() {
    let mut world = World::new();
    world.create("waiting", json!({"type": "ClusterIP"}));
    world.create("shop", json!({}));
    world.settle();
    world.edit("waiting", json!({"spec": {"type": "LoadBalancer"}}));
    world.part = empty_part();
    assert_eq!(world.settle(), ["waiting Assigned"]);
    assert_eq!(world.addresses("shop"), ["10.1.0.100"]);

    world.edit("waiting", json!({"status": null}));
    world.edit(
        "shop",
        json!({"status": {"loadBalancer": {"ingress": [{"ip": "10.1.0.101"}]}}}),
    );
    world.settle();
    assert_eq!(world.addresses("shop"), ["10.1.0.100"]);
    assert_eq!(world.addresses("waiting"), ["10.1.0.101"]);
}

#[test]
fn an_address_of_another_load_balancer_is_not_given_out() {
    let mut world = World::new();
    world.create("other", json!({"loadBalancerClass": "example.org/other"}));
    world.edit(
        "other",
        json!({"status": {"loadBalancer": {"ingress": [{"ip": "10.1.0.100"}]}}}),
    );
    world.create("fixed", json!({"loadBalancerIP": "10.1.0.100"}));
    world.create("any", json!({}));
    assert_eq!(world.settle(), ["fixed NoAddress", "any Assigned"]);
    assert_eq!(world.addresses("any"), ["10.1.0.101"]);
}

fn reserve(world: &mut World, reservations: &[&str]) {
    world.settings.reservations = reservations.iter().map(|it| it.parse().unwrap()).collect();
}

fn dns(protocol: &str) -> serde_json::Value {
    json!({"ports": [{"port": 53, "nodePort": 30053, "protocol": protocol}]})
}

#[test]
fn the_address_of_a_node_or_of_its_network_is_not_given_out() {
    let mut world = World::new();
    world.create("early", json!({}));
    world.settle();
    world.part.ranges[2] = "10.1.0.254".parse().unwrap()..="10.1.0.255".parse().unwrap();
    world.add_node("node3", &["10.1.0.100", "10.1.0.101"]);
    world.create("fixed", json!({"loadBalancerIP": "10.1.0.101"}));
    world.create("any", json!({}));
    world.create("last", json!({}));
    world.settle();
    let found = ["early", "fixed", "any", "last"].map(|it| world.addresses(it).join(""));
    assert_eq!(found, ["10.1.0.100", "", "10.1.0.254", ""]);
    world.assert_problem("early", "a node now has 10.1.0.100");
    world.assert_problem("fixed", "belongs to a node");
}

#[test]
fn a_reserved_address_goes_only_to_its_namespace() {
    let mut world = World::new();
    reserve(&mut world, &["mail=10.1.0.101-10.1.0.110"]);
    world.create("waiting", json!({"loadBalancerIP": "10.1.0.101"}));
    world.create_in("mail", "smtp", json!({}));
    world.create("first", json!({}));
    world.create("second", json!({}));
    world.create_in("mail", "imap", json!({}));
    world.settle();
    world.assert_problem("waiting", "reserved for another namespace");
    let found = ["smtp", "first", "second", "imap"].map(|it| world.addresses(it).join(""));
    assert_eq!(found, ["10.1.0.101", "10.1.0.100", "", "10.1.0.110"]);
    for text in [
        "10.1.0.1",
        "=10.1.0.1",
        "a=10.1.0.2-10.1.0.1",
        "a=10.1.0.1-fd00::1",
        "a=b",
    ] {
        assert!(text.parse::<crate::plan::Reservation>().is_err(), "{text}");
    }
}

#[test]
fn the_search_skips_a_large_reserved_network() {
    let mut world = World::new();
    world.part.ranges[1] = "fd01::".parse().unwrap()..="fd01:0:0:1::5".parse().unwrap();
    reserve(&mut world, &["mail=fd01::/64"]);
    world.create("shop", json!({"ipFamilies": ["IPv6"]}));
    world.settle();
    assert_eq!(world.addresses("shop"), ["fd01:0:0:1::"]);
}

#[test]
fn services_with_one_sharing_key_share_an_address_on_different_ports() {
    let mut world = World::new();
    for (name, protocol) in [("tcp", "TCP"), ("udp", "UDP"), ("same", "UDP")] {
        world.create(name, dns(protocol));
        world.annotate(name, "metallb.io/allow-shared-ip", "dns");
        world.annotate(name, "metallb.universe.tf/loadBalancerIPs", "10.1.0.110");
    }
    world.create("follows", json!({}));
    world.annotate("follows", "atm.internal/sharing-key", "dns");
    world.settle();
    world.assert_problem("same", "also has udp-53");
    // The statuses restore a lost part, as they do when MetalLB is replaced.
    for _ in 0..2 {
        for name in ["tcp", "udp", "follows"] {
            assert_eq!(world.addresses(name), ["10.1.0.110"]);
        }
        world.part = empty_part();
        assert_eq!(world.settle(), NONE);
    }
    let ports = json!([{"port": 80, "nodePort": 30080}, {"port": 53, "nodePort": 30055}]);
    world.edit("follows", json!({"spec": {"ports": ports}}));
    assert_eq!(world.settle(), ["follows Assigned"]);
    assert_eq!(world.addresses("follows"), ["10.1.0.100"]);
    world.edit("udp", json!({"spec": dns("TCP")}));
    world.run_round(&mut Vec::new());
    world.settle();
    assert_eq!(world.addresses("same"), ["10.1.0.110"]);
    assert_eq!(world.addresses("udp"), NONE);
}

#[test]
fn a_service_without_a_port_to_serve_keeps_no_address() {
    let mut world = World::new();
    world.create("shop", json!({}));
    world.settle();
    world.edit("shop", json!({"spec": dns("SCTP")}));
    world.settle();
    assert_eq!(world.addresses("shop"), NONE);
}

#[test]
fn namespaces_share_only_an_address_that_is_reserved_for_both() {
    let mut world = World::new();
    for (namespace, name) in [("a", "tcp"), ("b", "udp")] {
        world.create_in(namespace, name, dns(&name.to_uppercase()));
        world.annotate(name, "metallb.io/allow-shared-ip", "dns");
        world.annotate(name, REQUEST, "10.1.0.110");
    }
    for reservations in [&[][..], &["b=10.1.0.110"]] {
        reserve(&mut world, reservations);
        world.settle();
        world.assert_problem("udp", "not reserved for both");
    }
    reserve(&mut world, &["a=10.1.0.110", "b=10.1.0.110"]);
    assert_eq!(world.settle(), ["udp Assigned"]);
}

#[test]
fn a_service_that_cannot_keep_its_address_is_not_renumbered() {
    let mut world = World::new();
    world.create("shop", json!({}));
    let status = json!({"loadBalancer": {"ingress": [{"ip": "10.1.0.240"}]}});
    world.edit("shop", json!({"status": status}));
    assert_eq!(world.settle(), ["shop NoAddress"]);
    world.assert_problem("shop", "10.1.0.240 is outside the ranges");
    let address = "10.1.0.240".parse().unwrap();
    world.part.ranges.push(address..=address);
    world.settle();
    assert_eq!(world.addresses("shop"), ["10.1.0.240"]);
}
