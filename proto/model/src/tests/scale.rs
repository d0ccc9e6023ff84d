//! Counts the lists, checks and bytes needed for 2,000 services on 100 servers (ADR-0041).

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use conf::{ForwardingMethod, Protocol, Scheduler};

use crate::SharedList;
use crate::command::{Command, Control, Response};
use crate::config::names::Resolved;
use crate::config::parts::{PartChange, PartCheck, PartHost, PartServer, PartService};
use crate::health::{CheckTarget, HealthVerdict};
use crate::ids::{Epoch, ServerId, VirtualServiceId};
use crate::server::{ServerSpec, draining};
use crate::state::State;
use crate::testing::begin_epoch;

const FILE: &str = "AtmPool\nAddAtm 10.1.0.1\nEndAtmPool\nNAT\nGateway 10.2.0.254\nEndNAT\n\
    Part k\nAddresses 10.64.0.0/20\nAddresses fd00::/112\nServerNetwork 10.2.0.0/24\n\
    NumServices 4000\nEndPart\n";
const SERVICES: u16 = 2000;
const SHARED_CHECK: &str = "k/nodes:http:10256/healthz";

fn apply(state: &mut State, control: Control) {
    let response = state.apply(Command::Control(control));
    assert!(!matches!(response, Response::Refused(_)), "{response:?}");
}

fn change(state: &mut State, change: PartChange) {
    let part = "k".to_owned();
    apply(
        state,
        Control::ChangePart(Box::new(PartChange { part, ..change })),
    );
}

/// Returns a virtual host. One in a thousand has a check port of its own.
fn host(number: u16) -> (String, Arc<PartHost>) {
    let [high, low] = number.to_be_bytes();
    let service = PartService {
        name: "http".to_owned(),
        protocol: Protocol::Tcp,
        port: 80,
        pool: "nodes".to_owned(),
        server_port: Some(30_000 + number),
        scheduler: Scheduler::Auto,
        persist: None,
        allow: Vec::new(),
        check: Some(PartCheck {
            port: Some(if number % 1000 == 999 { number } else { 10_256 }),
            http_path: Some("/healthz".to_owned()),
            is_selective: false,
        }),
        preferred: Vec::new(),
        resets_on_down: false,
    };
    let host = PartHost {
        addresses: vec![[10, 64, high, low].into()],
        owner: String::new(),
        services: vec![service],
    };
    (format!("s{number:04}"), Arc::new(host))
}

fn put(hosts: impl IntoIterator<Item = (String, Arc<PartHost>)>) -> PartChange {
    PartChange {
        put_hosts: hosts.into_iter().collect(),
        ..PartChange::default()
    }
}

/// Returns an active cluster. The servers with the IDs 91 to 100 use `nat`.
fn cluster(services: u16) -> State {
    let mut state = State::default();
    apply(
        &mut state,
        Control::apply_text(FILE, [].into(), None, "root").unwrap(),
    );
    let begin = begin_epoch(1, "10.1.0.1", 1, Duration::from_secs(1));
    apply(&mut state, begin);
    let nodes = (1..=100).map(|last| {
        let server = PartServer {
            addresses: vec![[10, 2, 0, last].into()],
            method: if last > 90 {
                ForwardingMethod::Nat
            } else {
                ForwardingMethod::Tunnel
            },
            weight: 1,
            is_drained: false,
        };
        (format!("n{last:03}"), server)
    });
    let put_pools = [("nodes".to_owned(), Arc::new(nodes.collect()))].into();
    change(
        &mut state,
        PartChange {
            put_pools,
            ..put((0..services).map(host))
        },
    );
    state
}

/// Returns the number of server sets in memory.
fn sets(state: &State) -> usize {
    let hashing = state.hashing.services.values();
    SharedList::distinct(hashing.flat_map(|hashing| [&hashing.current, &hashing.next])).count()
}

#[test]
fn services_with_the_same_check_share_it_and_their_lists() {
    let state = cluster(SERVICES);
    assert_eq!(state.catalog().server_groups().len(), 3);
    assert_eq!(state.catalog().targets().len(), 100 * (1 + 3));
    let shares = Vec::from_iter(state.availability().rotations().map(|(.., it)| it.share));
    assert_eq!(SharedList::distinct(shares.iter()).count(), 3);
    assert_eq!((state.hashing.services.len(), sets(&state)), (2000, 1));
    let hashing = &state.hashing(VirtualServiceId(1)).unwrap().current;
    assert_eq!(hashing.iter().filter(|it| it.is_hashable).count(), 90);

    let bytes = state.encode();
    assert!(bytes.len() < 2000 * 200, "{} bytes", bytes.len());
    let restored = State::decode(&bytes).unwrap();
    assert!(restored == state && restored.encode() == bytes);
    assert_eq!(sets(&restored), 2);
}

