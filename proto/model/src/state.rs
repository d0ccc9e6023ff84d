//! The replicated state, and the one function that changes it.
//!
//! Invariant: the same commands in the same order give the same bytes ([`State::encode`]) on every ATM (P4).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::Prefix;
use crate::blocks::Block;
use crate::command::{Command, Control, Refusal, Response};
use crate::confirmed_commit::ConfirmedCommit;
use crate::connections::ConnectionTable;
use crate::health::{CheckTarget, EventKind, Health, HealthVerdict};
use crate::ids::{ConfigNumber, Epoch, NodeId, ServerId, VirtualServiceId};
use crate::level::Level;
use crate::numbering::{Numbered, keeps_number, renumber};
use crate::revoked::RevokedKey;
use crate::source_ports::SourcePorts;
use crate::sticky::{StickyKey, StickyRule, StickyRules, StickyTable};
use crate::version::{offers, wanted_servers, wanted_services};
use conf::{Config, ForwardingMethod, Host, Ports, Protocol, Service};

/// Versions kept for `config show --version`; with files of a few KiB they cost next to nothing in a snapshot.
pub const VERSIONS_MAX: usize = 64;

/// Everything the ATMs agree on.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct State {
    /// What is written for all ATMs has this level.
    pub(crate) level: Level,
    pub(crate) versions: BTreeMap<ConfigNumber, ConfigVersion>,
    /// What the latest version means. `None` before the first.
    pub(crate) current: Option<Current>,
    pub(crate) confirmed_commit: Option<ConfirmedCommit>,
    pub(crate) ownership: Option<Ownership>,
    /// The greatest number that a member ever had.
    pub(crate) last_node: NodeId,
    /// What members said when they started.
    pub(crate) members: BTreeMap<NodeId, MemberEntry>,
    /// ATMs that must not become active, by name, and who said so.
    pub(crate) disabled_atms: BTreeMap<String, String>,
    pub(crate) servers: BTreeMap<ServerId, ServerEntry>,
    pub(crate) services: BTreeMap<VirtualServiceId, ServiceEntry>,
    /// What fails its checks; only of what the configuration knows.
    pub(crate) down: BTreeSet<CheckTarget>,
    pub(crate) health: Health,
    pub(crate) blocks: BTreeMap<Prefix, Block>,
    pub(crate) revoked: BTreeMap<String, RevokedKey>,
    pub(crate) connections: ConnectionTable,
    /// Derived from the connections.
    pub(crate) source_ports: SourcePorts,
    pub(crate) sticky: StickyTable,
    /// Derived from the latest version and the numbers it gave.
    pub(crate) sticky_rules: StickyRules,
}

/// A committed configuration as people read it. What it means is in the command, and of the version in force in the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigVersion {
    /// The file, comments included.
    pub source: String,
    /// Addresses of the names in it.
    pub hosts: BTreeMap<String, IpAddr>,
    /// The ATM that proposed it, and the operator's comment.
    pub by: String,
    /// When: milliseconds since 1970 by the ATM's wall clock; 0: not known.
    pub at_ms: u64,
}

/// What a member of the group said of itself when it last started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberEntry {
    /// How often it has started, by its data directory: an older copy of that says less.
    pub starts: u64,
    /// Random, of that start: a copy may have started as often.
    pub start: String,
    /// The version of its atmd.
    pub software: String,
    /// The newest format level that it reads.
    pub reads: Level,
    /// Its name in AtmPool.
    pub name: String,
    /// The interfaces by which it forwards.
    pub ifaces: Vec<IfaceEntry>,
}

/// An interface by which a member forwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IfaceEntry {
    /// Its name.
    pub interface: String,
    /// The addresses from which the member speaks there, of either IP version.
    pub addresses: Vec<IpAddr>,
}

/// Why an ATM must not become active.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ineligibility {
    /// The configuration says so.
    Witness,
    /// An operator says so: this one.
    Disabled(String),
}

impl fmt::Display for Ineligibility {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Witness => f.write_str("it is a witness"),
            Self::Disabled(by) => write!(f, "it is disabled, by {by}"),
        }
    }
}

