//! Merges the changes of a [`Fork`] into the cluster, as ordinary commands (ADR-0031).
//!
//! The cluster is authoritative for the configuration and members. The fork is authoritative for
//! connections, sticky clients, hash tables and health, because it served the clients. Admin states
//! and blocks are taken from the fork only if an operator changed them there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::Prefix;
use crate::access::blocks::{BLOCKS_MAX, Block};
use crate::command::{Command, Control, Refusal, Response};
use crate::config::allow::intersect;
use crate::config::numbering::Numbered;
use crate::connections::ecmp::{EcmpChange, RefSet};
use crate::connections::phase::Phase;
use crate::connections::sticky::StickyKey;
use crate::connections::{Binding, ConnectionChange, ConnectionKey};
use crate::hashing::HashedServer;
use crate::health::{
    CheckTarget, ClusterEvent, Outage, Override, OverrideKey, RUNS_MAX, RoleEntry, ScriptRun,
};
use crate::ids::{ConfigNumber, Epoch, ServerId, VirtualServiceId};
use crate::state::fork::Fork;
use crate::state::{ServerEntry, ServiceEntry, State};

/// Maximum amount by which a merge advances the event and script run counters. No real fork comes
/// close, and the limit keeps a malformed command from overflowing them (P9).
const ADVANCE_MAX: u64 = 1 << 32;

/// A fork's changes, except for connections and sticky clients, using the cluster's IDs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Merge {
    pub(crate) epoch: Epoch,
    /// The cluster's configuration generation. The IDs are valid only while it is current.
    pub(crate) version: ConfigNumber,
    /// The fork's servers and services that are no longer configured, are missing from the cluster,
    /// or have different ports there.
    pub(crate) servers: BTreeMap<ServerId, ServerEntry>,
    pub(crate) services: BTreeMap<VirtualServiceId, ServiceEntry>,
    /// The fork's current server sets that differ from the cluster's.
    pub(crate) hashing: BTreeMap<VirtualServiceId, Vec<HashedServer>>,
    /// The last version that the fork has given to a server set.
    pub(crate) hashing_version: u32,
    /// The targets that are pending in the cluster but have a verdict in the fork.
    pub(crate) judged: Vec<CheckTarget>,
    /// All targets that are down.
    pub(crate) outages: BTreeMap<CheckTarget, Outage>,
    pub(crate) roles: BTreeMap<(ServerId, String), RoleEntry>,
    pub(crate) runs: BTreeMap<u64, ScriptRun>,
    pub(crate) next_run: u64,
    /// The names of the servers whose admin states `overrides` replaces.
    pub(crate) administered: BTreeSet<String>,
    pub(crate) overrides: BTreeMap<OverrideKey, Override>,
    /// The names of the ATMs that an operator has enabled in the fork.
    pub(crate) enabled_atms: BTreeSet<String>,
    pub(crate) unblocked: Vec<Prefix>,
    pub(crate) blocks: BTreeMap<Prefix, Block>,
    pub(crate) events: Vec<ClusterEvent>,
    pub(crate) last_event: u64,
}

/// Computes the commands that merge one fork into the cluster. Valid until the cluster's
/// configuration changes.
#[derive(Clone, Debug)]
pub struct Merger {
    version: ConfigNumber,
    servers: Ids<ServerId>,
    services: Ids<VirtualServiceId>,
}

impl Merger {
    /// Matches the fork's servers and services with the cluster's. Their IDs may differ if one log
    /// had a configuration version that the other lacked.
    pub fn new(fork: &State, group: &State) -> Self {
        Self {
            version: ConfigNumber(group.generation()),
            servers: Ids::new(fork.servers(), group.servers()),
            services: Ids::new(fork.services(), group.services()),
        }
    }

    /// Returns true if every ID in the fork has the same meaning in the cluster.
    pub fn keeps_ids(&self) -> bool {
        self.servers.is_identity() && self.services.is_identity()
    }

