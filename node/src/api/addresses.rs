//! Describes which ATM serves which address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use model::ha::assignment::Owner;
use model::ids::{Epoch, VirtualServiceId};
use model::state::State;
use parking_lot::Mutex;
use proto::admin::v1;
use tokio::time::Instant;

use super::convert;
use crate::cluster::Node;
use crate::timing::next_poll;

const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// An ongoing condition whose duration is shown in the status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Wait {
    /// The node leases and address owners are unchanged. Holds the last epoch and the lease count.
    Unchanged(Epoch, usize),
    /// The move of an address, with the epoch at which it began.
    Move(IpAddr, Epoch),
    /// A version of a service's hash table at an ECMP address.
    Hashing(VirtualServiceId, u32),
}

/// The time when this ATM first saw each current condition. Tracked locally, because the replicated
/// state has no clock.
#[derive(Default)]
pub(crate) struct Waits(Mutex<BTreeMap<Wait, Instant>>);

impl Waits {
    /// Polls the replicated state for conditions that begin or end. Never returns.
    pub(super) async fn watch(self: Arc<Self>, node: Arc<Node>) {
        loop {
            self.update(&node.read(waits));
            next_poll(&*node.clock, WATCH_INTERVAL).await;
        }
    }

    fn update(&self, waits: &BTreeSet<Wait>) {
        let mut since = self.0.lock();
        since.retain(|wait, _| waits.contains(wait));
        for wait in waits {
            since.entry(*wait).or_insert_with(Instant::now);
        }
    }

    /// Returns the age of a condition in milliseconds, or 0 if it is new or has ended.
    fn age_ms(&self, wait: Wait) -> u64 {
        let age = self.0.lock().get(&wait).map(Instant::elapsed);
        age.map_or(0, convert::millis)
    }
}

fn waits(state: &State) -> BTreeSet<Wait> {
    let ownerships = state.leases().ownerships();
    let moves = ownerships.filter_map(|(at, it)| Some(Wait::Move(at, it.moving.as_ref()?.since)));
    let services = state.services().keys();
    let hashing = services.filter_map(|service| unconfirmed_hashing(state, *service));
    moves.chain(hashing).chain([unchanged(state)]).collect()
}

fn unchanged(state: &State) -> Wait {
    Wait::Unchanged(state.last_epoch(), state.node_leases().count())
}

fn unconfirmed_hashing(state: &State, service: VirtualServiceId) -> Option<Wait> {
    let ownership = state.ownership(state.services().get(&service)?.vip)?;
    let version = state.hashing(service)?.version;
    (ownership.is_ecmp && !state.leases().is_hashing_recorded(version))
        .then_some(Wait::Hashing(service, version))
}

/// Returns the value of the `node_lease` field in an ATM's status.
pub(super) fn lease_state(state: &State, atm: &str) -> &'static str {
    let own = state.node_leases().filter(|lease| lease.name == atm);
    match own.map(|lease| lease.is_revoked).min() {
        Some(false) => "open",
        Some(true) => "revoked",
        None if state.is_lease_expected(atm) => "none",
        None => "",
    }
}

/// Adds the addresses to `status`, which must already list the ATMs and virtual hosts.
pub(super) fn describe(status: &mut v1::GetStatusResponse, state: &State, waits: &Waits) {
    let leader = status.active.as_ref().unwrap_or(&status.heard_active);
    status.forwarders_unchanged_ms = waits.age_ms(unchanged(state));
    let name_of = |epoch: Epoch| Some(state.leases().node_lease(epoch)?.name.clone());
    let mut announcers = BTreeMap::<IpAddr, Vec<String>>::new();
    for atm in &status.atms {
        let routes = atm.bgp.iter().flat_map(|session| &session.routes);
        let routes = routes.filter_map(|route| route.split_once('/')?.0.parse::<IpAddr>().ok());
        for address in routes {
            announcers
                .entry(address)
                .or_default()
                .push(atm.name.clone());
        }
    }
    let mut hosts_with = BTreeMap::<&String, Vec<String>>::new();
    for host in &status.virtual_hosts {
        for address in &host.addresses {
            hosts_with
                .entry(address)
                .or_default()
                .push(host.name.clone());
        }
    }
    let tracks = state
        .current()
        .into_iter()
        .flat_map(|it| it.config.all_tracks());
    let ids = Vec::from_iter(tracks.map(conf::Track::id));
    let id_of = BTreeMap::from_iter(conf::check_names(&ids).into_iter().zip(&ids));
    for group in state.address_groups() {
        let is_own = |name: &String| id_of.get(name).is_some_and(|id| group.tracks.contains(*id));
        let failing = status.atms.iter().filter(|atm| {
            let mut checks = atm.tracked.iter();
            checks.any(|check| check.is_fault() && is_own(&check.name))
        });
        let failing_on: Vec<String> = failing.map(|atm| atm.name.clone()).collect();
        for address in &group.addresses {
            let ownership = state.ownership(*address);
            let moving = ownership.and_then(|it| it.moving.as_ref());
            let awaited = moving.into_iter().flat_map(|it| &it.waits_for);
            let owner = state.leases().owner(*address);
            let owner_name = match owner {
                Owner::Nobody => None,
                Owner::Leader => Some(leader.clone()),
                Owner::Node(lease) => name_of(lease),
                Owner::All { coordinator } => coordinator.and_then(name_of),
            };
            let text = address.to_string();

            status.addresses.push(v1::AddressStatus {
                virtual_hosts: hosts_with.remove(&text).unwrap_or_default(),
                address: text,
                holder: owner_name.unwrap_or_default(),
                leader_owned: owner == Owner::Leader,
                shared: matches!(owner, Owner::All { .. }),
                announced_by: announcers.remove(address).unwrap_or_default(),
                moving_to: moving.and_then(|it| name_of(it.to?)).unwrap_or_default(),
                moving_ms: moving.map_or(0, |it| waits.age_ms(Wait::Move(*address, it.since))),
                waits_for: awaited.filter_map(|epoch| name_of(*epoch)).collect(),
                prefer: group.prefer.clone(),
                failing_on: failing_on.clone(),
                health: None,
            });
        }
    }
    // Records come and go, so a table that refuses them is not always exactly full.
    let is_full = state.connections().len() * 10 >= state.records_max() * 9;
    let mut unconfirmed = BTreeMap::new();
    for (id, entry) in state.services() {
        if let Some(wait) = unconfirmed_hashing(state, *id) {
            let key = (entry.vip.to_string(), entry.name.clone());
            unconfirmed.insert(key, waits.age_ms(wait));
        }
    }
    let hosts = status.virtual_hosts.iter_mut();
    for service in hosts.flat_map(|host| &mut host.services) {
        let key = (service.vip.clone(), service.name.clone());
        if let Some(age_ms) = unconfirmed.get(&key) {
            let hashing = service.homes.get_or_insert_default();
            (hashing.unconfirmed_ms, hashing.table_full) = (*age_ms, is_full);
        }
    }
}
