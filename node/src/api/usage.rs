//! Adds up the connections and the traffic of all forwarding ATMs.
//!
//! Invariant: each forwarding ATM is either included in the totals or reported as unresponsive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use conf::ForwardingMethod;
use dataplane::EngineSnapshot;
use dataplane_core::{Event, Load, Verdict};
use model::PerList;
use model::ha::ownership::AddressRole;
use model::ids::{ServerId, VirtualServiceId};
use model::state::State;
use proto::admin::v1;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::convert::{self, Loads, Names};
use super::fan_out::{self, Answer, FanOut, Link};
use super::relay::remote;
use crate::cluster::Node;

/// The timeout for fetching an ATM's counters. A status request may wait for two rounds, and must
/// still finish within the relaying ATM's `READ_TIMEOUT`.
pub(super) const COUNTERS_TIMEOUT: Duration = Duration::from_millis(750);

/// The name of the counter that carries [`AtmUsage::unreplicated`].
pub(super) const UNREPLICATED: &str = "engine-unreplicated";

/// A virtual service on one server.
pub(super) type Path = (VirtualServiceId, ServerId);

/// The counts of one ATM.
#[derive(Debug, Default)]
pub(super) struct AtmUsage {
    pub(super) loads: Loads,
    pub(super) traffic: BTreeMap<Path, v1::Traffic>,
    /// The traffic of each floating address.
    pub(super) floating: BTreeMap<String, v1::Traffic>,
    /// Frame counts by verdict name.
    pub(super) verdicts: BTreeMap<&'static str, u64>,
    pub(super) opened: u64,
    /// The number of live connections that a crash of the ATM would lose.
    pub(super) unreplicated: u64,
    /// The services whose `auto` scheduler currently works like `maglev`.
    pub(super) hashing: BTreeSet<VirtualServiceId>,
}

impl AtmUsage {
    /// Reads this ATM's counts from its engine, excluding records for addresses it does not serve.
    pub(super) fn own(node: &Node, state: &State, snapshot: &EngineSnapshot) -> Self {
        let lease = node.own_lease(state);
        let mut loads = snapshot.loads.clone();
        loads.retain(|(service, _), _| {
            let entry = state.services().get(service);
            entry.is_some_and(|it| state.leases().address_role(it.vip, lease) != AddressRole::None)
        });
        let recorded = state.connections().counts();
        let is_alone = node.lacks_voters();
        let at_risk = at_risk(&loads, |service| {
            let entry = state.services().get(&service);
            let role = entry.map(|it| state.leases().address_role(it.vip, lease));
            let hashed = snapshot.unrecorded.get(&service).copied().unwrap_or(0);
            let noted = snapshot.noted.get(&service).copied().unwrap_or(0);
            let paths = recorded.range((service, ServerId(0))..=(service, ServerId(u16::MAX)));
            match role {
                // An ECMP connection is always either recorded or on its hashed server (ADR-0037).
                Some(AddressRole::Ecmp { .. }) => u64::MAX,
                // No other ATM has the notes, or the records of the fork.
                _ if is_alone => hashed.into(),
                _ => u64::from(hashed + noted) + paths.map(|(_, count)| count).sum::<u64>(),
            }
        });
        let counters = &snapshot.verdicts;
        let volumes = counters.traffic();
        let traffic = counters.connections().into_iter().map(|(path, counts)| {
            let counted = volumes.get(&path).copied().unwrap_or_default();
            let traffic = v1::Traffic {
                packets_in: counted.to_server.packets,
                bytes_in: counted.to_server.bytes,
                packets_out: counted.from_server.packets,
                bytes_out: counted.from_server.bytes,
                replies_bypass: replies_bypass(state, path.1),
                opened: counts.opened,
                retries: counts.retries,
                dropped: counts.dropped,
                client_resets: counts.client_resets,
                server_resets: counts.server_resets,
                connects: counts.connects,
                connect_us: counts.connect_us,
            };
            (path, traffic)
        });
        let floating = snapshot.floating.iter().map(|(address, counted)| {
            let traffic = v1::Traffic {
                packets_in: counted.packets_in,
                bytes_in: counted.bytes_in,
                packets_out: counted.packets_out,
                bytes_out: counted.bytes_out,
                opened: counted.syns,
                ..Default::default()
            };
            (address.to_string(), traffic)
        });
        let verdicts = Verdict::ALL.map(|verdict| (verdict.name(), counters.verdict(verdict)));
        Self {
            loads,
            traffic: traffic.collect(),
            floating: floating.collect(),
            verdicts: verdicts.into(),
            opened: counters.event(Event::ConnectionOpened),
            // Exclude pending connections, whose clients have had no reply yet and will retry.
            unreplicated: at_risk.saturating_sub(snapshot.pending as u64),
            hashing: snapshot.hashing.clone(),
        }
    }