    /// Returns the command that precedes the [`records`](Self::records), which may need its servers
    /// and services. It leaves out the hash tables that the fork has committed: they would move the
    /// connections whose records a crash keeps from following (ADR-0032).
    pub fn first_command(&self, fork: &Fork, group: &State, epoch: Epoch) -> Command {
        let mut merge = self.changes(fork, group, epoch);
        let has_rehashed = |own| fork.has_rehashed(own);
        merge
            .hashing
            .retain(|id, _| !self.services.in_fork(*id).is_some_and(has_rehashed));
        Command::Control(Control::Merge(Box::new(merge)))
    }

    /// Returns the command that follows the records, and merges everything else.
    pub fn command(&self, fork: &Fork, group: &State, epoch: Epoch) -> Command {
        Command::Control(Control::Merge(Box::new(self.changes(fork, group, epoch))))
    }

    fn changes(&self, fork: &Fork, group: &State, epoch: Epoch) -> Merge {
        let state = fork.state();
        let target = |target: &CheckTarget| {
            let server = self.servers.in_group(target.server)?;
            Some(CheckTarget {
                server,
                ..target.clone()
            })
        };
        let outages = state.health.down.iter().filter_map(|down| {
            let outage = state.health.outages.get(down).cloned();
            Some((target(down)?, outage.unwrap_or_default()))
        });
        let checked = state.catalog().targets().into_keys();
        let judged = checked.filter(|known| !state.pending().contains(known));
        let judged = judged.filter_map(|known| target(&known));
        let roles = state.health.roles.iter();
        let roles = roles.filter_map(|((server, service), role)| {
            Some(((self.servers.in_group(*server)?, service.clone()), *role))
        });
        Merge {
            epoch,
            version: self.version,
            servers: self.servers.differing(state.servers(), group.servers()),
            services: self.differing_services(state, group),
            hashing: self.hashing(state, group),
            hashing_version: state.hashing.last_version,
            judged: judged.filter(|it| group.pending().contains(it)).collect(),
            outages: outages.collect(),
            roles: roles.collect(),
            runs: state.health.runs.clone(),
            next_run: state.health.next_run,
            administered: fork.administered().clone(),
            overrides: fork.new_overrides(),
            enabled_atms: fork.enabled_atms().clone(),
            unblocked: fork.unblocked(),
            blocks: fork.new_blocks(),
            events: fork.new_events().cloned().collect(),
            last_event: state.events().last(),
        }
    }

    /// Returns the sync records that make the connections and sticky clients of `group` match
    /// `fork`.
    ///
    /// `merged` is the most recently merged state of the fork, if any. If it is given, the running
    /// time depends only on the changes since that state, not on the size of the tables.
    pub fn records(
        &self,
        fork: &State,
        group: &State,
        merged: Option<&State>,
    ) -> Vec<ConnectionChange> {
        let (keys, mut clients) = self.candidates(fork, group, merged);
        let (mut records, mut opened) = (Vec::new(), Vec::new());
        // Opening a connection also binds its sticky client, which may override the fork's binding.
        let mut rebound = BTreeSet::new();
        let mut updated = Vec::new();
        for key in keys {
            let (known, wanted) = (group.connections().record(&key), self.record(fork, key));
            // A changed record begins as active.
            let before = (known == wanted).then(|| group.connections().phase(&key));
            let phase = self.phase(fork, key);
            if wanted.is_some() && phase != before.unwrap_or_default() {
                updated.push(ConnectionChange::Update(key, phase.into()));
            }
            if known == wanted {
                continue;
            }
            let is_same = known.map(|it| it.0) == wanted.map(|it| it.0);
            records.extend(
                known
                    .filter(|_| !is_same)
                    .map(|_| ConnectionChange::Close(key)),
            );
            let Some((binding, users)) = wanted else {
                continue;
            };
            if is_same || users != RefSet::EXCLUSIVE {
                opened.push(ConnectionChange::Ecmp(
                    key,
                    EcmpChange::Record(binding, users),
                ));
            } else {
                opened.push(ConnectionChange::Open(key, binding));
                rebound.extend(group.sticky_rules().key(key.service, key.client));
            }
        }
        // Removals come first, because they free table capacity and source ports.
        records.append(&mut opened);
        records.append(&mut updated);
        clients.extend(&rebound);
        let mut stuck = Vec::new();
        for client in clients {
            let wanted = self.sticky_server(fork, group, client);
            if wanted != group.sticky().get(&client) || rebound.contains(&client) {
                match wanted {
                    Some(server) => stuck.push(ConnectionChange::Stick(client, server)),
                    None => records.push(ConnectionChange::Unstick(client)),
                }
            }
        }
        records.append(&mut stuck);
        records.extend(self.client_servers(fork, group));
        records
    }

