use serde_json::json;

use super::{NONE, World};
use crate::plan::{NODES, TUNNEL_NODES};

fn cordon(world: &mut World, name: &str) {
    world.edit_node(name, json!({"spec": {"unschedulable": true}}));
}

#[test]
fn a_node_is_reached_by_nat_unless_it_is_labelled() {
    let mut world = World::new();
    world.add_node(
        "node3",
        "",
        &["192.0.2.3", "10.1.0.13", "10.1.0.14", "fd00::13"],
    );
    assert_eq!(world.settle(), NONE);
    let pool = &world.part.pools[NODES];
    assert_eq!(
        [&pool["node1"].method, &pool["node3"].method],
        ["tunnel", "nat"]
    );
    assert_eq!(pool["node3"].addresses, ["10.1.0.13", "fd00::13"]);
}

#[test]
fn an_unusable_node_gets_an_event_and_stays_as_it_was() {
    let mut world = World::new();
    world.add_node("node2", "tunel", &["10.1.0.12"]);
    world.add_node("outside", "tunnel", &["192.0.2.3"]);
    world.add_node("without-source", "", &["10.2.0.3"]);
    let events = [
        "node2 NodeUnusable",
        "outside NodeUnusable",
        "without-source NodeUnusable",
    ];
    assert_eq!(world.settle(), events);
    assert_eq!(world.pool()[0], ["node1", "node2"]);
}

#[test]
fn a_leaving_node_is_drained_until_it_is_gone() {
    let excluded = "node.kubernetes.io/exclude-from-external-load-balancers";
    for patch in [
        json!({"spec": {"unschedulable": true}}),
        json!({"spec": {"taints": [{"key": "ToBeDeletedByClusterAutoscaler", "effect": ""}]}}),
        json!({"metadata": {"labels": {excluded: ""}}}),
        json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}),
    ] {
        let mut world = World::new();
        world.edit_node("node2", patch);
        world.settle();
        assert_eq!(world.pool(), [["node1"], ["node2"]]);
        world.nodes.remove("node2");
        world.settle();
        assert_eq!(world.pool(), [vec!["node1"], vec![]]);
    }
}

#[test]
fn an_empty_list_of_nodes_deletes_no_server() {
    let mut world = World::new();
    world.nodes.clear();
    assert_eq!(world.run_round(&mut Vec::new()), 0);
}

#[test]
fn cordoning_every_node_drains_none() {
    let mut world = World::new();
    cordon(&mut world, "node1");
    world.settle();
    cordon(&mut world, "node2");
    assert_eq!(world.settle(), ["node1 NotDrained", "node2 NotDrained"]);
    assert_eq!(world.pool()[0], ["node1", "node2"]);
}

#[test]
fn a_cordoned_node_stays_while_it_has_the_only_pod_of_a_local_service() {
    let mut world = World::new();
    world.create(
        "shop",
        json!({"externalTrafficPolicy": "Local", "healthCheckNodePort": 32000}),
    );
    let pod =
        |node, ready| json!({"addresses": [], "nodeName": node, "conditions": {"ready": ready}});
    world.slices.push(json!({
        "metadata": {"namespace": "default", "labels": {"kubernetes.io/service-name": "shop"}},
        "addressType": "IPv4",
        "endpoints": [pod("node1", true), pod("node2", false)],
    }));
    cordon(&mut world, "node1");
    assert_eq!(world.settle(), ["node1 NotDrained", "shop Assigned"]);
    assert_eq!(world.pool()[0], ["node1", "node2"]);
    world.slices[0]["endpoints"][1] = pod("node2", true);
    world.settle();
    assert_eq!(world.pool(), [["node2"], ["node1"]]);
}

#[test]
fn a_port_without_a_node_port_never_uses_nat() {
    let mut world = World::new();
    world.add_node("node2", "nat", &["10.1.0.12"]);
    world.create("ssh", json!({"ports": [{"port": 22}]}));
    assert_eq!(world.settle(), ["ssh Assigned"]);
    assert_eq!(world.ports("ssh")[0].pool, TUNNEL_NODES);
    assert!(world.part.pools[TUNNEL_NODES].keys().eq(["node1"]));
    world.nodes.remove("node1");
    assert_eq!(world.settle(), ["ssh NoNodes"]);
    assert_eq!(world.condition("ssh")["status"], "False");
}