    /// Reads another ATM's counts from its response.
    pub(super) fn reported(response: &v1::GetCountersResponse) -> Self {
        let counter = |name: &str| response.counters.get(name).copied().unwrap_or(0);
        let verdicts = Verdict::ALL.map(|verdict| (verdict.name(), counter(verdict.name())));
        let hashing = response.hashing_service_ids.iter();
        let hashing = hashing.filter_map(|id| u16::try_from(*id).ok().map(VirtualServiceId));
        let mut part = Self {
            hashing: hashing.collect(),
            floating: response.floating.clone(),
            verdicts: verdicts.into(),
            opened: counter(Event::ConnectionOpened.name()),
            unreplicated: counter(UNREPLICATED),
            ..Self::default()
        };
        for row in &response.by_path {
            let (Ok(service), Ok(server)) = (row.service_id.try_into(), row.server_id.try_into())
            else {
                continue;
            };
            let path = (VirtualServiceId(service), ServerId(server));
            let load = Load {
                live: row.connections.try_into().unwrap_or(u32::MAX),
                idle: row.idle_connections.try_into().unwrap_or(u32::MAX),
                inherited: row.inherited_connections.try_into().unwrap_or(u32::MAX),
                silent: row.silent_connections.try_into().unwrap_or(u32::MAX),
            };
            part.loads.insert(path, load);
            part.traffic.extend(row.traffic.map(|it| (path, it)));
        }
        part
    }

    pub(super) fn hashing_ids(&self) -> Vec<u32> {
        self.hashing.iter().map(|id| id.0.into()).collect()
    }

    /// Returns a row for each path that has traffic or connections.
    pub(super) fn rows(&self, state: &State) -> Vec<v1::PathCounters> {
        let paths = BTreeSet::from_iter(self.traffic.keys().chain(self.loads.keys()).copied());
        let row = |path: Path| {
            let names = Names::new(state, Some(path.0), Some(path.1));
            let load = self.loads.get(&path).copied().unwrap_or_default();
            let traffic = self.traffic.get(&path).copied();
            v1::PathCounters {
                service: names.service,
                vip: names.vip,
                server: names.server,
                traffic: Some(traffic.unwrap_or_else(|| no_traffic(state, path.1))),
                connections: load.live.into(),
                idle_connections: load.idle.into(),
                inherited_connections: load.inherited.into(),
                silent_connections: load.silent.into(),
                service_id: path.0.0.into(),
                server_id: path.1.0.into(),
            }
        };
        paths.into_iter().map(row).collect()
    }
}

/// Counts the live connections that a failover would lose. `safe` returns how many of a service's
/// entries, live or idle, have a record or a note, or are on their hashed servers.
fn at_risk(loads: &Loads, safe: impl Fn(VirtualServiceId) -> u64) -> u64 {
    let mut by_service = BTreeMap::<VirtualServiceId, (u64, u64)>::new();
    for ((service, _), load) in loads {
        let (live, idle) = by_service.entry(*service).or_default();
        *live += u64::from(load.live);
        *idle += u64::from(load.idle);
    }
    let services = by_service.into_iter();
    let counts =
        services.map(|(id, (live, idle))| live.min((live + idle).saturating_sub(safe(id))));
    counts.sum()
}

