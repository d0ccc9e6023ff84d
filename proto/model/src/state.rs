//! The replicated state machine.
//!
//! Invariant: applying the same commands in the same order yields the same bytes
//! ([`State::encode`]) on every ATM (P4).

use std::cell::LazyCell;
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
use crate::health::{CheckPlan, CheckTarget, EventKind, Health};
use crate::homes::HomeTable;
use crate::ids::{ConfigNumber, Epoch, NodeId, ServerId, VirtualServiceId};
use crate::joining::JoinToken;
use crate::level::Level;
use crate::node_leases::LeaseTable;
use crate::numbering::{keeps_number, renumber};
use crate::offers::Offers;
use crate::parts::Parts;
use crate::revoked::RevokedKey;
use crate::server::Resolved;
use crate::source_ports::SourcePorts;
use crate::sticky::{StickyKey, StickyRule, StickyRules, StickyTable};
use crate::version::{wanted_servers, wanted_services};
use conf::{Config, ForwardingMethod, HostAddr, Ports, Protocol};

/// Number of configuration versions kept for `config show --version`. Each takes a few KiB, so the
/// history adds little to a snapshot.
pub const VERSIONS_MAX: usize = 64;

/// The state that Raft replicates to all ATMs.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct State {
    /// The format level at which commands and snapshots are written.
    pub(crate) level: Level,
    pub(crate) versions: BTreeMap<ConfigNumber, ConfigVersion>,
    /// The current configuration, or `None` until the first one is applied.
    pub(crate) current: Option<Current>,
    /// The number of changes of `current` that were not versions.
    pub(crate) amendments: u64,
    pub(crate) confirmed_commit: Option<ConfirmedCommit>,
    pub(crate) ownership: Option<Ownership>,
    pub(crate) leases: LeaseTable,
    /// The highest node ID ever assigned.
    pub(crate) last_node: NodeId,
    /// The latest registration of each member.
    pub(crate) members: BTreeMap<NodeId, MemberEntry>,
    /// Maps the name of each disabled ATM to the operator who disabled it.
    pub(crate) disabled_atms: BTreeMap<String, String>,
    pub(crate) servers: BTreeMap<ServerId, ServerEntry>,
    pub(crate) services: Arc<BTreeMap<VirtualServiceId, ServiceEntry>>,
    pub(crate) offers: Arc<Offers>,
    pub(crate) homes: HomeTable,
    /// The configured check targets that are failing their health checks.
    pub(crate) down: BTreeSet<CheckTarget>,
    pub(crate) health: Health,
    pub(crate) blocks: BTreeMap<Prefix, Block>,
    pub(crate) revoked: BTreeMap<String, RevokedKey>,
    pub(crate) tokens: BTreeMap<String, JoinToken>,
    pub(crate) parts: Parts,
    pub(crate) connections: ConnectionTable,
    /// The five-tuples that full NAT uses. This index is derived from `connections` and is not
    /// stored in snapshots.
    pub(crate) source_ports: SourcePorts,
    pub(crate) sticky: StickyTable,
    /// The sticky settings of each virtual service. They are derived from the current configuration
    /// and are not stored in snapshots.
    pub(crate) sticky_rules: StickyRules,
}

/// The source text and metadata of a configuration version. The parsed form is kept separately, in
/// [`Current`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigVersion {
    /// The text of the file, including comments.
    pub source: String,
    /// The resolved addresses of the host names in the file.
    pub hosts: BTreeMap<String, IpAddr>,
    /// The requesting user (or the ATM's name if there is none), with an optional comment.
    pub by: String,
    /// Time of the proposal, in Unix milliseconds on the proposing ATM's wall clock. Zero if
    /// unknown.
    pub at_ms: u64,
}

/// The information that a member registered when it last started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberEntry {
    /// The start count stored in the member's data directory. An outdated copy of the directory has
    /// a lower count.
    pub starts: u64,
    /// A random token that identifies this start of atmd. It detects a copied data directory that
    /// has the same start count.
    pub start: String,
    /// The member's atmd version.
    pub software: String,
    /// The newest format level that the member can read.
    pub reads: Level,
    /// The member's name in `AtmPool`.
    pub name: String,
    pub ifaces: Vec<IfaceEntry>,
}

/// A network interface on which a member forwards packets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IfaceEntry {
    pub interface: String,
    /// The member's own IPv4 and IPv6 addresses on the interface.
    pub addresses: Vec<IpAddr>,
}