    /// Returns the records that give the clients of `group` the stored servers that they have in
    /// `fork`.
    fn client_servers(&self, fork: &State, group: &State) -> Vec<ConnectionChange> {
        let (known, mut wanted) = (group.client_servers(), fork.client_servers().clone());
        if !self.keeps_ids() {
            for (client, hashed_server) in std::mem::take(&mut wanted).into_servers() {
                if let Some((service, hashed_server)) = self
                    .services
                    .in_group(client.service)
                    .zip(self.servers.in_group(hashed_server))
                {
                    wanted.set(StickyKey { service, ..client }, hashed_server);
                }
            }
        }
        let changed = known.changed_keys(&wanted);
        let removed = changed
            .iter()
            .filter_map(|it| known.get(it).map(|_| (*it, None)));
        let added = changed.iter().filter_map(|it| {
            wanted
                .get(it)
                .map(|hashed_server| (*it, Some(hashed_server)))
        });
        removed
            .chain(added)
            .map(|(client, hashed_server)| ConnectionChange::ClientServer(client, hashed_server))
            .collect()
    }

    /// Returns the fork's current server sets that differ from the cluster's, using cluster IDs.
    fn hashing(
        &self,
        fork: &State,
        group: &State,
    ) -> BTreeMap<VirtualServiceId, Vec<HashedServer>> {
        let hashed_server = |hashed_server: &HashedServer| {
            let server = self.servers.in_group(hashed_server.server)?;
            Some(HashedServer {
                server,
                ..*hashed_server
            })
        };
        let sets = fork.hashing.services.iter().filter_map(|(own, hashing)| {
            let id = self.services.in_group(*own)?;
            let mut set: Vec<_> = hashing
                .current
                .iter()
                .map(hashed_server)
                .collect::<Option<_>>()?;
            set.sort_unstable_by_key(|it| it.server);
            let differs = group.hashing(id).is_none_or(|known| known.current != set);
            differs.then_some((id, set))
        });
        sets.collect()
    }

    /// Returns the connections and sticky clients that may differ, using the cluster's IDs.
    fn candidates(
        &self,
        fork: &State,
        group: &State,
        merged: Option<&State>,
    ) -> (Vec<ConnectionKey>, BTreeSet<StickyKey>) {
        let key = |key: ConnectionKey| {
            let service = self.services.in_group(key.service)?;
            Some(ConnectionKey { service, ..key })
        };
        let client = |key: StickyKey| {
            let service = self.services.in_group(key.service)?;
            Some(StickyKey { service, ..key })
        };
        if let Some(merged) = merged {
            let keys = merged.connections().changed_keys(fork.connections());
            let clients = merged.sticky().changed_keys(fork.sticky()).into_iter();
            let clients = clients.filter_map(client).collect();
            return (keys.filter_map(key).collect(), clients);
        }
        let keys = fork.connections().iter().filter_map(|(own, _)| key(own));
        let gone = group.connections().iter().map(|(key, _)| key);
        let gone = gone.filter(|key| self.record(fork, *key).is_none());
        let clients = fork.sticky().iter().filter_map(|(own, _)| client(own));
        let clients = clients.chain(group.sticky().iter().map(|(client, _)| client));
        (keys.chain(gone).collect(), clients.collect())
    }