/// Returns true if the replies of this server do not pass through an ATM.
fn replies_bypass(state: &State, server: ServerId) -> bool {
    let entry = state.servers().get(&server);
    entry.is_some_and(|entry| entry.method != ForwardingMethod::Nat)
}

fn no_traffic(state: &State, server: ServerId) -> v1::Traffic {
    v1::Traffic {
        replies_bypass: replies_bypass(state, server),
        ..Default::default()
    }
}

/// The counts of every forwarding ATM, sorted by name.
pub(super) struct Usage {
    pub(super) parts: Vec<Answer<Arc<AtmUsage>>>,
}

impl Usage {
    /// Adds up the connections and the traffic of the ATMs that have answered.
    pub(super) fn sum(&self) -> AtmUsage {
        let mut sum = AtmUsage::default();
        for part in self.parts.iter().filter_map(|(_, it)| it.as_ref().ok()) {
            for (path, load) in &part.loads {
                let total = sum.loads.entry(*path).or_default();
                total.live = total.live.saturating_add(load.live);
                total.idle = total.idle.saturating_add(load.idle);
                total.inherited = total.inherited.saturating_add(load.inherited);
                total.silent = total.silent.saturating_add(load.silent);
            }
            for (path, traffic) in &part.traffic {
                sum.traffic.entry(*path).or_default().include(traffic);
            }
            sum.unreplicated = sum.unreplicated.saturating_add(part.unreplicated);
            sum.hashing.extend(&part.hashing);
        }
        sum
    }

    /// Lists the ATMs that are missing from the sum, with the reason for each.
    pub(super) fn silent_atms(&self) -> Vec<String> {
        let parts = self.parts.iter();
        let silent = parts.filter_map(|(atm, it)| Some(fan_out::silent(atm, it.as_ref().err()?)));
        silent.collect()
    }

    /// Returns each ATM's connection and traffic totals, leaving the rates unset.
    pub(super) fn shares(&self) -> Vec<v1::AtmShare> {
        let shares = self.parts.iter().map(|(atm, part)| {
            let mut share = v1::AtmShare {
                atm: atm.clone(),
                ..Default::default()
            };
            match part {
                Ok(part) => {
                    (share.connections, share.idle_connections) = convert::sum(&part.loads);
                    let total = share.traffic.insert(v1::Traffic::default());
                    let all = part.traffic.values().chain(part.floating.values());
                    all.for_each(|it| total.include(it));
                }
                // An empty error string would be mistaken for success.
                Err(why) if why.is_empty() => "no answer".clone_into(&mut share.error),
                Err(why) => share.error.clone_from(why),
            }
            share
        });
        shares.collect()
    }
}

/// Adds traffic counts to a status, for each virtual service and each server's service.
pub(super) fn add_traffic(
    status: &mut v1::GetStatusResponse,
    state: &State,
    traffic: &BTreeMap<Path, v1::Traffic>,
) {
    let mut by_service = BTreeMap::<(String, &str), v1::Traffic>::new();
    let mut by_server = BTreeMap::<(ServerId, &str), v1::Traffic>::new();
    let mut by_group = PerList::default();
    for (id, service) in state.services() {
        let name = service.name.as_str();
        let total = by_service.entry((service.vip.to_string(), name));
        let total = total.or_default();
        if let Some(group) = state.catalog().server_group(*id) {
            let bypasses = || {
                group
                    .weights
                    .iter()
                    .any(|(server, _)| replies_bypass(state, *server))
            };
            total.replies_bypass |= *by_group.get(&group.servers, bypasses);
        }
        let paths = traffic.range((*id, ServerId(0))..=(*id, ServerId(u16::MAX)));
        for ((_, server), more) in paths {
            total.include(more);
            by_server
                .entry((*server, state.catalog().offered_as(*id)))
                .or_default()
                .include(more);
        }
    }
    let hosts = status.virtual_hosts.iter_mut();
    for service in hosts.flat_map(|host| &mut host.services) {
        let key = (service.vip.clone(), service.name.as_str());
        service.traffic = by_service.get(&key).copied();
    }
    for (server, id) in status.servers.iter_mut().zip(state.servers().keys()) {
        for service in &mut server.services {
            let counted = by_server.get(&(*id, service.name.as_str())).copied();
            service.traffic = Some(counted.unwrap_or_else(|| no_traffic(state, *id)));
        }
    }
}