/// The version in force.
#[derive(Clone, Debug, PartialEq)]
pub struct Current {
    /// Its number.
    pub number: ConfigNumber,
    /// Its content.
    pub config: Arc<Config>,
    /// Addresses of the names in it.
    pub hosts: Arc<BTreeMap<String, IpAddr>>,
}

impl Current {
    /// The address of a host of this version.
    pub fn address(&self, host: &Host) -> Option<IpAddr> {
        host.address(&self.hosts)
    }

    /// The virtual addresses at which a server offers a service, or may have to as its fallback,
    /// sorted.
    pub(crate) fn vips_of(&self, server: &str, service: &str) -> Vec<IpAddr> {
        let mut services = self.config.services.iter();
        let is_fallback = services
            .any(|known| known.name == service && known.fallback.as_deref() == Some(server));
        let pools = self.config.server_pools.iter().filter(|pool| {
            let servers = pool.servers.iter();
            let mut offers = servers
                .filter(|added| is_fallback || added.server == server)
                .flat_map(|added| &added.offers);
            offers.any(|offer| offer.service == service)
        });
        let pools: BTreeSet<&String> = pools.map(|pool| &pool.name).collect();
        let hosts = self.config.virtual_hosts.iter().filter(|host| {
            let mut added = host.server_pools.iter();
            added.any(|pool| pools.contains(pool))
        });
        let addresses = hosts.flat_map(|host| host.virtual_addresses());
        let found: BTreeSet<IpAddr> = addresses.filter_map(|host| self.address(&host)).collect();
        found.into_iter().collect()
    }

    /// How packets reach the server at `address` whose line says `method`, in this version.
    pub fn reached_by(&self, method: ForwardingMethod, address: IpAddr) -> ForwardingMethod {
        self.config.reached_by(method, address, &self.hosts)
    }
}

/// One ATM's time as the active one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ownership {
    /// Its number.
    pub epoch: Epoch,
    /// The ATM.
    pub node: NodeId,
    /// The ATM's name.
    pub name: String,
    /// The Raft term it led.
    pub term: u64,
    /// How long its lease lasts after each acknowledged round.
    pub lease: Duration,
    /// It fell silent in order.
    pub ended: bool,
    /// The longest lease that an ownership before this one may still have held when this one began. It counts until a
    /// ownership ends in order: only that proves that somebody waited it out.
    pub longest_older_lease: Duration,
}

/// A real server, kept while it is configured or has connections.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServerEntry {
    /// Its name.
    pub name: String,
    /// Its address.
    pub address: IpAddr,
    /// How packets reach it.
    pub method: ForwardingMethod,
    /// Where packets to it come from, with full NAT; such a server's connections have a source port.
    pub source: Option<IpAddr>,
    /// It stands in the current configuration.
    pub configured: bool,
}

/// A virtual service, kept while it is configured or has connections.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceEntry {
    /// The VIP.
    pub vip: IpAddr,
    /// Transport protocol.
    pub protocol: Protocol,
    /// Its ports.
    pub ports: Ports,
    /// Ports that it no longer has: connections may live there.
    pub former_ports: Ports,
    /// The service's name in the configuration.
    pub name: String,
    /// The virtual host's name in the configuration.
    pub virtual_host: String,
    /// It stands in the current configuration.
    pub configured: bool,
}

impl ServiceEntry {
    /// Its connections are those that servers open to the outside: the client is whom they call.
    pub const fn is_outbound(&self) -> bool {
        self.virtual_host.is_empty()
    }

    /// Whether connections may live on this port.
    pub fn had_port(&self, port: u16) -> bool {
        self.ports.contains(port) || self.former_ports.contains(port)
    }
}

