use serde_json::json;

use super::{NONE, World};
use crate::plan::{Key, TUNNEL_NODES, refused};

fn with_shop() -> World {
    let mut world = World::new();
    world.create("shop", json!({}));
    assert_eq!(world.settle(), ["shop Assigned"]);
    world
}

#[test]
fn only_our_class_is_served_unless_we_are_the_default() {
    let mut world = World::new();
    world.create("other", json!({"loadBalancerClass": "example.org/other"}));
    world.create("plain", json!({"loadBalancerClass": null}));
    assert_eq!(world.run_round(&mut Vec::new()), 0);
    world.settings.default_class = true;
    assert_eq!(world.settle(), ["plain Assigned"]);
}

#[test]
fn ports_and_options_become_services() {
    let mut world = World::new();
    let spec = json!({
        "ports": [
            {"port": 53, "nodePort": 30053},
            {"port": 53, "nodePort": 30054, "protocol": "UDP"},
            {"port": 9, "nodePort": 30009, "protocol": "SCTP"},
        ],
        "sessionAffinity": "ClientIP",
        "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 60}},
        "loadBalancerSourceRanges": [" 192.0.2.7/24", "::ffff:10.0.0.1/128"],
        "externalTrafficPolicy": "Local",
        "healthCheckNodePort": 32000,
    });
    world.create("dns", spec);
    assert_eq!(world.settle(), ["dns Unsupported", "dns Assigned"]);
    let expected = |protocol: &str, server_port| {
        json!({
            "name": format!("{protocol}-53"), "protocol": protocol, "port": 53, "pool": "nodes",
            "server_port": server_port, "scheduler": "", "sticky_seconds": 60,
            "allow": ["10.0.0.1/32", "192.0.2.0/24"],
            "check": {"kind": "http", "port": 32000, "path": "/healthz", "selective": true},
            "preferred_servers": ["node1"], "reset_on_down": true,
        })
    };
    assert_eq!(
        json!(world.ports("dns")),
        json!([expected("tcp", 30053), expected("udp", 30054)])
    );
    assert_eq!(world.accepted("dns")["reason"], "Unsupported");

    // The ATMs print a single address without its prefix length.
    world.part.hosts.get_mut("dns.default").unwrap().services[0].allow[0] = "10.0.0.1".into();
    assert_eq!(world.run_round(&mut Vec::new()), 0);
}

#[test]
fn the_policy_cluster_checks_kube_proxy() {
    assert_eq!(
        with_shop().ports("shop")[0].check.as_ref().unwrap().port,
        10256
    );
}

#[test]
fn an_invalid_source_range_is_not_dropped() {
    let mut world = with_shop();
    world.annotate(
        "shop",
        "service.beta.kubernetes.io/load-balancer-source-ranges",
        "10.0.0/8",
    );
    world.settle();
    assert_eq!(world.ports("shop")[0].allow, ["10.0.0/8"]);
}

#[test]
fn each_unsupported_thing_gets_one_event() {
    let mut world = with_shop();
    world.annotate("shop", "metallb.io/address-pool", "first");
    assert_eq!(world.settle(), ["shop Unsupported"]);
    world.annotate("shop", "atm.internal/adresses", "10.1.0.110");
    assert_eq!(world.settle(), ["shop Unsupported"]);
    world.part.is_all_active = true;
    world.edit("shop", json!({"spec": {"sessionAffinity": "ClientIP"}}));
    assert_eq!(world.settle(), ["shop Unsupported"]);
    assert_eq!(world.ports("shop")[0].sticky_seconds, 0);
    world.create("sctp", json!({"ports": [{"port": 9, "protocol": "SCTP"}]}));
    assert_eq!(world.settle(), ["sctp Unsupported"]);
    assert_eq!(world.addresses("sctp"), NONE);
}

#[test]
fn deletion_frees_the_address_and_removes_only_our_finalizer() {
    let mut world = with_shop();
    let finalizers = |world: &World| world.services["shop"]["metadata"]["finalizers"].clone();
    assert_eq!(finalizers(&world), json!(["atm.internal/k8s"]));
    world.edit(
        "shop",
        json!({"metadata": {"finalizers": ["atm.internal/k8s", "example.org/a"]}}),
    );
    world.delete("shop");
    assert_eq!(world.settle(), ["shop Released"]);
    assert_eq!(world.addresses("shop"), NONE);
    assert_eq!(finalizers(&world), json!(["example.org/a"]));
}

#[test]
fn another_type_frees_the_address_and_leaves_no_trace() {
    let mut world = with_shop();
    world.edit(
        "shop",
        json!({"spec": {"type": "NodePort", "loadBalancerClass": null}}),
    );
    assert_eq!(world.settle(), ["shop Released"]);
    assert_eq!(world.addresses("shop"), NONE);
    assert!(world.accepted("shop").is_null());
    assert_eq!(world.services["shop"]["metadata"]["finalizers"], json!([]));
}

#[test]
fn a_service_that_vanished_or_came_back_in_another_class_loses_its_virtual_host() {
    let mut world = with_shop();
    world.create("mail", json!({}));
    world.settle();
    world.services.remove("shop");
    world.create("mail", json!({"loadBalancerClass": "example.org/other"}));
    world.settle();
    assert!(world.part.hosts.is_empty());
    assert!(world.services["mail"]["status"].is_null());
}