/// Adds the effective scheduler to the status of each service that uses `auto`.
pub(super) fn add_auto_modes(
    status: &mut v1::GetStatusResponse,
    state: &State,
    hashing: &BTreeSet<VirtualServiceId>,
) {
    let entries = hashing.iter().filter_map(|id| state.services().get(id));
    let hashing = BTreeSet::from_iter(entries.map(|it| (it.vip.to_string(), it.name.clone())));
    let hosts = status.virtual_hosts.iter_mut();
    let services = hosts.flat_map(|host| &mut host.services);
    for service in services.filter(|it| it.scheduler == "auto") {
        let is_hashing = hashing.contains(&(service.vip.clone(), service.name.clone()));
        service.auto_mode = if is_hashing { "maglev" } else { "wrr" }.to_owned();
    }
}

/// The start time of one polling round, and the other ATMs' responses.
type Round = (Instant, Vec<Answer<Arc<AtmUsage>>>);

/// Collects the [`Usage`] of the cluster.
pub(crate) struct Forwarders {
    node: Arc<Node>,
    pub(super) fan_out: FanOut,
    /// Locked during a round, so that at most one request to each ATM is in flight.
    latest: Mutex<Option<Round>>,
    /// The traffic samples of the last hour, and the latest rates of each path and each ATM.
    pub(super) history: watch::Sender<v1::GetTrafficResponse>,
}

