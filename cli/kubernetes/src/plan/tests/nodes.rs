use serde_json::json;

use super::{NONE, World};
use crate::plan::{NODES, TUNNEL_NODES};

const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

fn set_method(world: &mut World, name: &str, method: &str) {
    let labels = json!({"atm.internal/method": method});
    world.edit_node(name, json!({"metadata": {"labels": labels}}));
}

fn cordon(world: &mut World, name: &str) {
    world.edit_node(name, json!({"spec": {"unschedulable": true}}));
}

#[test]
fn a_node_is_reached_by_nat_unless_it_has_joined() {
    let mut world = World::new();
    world.add_node(
        "node3",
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
    set_method(&mut world, "node2", "nta");
    world.add_node("outside", &["192.0.2.3"]);
    world.add_node("without-source", &["10.2.0.3"]);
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
    for patch in [
        json!({"spec": {"taints": [{"key": "ToBeDeletedByClusterAutoscaler", "effect": ""}]}}),
        json!({"metadata": {"labels": {EXCLUDED: ""}}}),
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
fn kubeadms_label_excludes_only_a_node_that_keeps_its_taint() {
    let role = "node-role.kubernetes.io/control-plane";
    let taint = json!([{"key": role, "effect": "NoSchedule"}]);
    for (value, taints, drained) in [("", json!([]), 0), ("", taint, 1), ("true", json!([]), 1)] {
        let mut world = World::new();
        let metadata = json!({"labels": {role: "", EXCLUDED: value}});
        world.edit_node(
            "node1",
            json!({"metadata": metadata, "spec": {"taints": taints}}),
        );
        world.settle();
        assert_eq!(world.pool()[1].len(), drained);
    }
}

#[test]
fn a_service_prefers_the_nodes_with_its_best_pods() {
    for (states, cordoned, expected) in [
        (["ready", "ready"], "", "node1,node2"),
        (["ready", "starting"], "", "node1"),
        (["terminating", "ready"], "", "node2"),
        (["terminating", "starting"], "", "node1"),
        (["starting", "starting"], "", ""),
        (["ready", "ready"], "node1", "node2"),
        (["ready", "ready"], "node1,node2", "node1,node2"),
        (["ready", "terminating"], "node1", "node1"),
    ] {
        let mut world = World::new();
        world.create("shop", json!({}));
        world.set_pods("shop", &[("node1", states[0]), ("node2", states[1])]);
        for name in cordoned.split_terminator(',') {
            cordon(&mut world, name);
        }
        world.settle();
        let found = world.ports("shop")[0].preferred_servers.join(",");
        assert_eq!(found, expected, "{states:?} {cordoned}");
    }
}

#[test]
fn a_part_that_was_restored_without_dnat_gets_it_back() {
    let mut world = World::new();
    world.part.dnat_on_servers = false;
    assert_eq!(world.run_round(&mut Vec::new()), 1);
}

#[test]
fn a_port_without_a_node_port_never_uses_nat() {
    let mut world = World::new();
    set_method(&mut world, "node2", "nat");
    world.create("ssh", json!({"ports": [{"port": 22}]}));
    assert_eq!(world.settle(), ["ssh Assigned"]);
    assert_eq!(world.ports("ssh")[0].pool, TUNNEL_NODES);
    assert!(world.part.pools[TUNNEL_NODES].keys().eq(["node1"]));
    world.nodes.remove("node1");
    assert_eq!(world.settle(), ["ssh NoNodes"]);
    assert_eq!(world.ready("ssh")["status"], "False");
}