impl State {
    /// Applies one committed command. Total and deterministic; a refused command changes nothing.
    pub fn apply(&mut self, command: Command) -> Response {
        let response = match command {
            Command::Connections { epoch, changes } => self.change_connections(epoch, changes),
            Command::Control(Control::ApplyConfig {
                version,
                config,
                expected,
            }) => self.apply_config(version, config, expected),
            Command::Control(Control::TryConfig {
                version,
                config,
                expected,
                within_ms,
            }) => self.try_config(version, config, expected, within_ms),
            Command::Control(Control::EndConfirmedCommit {
                version,
                confirmed_by,
                at_ms,
            }) => self.end_confirmed_commit(version, confirmed_by, at_ms),
            Command::Control(Control::AtRevision(expected, change)) => self
                .check_revision(expected)
                .map(|()| self.apply(Command::Control(*change))),
            Command::Control(Control::BeginEpoch {
                node,
                name,
                term,
                lease,
            }) => self.begin_epoch(node, name, term, lease),
            Command::Control(Control::EndEpoch { epoch }) => self.end_epoch(epoch),
            Command::Control(Control::Register { node, member }) => self.register(node, member),
            Command::Control(Control::SetAtmState {
                name,
                enabled,
                by,
                at_ms,
            }) => self.set_atm_state(name, enabled, by, at_ms),
            Command::Control(Control::Verdict {
                epoch,
                target,
                healthy,
                at_ms,
                reason,
            }) => self.verdict(
                epoch,
                HealthVerdict {
                    target,
                    healthy,
                    at_ms,
                    reason,
                },
            ),
            Command::Control(Control::SetAdminState {
                key,
                action,
                by,
                at_ms,
            }) => self.set_admin_state(key, action, by, at_ms),
            Command::Control(Control::Script {
                epoch,
                run,
                step,
                at_ms,
            }) => self.script(epoch, run, step, at_ms),
            Command::Control(Control::Block { clients, block }) => self.block(clients, block),
            Command::Control(Control::Unblock { clients, by, at_ms }) => {
                self.unblock(clients, &by, at_ms)
            }
            Command::Control(Control::EndBlocks { at_ms }) => Ok(self.end_old_blocks(at_ms)),
            Command::Control(Control::Revoke { serial, key }) => self.revoke(serial, key),
            Command::Control(Control::Note { at_ms, kind, text }) => {
                self.health.events.add(at_ms, kind, ("", ""), text);
                Ok(Response::Noted(true))
            }
        };
        debug_assert_eq!(self.violations(), []);
        response.unwrap_or_else(Response::Refused)
    }

    /// Refuses a revision, the number of an event, if an operator has changed anything since.
    pub fn check_revision(&self, expected: u64) -> Result<(), Refusal> {
        let current = self.events().last();
        (self.events().last_admin_change()..=current)
            .contains(&expected)
            .then_some(())
            .ok_or(Refusal::OtherRevision { expected, current })
    }

    /// The version in force.
    pub fn current(&self) -> Option<&Current> {
        self.current.as_ref()
    }

    /// The number of the version in force; 0 before the first.
    pub fn config_number(&self) -> ConfigNumber {
        self.current
            .as_ref()
            .map_or(ConfigNumber(0), |current| current.number)
    }

    /// What forwarding needs of it besides connections, to be kept: with their numbers only, and without the texts of versions. Holding
    /// a whole clone would make each part of the connection table be copied when it next changes.
    #[must_use]
    pub fn for_forwarding(&self) -> Self {
        Self {
            level: self.level,
            versions: BTreeMap::new(),
            confirmed_commit: None,
            connections: self.connections.counts_only(),
            current: self.current.clone(),
            ownership: self.ownership.clone(),
            last_node: self.last_node,
            members: self.members.clone(),
            disabled_atms: self.disabled_atms.clone(),
            servers: self.servers.clone(),
            services: self.services.clone(),
            down: self.down.clone(),
            health: self.health.for_forwarding(),
            blocks: self.blocks.clone(),
            revoked: BTreeMap::new(),
            source_ports: Default::default(),
            sticky: StickyTable::default(),
            sticky_rules: self.sticky_rules.clone(),
        }
    }

    /// The last [`VERSIONS_MAX`] versions.
    pub fn versions(&self) -> &BTreeMap<ConfigNumber, ConfigVersion> {
        &self.versions
    }