impl Forwarders {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        Self {
            fan_out: FanOut::new(Arc::clone(&node)),
            node,
            latest: Mutex::default(),
            history: watch::Sender::default(),
        }
    }

    /// Returns the usage of all forwarding ATMs, measured after this call began.
    pub(super) async fn usage(&self) -> Usage {
        let others = self.ask_others().await;
        let snapshot = self.node.engine.snapshot().await.ok();
        let (state, _) = self.node.state_machine.state();
        self.combine(&state, snapshot.as_ref(), &others)
    }

    /// Combines this ATM's `snapshot` with `others`. A forwarding ATM that is missing from `others`
    /// is reported as unresponsive.
    pub(super) fn combine(
        &self,
        state: &State,
        snapshot: Option<&EngineSnapshot>,
        others: &[Answer<Arc<AtmUsage>>],
    ) -> Usage {
        let atms = self.fan_out.other_forwarders(state).into_iter();
        let parts = atms.map(|atm| {
            let answer = others.iter().find(|(name, _)| *name == atm).cloned();
            answer.unwrap_or_else(|| (atm, Err("it was not asked".to_owned())))
        });
        let mut parts: Vec<_> = parts.collect();
        if self.fan_out.is_forwarder(state) {
            let own = snapshot.map(|it| Arc::new(AtmUsage::own(&self.node, state, it)));
            let own = own.ok_or_else(|| "its dataplane has stopped".to_owned());
            parts.push((self.node.local.name.clone(), own));
        }
        parts.sort_by(|one, other| one.0.cmp(&other.0));
        Usage { parts }
    }

    /// Fetches the counts of the other forwarding ATMs. Each responds only after it has caught up
    /// with this ATM's latest event, so its counts reflect any earlier drain.
    pub(super) async fn ask_others(&self) -> Vec<Answer<Arc<AtmUsage>>> {
        let called = Instant::now();
        let mut latest = self.latest.lock().await;
        if let Some((_, answers)) = latest.as_ref().filter(|(began, _)| *began > called) {
            return answers.clone();
        }
        let began = Instant::now();
        let (atms, min_revision) = self.node.read(|state| {
            let atms = self.fan_out.other_forwarders(state);
            (atms, state.events().last())
        });
        let request = v1::GetCountersRequest {
            omit_by_service: true,
            min_revision,
            ..Default::default()
        };
        let limits = (Link::Kept, COUNTERS_TIMEOUT);
        let fan_out = &self.fan_out;
        let answers = fan_out.ask(atms, request, limits, remote!(get_counters));
        let read = |response: v1::GetCountersResponse| Arc::new(AtmUsage::reported(&response));
        let answers = answers.await.into_iter();
        let answers = Vec::from_iter(answers.map(|(atm, it)| (atm, it.map(read))));
        *latest = Some((began, answers.clone()));
        answers
    }

    /// Returns the shares of `usage` with the rates of the latest traffic sample.
    pub(super) fn shares_with_rates(&self, usage: &Usage) -> Vec<v1::AtmShare> {
        let (mut shares, history) = (usage.shares(), self.history.borrow());
        for share in shares.iter_mut().filter(|share| share.error.is_empty()) {
            if let Some(sample) = history.shares.iter().find(|it| it.atm == share.atm) {
                share.packets_per_second = sample.packets_per_second;
                share.bytes_per_second = sample.bytes_per_second;
            }
        }
        shares
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::api) const PATH: Path = (VirtualServiceId(1), ServerId(2));

    /// Returns the answer of an ATM that has `count` connections and packets of 100 bytes.
    pub(in crate::api) fn answer(atm: &str, count: u32) -> Answer<Arc<AtmUsage>> {
        let traffic = v1::Traffic {
            packets_in: count.into(),
            bytes_in: u64::from(count) * 100,
            ..Default::default()
        };
        let part = AtmUsage {
            loads: [(
                PATH,
                Load {
                    live: count,
                    idle: 1,
                    inherited: 1,
                    silent: 1,
                },
            )]
            .into(),
            traffic: [(PATH, traffic)].into(),
            verdicts: [("transmit", count.into())].into(),
            opened: count.into(),
            unreplicated: count.into(),
            hashing: [PATH.0].into(),
            floating: BTreeMap::new(),
        };
        (atm.to_owned(), Ok(Arc::new(part)))
    }

    #[test]
    fn an_atm_is_either_in_the_sum_or_named_as_silent() {
        let silent = ("atm3".to_owned(), Err(fan_out::LATE.to_owned()));
        let usage = Usage {
            parts: vec![answer("atm1", 3), answer("atm2", 4), silent],
        };
        let sum = usage.sum();
        assert_eq!(
            sum.loads[&PATH],
            Load {
                live: 7,
                idle: 2,
                inherited: 2,
                silent: 2
            }
        );
        assert_eq!((sum.traffic[&PATH].bytes_in, sum.unreplicated), (700, 7));
        assert_eq!(usage.silent_atms(), ["atm3 (no answer in time)"]);
        let shares = usage.shares().into_iter();
        let shares: Vec<_> = shares.map(|it| (it.connections, it.error.len())).collect();
        assert_eq!(shares, [(3, 0), (4, 0), (0, fan_out::LATE.len())]);
    }

    #[test]
    fn only_live_connections_without_a_record_or_a_hashed_server_are_at_risk() {
        let load = |service, live, idle| {
            (
                (VirtualServiceId(service), PATH.1),
                Load {
                    live,
                    idle,
                    inherited: 0,
                    silent: 0,
                },
            )
        };
        let loads = [load(1, 12, 231), load(2, 5, 40), load(3, 9, 1)].into();
        // Surplus records of one service do not offset unrecorded connections of another.
        let safe = |service: VirtualServiceId| [u64::MAX, 0, 8][usize::from(service.0) - 1];
        assert_eq!(at_risk(&loads, safe), 5 + 2);
    }

    #[test]
    fn a_part_survives_the_trip_to_another_atm() {
        let (state, sent) = (State::default(), answer("atm1", 3).1.unwrap());
        let received = AtmUsage::reported(&v1::GetCountersResponse {
            hashing_service_ids: sent.hashing_ids(),
            by_path: sent.rows(&state),
            ..Default::default()
        });
        assert_eq!(received.loads, sent.loads);
        assert_eq!(received.hashing, sent.hashing);
        assert_eq!(received.traffic, sent.traffic);
    }
}