    /// Returns the services for a [`Merge`]. Each service's `former_allow` covers all of its ports,
    /// because any of them may be missing from the cluster's configuration.
    fn differing_services(
        &self,
        fork: &State,
        group: &State,
    ) -> BTreeMap<VirtualServiceId, ServiceEntry> {
        let mut services = self.services.differing(fork.services(), group.services());
        for (id, entry) in &mut services {
            if let Some(own) = self.services.in_fork(*id) {
                entry.former_allow = fork
                    .catalog
                    .allowed_on(own, &entry.ports.with(&entry.former_ports));
            }
        }
        services
    }

    /// Looks up a connection in the fork. The key and the result use the cluster's IDs.
    fn record(&self, fork: &State, key: ConnectionKey) -> Option<(Binding, RefSet)> {
        let service = self.services.in_fork(key.service)?;
        let (binding, users) = fork
            .connections()
            .record(&ConnectionKey { service, ..key })?;
        let server = self.servers.in_group(binding.server)?;
        Some((Binding { server, ..binding }, users))
    }

    fn phase(&self, fork: &State, key: ConnectionKey) -> Phase {
        let phase = |service| fork.connections().phase(&ConnectionKey { service, ..key });
        self.services
            .in_fork(key.service)
            .map_or(Phase::Active, phase)
    }

    /// Looks up a sticky client in the fork. Drops the binding if the cluster's sticky rules do not
    /// allow it, just as a configuration change would.
    fn sticky_server(&self, fork: &State, group: &State, client: StickyKey) -> Option<ServerId> {
        let service = self.services.in_fork(client.service)?;
        let server = fork.sticky().get(&StickyKey { service, ..client })?;
        let server = self.servers.in_group(server)?;
        let rule = group.sticky_rules().get(client.service)?;
        let is_same_mask = rule.mask == fork.sticky_rules().get(service)?.mask;
        (is_same_mask && rule.servers.contains(&server)).then_some(server)
    }
}

/// A one-to-one mapping from a fork's IDs to the cluster's.
#[derive(Clone, Debug)]
struct Ids<I> {
    in_group: BTreeMap<I, I>,
    in_fork: BTreeMap<I, I>,
}

impl<I: Copy + Ord + From<u16>> Ids<I> {
    /// Maps each entry to the matching cluster entry, or to a free ID if there is none. Entries
    /// keep their IDs where possible.
    fn new<T: Numbered>(fork: &BTreeMap<I, T>, group: &BTreeMap<I, T>) -> Self {
        let mut ids = Self {
            in_group: BTreeMap::new(),
            in_fork: BTreeMap::new(),
        };
        ids.assign(fork, |id, entry, _| {
            let known = group.get(&id);
            known.is_some_and(|it| it.is_same(entry)).then_some(id)
        });
        ids.assign(fork, |_, entry, taken| {
            let same = group.iter();
            let same = same.filter(|(id, it)| it.is_same(entry) && !taken.contains_key(*id));
            let best = same.min_by_key(|(_, it)| it.is_configured() != entry.is_configured());
            best.map(|(id, _)| *id)
        });
        ids.assign(fork, |id, _, _| (!group.contains_key(&id)).then_some(id));
        ids.assign(fork, |_, _, taken| {
            let mut all = (1..=u16::MAX).map(I::from);
            all.find(|id| !group.contains_key(id) && !taken.contains_key(id))
        });
        ids
    }