#[test]
fn a_controller_with_the_wrong_class_deletes_nothing() {
    let mut world = with_shop();
    world.settings.class = "example.org/typo".to_owned();
    assert_eq!(world.run_round(&mut Vec::new()), 0);
}

#[test]
fn an_empty_list_or_another_cluster_deletes_nothing() {
    let mut world = with_shop();
    world.services.clear();
    world.nodes.clear();
    assert_eq!(world.run_round(&mut Vec::new()), 0);
    world.create("kubernetes", json!({"type": "ClusterIP"}));
    world.add_node("node9", &["10.1.0.19"]);
    assert_eq!(world.run_round(&mut Vec::new()), 0);

    let before = (world.part.hosts.clone(), world.part.pools.clone());
    world.create("mail", json!({}));
    world.create("shop", json!({}));
    assert_eq!(world.settle(), ["mail PartInUse", "shop PartInUse"]);
    assert_eq!(
        (&world.part.hosts, &world.part.pools),
        (&before.0, &before.1)
    );

    // In a rebuilt cluster, a Service with the same name gets its old address back.
    world.settings.adopts = true;
    world.run_round(&mut Vec::new());
    world.settings.adopts = false;
    world.settle();
    assert_eq!(world.addresses("shop"), ["10.1.0.100"]);
    assert_eq!(world.pool()[0], ["node9"]);
}

#[test]
fn a_cluster_with_a_new_identity_keeps_its_part() {
    let mut world = with_shop();
    world.create("kubernetes", json!({"type": "ClusterIP"}));
    assert_eq!(world.settle(), NONE);
    assert_eq!(world.addresses("shop"), ["10.1.0.100"]);
}

#[test]
fn a_second_cluster_without_services_leaves_the_nodes_alone() {
    let mut world = World::new();
    world.nodes.clear();
    world.add_node("node9", &["10.1.0.19"]);
    assert_eq!(world.run_round(&mut Vec::new()), 0);
}

#[test]
fn fields_of_other_writers_cause_no_write() {
    let mut world = with_shop();
    let ingress = json!([{"ip": "10.1.0.100", "ports": [{"port": 80, "protocol": "TCP"}]}]);
    let other = json!({
        "type": "Other", "status": "True", "reason": "A", "message": "",
        "lastTransitionTime": world.now(),
    });
    let conditions = json!([world.accepted("shop"), other, world.ready("shop")]);
    let status = json!({"loadBalancer": {"ingress": ingress}, "conditions": conditions});
    world.edit("shop", json!({"status": status}));
    assert_eq!(world.run_round(&mut Vec::new()), 0);
}

#[test]
fn a_refused_service_follows_its_pods_and_gives_up_an_old_node_port() {
    let mut world = with_shop();
    let refuse = |world: &mut World| {
        let key = Key::from_host_name("shop.default").unwrap();
        let step = world.with_context(&key, |it, context| refused(it.unwrap(), "no", context));
        world.carry_out("shop", step)
    };
    assert_eq!(refuse(&mut world), ["shop Refused"]);
    world.set_pods("shop", &[("node2", "ready")]);
    assert_eq!(refuse(&mut world), NONE);
    assert_eq!(world.ports("shop")[0].preferred_servers, ["node2"]);

    let ports = json!([{"port": 80, "nodePort": 30081}]);
    world.edit("shop", json!({"spec": {"ports": ports}}));
    refuse(&mut world);
    assert_eq!(world.addresses("shop"), NONE);
    assert_eq!(world.ready("shop")["status"], "False");

    // The status stays while a lost part cannot be restored.
    world.settle();
    world.part = super::empty_part();
    refuse(&mut world);
    assert_eq!(
        world.services["shop"]["status"]["loadBalancer"]["ingress"][0]["ip"],
        "10.1.0.100"
    );
}

#[test]
fn new_ports_beyond_a_limit_are_left_out() {
    let ports = |count| {
        let ports = (0..count).map(|it| json!({"port": 80 + it, "nodePort": 30080 + it}));
        json!({"ports": Vec::from_iter(ports)})
    };
    let mut world = with_shop();
    world.settings.ports_per_namespace = Some(4);
    world.edit("shop", json!({"spec": ports(5)}));
    world.create_in("mail", "smtp", ports(4));
    world.create_in("dns", "bind", ports(2));
    let events = ["shop LimitReached", "smtp Assigned", "bind LimitReached"];
    assert_eq!(world.settle(), events);
    assert_eq!(world.ports("shop").len(), 1);
    world.assert_problem("shop", "the namespace default may have 4 ports");
    world.assert_problem("bind", "NumServices of the part k8s is 6");
}

#[test]
fn a_service_that_kube_proxy_ignores_never_uses_nat() {
    let mut world = with_shop();
    let labels = json!({"service.kubernetes.io/service-proxy-name": "none"});
    world.edit("shop", json!({"metadata": {"labels": labels}}));
    world.settle();
    assert_eq!(world.ports("shop")[0].pool, TUNNEL_NODES);
    assert_eq!(world.part.request(&[]).dnat_on_servers, Some(true));
}
