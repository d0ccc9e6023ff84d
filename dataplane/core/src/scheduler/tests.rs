//! Tests for all schedulers: connections are shared by weight, even after a server leaves and
//! returns.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use conf::Scheduler;
use model::ids::ServerId;
use proptest::prelude::*;

use super::{LookupTables, Picker, hash};
use crate::DropReason;

const ALL: [Scheduler; 4] = [
    Scheduler::Wrr,
    Scheduler::Wlc,
    Scheduler::Maglev,
    Scheduler::Sh,
];
const CONNECTIONS: u32 = 100_000;
const TOLERANCE: u32 = CONNECTIONS / 100;
/// The number of connections that are open at any time.
const LIVE: usize = 1000;

/// A service under load. Each connection has a new client, and the oldest connection closes first.
struct Load {
    picker: Picker,
    kind: Scheduler,
    clients: Clients,
    seed: u64,
    live: VecDeque<ServerId>,
    loads: BTreeMap<ServerId, u32>,
}

/// The distribution of client addresses.
#[derive(Clone, Copy, Debug)]
enum Clients {
    /// Random IPv4 addresses.
    Ipv4,
    Ipv6,
    /// Consecutive addresses from a network of 2^17, all with the same port.
    Neighbours,
}

impl Load {
    fn new(kind: Scheduler, clients: Clients, seed: u64, share: &[(ServerId, u16)]) -> Self {
        Self {
            picker: Picker::new(kind, share, None, &mut LookupTables::default()),
            kind,
            clients,
            seed,
            live: VecDeque::new(),
            loads: BTreeMap::new(),
        }
    }

    fn install(&mut self, share: &[(ServerId, u16)]) {
        self.picker = Picker::new(
            self.kind,
            share,
            Some(&self.picker),
            &mut LookupTables::from_pickers(std::iter::once(&self.picker)),
        );
    }

    fn client(&mut self) -> (IpAddr, u16) {
        self.seed += 1;
        let random = hash::word(17, self.seed);
        let [a, b, c, d, e, f, g, h] = random.to_be_bytes();
        let port = u16::from_be_bytes([a, b]);
        match self.clients {
            Clients::Ipv4 => (Ipv4Addr::new(c, d, e, f).into(), port),
            Clients::Ipv6 => {
                let host = [u16::from_be_bytes([c, d]), u16::from_be_bytes([e, f])];
                let net = u16::from_be_bytes([g, h]);
                (
                    Ipv6Addr::new(0x2001, 0xdb8, 0, net, 0, 0, host[0], host[1]).into(),
                    port,
                )
            }
            Clients::Neighbours => {
                let host = u32::try_from(self.seed % (1 << 17)).unwrap();
                (Ipv4Addr::from_bits(0x0a00_0000 | host).into(), 40_000)
            }
        }
    }

    /// Opens `CONNECTIONS` connections, and returns how many each server got.
    fn run(&mut self) -> BTreeMap<ServerId, u32> {
        let mut picks = BTreeMap::new();
        for _ in 0..CONNECTIONS {
            let (client, port) = self.client();
            let loads = &self.loads;
            let server = self
                .picker
                .pick(client, port, |server| {
                    loads.get(&server).copied().unwrap_or(0)
                })
                .unwrap();
            *picks.entry(server).or_insert(0) += 1;
            *self.loads.entry(server).or_insert(0) += 1;
            self.live.push_back(server);
            if self.live.len() > LIVE
                && let Some(gone) = self.live.pop_front()
            {
                *self.loads.get_mut(&gone).unwrap() -= 1;
            }
        }
        picks
    }

    /// Runs the load, and reports any share that does not match its weight.
    fn wrong(&mut self, share: &[(ServerId, u16)]) -> Vec<String> {
        let total: u64 = share.iter().map(|&(_, weight)| u64::from(weight)).sum();
        let mut picks = self.run();
        let mut wrong = Vec::new();
        for &(server, weight) in share {
            let due = u64::from(CONNECTIONS) * u64::from(weight) / total;
            let got = picks.remove(&server).unwrap_or(0);
            if u64::from(got).abs_diff(due) > u64::from(TOLERANCE) || (weight == 0 && got > 0) {
                wrong.push(format!("server {server}: {got}, due {due}"));
            }
        }
        wrong.extend(picks.keys().map(|server| format!("{server} is not there")));
        wrong
    }
}

