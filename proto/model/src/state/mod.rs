//! The replicated state machine.
//!
//! Invariant: applying the same commands in the same order yields the same bytes
//! ([`State::encode`]) on every ATM (P4).

pub mod address_groups;
mod blocks;
pub mod command;
mod confirmed_commit;
pub mod fork;
pub mod invariants;
mod leases;
pub mod merge;
pub mod origin;
pub(crate) mod records;
mod retired;
pub mod snapshot;
pub mod stored;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use conf::Config;

use crate::access::Access;
use crate::access::blocks::Block;
use crate::access::joining::JoinToken;
use crate::access::revoked::RevokedKey;
use crate::command::{Command, Control, Refusal, Response};
use crate::config::catalog::Catalog;
pub use crate::config::entries::{ConfigVersion, Current, ServerEntry, ServiceEntry, VERSIONS_MAX};
use crate::config::names::Resolved;
use crate::config::numbering::{keeps_number, renumber};
use crate::config::offers::Offers;
use crate::config::parts::PartChange;
use crate::config::version::{wanted_servers, wanted_services};
use crate::connections::ConnectionTable;
use crate::connections::source_ports::SourcePorts;
use crate::connections::sticky::{StickyRules, StickyTable};
use crate::ha::node_leases::{LeaseTable, NodeLease};
use crate::ha::ownership::Ownership;
use crate::ha::roster::Roster;
pub use crate::ha::roster::{IfaceEntry, Ineligibility, MemberEntry};
use crate::hashing::{Hashing, HashingTable, Usage};
use crate::health::{
    AdminState, Availability, CheckPlan, CheckTarget, Events, Health, Override, OverrideKey,
    ScriptRun,
};
use crate::ids::{ConfigNumber, Epoch, NodeId, ServerId, VirtualServiceId};
use crate::lease::LeaderEpoch;
use crate::level::Level;
use crate::state::leases::LeaseEditor;
use crate::state::records::Records;
use crate::{Prefix, SharedList};

/// The state that Raft replicates to all ATMs. It dispatches commands to its tables, and
/// coordinates updates that span several tables.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct State {
    pub(crate) catalog: Catalog,
    pub(crate) roster: Roster,
    pub(crate) leases: LeaseTable,
    pub(crate) health: Health,
    pub(crate) hashing: HashingTable,
    pub(crate) records: Records,
    pub(crate) access: Access,
    /// Set in a [`Fork`](fork::Fork), whose changes no other ATM has.
    pub is_fork: bool,
}

impl State {
    /// Applies one committed command. This is deterministic and always returns a response. A
    /// refused command leaves the state unchanged.
    pub fn apply(&mut self, command: Command) -> Response {
        let level = self.level();
        let response = match command {
            Command::Connections {
                epoch,
                batch,
                seen,
                changes,
            } => self.change_connections((epoch, batch), seen, changes),
            Command::Control(control) => self.dispatch(control),
        };
        if self.level() != level
            || matches!(
                response,
                Ok(Response::Applied(_) | Response::PartChanged(_) | Response::Changed(true))
            )
        {
            self.reconcile();
        }
        debug_assert_eq!(self.violations(), []);
        response.unwrap_or_else(Response::Refused)
    }