    /// The latest ownership, over or not.
    pub fn ownership(&self) -> Option<&Ownership> {
        self.ownership.as_ref()
    }

    /// What each member said of itself; one that never registered is missing.
    pub fn members(&self) -> &BTreeMap<NodeId, MemberEntry> {
        &self.members
    }

    /// Whether a number was a member's once. Numbers are never given again.
    pub fn was_member(&self, node: NodeId) -> bool {
        (1..=self.last_node.0).contains(&node.0)
    }

    /// The number of the next member.
    pub const fn next_node(&self) -> NodeId {
        NodeId(self.last_node.0 + 1)
    }

    /// The members of the group are these now. Not a command: consensus has entries of its own for
    /// it.
    pub fn set_members(&mut self, members: &BTreeSet<NodeId>) {
        self.last_node = self
            .last_node
            .max(members.last().copied().unwrap_or_default());
        self.members.retain(|node, _| members.contains(node));
        self.agree_on_level();
    }

    /// Whether the leader may let the log of this ATM fall behind. Only the longest log wins an
    /// election, so none that may become active falls behind one that may not.
    pub fn may_lag(&self, name: &str) -> bool {
        let mut atms = self.current.iter().flat_map(|it| &it.config.atm_pool.atms);
        (self.disabled_atms.is_empty() && !atms.any(|atm| atm.witness))
            || self.ineligibility(name).is_some()
    }

    /// Why an ATM of the configuration must not become active; `None`: it may.
    pub fn ineligibility(&self, name: &str) -> Option<Ineligibility> {
        let atms = &self.current.as_ref()?.config.atm_pool.atms;
        let atm = atms.iter().find(|atm| atm.host.to_string() == name)?;
        if atm.witness {
            return Some(Ineligibility::Witness);
        }
        let by = self.disabled_atms.get(name)?;
        Some(Ineligibility::Disabled(by.clone()))
    }

    /// The format level of the group.
    pub const fn level(&self) -> Level {
        self.level
    }

    /// Servers that are configured or have connections.
    pub fn servers(&self) -> &BTreeMap<ServerId, ServerEntry> {
        &self.servers
    }

    /// Virtual services that are configured or have connections.
    pub fn services(&self) -> &BTreeMap<VirtualServiceId, ServiceEntry> {
        &self.services
    }

    /// The connection table.
    pub fn connections(&self) -> &ConnectionTable {
        &self.connections
    }

    /// The five-tuples that full NAT has given out.
    pub fn source_ports(&self) -> &SourcePorts {
        &self.source_ports
    }

    /// The servers that clients of sticky services belong to. Their entries keep no server in [`servers`](Self::servers).
    pub fn sticky(&self) -> &StickyTable {
        &self.sticky
    }

    /// What the current version says about sticky clients.
    pub fn sticky_rules(&self) -> &StickyRules {
        &self.sticky_rules
    }

    /// The sticky entry of a client of a service; `None`: the service is not sticky.
    pub fn sticky_key(&self, service: VirtualServiceId, client: IpAddr) -> Option<StickyKey> {
        self.sticky_rules.key(service, client)
    }

    /// `NumConnections`, or its default before there is a configuration.
    pub fn connections_max(&self) -> usize {
        self.current.as_ref().map_or(0, |current| {
            current.config.atm_pool.num_connections as usize
        })
    }

    /// Servers that offer a virtual service in the current configuration with their weights, in its order.
    pub fn offered(&self, service: VirtualServiceId) -> Vec<(ServerId, u16)> {
        let (Some(entry), Some(current)) = (self.services.get(&service), self.current.as_ref())
        else {
            return Vec::new();
        };
        if !entry.configured {
            return Vec::new();
        }
        let configured = self.servers.iter().filter(|(_, entry)| entry.configured);
        let ids: BTreeMap<&str, (ServerId, &ServerEntry)> = configured
            .map(|(id, entry)| (entry.name.as_str(), (*id, entry)))
            .collect();
        let mut share: Vec<(ServerId, u16)> = Vec::new();
        let mut places: BTreeMap<ServerId, usize> = BTreeMap::new();
        for (server, weight) in offers(current, &entry.virtual_host, &entry.name) {
            let known = ids.get(server.name.as_str());
            let Some((id, _)) = known.filter(|(_, known)| known.is_same(&server)) else {
                continue;
            };
            let place = *places.entry(*id).or_insert(share.len());
            match share.get_mut(place) {
                // The same server through two pools of one virtual host: its shares add up.
                Some((_, sum)) => *sum = sum.saturating_add(weight),
                None => share.push((*id, weight)),
            }
        }
        share
    }