fn share(weights: &[u16]) -> Vec<(ServerId, u16)> {
    (1..).map(ServerId).zip(weights.iter().copied()).collect()
}

/// Runs with all servers, then without one, then with another at weight 0, then with all again.
fn leaves_and_returns(
    kind: Scheduler,
    clients: Clients,
    seed: u64,
    all: &[(ServerId, u16)],
) -> Vec<String> {
    let mut load = Load::new(kind, clients, seed, all);
    let mut wrong = load.wrong(all);
    let mut rest = all.to_vec();
    rest.remove(0);
    let mut drained = all.to_vec();
    drained[all.len() - 1].1 = 0;
    for share in [&rest, &drained, all] {
        if share.iter().all(|&(_, weight)| weight == 0) {
            continue;
        }
        load.install(share);
        wrong.extend(load.wrong(share));
    }
    wrong
}

#[test]
fn new_connections_go_by_weight_also_after_a_server_left_and_returned() {
    for kind in ALL {
        for clients in [Clients::Ipv4, Clients::Ipv6, Clients::Neighbours] {
            for weights in [
                vec![1, 1],
                vec![3, 2, 1],
                vec![1, 0, 1],
                vec![100, 1],
                vec![65_535, 65_535, 1],
                vec![10; 10],
            ] {
                let wrong = leaves_and_returns(kind, clients, 0, &share(&weights));
                assert!(
                    wrong.is_empty(),
                    "{kind:?}, {clients:?}, {weights:?}: {wrong:?}"
                );
            }
        }
    }
}

#[test]
fn turns_are_closer_than_chance_could_be() {
    for (kind, tolerance) in [(Scheduler::Wrr, 1), (Scheduler::Wlc, CONNECTIONS / 1000)] {
        let share = share(&[6, 3, 1]);
        let picks = Load::new(kind, Clients::Ipv4, 0, &share).run();
        for (server, weight) in share {
            let due = CONNECTIONS / 10 * u32::from(weight);
            assert!(
                picks[&server].abs_diff(due) <= tolerance,
                "{kind:?}: {picks:?}"
            );
        }
    }
}

#[test]
fn no_weights_yield_no_server() {
    for kind in ALL {
        for share in [vec![], share(&[0, 0])] {
            let mut picker = Picker::new(kind, &share, None, &mut LookupTables::default());
            assert_eq!(
                picker.pick(Ipv4Addr::LOCALHOST.into(), 1, |_| 0),
                Err(DropReason::NoServer)
            );
        }
    }
}

#[test]
fn another_server_is_another_one_or_none() {
    for kind in ALL {
        let mut several = Picker::new(kind, &share(&[9, 1, 0]), None, &mut LookupTables::default());
        let mut alone = Picker::new(kind, &share(&[0, 1]), None, &mut LookupTables::default());
        for port in 1..100 {
            let client = Ipv4Addr::LOCALHOST.into();
            let another = [1, 2].map(|id| several.pick_another(ServerId(id), client, port));
            assert_eq!(another, [2, 1].map(|id| Some(ServerId(id))), "{kind:?}");
            assert_eq!(alone.pick_another(ServerId(2), client, port), None);
        }
    }
}