#[test]
fn one_verdict_takes_a_server_from_all_services_with_that_check() {
    let mut state = cluster(SERVICES);
    let verdict = HealthVerdict {
        target: CheckTarget::new(ServerId(7), SHARED_CHECK),
        healthy: false,
        is_kept: false,
        reason: String::new(),
    };
    let verdicts = Control::Verdicts {
        epoch: Epoch(1),
        verdicts: vec![verdict],
        at_ms: 0,
    };
    apply(&mut state, verdicts);
    let rotations = state.availability().rotations();
    let without = rotations.filter(|(id, _, rotation)| {
        assert!(id.0 % 100 != 0 || rotation.share == state.share(*id));
        rotation.share.len() == 99
    });
    assert_eq!((without.count(), sets(&state)), (1998, 2));

    change(&mut state, put([host(SERVICES)]));
    assert_eq!(state.share(VirtualServiceId(SERVICES + 1)).len(), 99);
}

#[test]
fn a_new_service_leaves_the_checks_and_hashed_servers_of_the_others_alone() {
    let before = cluster(SERVICES);
    let mut state = before.clone();
    change(&mut state, put([host(SERVICES)]));
    assert_eq!(state.generation(), before.generation() + 1);
    assert_eq!(state.hashing_version(), before.hashing_version() + 1);
    assert!(state.catalog().check_plan() == before.catalog().check_plan());
    assert_eq!(state.catalog().targets(), before.catalog().targets());
    assert_eq!(sets(&state), 1);

    change(&mut state, put([host(2999)]));
    assert!(state.catalog().check_plan() != before.catalog().check_plan());
}

#[test]
fn a_removed_server_keeps_its_vips_while_it_is_in_the_hash_table() {
    let mut state = cluster(3);
    let delete_servers = vec![("nodes".to_owned(), "n007".to_owned())];
    change(
        &mut state,
        PartChange {
            delete_servers,
            ..PartChange::default()
        },
    );
    let kept = draining(&state).into_iter();
    let kept: Vec<_> = kept.map(|(server, it)| (server, it.vips.len())).collect();
    assert_eq!(kept, [(IpAddr::from([10, 2, 0, 7]), 3)]);

    let services = state
        .hashing
        .services
        .iter()
        .map(|(id, hashing)| (*id, hashing.version));
    let command = Control::CommitHashTable {
        epoch: Epoch(1),
        services: services.collect(),
    };
    apply(&mut state, command);
    assert!(draining(&state).is_empty() && state.servers().len() == 99);
}

#[test]
fn a_nat_server_serves_only_its_own_ip_version_and_gets_no_vips() {
    let mut state = cluster(1);
    let (name, mut both) = host(0);
    Arc::make_mut(&mut both)
        .addresses
        .push("fd00::1".parse().unwrap());
    change(&mut state, put([(name, both)]));
    let servers = [1, 2].map(|id| state.share(VirtualServiceId(id)).len());
    assert_eq!(servers, [100, 90]);

    let current = state.current().unwrap();
    let version = Resolved {
        config: &current.config,
        hosts: &current.hosts,
    };
    let [tunnel, nat] = ["k/nodes/n001", "k/nodes/n100"]
        .map(|name| ServerSpec::from_config(&version, name).unwrap());
    assert_eq!((tunnel.vips.len(), tunnel.ports.tcp), (2, 80.into()));
    assert!(nat.vips.is_empty());
}

#[test]
fn another_server_port_makes_another_service() {
    let mut state = cluster(1);
    let (name, mut moved) = host(0);
    Arc::make_mut(&mut moved).services[0].server_port = Some(31_000);
    change(&mut state, put([(name, moved)]));
    let services = state.services().values();
    let services: Vec<_> = services.map(|it| (it.server_port, it.configured)).collect();
    assert_eq!(services, [(Some(30_000), false), (Some(31_000), true)]);
}

#[test]
fn the_removed_services_of_a_part_cannot_use_up_the_ids() {
    let mut state = cluster(SERVICES);
    // Each port change creates new services, and the old ones remain until their hash tables have
    // been committed.
    let refusal = (1..10).find_map(|round| {
        let mut hosts: Vec<_> = (0..SERVICES).map(host).collect();
        for (_, host) in &mut hosts {
            Arc::make_mut(host).services[0].server_port = Some(round);
        }
        let change = PartChange {
            part: state.catalog.parts.by_name.keys().next()?.clone(),
            ..put(hosts)
        };
        state.change_part(&change).err().or_else(|| {
            state.reconcile();
            None
        })
    });
    assert!(refusal.unwrap().to_string().contains("removed services"));
    assert_eq!(state.services().len(), 4 * usize::from(SERVICES));
}

#[test]
fn a_snapshot_never_copies_the_whole_history() {
    let (mut state, text) = (
        State::default(),
        FILE.to_owned() + &"# padding\n".repeat(1000),
    );
    for _ in 0..10 {
        let version = Control::apply_text(&text, [].into(), None, "root");
        apply(&mut state, version.unwrap());
    }
    let mut pieces = Vec::new();
    (state.clone()).encode_to(&mut |piece| pieces.push(piece.to_vec()));
    assert!(pieces.iter().all(|piece| piece.len() < 2 * text.len()));
    let decoded = State::decode(&pieces.concat()).unwrap();
    assert_eq!(
        (decoded.versions().len(), decoded.versions()),
        (10, state.versions())
    );
}