    fn dispatch(&mut self, control: Control) -> Result<Response, Refusal> {
        let (catalog, leases, roster) = (&self.catalog, &self.leases, &mut self.roster);
        let events = &mut self.health.events;
        match control {
            Control::ApplyConfig {
                version,
                config,
                expected,
            } => self.apply_config(version, config, expected),
            Control::TryConfig {
                version,
                config,
                expected,
                within_ms,
            } => self.try_config(version, config, expected, within_ms),
            Control::EndConfirmedCommit {
                version,
                confirmed_by,
                at_ms,
            } => self.end_confirmed_commit(version, confirmed_by, at_ms),
            Control::ChangePart(change) => self.change_part(&change),
            Control::AtRevision(expected, change) => self
                .check_revision(expected)
                .map(|()| self.apply(Command::Control(*change))),
            Control::BeginEpoch {
                node,
                name,
                term,
                lease,
                above,
            } => self
                .edit_leases()
                .begin_epoch(node, name, term, lease, above),
            Control::EndEpoch { epoch, handover } => self.end_epoch(epoch, handover),
            Control::HandOver {
                epoch,
                since,
                handover,
            } => Ok(self.hand_over(epoch, since, handover)),
            Control::CommitHashTable { epoch, services } => {
                let released = self
                    .hashing
                    .commit_hash_table(catalog, leases, epoch, services)?;
                let usage = Usage::new(&self.records.connections, &self.hashing, leases);
                self.catalog.drop_removed(usage, &released);
                Ok(Response::Changed(!released.is_empty()))
            }
            Control::MarkHashed { epoch, services } => {
                self.hashing.mark_hashed(catalog, leases, epoch, &services)
            }
            Control::WatchServers { epoch, servers } => {
                Ok(self.hashing.watch(catalog, leases, epoch, &servers))
            }
            Control::Lease { epoch, change } => self.change_leases(epoch, change),
            Control::Move {
                epoch,
                addresses,
                to,
                is_ecmp,
            } => self.edit_leases().begin_move(epoch, addresses, to, is_ecmp),
            Control::HashingRecorded { epoch, version } => {
                self.edit_leases().set_hashing_recorded(epoch, version)
            }
            Control::Register { node, member } => roster.register(catalog, node, member),
            Control::SetAtmState {
                name,
                enabled,
                by,
                at_ms,
            } => roster.set_atm_state(catalog, events, name, enabled, by, at_ms),
            Control::Verdicts {
                epoch,
                verdicts,
                at_ms,
            } => {
                leases.current_ownership(epoch)?;
                self.health
                    .apply_verdicts(catalog, verdicts, at_ms, roster.level)
            }
            Control::SetRole {
                epoch,
                server,
                service,
                role,
                at_ms,
            } => {
                leases.current_ownership(epoch)?;
                self.health
                    .set_role(catalog, (server, service), role, at_ms)
            }
            Control::SetAdminState {
                key,
                action: AdminState::Weight(Some(1..)) | AdminState::Percent(_),
                ..
            } if roster.level >= Level::SECOND && catalog.is_drained_by_part(&key.server) => {
                Err(Refusal::BadPart(format!(
                    "{} is drained by its part; set the weight once that drain has ended",
                    key.server
                )))
            }
            Control::SetAdminState {
                key,
                action,
                by,
                at_ms,
            } => {
                let (health, name) = (&mut self.health, key.server.clone());
                let resting = health.resting(catalog, &name);
                let response = health.set_admin_state(catalog, key, action, by, at_ms)?;
                if roster.level >= Level::THIRD {
                    health.check_again(catalog, &name, resting, at_ms);
                }
                Ok(response)
            }
            Control::Script {
                epoch,
                run,
                step,
                at_ms,
            } => {
                let owner = leases.current_ownership(epoch)?;
                Ok(Response::Noted(self.health.script(owner, run, step, at_ms)))
            }
            Control::Block { clients, block } => self.access.block(events, clients, block),
            Control::Unblock { clients, by, at_ms } => {
                self.access.unblock(events, clients, &by, at_ms)
            }
            Control::EndBlocks { at_ms } => Ok(self.access.end_old_blocks(events, at_ms)),
            Control::Revoke { serial, key } => self.access.revoke(events, serial, key),
            Control::AddToken { id, token } => self.access.add_token(events, id, token),
            Control::RevokeToken { id, by, at_ms } => {
                Ok(self.access.revoke_token(events, &id, &by, at_ms))
            }
            Control::Merge(merge) => self.merge(*merge),
            Control::Note { at_ms, kind, text } => {
                events.add(at_ms, kind, ("", ""), text);
                Ok(Response::Noted(true))
            }
        }
    }

    /// Fails if an operator has changed anything since revision `expected`. A revision is an event
    /// number.
    pub fn check_revision(&self, expected: u64) -> Result<(), Refusal> {
        let current = self.events().last();
        (self.events().last_admin_change()..=current)
            .contains(&expected)
            .then_some(())
            .ok_or(Refusal::OtherRevision { expected, current })
    }

    /// Applies a Raft membership change. This is not a [`Command`], because Raft has its own log
    /// entries for membership.
    pub fn set_members(&mut self, members: &BTreeSet<NodeId>) {
        let last = members.last().copied().unwrap_or_default();
        self.roster.last_node = self.roster.last_node.max(last);
        self.roster.members.retain(|node, _| members.contains(node));
        self.roster.agree_on_level(&self.catalog);
    }

    pub const fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    pub const fn roster(&self) -> &Roster {
        &self.roster
    }

    pub const fn leases(&self) -> &LeaseTable {
        &self.leases
    }