    /// Maps the entries that are still unmapped to the IDs that `choose` returns for them.
    fn assign<T>(
        &mut self,
        fork: &BTreeMap<I, T>,
        choose: impl Fn(I, &T, &BTreeMap<I, I>) -> Option<I>,
    ) {
        for (own, entry) in fork {
            if !self.in_group.contains_key(own)
                && let Some(id) = choose(*own, entry, &self.in_fork)
            {
                self.in_group.insert(*own, id);
                self.in_fork.insert(id, *own);
            }
        }
    }

    fn in_group(&self, id: I) -> Option<I> {
        self.in_group.get(&id).copied()
    }

    fn in_fork(&self, id: I) -> Option<I> {
        self.in_fork.get(&id).copied()
    }

    fn is_identity(&self) -> bool {
        self.in_group.iter().all(|(own, other)| own == other)
    }

    /// Returns the fork's entries that are missing or different in the cluster. Always includes
    /// removed entries, because a pending `CommitHashTable` in the cluster's log may drop them.
    fn differing<T: Numbered + PartialEq>(
        &self,
        fork: &BTreeMap<I, T>,
        group: &BTreeMap<I, T>,
    ) -> BTreeMap<I, T> {
        let mapped = fork.iter();
        let mapped = mapped.filter_map(|(own, entry)| Some((self.in_group(*own)?, entry)));
        let differing =
            mapped.filter(|(id, entry)| !entry.is_configured() || group.get(id) != Some(*entry));
        differing.map(|(id, entry)| (id, entry.clone())).collect()
    }
}

impl State {
    /// Applies a [`Merge`]. Fails unless its epoch and its configuration version are current.
    pub(crate) fn merge(&mut self, merge: Merge) -> Result<Response, Refusal> {
        self.leases.current_ownership(merge.epoch)?;
        let (expected, current) = (merge.version, ConfigNumber(self.generation()));
        if expected != current {
            return Err(Refusal::OtherVersion { expected, current });
        }
        // Keep unconfigured servers and services, because their connections still need them (P8).
        for (id, mut entry) in merge.servers {
            entry.retire();
            self.catalog.servers.entry(id).or_insert(entry);
        }
        for (id, mut entry) in merge.services {
            entry.retire();
            let (had, allowed) = (entry.removed_ports(), entry.former_allow.clone());
            let known = Arc::make_mut(&mut self.catalog.services)
                .entry(id)
                .or_insert(entry);
            let former_ports = known.former_ports.with(&had).without(&known.ports);
            if former_ports != known.former_ports {
                known.former_allow = intersect(&known.former_allow, &allowed);
            }
            known.former_ports = former_ports;
        }
        let (catalog, health) = (&self.catalog, &mut self.health);
        for target in merge.judged.iter().chain(merge.outages.keys()) {
            health.pending.remove(target);
        }
        health.down = merge.outages.keys().cloned().collect();
        health.outages = merge.outages;
        health.drop_stale_verdicts(catalog);
        health.roles = merge.roles;
        health.drop_stale_roles(catalog);
        let advance = |own: u64, other: u64| other.clamp(own, own.saturating_add(ADVANCE_MAX));
        health.runs = merge.runs.into_iter().take(RUNS_MAX).collect();
        health.next_run = advance(health.next_run, merge.next_run);
        health.replace_overrides(catalog, &merge.administered, merge.overrides);
        let availability = health.availability(catalog);
        self.hashing.merge_sets(
            availability,
            self.roster.level,
            merge.hashing,
            merge.hashing_version,
        );
        self.roster
            .disabled_atms
            .retain(|name, _| !merge.enabled_atms.contains(name));
        for clients in &merge.unblocked {
            self.access.blocks.remove(clients);
        }
        for (clients, block) in merge.blocks {
            if self.access.blocks.len() < BLOCKS_MAX || self.access.blocks.contains_key(&clients) {
                self.access.blocks.insert(clients, block);
            }
        }
        let last_event = advance(health.events.last(), merge.last_event);
        health.events.merge(merge.events, last_event);
        Ok(Response::Changed(true))
    }
}
