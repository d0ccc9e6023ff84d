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
    assert_eq!(world.condition("a")["status"], "False");
    assert!(world.services["a"]["metadata"]["finalizers"][0].is_null());

    world.delete("c");
    world.run_round(&mut Vec::new());
    assert_eq!(world.settle(), ["a Assigned"]);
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
        let message = world.condition("new")["message"].as_str().unwrap();
        assert!(message.contains(reason), "{message}");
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
