//! Runs the plans against a model of the API server and the part.

mod addresses;
mod nodes;
mod services;

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use k8s_openapi::serde::de::DeserializeOwned;
use proto::admin::v1::{PartService, PartVirtualHost};
use serde_json::{Value, json};

use super::{CLASS, Change, Claims, Context, NODES, Part, Settings, Snapshot};

struct World {
    settings: Settings,
    part: Part,
    services: BTreeMap<String, Value>,
    nodes: BTreeMap<String, Value>,
    slices: Vec<Value>,
    clock: i64,
}

impl World {
    /// Creates a part with three IPv4 addresses and one IPv6 address, and two nodes with `atmd`.
    fn new() -> Self {
        let mut world = Self {
            settings: Settings {
                class: CLASS.to_owned(),
                default_class: false,
                node_check_port: 10256,
            },
            part: empty_part(),
            services: BTreeMap::new(),
            nodes: BTreeMap::new(),
            slices: Vec::new(),
            clock: 0,
        };
        world.create("kubernetes", json!({"type": "ClusterIP"}));
        world.add_node("node1", "tunnel", &["10.1.0.11"]);
        world.add_node("node2", "tunnel", &["10.1.0.12"]);
        world.settle();
        world
    }

    /// Creates a Service of our class, whose spec is patched with `spec`.
    fn create(&mut self, name: &str, spec: Value) {
        self.clock += 1;
        let service = json!({
            "metadata": {
                "name": name,
                "namespace": "default",
                "uid": format!("uid-{}", self.clock),
                "resourceVersion": "1",
                "creationTimestamp": self.now(),
            },
            "spec": {
                "type": "LoadBalancer",
                "loadBalancerClass": CLASS,
                "ipFamilies": ["IPv4"],
                "ports": [{"port": 80, "nodePort": 30080}],
            },
        });
        self.services.insert(name.to_owned(), service);
        self.edit(name, json!({"spec": spec}));
    }

    fn edit(&mut self, name: &str, patch: Value) {
        json_patch::merge(self.services.get_mut(name).unwrap(), &patch);
    }

    fn annotate(&mut self, name: &str, key: &str, value: &str) {
        self.edit(name, json!({"metadata": {"annotations": {key: value}}}));
    }

    fn delete(&mut self, name: &str) {
        self.edit(name, json!({"metadata": {"deletionTimestamp": self.now()}}));
    }

    fn add_node(&mut self, name: &str, method: &str, addresses: &[&str]) {
        let addresses = addresses
            .iter()
            .map(|it| json!({"type": "InternalIP", "address": it}));
        let mut node = json!({
            "metadata": {"name": name},
            "status": {"addresses": addresses.collect::<Vec<_>>()},
        });
        if !method.is_empty() {
            node["metadata"]["labels"] = json!({"atm.internal/method": method});
        }
        self.nodes.insert(name.to_owned(), node);
    }

    fn edit_node(&mut self, name: &str, patch: Value) {
        json_patch::merge(self.nodes.get_mut(name).unwrap(), &patch);
    }

    /// Carries out one round of plans, and returns the events as `NAME REASON`. Fails unless a
    /// second round has nothing to write, which rules out loops.
    fn settle(&mut self) -> Vec<String> {
        let mut events = Vec::new();
        self.run_round(&mut events);
        assert_eq!(
            self.run_round(&mut Vec::new()),
            0,
            "the plans do not settle"
        );
        events
    }