/// The reason why an ATM may not become active.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ineligibility {
    /// The ATM is configured as a witness.
    Witness,
    /// The named operator has disabled the ATM.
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

/// The current configuration version, in parsed form.
#[derive(Clone, Debug, PartialEq)]
pub struct Current {
    pub number: ConfigNumber,
    /// The operator's file.
    pub file: Arc<Config>,
    /// The configuration in effect: the file with the objects of the parts. It is derived, and not
    /// stored in snapshots.
    pub config: Arc<Config>,
    /// The resolved addresses of the host names in the configuration.
    pub hosts: Arc<BTreeMap<String, IpAddr>>,
}

impl Current {
    /// Returns the address of `host` in this version.
    pub fn address(&self, host: &HostAddr) -> Option<IpAddr> {
        host.address(&self.hosts)
    }

    /// Returns the effective forwarding method for the server at `address`, given its configured
    /// `method`.
    pub fn reached_by(&self, method: ForwardingMethod, address: IpAddr) -> ForwardingMethod {
        self.config.reached_by(method, address, &self.hosts)
    }
}

/// The record of one epoch, during which one ATM owns the VIPs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ownership {
    pub epoch: Epoch,
    pub node: NodeId,
    /// The owner's name in `AtmPool`.
    pub name: String,
    /// The Raft term in which the owner was leader.
    pub term: u64,
    /// Duration of the owner's lease.
    pub lease: Duration,
    /// Whether the owner stopped forwarding and committed `EndEpoch`.
    pub ended: bool,
    /// Duration of the longest lease that an earlier owner may still have held when this epoch
    /// began. The value carries over to later epochs until one ends cleanly, which proves that its
    /// owner completed the lease wait.
    pub longest_older_lease: Duration,
}

/// A real server. The entry is kept while the server is configured or may have connections.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServerEntry {
    pub name: String,
    pub address: IpAddr,
    pub method: ForwardingMethod,
    /// The source address for full NAT. If it is set, each connection to the server has a source
    /// port.
    pub source: Option<IpAddr>,
    /// The port on which the server listens, if NAT replaces the port of the service.
    pub port: Option<u16>,
    /// Whether the server is in the current configuration.
    pub configured: bool,
}

impl ServerEntry {
    /// Returns the address and port at which the server gets connections to `vip_port`.
    pub fn endpoint(&self, vip_port: u16) -> (IpAddr, u16) {
        (self.address, self.port.unwrap_or(vip_port))
    }
}

/// A virtual service. The entry is kept while the service is configured or may have connections.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceEntry {
    pub vip: IpAddr,
    pub protocol: Protocol,
    pub ports: Ports,
    /// Ports that were removed from the service but may still have live connections.
    pub former_ports: Ports,
    /// The clients that were allowed on all [removed ports](Self::removed_ports), at most
    /// [`conf::ALLOWED_NETWORKS_MAX`] networks. Empty allows all.
    pub former_allow: Vec<Prefix>,
    /// The port on which `nat` servers without a `port=` listen, if it is not the service's.
    pub server_port: Option<u16>,
    /// The service's name in the configuration.
    pub name: String,
    /// The virtual host's name in the configuration.
    pub virtual_host: String,
    /// Whether the service is in the current configuration.
    pub configured: bool,
}

impl ServiceEntry {
    /// Returns true if this service holds the connections that servers open to outside hosts. The
    /// outside host is recorded as the client.
    pub const fn is_outbound(&self) -> bool {
        self.virtual_host.is_empty()
    }

    /// Returns the ports that the configuration no longer gives to this service.
    pub fn removed_ports(&self) -> Ports {
        if self.configured {
            self.former_ports.clone()
        } else {
            self.ports.with(&self.former_ports)
        }
    }

    /// Returns true if `port` is a current or former port of the service.
    pub fn had_port(&self, port: u16) -> bool {
        self.ports.contains(port) || self.former_ports.contains(port)
    }
}

