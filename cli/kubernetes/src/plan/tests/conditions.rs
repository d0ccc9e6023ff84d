use serde_json::json;

use super::{NONE, World};
use crate::plan::{Key, Statuses, unreachable};

fn with_shop() -> World {
    let mut world = World::new();
    world.create("shop", json!({"externalTrafficPolicy": "Local"}));
    world.settle();
    world
}

/// Lets the ATMs report this state for `shop`, and returns the events.
fn report(world: &mut World, state: &str, problem: &str) -> Vec<String> {
    let status = json!({
        "virtual_host": "shop.default", "service": "tcp-80", "vip": "10.1.0.100",
        "state": state, "problem": problem,
    });
    world.statuses = Some(Statuses::new(vec![serde_json::from_value(status).unwrap()]));
    world.settle()
}

#[test]
fn ready_follows_the_evidence() {
    let mut world = with_shop();
    assert_eq!(world.ready("shop")["status"], "Unknown");
    for (state, problem, status, events) in [
        ("pending", "", "Unknown", &NONE[..]),
        ("serving", "", "True", &["shop Serving"]),
        ("pending", "", "True", &[]),
        ("failing", "probes of atm2 fail", "False", &["shop Failing"]),
        ("failing", "probes of atm3 fail", "False", &[]),
        ("unverified", "", "True", &["shop Unverified"]),
    ] {
        assert_eq!(report(&mut world, state, problem), events);
        assert_eq!(world.ready("shop")["status"], status, "{state}");
        world.statuses = None;
        assert_eq!(world.run_round(&mut Vec::new()), 0);
    }
}

#[test]
fn the_evidence_about_an_old_address_does_not_count() {
    let mut world = with_shop();
    report(&mut world, "serving", "");
    world.edit("shop", json!({"spec": {"loadBalancerIP": "10.1.0.110"}}));
    world.settle();
    assert_eq!(world.ready("shop")["reason"], "Pending");
}

#[test]
fn a_service_without_a_reachable_pod_says_so() {
    let mut world = with_shop();
    report(&mut world, "serving", "");
    world.set_pods("shop", &[("node1", "starting")]);
    assert_eq!(world.settle(), ["shop NoEndpoints"]);
    world.set_pods("shop", &[("elsewhere", "ready")]);
    assert_eq!(world.settle(), ["shop NoNodes"]);
    assert!(
        world.ready("shop")["message"]
            .to_string()
            .contains("(elsewhere)")
    );
    assert_eq!(world.accepted("shop")["status"], "True");
}

#[test]
fn unreachable_atms_are_reported_once() {
    let mut world = with_shop();
    for events in [&["shop AtmsUnreachable"][..], &[]] {
        let key = Key::from_host_name("shop.default").unwrap();
        let step = world.with_context(&key, |it, _| unreachable(it.unwrap(), "no", world.now()));
        assert_eq!(world.carry_out("shop", step), events);
    }
    assert_eq!(report(&mut world, "serving", ""), ["shop Serving"]);
}

#[test]
fn a_wrong_target_port_or_source_range_is_named() {
    let mut world = with_shop();
    report(&mut world, "failing", "connection refused");
    assert!(
        world.ready("shop")["message"]
            .to_string()
            .contains("targetPort")
    );
    world.slices.get_mut("shop").unwrap()["ports"] = json!([]);
    assert_eq!(world.settle(), ["shop NoEndpoints"]);
    world.edit(
        "shop",
        json!({"spec": {"loadBalancerSourceRanges": ["fd00::/64"]}}),
    );
    world.settle();
    world.assert_problem("shop", "no IPv4 client may connect");
}

#[test]
fn a_new_service_has_time_to_get_its_endpoint_slice() {
    let mut world = World::new();
    world.create("shop", json!({}));
    world.slices.clear();
    assert_eq!(world.settle(), ["shop Assigned"]);
    world.clock += 5;
    assert_eq!(world.settle(), ["shop NoEndpoints"]);
}
