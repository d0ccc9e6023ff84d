//! Runs the plans against a model of the API server and the part.

mod addresses;
mod conditions;
mod nodes;
mod services;

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use k8s_openapi::serde::de::DeserializeOwned;
use proto::admin::v1::{PartService, PartVirtualHost};
use serde_json::{Value, json};

use super::{CLASS, Change, Claims, Context, Key, NODES, Nodes, Part, Settings, Statuses, Step};

struct World {
    settings: Settings,
    part: Part,
    services: BTreeMap<String, Value>,
    nodes: BTreeMap<String, Value>,
    /// The EndpointSlice of each Service.
    slices: BTreeMap<String, Value>,
    statuses: Option<Statuses>,
    clock: i64,
}

impl World {
    /// Creates a part with three IPv4 addresses and one IPv6 address, and two nodes with `atmd`.
    fn new() -> Self {
        let mut world = Self {
            settings: Settings {
                class: CLASS.to_owned(),
                default_class: false,
                adopts: false,
                node_check_port: 10256,
                reservations: Vec::new(),
                ports_per_namespace: None,
            },
            part: empty_part(),
            services: BTreeMap::new(),
            nodes: BTreeMap::new(),
            slices: BTreeMap::new(),
            statuses: None,
            clock: 0,
        };
        world.create("kubernetes", json!({"type": "ClusterIP"}));
        world.add_node("node1", &["10.1.0.11"]);
        world.add_node("node2", &["10.1.0.12"]);
        world.settle();
        world
    }

    /// Creates a Service of our class, with a pod on `node1`. Its spec is patched with `spec`.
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
        self.set_pods(name, &[("node1", "ready")]);
    }

    fn create_in(&mut self, namespace: &str, name: &str, spec: Value) {
        self.create(name, spec);
        self.edit(name, json!({"metadata": {"namespace": namespace}}));
    }

    /// Gives a Service pods on these nodes. Each is `ready`, `terminating` or `starting`.
    fn set_pods(&mut self, name: &str, pods: &[(&str, &str)]) {
        let endpoints = pods.iter().map(|(node, state)| {
            let conditions = json!({
                "ready": *state == "ready",
                "serving": *state != "starting",
                "terminating": *state == "terminating",
            });
            json!({"addresses": [], "nodeName": node, "conditions": conditions})
        });
        let endpoints = Vec::from_iter(endpoints);
        let slice = json!({"addressType": "IPv4", "ports": [{}], "endpoints": endpoints});
        self.slices.insert(name.to_owned(), slice);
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

    fn add_node(&mut self, name: &str, addresses: &[&str]) {
        let addresses = addresses
            .iter()
            .map(|it| json!({"type": "InternalIP", "address": it}));
        let node = json!({
            "metadata": {"name": name},
            "status": {"addresses": addresses.collect::<Vec<_>>()},
        });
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
        if self.owner().is_none() {
            return 0;
        }
        let mut writes = self.update_nodes(events);
        for key in super::candidates(parse(self.services.values()), &self.part) {
            let step =
                self.with_context(&key, |service, context| super::plan(&key, service, context));
            writes += usize::from(!step.is_empty());
            events.extend(self.carry_out(&key.name, step));
        }
        self.services.retain(|_, service| {
            let metadata = &service["metadata"];
            metadata["deletionTimestamp"].is_null() || !metadata["finalizers"][0].is_null()
        });
        writes + self.update_nodes(&mut Vec::new())
    }

    fn update_nodes(&mut self, events: &mut Vec<String>) -> usize {
        let services = parse::<Service>(self.services.values());
        let has_services = services.iter().any(|it| self.settings.select(it).is_some());
        let (nodes, owner) = (parse(self.nodes.values()), self.owner().unwrap());
        let plan = super::nodes::plan(&nodes, &self.part, &owner, has_services);
        let warnings = plan.warnings.iter();
        events.extend(warnings.map(|(name, note)| format!("{name} {}", note.reason)));
        self.part.apply(&plan.changes, 1);
        plan.changes.len()
    }

    /// Makes the writes of a step, and returns its events. Fails if the ATMs would refuse it.
    fn carry_out(&mut self, name: &str, step: Step) -> Vec<String> {
        if let Some(Change::PutHost(host)) = &step.change {
            for other in self.part.hosts.values().filter(|it| it.name != host.name) {
                let shares = other.addresses.iter().any(|it| host.addresses.contains(it));
                let has = |name| host.services.iter().any(|it| it.name == name);
                assert!(!shares || !other.services.iter().any(|it| has(it.name.clone())));
            }
        }
        self.part.apply(step.change.as_slice(), 1);
        if let Some(patch) = step.patch {
            assert_eq!(patch["metadata"]["resourceVersion"], "1");
            self.edit(name, patch);
        }
        let notes = step.notes.iter();
        notes.map(|it| format!("{name} {}", it.reason)).collect()
    }

    fn owner(&self) -> Option<String> {
        super::owner(parse::<Service>(self.services.get("kubernetes").into_iter()).first()?)
    }

    fn with_context(
        &self,
        key: &Key,
        plan: impl FnOnce(Option<&Service>, &Context<'_>) -> Step,
    ) -> Step {
        let services = parse::<Service>(self.services.values());
        let claims = Box::new(Claims::new(services.clone(), &self.settings));
        let context = Context {
            settings: &self.settings,
            part: &self.part,
            claims: &claims,
            nodes: &Nodes::new(&parse(self.nodes.values())),
            slices: &parse(self.slices.get(&key.name).into_iter()),
            statuses: self.statuses.as_ref(),
            may_reword: false,
            owner: &self.owner().unwrap(),
            now: self.now(),
        };
        let service = services.iter().find(|it| Key::new(it) == *key);
        plan(service.map(|it| &**it), &context)
    }

    fn now(&self) -> Time {
        Time(Timestamp::from_second(self.clock).unwrap())
    }

    fn host(&self, name: &str) -> Option<&PartVirtualHost> {
        let mut hosts = self.part.hosts.values();
        hosts.find(|it| it.name.split('.').next() == Some(name))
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

    fn accepted(&self, name: &str) -> &Value {
        &self.services[name]["status"]["conditions"][0]
    }

    fn ready(&self, name: &str) -> &Value {
        &self.services[name]["status"]["conditions"][1]
    }

    #[track_caller]
    fn assert_problem(&self, name: &str, text: &str) {
        let message = self.accepted(name)["message"].as_str().unwrap();
        assert!(message.contains(text), "{message}");
    }

    /// Returns the nodes that take new connections, and those that are drained.
    fn pool(&self) -> [Vec<&str>; 2] {
        [false, true].map(|drained| {
            let servers = self.part.servers(NODES).filter(|it| it.drained == drained);
            servers.map(|it| it.name.as_str()).collect()
        })
    }
}

fn parse<'a, K: DeserializeOwned>(all: impl Iterator<Item = &'a Value>) -> Vec<Arc<K>> {
    all.map(|it| Arc::new(K::deserialize(it).unwrap()))
        .collect()
}

fn empty_part() -> Part {
    let response = json!({"tunnel_addresses": ["10.1.0.11", "10.1.0.12"], "summary": {
        "name": "k8s",
        "services_max": 6,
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