    pub(crate) fn apply_config(
        &mut self,
        version: ConfigVersion,
        config: Arc<Config>,
        expected: Option<ConfigNumber>,
    ) -> Result<Response, Refusal> {
        let number = self.config_number();
        if let Some(expected) = expected
            && expected != number
        {
            return Err(Refusal::OtherVersion {
                expected,
                current: number,
            });
        }
        let current = Current {
            number: ConfigNumber(number.0 + 1),
            config,
            hosts: Arc::new(version.hosts.clone()),
        };
        let servers = renumber(&self.servers, wanted_servers(&current), |id| {
            self.has_connections(|pair| pair.1 == id)
        })?;
        let services = renumber(&self.services, wanted_services(&current), |id| {
            self.has_connections(|pair| pair.0 == id)
        })?;
        let failing = self.failing();
        self.down
            .retain(|down| keeps_number(&self.servers, &servers, down.server));
        let failing = failing.into_iter();
        let failing: Vec<_> = failing
            .filter(|((server, _), _)| keeps_number(&self.servers, &servers, *server))
            .collect();
        self.sticky.retain(|service, server| {
            keeps_number(&self.services, &services, service)
                && keeps_number(&self.servers, &servers, server)
        });
        self.servers = servers;
        self.services = services;
        let text = format!("version {}, by {}", current.number, version.by);
        let kind = EventKind::ConfigApplied;
        self.health.events.add(version.at_ms, kind, ("", ""), text);
        self.versions.insert(current.number, version);
        while self.versions.len() > VERSIONS_MAX {
            self.versions.pop_first();
        }
        let number = current.number;
        self.current = Some(current);
        self.confirmed_commit = None;
        self.drop_stale_disabled_atms();
        self.keep_down(failing);
        self.drop_stale_verdicts();
        self.drop_stale_overrides();
        let before = std::mem::take(&mut self.sticky_rules);
        let rules = self.compile_sticky_rules();
        self.sticky
            .retain(|service, server| rules.keeps(&before, service, server));
        self.sticky_rules = rules;
        self.agree_on_level();
        Ok(Response::Applied(number))
    }

    /// The rules of the current version for the sticky services it has.
    pub(crate) fn compile_sticky_rules(&self) -> StickyRules {
        let Some(current) = self.current.as_ref() else {
            return StickyRules::default();
        };
        let sticky: BTreeMap<&str, &Service> = current
            .config
            .services
            .iter()
            .filter(|service| service.sticky)
            .map(|service| (service.name.as_str(), service))
            .collect();
        let configured = self.services.iter().filter(|(_, entry)| entry.configured);
        let rules = configured.filter_map(|(id, entry)| {
            let service = sticky.get(entry.name.as_str())?;
            let offered = self.offered(*id).into_iter();
            let servers = offered.map(|(server, _)| server).collect();
            Some((*id, StickyRule::new(service, servers)))
        });
        StickyRules::new(rules.collect())
    }

    fn has_connections(&self, of: impl Fn(&(VirtualServiceId, ServerId)) -> bool) -> bool {
        self.connections.counts().keys().any(of)
    }

    fn begin_epoch(
        &mut self,
        node: NodeId,
        name: String,
        term: u64,
        lease: Duration,
    ) -> Result<Response, Refusal> {
        let (epoch, longest_older_lease) = match &self.ownership {
            None => (Epoch(1), Duration::ZERO),
            Some(last) if term < last.term => {
                return Err(Refusal::StaleTerm {
                    given: term,
                    current: last.term,
                });
            }
            Some(last) if last.ended => (Epoch(last.epoch.0 + 1), Duration::ZERO),
            Some(last) => (
                Epoch(last.epoch.0 + 1),
                last.lease.max(last.longest_older_lease),
            ),
        };
        self.ownership = Some(Ownership {
            epoch,
            node,
            name,
            term,
            lease,
            ended: false,
            longest_older_lease,
        });
        Ok(Response::EpochBegun {
            epoch,
            longest_older_lease,
        })
    }