    pub const fn health(&self) -> &Health {
        &self.health
    }

    pub const fn availability(&self) -> Availability<'_> {
        self.health.availability(&self.catalog)
    }

    pub fn usage(&self) -> Usage<'_> {
        Usage::new(self.connections(), &self.hashing, &self.leases)
    }

    /// See [`Catalog::config_number`].
    pub fn config_number(&self) -> ConfigNumber {
        self.catalog.config_number()
    }

    /// See [`Roster::ineligibility`].
    pub fn ineligibility(&self, name: &str) -> Option<Ineligibility> {
        self.roster.ineligibility(&self.catalog, name)
    }

    /// See [`LeaseTable::node_leases`].
    pub fn node_leases(&self) -> impl Iterator<Item = &NodeLease> {
        self.leases.node_leases()
    }

    /// See [`LeaseTable::ownership`].
    pub fn ownership(&self, address: IpAddr) -> Option<&Ownership> {
        self.leases.ownership(address)
    }

    /// Returns the node lease of an address's owner. The lease may be revoked.
    pub fn owner_of(&self, address: IpAddr) -> Option<&NodeLease> {
        self.leases.node_lease(self.ownership(address)?.owner?)
    }

    /// See [`LeaseTable::last_epoch`].
    pub fn last_epoch(&self) -> Epoch {
        self.leases.last_epoch()
    }

    /// See [`Availability::share`].
    pub fn share(&self, service: VirtualServiceId) -> Vec<(ServerId, u16)> {
        self.availability().share(service)
    }

    /// Returns the current configuration, or `None` until the first one is applied.
    pub fn current(&self) -> Option<&Current> {
        self.catalog.current.as_ref()
    }

    /// Returns a counter that increases with every configuration change, even one that creates no
    /// new version. An ID may have a different meaning in another generation.
    pub fn generation(&self) -> u64 {
        self.config_number()
            .0
            .saturating_add(self.catalog.amendments)
    }

    /// Returns a lightweight copy for the dataplane, with connection counts but no connections or
    /// version history. Holding a full clone would force every shard of the connection table to be
    /// copied on its next write.
    #[must_use]
    pub fn for_forwarding(&self) -> Self {
        let mut copy = Self {
            catalog: self.catalog.for_forwarding(),
            roster: self.roster.clone(),
            leases: self.leases.clone(),
            hashing: self.hashing.clone(),
            health: self.health.for_forwarding(),
            is_fork: self.is_fork,
            ..Self::default()
        };
        copy.access.blocks.clone_from(&self.access.blocks);
        copy.records.connections = self.records.connections.counts_only();
        copy
    }

    /// Returns the latest configuration versions, at most [`VERSIONS_MAX`].
    pub fn versions(&self) -> &BTreeMap<ConfigNumber, Arc<ConfigVersion>> {
        &self.catalog.versions
    }

    /// Returns the record of the latest epoch, which may have ended.
    pub fn leader_epoch(&self) -> Option<&LeaderEpoch> {
        self.leases.leader_epoch.as_ref()
    }

    /// Returns the latest registration of each member. Members that never registered are absent.
    pub fn members(&self) -> &BTreeMap<NodeId, MemberEntry> {
        &self.roster.members
    }

    /// Returns the addresses of all members' interfaces.
    pub fn member_addresses(&self) -> BTreeSet<IpAddr> {
        let members = self.members().values();
        members.flat_map(MemberEntry::addresses).collect()
    }

    /// Returns the addresses of the interfaces of the ATM `name`, or none if it has never run.
    pub fn addresses_of(&self, name: &str) -> Vec<IpAddr> {
        let members = self.members().values().filter(|it| it.name == name);
        members.flat_map(MemberEntry::addresses).collect()
    }

    /// Like [`Current::reached_by`], but also knows an ATM by the addresses of its interfaces.
    pub fn reached_by(
        &self,
        method: conf::ForwardingMethod,
        address: IpAddr,
    ) -> conf::ForwardingMethod {
        let mut ifaces = self.members().values().flat_map(|it| &it.ifaces);
        match ifaces.any(|it| it.addresses.contains(&address)) {
            true => method.towards_atm().unwrap_or(method),
            false => self
                .current()
                .map_or(method, |it| it.reached_by(method, address)),
        }
    }

    /// Returns the cluster's format level.
    pub const fn level(&self) -> Level {
        self.roster.level
    }

    /// Returns the servers that are configured or may still have connections.
    pub fn servers(&self) -> &BTreeMap<ServerId, ServerEntry> {
        &self.catalog.servers
    }

    /// Returns the virtual services that are configured or may still have connections.
    pub fn services(&self) -> &BTreeMap<VirtualServiceId, ServiceEntry> {
        &self.catalog.services
    }

    pub fn connections(&self) -> &ConnectionTable {
        &self.records.connections
    }

    /// Returns the five-tuples that full NAT has allocated.
    pub fn source_ports(&self) -> &SourcePorts {
        &self.records.source_ports
    }

    /// Returns the table of sticky clients. Unlike a connection, a sticky entry does not keep a
    /// removed server in [`servers`](Self::servers).
    pub fn sticky(&self) -> &StickyTable {
        &self.records.sticky
    }

    /// Returns the servers of the sticky clients' unrecorded connections, as release 0.2.0 has
    /// stored them. They end with the first commit of their hash table at format level 3.
    pub fn client_servers(&self) -> &StickyTable {
        &self.records.client_servers
    }

    /// Returns the sticky rules of the current configuration.
    pub fn sticky_rules(&self) -> &StickyRules {
        &self.catalog.sticky_rules
    }

    /// Returns the blocked client networks, which may overlap.
    pub fn blocks(&self) -> &BTreeMap<Prefix, Block> {
        &self.access.blocks
    }

    /// Returns the admin states, by server and service.
    pub fn overrides(&self) -> &BTreeMap<OverrideKey, Override> {
        &self.health.overrides
    }

    /// Returns the targets of new or enabled servers that have not had a verdict since.
    pub fn pending(&self) -> &BTreeSet<CheckTarget> {
        &self.health.pending
    }

    /// Returns the pending and running scripts, oldest first.
    pub fn script_runs(&self) -> &BTreeMap<u64, ScriptRun> {
        &self.health.runs
    }

    pub fn events(&self) -> &Events {
        &self.health.events
    }

    /// Returns the server sets of a virtual service, or `None` if both are empty.
    pub fn hashing(&self, service: VirtualServiceId) -> Option<&Hashing> {
        self.hashing.services.get(&service)
    }

    /// Returns the version that was last given to the hash table of any service.
    pub const fn hashing_version(&self) -> u32 {
        self.hashing.last_version
    }

    /// Returns the tokens that have not been revoked, keyed by ID. Some may have expired.
    pub fn tokens(&self) -> &BTreeMap<String, JoinToken> {
        &self.access.tokens
    }

    /// Returns the revoked certificates, keyed by hexadecimal serial number.
    pub fn revoked(&self) -> &BTreeMap<String, RevokedKey> {
        &self.access.revoked
    }

    pub(crate) fn change_part(&mut self, change: &PartChange) -> Result<Response, Refusal> {
        let (version, next) = self.catalog.parts_after(change)?;
        let (Some(parts), Some(current)) = (next, &self.catalog.current) else {
            return Ok(Response::PartUnchanged(version));
        };
        let current = Current {
            config: parts.effective(&current.file, Some((&self.catalog.parts, &current.config))),
            ..current.clone()
        };
        debug_assert_eq!(current.config, parts.effective(&current.file, None));
        self.set_current(current, None)?;
        self.catalog.parts = parts;
        Ok(Response::PartChanged(self.catalog.parts.last_version))
    }

    pub(crate) fn apply_config(
        &mut self,
        version: ConfigVersion,
        config: Arc<Config>,
        expected: Option<ConfigNumber>,
    ) -> Result<Response, Refusal> {
        let current = self.config_number();
        if let Some(expected) = expected.filter(|it| *it != current) {
            return Err(Refusal::OtherVersion { expected, current });
        }
        self.catalog.check_parts(Resolved {
            config: &config,
            hosts: &version.hosts,
        })?;
        let current = Current {
            number: ConfigNumber(current.0 + 1),
            config: self.catalog.parts.effective(&config, None),
            file: config,
            hosts: Arc::new(version.hosts.clone()),
        };
        let number = current.number;
        self.set_current(current, Some(version))?;
        self.catalog.confirmed_commit = None;
        self.catalog.drop_stale_parts();
        Ok(Response::Applied(number))
    }

    /// Installs `current` as the configuration, and updates all derived state. For a new version,
    /// `version` holds the source. Fails with no effect if the IDs run out.
    pub(crate) fn set_current(
        &mut self,
        current: Current,
        version: Option<ConfigVersion>,
    ) -> Result<(), Refusal> {
        let (noted, has_notes) = (self.noted_offerings(), self.has_notes());
        let (catalog, health) = (&mut self.catalog, &mut self.health);
        let usage = Usage::new(&self.records.connections, &self.hashing, &self.leases);
        let in_use = LazyCell::new(|| {
            let mut servers = usage.servers_in_use();
            servers.extend(SharedList::distinct(noted.values()).flatten());
            servers
        });
        let is_used = |id: ServerId| in_use.contains(&id);
        let servers = renumber(&catalog.servers, wanted_servers(&current), is_used)?;
        let is_used = |id| noted.contains_key(&id) || usage.is_service_in_use(id);
        let mut services = renumber(&catalog.services, wanted_services(&current), is_used)?;
        for (id, entry) in &mut services {
            entry.former_allow = catalog.allowed_on(*id, &entry.removed_ports());
        }
        let offers = Arc::new(Offers::new(&current.config, &servers, &services));
        let is_kept = |id: &ServerId| keeps_number(&catalog.servers, &servers, *id);
        let kept: BTreeSet<ServerId> = servers.keys().copied().filter(is_kept).collect();
        let has_other_checks = catalog.check_plan() != CheckPlan::new(Some(&current), &offers);
        let old = health.availability(catalog);
        let before = has_other_checks.then(|| (health.offered_so_far(catalog), old.failing()));
        let slow_starts = catalog.slow_starts();
        health.down.retain(|down| kept.contains(&down.server));
        health.roles.retain(|(server, _), _| kept.contains(server));
        let sticky = &mut self.records.sticky;
        sticky.retain(|service, server| {
            keeps_number(&catalog.services, &services, service) && kept.contains(&server)
        });
        if self.roster.level >= Level::SECOND {
            self.hashing.watch_moved_ports(&catalog.services, &services);
        }
        catalog.servers = servers;
        catalog.services = Arc::new(services);
        catalog.offers = offers;
        catalog.splits_masks |= version.is_some() && self.roster.level >= Level::THIRD;
        match version {
            Some(version) => catalog.add_version(&mut health.events, current.number, version),
            None => catalog.amendments = catalog.amendments.saturating_add(1),
        }
        catalog.current = Some(current);
        self.hashing.retire(&noted, catalog);
        if has_notes {
            self.hashing.advance_version();
        }
        self.roster.drop_stale_disabled_atms(catalog);
        health.drop_stale_returns(catalog, &slow_starts, |id| kept.contains(&id));
        if let Some((offered, mut failing)) = before {
            failing.retain(|((server, _), _)| kept.contains(server));
            health.keep_down(catalog, failing);
            health.drop_stale_verdicts(catalog);
            health.drop_stale_roles(catalog);
            health.mark_pending(
                catalog,
                &offered,
                |id| kept.contains(&id),
                self.roster.level,
            );
            health.drop_stale_overrides(catalog);
        }
        let rules = catalog.compile_sticky_rules();
        sticky.retain(|service, server| rules.keeps(&catalog.sticky_rules, service, server));
        catalog.sticky_rules = rules;
        self.roster.agree_on_level(catalog);
        Ok(())
    }

    /// Updates the writers and the hash tables, which are derived from the other tables.
    pub(crate) fn reconcile(&mut self) {
        if self.roster.level >= Level::SECOND {
            self.health.drop_drained_weights(&self.catalog);
        }
        let pending = &self.health.pending;
        self.health.pending_sticky.retain(|it| pending.contains(it));
        if self.roster.level >= Level::THIRD {
            self.catalog.split_masks_if_harmless(&self.records.sticky);
        }
        self.health.choose_writers(&self.catalog);
        // Before the first epoch, no connection can depend on the hash tables.
        let is_unused = self.leader_epoch().is_none();
        let availability = self.health.availability(&self.catalog);
        self.hashing
            .update_hashing(availability, self.roster.level, is_unused);
        let client_servers = &mut self.records.client_servers;
        client_servers.retain(|service, _| self.hashing.has_client_servers(service));
    }

    pub(crate) fn edit_leases(&mut self) -> LeaseEditor<'_> {
        LeaseEditor {
            has_notes: self.has_notes(),
            leases: &mut self.leases,
            hashing: &mut self.hashing,
            catalog: &self.catalog,
        }
    }
}