impl State {
    /// Applies one committed command. This is deterministic and always returns a response. A
    /// refused command leaves the state unchanged.
    pub fn apply(&mut self, command: Command) -> Response {
        let response = match command {
            Command::Connections {
                epoch,
                batch,
                seen,
                changes,
            } => self.change_connections((epoch, batch), seen, changes),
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
            Command::Control(Control::ChangePart(change)) => self.change_part(&change),
            Command::Control(Control::AtRevision(expected, change)) => self
                .check_revision(expected)
                .map(|()| self.apply(Command::Control(*change))),
            Command::Control(Control::BeginEpoch {
                node,
                name,
                term,
                lease,
                above,
            }) => self.begin_epoch(node, name, term, lease, above),
            Command::Control(Control::EndEpoch { epoch, recorded }) => {
                self.end_epoch(epoch, recorded)
            }
            Command::Control(Control::Settle { epoch, services }) => self.settle(epoch, services),
            Command::Control(Control::MarkHashed { epoch, services }) => {
                self.mark_hashed(epoch, &services)
            }
            Command::Control(Control::Lease { epoch, change }) => self.change_leases(epoch, change),
            Command::Control(Control::Move {
                epoch,
                addresses,
                to,
                is_shared,
            }) => self.begin_move(epoch, addresses, to, is_shared),
            Command::Control(Control::Known { epoch, version }) => self.set_known(epoch, version),
            Command::Control(Control::Register { node, member }) => self.register(node, member),
            Command::Control(Control::SetAtmState {
                name,
                enabled,
                by,
                at_ms,
            }) => self.set_atm_state(name, enabled, by, at_ms),
            Command::Control(Control::Verdicts {
                epoch,
                verdicts,
                at_ms,
            }) => self.apply_verdicts(epoch, verdicts, at_ms),
            Command::Control(Control::SetRole {
                epoch,
                server,
                service,
                role,
                at_ms,
            }) => self.set_role(epoch, (server, service), role, at_ms),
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
            Command::Control(Control::AddToken { id, token }) => self.add_token(id, token),
            Command::Control(Control::RevokeToken { id, by, at_ms }) => {
                Ok(self.revoke_token(&id, &by, at_ms))
            }
            Command::Control(Control::Merge(merge)) => self.merge(*merge),
            Command::Control(Control::Note { at_ms, kind, text }) => {
                self.health.events.add(at_ms, kind, ("", ""), text);
                Ok(Response::Noted(true))
            }
        };
        if matches!(
            response,
            Ok(Response::Applied(_) | Response::PartChanged(_) | Response::Changed(true))
        ) {
            self.choose_writers();
            self.update_homes();
        }
        debug_assert_eq!(self.violations(), []);
        response.unwrap_or_else(Response::Refused)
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

    /// Returns the current configuration, or `None` until the first one is applied.
    pub fn current(&self) -> Option<&Current> {
        self.current.as_ref()
    }

    /// Returns the number of the current configuration version, or 0 if there is none.
    pub fn config_number(&self) -> ConfigNumber {
        self.current
            .as_ref()
            .map_or(ConfigNumber(0), |current| current.number)
    }

    /// Returns a number that rises with every change of the current configuration, whether or not
    /// that is a new version. IDs may mean something else in another generation.
    pub fn generation(&self) -> u64 {
        self.config_number().0.saturating_add(self.amendments)
    }

    /// Returns a lightweight copy for the dataplane, with connection counts but no connections or
    /// version history. Holding a full clone would force every shard of the connection table to be
    /// copied on its next write.
    #[must_use]
    pub fn for_forwarding(&self) -> Self {
        Self {
            level: self.level,
            versions: BTreeMap::new(),
            confirmed_commit: None,
            connections: self.connections.counts_only(),
            current: self.current.clone(),
            amendments: self.amendments,
            ownership: self.ownership.clone(),
            leases: self.leases.clone(),
            last_node: self.last_node,
            members: self.members.clone(),
            disabled_atms: self.disabled_atms.clone(),
            servers: self.servers.clone(),
            services: Arc::clone(&self.services),
            offers: Arc::clone(&self.offers),
            homes: self.homes.clone(),
            down: self.down.clone(),
            health: self.health.for_forwarding(),
            blocks: self.blocks.clone(),
            revoked: BTreeMap::new(),
            tokens: BTreeMap::new(),
            parts: Parts::default(),
            source_ports: Default::default(),
            sticky: StickyTable::default(),
            sticky_rules: self.sticky_rules.clone(),
        }
    }

    /// Returns the latest configuration versions, at most [`VERSIONS_MAX`].
    pub fn versions(&self) -> &BTreeMap<ConfigNumber, ConfigVersion> {
        &self.versions
    }

    /// Returns the record of the latest epoch, which may have ended.
    pub fn ownership(&self) -> Option<&Ownership> {
        self.ownership.as_ref()
    }

    /// Returns the latest registration of each member. Members that never registered are absent.
    pub fn members(&self) -> &BTreeMap<NodeId, MemberEntry> {
        &self.members
    }

    /// Returns true if `node` is or ever was a member. Node IDs are never reused.
    pub fn was_member(&self, node: NodeId) -> bool {
        (1..=self.last_node.0).contains(&node.0)
    }

    /// Returns the ID for the next new member.
    pub const fn next_node(&self) -> NodeId {
        NodeId(self.last_node.0 + 1)
    }

    /// Applies a Raft membership change. This is not a [`Command`], because Raft has its own log
    /// entries for membership.
    pub fn set_members(&mut self, members: &BTreeSet<NodeId>) {
        self.last_node = self
            .last_node
            .max(members.last().copied().unwrap_or_default());
        self.members.retain(|node, _| members.contains(node));
        self.agree_on_level();
    }

    /// Returns the reason why the named ATM may not become active. Returns `None` if it may, or if
    /// it is not configured.
    pub fn ineligibility(&self, name: &str) -> Option<Ineligibility> {
        let atms = &self.current.as_ref()?.config.atm_pool.atms;
        let atm = atms.iter().find(|atm| atm.host.to_string() == name)?;
        if atm.witness {
            return Some(Ineligibility::Witness);
        }
        let by = self.disabled_atms.get(name)?;
        Some(Ineligibility::Disabled(by.clone()))
    }

    /// Returns the cluster's format level.
    pub const fn level(&self) -> Level {
        self.level
    }

    /// Returns the servers that are configured or may still have connections.
    pub fn servers(&self) -> &BTreeMap<ServerId, ServerEntry> {
        &self.servers
    }

    /// Returns the virtual services that are configured or may still have connections.
    pub fn services(&self) -> &BTreeMap<VirtualServiceId, ServiceEntry> {
        &self.services
    }

    pub fn connections(&self) -> &ConnectionTable {
        &self.connections
    }

    /// Returns the five-tuples that full NAT has allocated.
    pub fn source_ports(&self) -> &SourcePorts {
        &self.source_ports
    }

    /// Returns the table of sticky clients. Unlike a connection, a sticky entry does not keep a
    /// removed server in [`servers`](Self::servers).
    pub fn sticky(&self) -> &StickyTable {
        &self.sticky
    }

    /// Returns the sticky rules of the current configuration.
    pub fn sticky_rules(&self) -> &StickyRules {
        &self.sticky_rules
    }

    /// Returns a client's key in the sticky table, or `None` if the service is not sticky.
    pub fn sticky_key(&self, service: VirtualServiceId, client: IpAddr) -> Option<StickyKey> {
        self.sticky_rules.key(service, client)
    }

    /// Returns the connection limit (`NumConnections`), or 0 if there is no configuration yet.
    pub fn connections_max(&self) -> usize {
        self.current.as_ref().map_or(0, |current| {
            current.config.atm_pool.num_connections as usize
        })
    }

    /// Returns the servers that offer `service` in the current configuration, with their weights,
    /// in file order.
    pub fn offered(&self, service: VirtualServiceId) -> Vec<(ServerId, u16)> {
        self.offers.weights(service).to_vec()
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
        self.check_parts(Resolved {
            config: &config,
            hosts: &version.hosts,
        })?;
        let current = Current {
            number: ConfigNumber(number.0 + 1),
            config: self.parts.effective(&config, None),
            file: config,
            hosts: Arc::new(version.hosts.clone()),
        };
        let number = current.number;
        self.set_current(current, Some(version))?;
        self.confirmed_commit = None;
        self.drop_stale_parts();
        Ok(Response::Applied(number))
    }

    /// Makes `current` the configuration, and updates everything that follows from it. `version` is
    /// its source if it is a new version. Fails, and changes nothing, if the IDs run out.
    pub(crate) fn set_current(
        &mut self,
        current: Current,
        version: Option<ConfigVersion>,
    ) -> Result<(), Refusal> {
        let servers = {
            let in_use = LazyCell::new(|| self.servers_in_use());
            renumber(&self.servers, wanted_servers(&current), |id| {
                in_use.contains(&id)
            })?
        };
        let mut services = renumber(&self.services, wanted_services(&current), |id| {
            self.is_service_in_use(id)
        })?;
        for (id, entry) in &mut services {
            entry.former_allow = self.allowed_on(*id, &entry.removed_ports());
        }
        let offers = Arc::new(Offers::new(&current.config, &servers, &services));
        let kept = servers.keys().copied();
        let kept: BTreeSet<ServerId> = kept
            .filter(|id| keeps_number(&self.servers, &servers, *id))
            .collect();
        let has_other_checks = self.check_plan() != CheckPlan::new(Some(&current), &offers);
        let before = has_other_checks.then(|| (self.offered_so_far(), self.failing()));
        self.down.retain(|down| kept.contains(&down.server));
        self.health
            .roles
            .retain(|(server, _), _| kept.contains(server));
        self.sticky.retain(|service, server| {
            keeps_number(&self.services, &services, service) && kept.contains(&server)
        });
        self.servers = servers;
        self.services = Arc::new(services);
        self.offers = offers;
        match version {
            Some(version) => self.add_version(current.number, version),
            None => self.amendments = self.amendments.saturating_add(1),
        }
        self.current = Some(current);
        self.drop_stale_disabled_atms();
        if let Some((offered, mut failing)) = before {
            failing.retain(|((server, _), _)| kept.contains(server));
            self.keep_down(failing);
            self.drop_stale_verdicts();
            self.drop_stale_roles();
            self.mark_pending(&offered, |id| kept.contains(&id));
            self.drop_stale_overrides();
        }
        let before = std::mem::take(&mut self.sticky_rules);
        let rules = self.compile_sticky_rules();
        self.sticky
            .retain(|service, server| rules.keeps(&before, service, server));
        self.sticky_rules = rules;
        self.agree_on_level();
        Ok(())
    }

    fn add_version(&mut self, number: ConfigNumber, version: ConfigVersion) {
        let text = format!("version {number}, by {}", version.by);
        let kind = EventKind::ConfigApplied;
        self.health.events.add(version.at_ms, kind, ("", ""), text);
        self.versions.insert(number, version);
        while self.versions.len() > VERSIONS_MAX {
            self.versions.pop_first();
        }
    }

    /// Builds the rules for the sticky services of the current configuration.
    pub(crate) fn compile_sticky_rules(&self) -> StickyRules {
        let mut rules = BTreeMap::new();
        for group in self.server_groups() {
            let servers: LazyCell<Arc<BTreeSet<ServerId>>, _> =
                LazyCell::new(|| Arc::new(group.weights.iter().map(|it| it.0).collect()));
            for id in &group.services {
                if let Some(service) = self.settings(*id).filter(|it| it.sticky) {
                    rules.insert(*id, StickyRule::new(service, Arc::clone(&*servers)));
                }
            }
        }
        StickyRules::new(rules)
    }

    fn begin_epoch(
        &mut self,
        node: NodeId,
        name: String,
        term: u64,
        lease: Duration,
        above: Epoch,
    ) -> Result<Response, Refusal> {
        let longest_older_lease = match &self.ownership {
            None => Duration::ZERO,
            Some(last) if term < last.term => {
                return Err(Refusal::StaleTerm {
                    given: term,
                    current: last.term,
                });
            }
            Some(last) if last.ended => Duration::ZERO,
            Some(last) => last.lease.max(last.longest_older_lease),
        };
        // With node leases, the addresses stay with their holders.
        if !self.has_node_leases() {
            if self.ownership.as_ref().is_some_and(|last| !last.ended) {
                self.homes.add_orphans(|_, _| true);
            }
            for homes in self.homes.services.values_mut() {
                homes.is_hashed &= homes.has_orphans;
            }
        }
        let epoch = Epoch(self.last_epoch().max(above).0.saturating_add(1));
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

    fn end_epoch(
        &mut self,
        epoch: Epoch,
        mut recorded: Vec<VirtualServiceId>,
    ) -> Result<Response, Refusal> {
        let ownership = self.current_ownership(epoch)?;
        ownership.ended = true;
        recorded.sort_unstable();
        if !self.has_node_leases() {
            self.homes
                .add_orphans(|id, _| recorded.binary_search(&id).is_err());
        }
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

    /// Returns true if a member's start count and token show that it started from an outdated copy
    /// of its data directory.
    pub fn is_old_copy(&self, node: NodeId, starts: u64, start: &str) -> bool {
        let known = self.members.get(&node);
        known.is_some_and(|known| {
            starts < known.starts || (starts == known.starts && start != known.start)
        })
    }

    /// Raises the format level to the newest one that every ATM can read. Does nothing until as
    /// many ATMs have registered as are configured.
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

    /// Forgets disabled ATMs that are no longer configured. Re-enables all ATMs if none could
    /// become active otherwise.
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