    fn end_epoch(&mut self, epoch: Epoch) -> Result<Response, Refusal> {
        let ownership = self.current_ownership(epoch)?;
        ownership.ended = true;
        Ok(Response::EpochEnded)
    }

    pub(crate) fn current_ownership(&mut self, given: Epoch) -> Result<&mut Ownership, Refusal> {
        let current = self
            .ownership
            .as_ref()
            .map_or(Epoch(0), |ownership| ownership.epoch);
        self.ownership
            .as_mut()
            .filter(|ownership| ownership.epoch == given && !ownership.ended)
            .ok_or(Refusal::StaleEpoch { given, current })
    }

    fn register(&mut self, node: NodeId, member: MemberEntry) -> Result<Response, Refusal> {
        if member.reads < self.level {
            return Err(Refusal::OldSoftware {
                node,
                reads: member.reads,
                level: self.level,
            });
        }
        if self.is_old_copy(node, member.starts, &member.start) {
            return Err(Refusal::OldCopy(node));
        }
        self.members.insert(node, member);
        self.agree_on_level();
        Ok(Response::Registered)
    }

    /// Whether a member that has started for the `starts`-th time by its data directory has an
    /// older copy of that.
    pub fn is_old_copy(&self, node: NodeId, starts: u64, start: &str) -> bool {
        let known = self.members.get(&node);
        known.is_some_and(|known| {
            starts < known.starts || (starts == known.starts && start != known.start)
        })
    }

    /// Raises the level to the newest that every ATM reads. One that has never said what it reads holds it back.
    fn agree_on_level(&mut self) {
        let Some(current) = &self.current else { return };
        let lowest = self.members.values().map(|member| member.reads).min();
        if self.members.len() >= current.config.atm_pool.atms.len()
            && let Some(lowest) = lowest
        {
            self.level = self.level.max(lowest);
        }
    }

    fn set_atm_state(
        &mut self,
        name: String,
        enabled: bool,
        by: String,
        at_ms: u64,
    ) -> Result<Response, Refusal> {
        let atms = self
            .current
            .iter()
            .flat_map(|current| &current.config.atm_pool.atms);
        let names: Vec<String> = atms.map(|atm| atm.host.to_string()).collect();
        if !names.contains(&name) {
            return Err(Refusal::UnknownAtm(name));
        }
        if self.ineligibility(&name) == Some(Ineligibility::Witness) {
            return Err(Refusal::Witness(name));
        }
        if self.disabled_atms.contains_key(&name) != enabled {
            return Ok(Response::Noted(false));
        }
        let mut others = names.iter().filter(|other| **other != name);
        if !enabled && !others.any(|other| self.ineligibility(other).is_none()) {
            return Err(Refusal::LastAtm(name));
        }
        let order = if enabled { "enabled" } else { "disabled" };
        let text = format!("{name} {order}, by {by}");
        let kind = EventKind::AtmStateSet;
        self.health.events.add(at_ms, kind, ("", ""), text);
        if enabled {
            self.disabled_atms.remove(&name);
        } else {
            self.disabled_atms.insert(name, by);
        }
        Ok(Response::Noted(true))
    }

    /// Orders end with their ATM, and all of them where a new version would leave nobody to become
    /// active.
    fn drop_stale_disabled_atms(&mut self) {
        let Some(current) = &self.current else { return };
        let atms = &current.config.atm_pool.atms;
        let names: Vec<String> = atms.iter().map(|atm| atm.host.to_string()).collect();
        self.disabled_atms.retain(|name, _| names.contains(name));
        if names.iter().all(|name| self.ineligibility(name).is_some()) {
            self.disabled_atms.clear();
        }
    }
}