/// Two ATMs share one table, and a client connects from several ports.
#[test]
fn hashing_picks_alike_everywhere_and_only_sh_ignores_the_port() {
    let share = share(&[2, 1, 4, 3]);
    let mut turned = share.clone();
    turned.reverse();
    for kind in [Scheduler::Maglev, Scheduler::Sh] {
        let mut here = Picker::new(kind, &share, None, &mut LookupTables::default());
        let mut there = Picker::new(kind, &turned, None, &mut LookupTables::default());
        let client = Ipv4Addr::new(192, 0, 2, 7).into();
        let picks: Vec<_> = (1..=100)
            .map(|port| here.pick(client, port, |_| 0))
            .collect();
        let others: Vec<_> = (1..=100)
            .map(|port| there.pick(client, port, |_| 0))
            .collect();
        assert_eq!(picks, others);
        let one_server = picks.iter().all(|pick| *pick == picks[0]);
        assert_eq!(one_server, kind == Scheduler::Sh, "{kind:?}: {picks:?}");
    }
}

/// With `sh`, clients keep their server when another leaves, except for the few that Maglev moves.
#[test]
fn clients_keep_their_server_when_another_one_leaves() {
    let all = share(&[1; 10]);
    for kind in [Scheduler::Maglev, Scheduler::Sh] {
        let mut before = Picker::new(kind, &all, None, &mut LookupTables::default());
        let mut after = Picker::new(kind, &all[1..], None, &mut LookupTables::default());
        let mut clients = Load::new(kind, Clients::Ipv4, 0, &all);
        let moved = (0..CONNECTIONS)
            .filter(|_| {
                let (client, port) = clients.client();
                let server = before.pick(client, port, |_| 0).unwrap();
                server != all[0].0 && after.pick(client, port, |_| 0) != Ok(server)
            })
            .count();
        assert!(moved < 500, "{kind:?}: {moved} of {CONNECTIONS} moved");
    }
}

#[test]
fn any_weights_are_kept() {
    check_weights(2);
}

#[test]
fn any_share_picks_one_of_its_weighted_servers() {
    check_shares(20);
}

#[test]
#[ignore = "slow: make test-full"]
fn many_weights_and_shares() {
    check_weights(16);
    check_shares(200);
}

fn check_weights(cases: u32) {
    let weights = proptest::collection::vec(prop_oneof![0u16..10, any::<u16>()], 1..12);
    proptest!(ProptestConfig::with_cases(cases), |(weights in weights, seed in any::<u32>())| {
        prop_assume!(weights.iter().any(|&weight| weight > 0));
        for kind in ALL {
            let wrong = leaves_and_returns(kind, Clients::Ipv4, seed.into(), &share(&weights));
            prop_assert!(wrong.is_empty(), "{kind:?}, {weights:?}: {wrong:?}");
        }
    });
}

fn check_shares(cases: u32) {
    let number = || prop_oneof![0u16..4, any::<u16>()];
    let shares = || proptest::collection::vec((number(), number()), 0..=64);
    let clients = proptest::collection::vec(any::<(u32, u16, u32)>(), 0..=64);
    let config = ProptestConfig::with_cases(cases);
    proptest!(config, |(before in shares(), after in shares(), clients in clients)| {
        // The replicated state never lists a server twice, but the scheduler must cope if it did.
        let from_shares = |share: &[(u16, u16)]| -> Vec<(ServerId, u16)> {
            share.iter().map(|&(id, w)| (ServerId(id), w)).collect()
        };
        let (before, after) = (from_shares(&before), from_shares(&after));
        for kind in ALL {
            let mut first = Picker::new(kind, &before, None, &mut LookupTables::default());
            let _ = first.pick(Ipv4Addr::LOCALHOST.into(), 0, |_| 0);
            let mut tables = LookupTables::from_pickers(std::iter::once(&first));
            let mut picker = Picker::new(kind, &after, Some(&first), &mut tables);
            for &(client, port, load) in &clients {
                let pick = picker.pick(Ipv4Addr::from_bits(client).into(), port, |server| {
                    load.wrapping_mul(u32::from(server.0))
                });
                match pick {
                    Ok(server) => assert!(after.iter().any(|&(id, w)| id == server && w > 0)),
                    Err(reason) => {
                        assert_eq!(reason, DropReason::NoServer);
                        assert!(after.iter().all(|&(_, weight)| weight == 0));
                    }
                }
            }
        }
    });
}