    /// Returns the number of writes.
    fn run_round(&mut self, events: &mut Vec<String>) -> usize {
        self.clock += 1;
        let snapshot = self.snapshot();
        let plan = super::nodes::plan(&snapshot, &self.part, &self.settings);
        let mut writes = plan.changes.len();
        events.extend(
            plan.warnings
                .iter()
                .map(|(name, note)| format!("{name} {}", note.reason)),
        );
        for change in plan.changes {
            self.part.apply(change, 1);
        }
        let Some(owner) = snapshot.owner() else {
            return writes;
        };
        let claims = Claims::new(&snapshot, &self.settings);
        for (key, service) in super::services::candidates(&snapshot, &self.part, &self.settings) {
            let step = super::services::plan(&key, service, &self.context(&claims, &owner));
            writes += usize::from(!step.is_empty());
            if let Some(Change::PutHost(host)) = &step.change {
                let holder = |it: &String| self.part.holders.get(&it.parse().unwrap());
                assert!(
                    host.addresses
                        .iter()
                        .filter_map(holder)
                        .all(|it| *it == host.name)
                );
            }
            if let Some(change) = step.change {
                self.part.apply(change, 1);
            }
            if let Some(patch) = step.patch {
                assert_eq!(patch["metadata"]["resourceVersion"], "1");
                self.edit(&key.name, patch);
            }
            events.extend(
                step.notes
                    .iter()
                    .map(|it| format!("{} {}", key.name, it.reason)),
            );
        }
        self.services.retain(|_, service| {
            let metadata = &service["metadata"];
            metadata["deletionTimestamp"].is_null() || !metadata["finalizers"][0].is_null()
        });
        writes
    }

    fn snapshot(&self) -> Snapshot {
        fn parse<'a, K: DeserializeOwned>(all: impl Iterator<Item = &'a Value>) -> Vec<Arc<K>> {
            all.map(|it| Arc::new(K::deserialize(it).unwrap()))
                .collect()
        }
        let (services, nodes) = (parse(self.services.values()), parse(self.nodes.values()));
        Snapshot::new(services, nodes, parse(self.slices.iter()))
    }

    fn context<'a>(&'a self, claims: &'a Claims, owner: &'a str) -> Context<'a> {
        Context {
            settings: &self.settings,
            part: &self.part,
            claims,
            owner,
            now: self.now(),
        }
    }

    fn now(&self) -> Time {
        Time(Timestamp::from_second(self.clock).unwrap())
    }

    fn host(&self, name: &str) -> Option<&PartVirtualHost> {
        self.part.hosts.get(&format!("{name}.default"))
    }

    fn ports(&self, name: &str) -> &[PartService] {
        &self.host(name).unwrap().services
    }

    /// Returns the addresses in a Service's status, which must be those of its virtual host.
    fn addresses(&self, name: &str) -> Vec<&str> {
        let ingress = self.services[name]["status"]["loadBalancer"]["ingress"].as_array();
        let shown: Vec<&str> = ingress
            .into_iter()
            .flatten()
            .filter_map(|it| it["ip"].as_str())
            .collect();
        let mut sorted = shown.clone();
        sorted.sort_unstable();
        assert_eq!(sorted, self.host(name).map_or(&[][..], |it| &it.addresses));
        shown
    }

    fn condition(&self, name: &str) -> &Value {
        &self.services[name]["status"]["conditions"][0]
    }

    /// Returns the nodes that take new connections, and those that are drained.
    fn pool(&self) -> [Vec<&str>; 2] {
        [false, true].map(|drained| {
            let servers = self.part.servers(NODES).filter(|it| it.drained == drained);
            servers.map(|it| it.name.as_str()).collect()
        })
    }
}

fn empty_part() -> Part {
    let response = json!({"summary": {
        "name": "k8s",
        "addresses": [
            {"first": "10.1.0.100", "last": "10.1.0.101"},
            {"first": "fd00::100", "last": "fd00::100"},
            {"first": "10.1.0.110", "last": "10.1.0.110"},
        ],
        "server_networks": [
            {"network": "10.1.0.0/24", "allows_nat": true},
            {"network": "fd00::/64", "allows_nat": true},
            {"network": "10.2.0.0/24"},
        ],
    }});
    Part::new(serde_json::from_value(response).unwrap())
}

const NONE: [&str; 0] = [];
