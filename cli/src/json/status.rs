//! `status` as JSON.

use std::collections::BTreeMap;

use proto::admin::v1;
use serde::Serialize;

use super::{converted, filled};

/// `status`.
#[derive(Debug, Serialize)]
pub(crate) struct Status {
    pub(crate) answered_by: String,
    /// Name of the active ATM.
    pub(crate) active: Option<String>,
    pub(crate) epoch: u64,
    /// 0: nobody holds the lease, or its holder could not be asked.
    pub(crate) lease_left_ms: u64,
    pub(crate) config_version: u64,
    pub(crate) applied_index: u64,
    /// What the log and the snapshots are written in.
    pub(crate) format_level: u32,
    /// Live ones.
    pub(crate) connections: u64,
    /// Closed, or silent for longer than `ConnectionTimeout`; they give way to others.
    pub(crate) idle_connections: u64,
    pub(crate) connections_max: u64,
    /// Connections that a crash of the active ATM right now would lose.
    pub(crate) unreplicated_connections: u64,
    pub(crate) atms: Vec<Atm>,
    pub(crate) virtual_hosts: Vec<VirtualHost>,
    pub(crate) servers: Vec<Server>,
    pub(crate) notices: Vec<String>,
    pub(crate) last_failover: Option<FailoverTimeline>,
    pub(crate) conflicts: Vec<Conflict>,
    pub(crate) blocked: Vec<BlockedClients>,
    /// What is missing until the ATMs are those of the configuration.
    pub(crate) membership_change: Option<String>,
    pub(crate) revision: u64,
    pub(crate) limits: Vec<v1::Limit>,
    pub(crate) pending_confirmation: Option<v1::PendingConfirmation>,
}

/// Clients that are kept out.
#[derive(Debug, Serialize)]
pub(crate) struct BlockedClients {
    /// An address or a network.
    pub(crate) clients: String,
    pub(crate) until_unix_ms: u64,
    pub(crate) by: String,
    pub(crate) at_unix_ms: u64,
}

/// Another host that claims a VIP. Times are by the clock of the ATM that heard it.
#[derive(Debug, Serialize)]
pub(crate) struct Conflict {
    pub(crate) vip: String,
    pub(crate) mac: String,
    pub(crate) claimant: Claimant,
    /// Address of the ATM that claims it, if it is one.
    pub(crate) atm: Option<String>,
    pub(crate) first_ms_ago: u64,
    pub(crate) last_ms_ago: u64,
    /// How often it was heard.
    pub(crate) claims: u64,
    /// The ATM that heard it.
    pub(crate) reported_by: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Claimant {
    /// Another ATM, or a host that is none.
    Unknown,
    /// No ATM.
    Foreign,
    Atm,
}

#[derive(Debug, Serialize)]
pub(crate) struct Atm {
    pub(crate) name: String,
    pub(crate) node: u64,
    pub(crate) address: String,
    pub(crate) role: Role,
    pub(crate) applied_index: u64,
    pub(crate) lag: u64,
    pub(crate) reachable: bool,
    /// It alone sees every server down.
    pub(crate) suspected: bool,
    /// Why it cannot serve clients.
    pub(crate) fault: Option<String>,
    /// Who said that it must not become active.
    pub(crate) disabled_by: Option<String>,
    /// The version of its atmd; null: the group has not heard yet.
    pub(crate) software: Option<String>,
    /// The newest stored format that it reads; null: the group has not heard yet.
    pub(crate) format_level: Option<u32>,
    /// The interfaces by which it forwards.
    pub(crate) interfaces: Vec<IfaceId>,
}

#[derive(Debug, Serialize)]
pub(crate) struct IfaceId {
    pub(crate) interface: String,
    pub(crate) addresses: Vec<String>,
    /// Announced there while the ATM is active; known of the ATM that answered.
    pub(crate) virtual_addresses: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Role {
    Active,
    Backup,
    Claiming,
    Witness,
    /// It does not vote yet.
    Joining,
    Unknown,
}

#[derive(Debug, Serialize)]
pub(crate) struct VirtualHost {
    pub(crate) name: String,
    pub(crate) addresses: Vec<String>,
    pub(crate) services: Vec<VirtualService>,
}

#[derive(Debug, Serialize)]
pub(crate) struct VirtualService {
    pub(crate) name: String,
    pub(crate) protocol: String,
    /// The lowest.
    pub(crate) port: u32,
    pub(crate) ports: String,
    pub(crate) connections: u64,
    pub(crate) idle_connections: u64,
    pub(crate) scheduler: String,
    pub(crate) replication: String,
    pub(crate) fallback: Option<String>,
    pub(crate) on_down: String,
    pub(crate) per_packet: bool,
    /// The address that this is about.
    pub(crate) vip: String,
    /// Servers that pass its checks there.
    pub(crate) servers_up: u32,
}

#[derive(Debug, Serialize)]
pub(crate) struct Server {
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) method: String,
    pub(crate) services: Vec<ServerService>,
    /// Why it answers no ping.
    pub(crate) down: Option<CheckFailure>,
    /// About the whole server.
    pub(crate) admin_state: Option<AdminState>,
    /// What atmd on the server said last; `None`: nothing, as where there is none.
    pub(crate) report: Option<ServerReport>,
}

/// What a server says of itself.
#[derive(Debug, Serialize)]
pub(crate) struct ServerReport {
    pub(crate) age_ms: u64,
    /// So old that the server has fallen silent.
    pub(crate) stale: bool,
    /// In force there; `None`: what its own file says.
    pub(crate) config_version: Option<u64>,
    /// Why the latest version is not in force there as a whole.
    pub(crate) error: Option<String>,
    pub(crate) load_1m: Option<f64>,
    /// As the server counts them.
    pub(crate) connections: Option<u64>,
    /// What became of the tunnel's packets.
    pub(crate) counters: BTreeMap<String, u64>,
}

#[derive(Debug, Serialize)]
pub(crate) struct ServerService {
    pub(crate) name: String,
    pub(crate) healthy: bool,
    pub(crate) weight: u32,
    pub(crate) connections: u64,
    pub(crate) idle_connections: u64,
    /// Why it fails its checks.
    pub(crate) down: Option<CheckFailure>,
    /// About this service alone.
    pub(crate) admin_state: Option<AdminState>,
    pub(crate) mode: String,
    pub(crate) weight_configured: u32,
    pub(crate) fallback: bool,
    /// No ATM has a word about it.
    pub(crate) unchecked: bool,
}

/// Why something is down.
#[derive(Debug, Serialize)]
pub(crate) struct CheckFailure {
    pub(crate) since_unix_ms: u64,
    /// The latest.
    pub(crate) reason: String,
    /// When it became the reason, if it was not the first.
    pub(crate) changed_unix_ms: Option<u64>,
}

/// An operator's order.
#[derive(Debug, Serialize)]
pub(crate) struct AdminState {
    pub(crate) mode: Option<String>,
    pub(crate) weight: Option<u32>,
    pub(crate) by: String,
    pub(crate) at_unix_ms: u64,
}

impl From<v1::CheckFailure> for CheckFailure {
    fn from(finding: v1::CheckFailure) -> Self {
        Self {
            since_unix_ms: finding.since_unix_ms,
            reason: finding.reason,
            changed_unix_ms: Some(finding.changed_unix_ms).filter(|at| *at > 0),
        }
    }
}

impl From<v1::AdminState> for AdminState {
    fn from(order: v1::AdminState) -> Self {
        Self {
            mode: filled(order.mode),
            weight: order.weight,
            by: order.by,
            at_unix_ms: order.at_unix_ms,
        }
    }
}

/// Instants in nanoseconds of the active ATM's boot-time clock; 0: not yet.
#[derive(Debug, Serialize)]
pub(crate) struct FailoverTimeline {
    pub(crate) epoch: u64,
    pub(crate) last_contact_at_ns: u64,
    pub(crate) elected_at_ns: u64,
    pub(crate) committed_at_ns: u64,
    pub(crate) table_at_ns: u64,
    pub(crate) wait_until_ns: u64,
    pub(crate) claimed_at_ns: u64,
    pub(crate) first_arp_at_ns: u64,
    pub(crate) first_forward_at_ns: u64,
    pub(crate) now_ns: u64,
    pub(crate) now_unix_ns: u64,
}

impl From<v1::GetStatusResponse> for Status {
    fn from(reply: v1::GetStatusResponse) -> Self {
        Self {
            answered_by: reply.answered_by,
            active: reply.active,
            epoch: reply.epoch,
            lease_left_ms: reply.lease_left_ms,
            config_version: reply.config_version,
            applied_index: reply.applied_index,
            format_level: reply.format_level,
            connections: reply.connections,
            idle_connections: reply.idle_connections,
            connections_max: reply.connections_max,
            unreplicated_connections: reply.unreplicated_connections,
            atms: converted(reply.atms),
            virtual_hosts: converted(reply.virtual_hosts),
            servers: converted(reply.servers),
            notices: reply.notices,
            last_failover: reply.last_failover.map(FailoverTimeline::from),
            conflicts: converted(reply.conflicts),
            blocked: converted(reply.blocked),
            revision: reply.revision,
            limits: reply.limits,
            pending_confirmation: reply.pending_confirmation,
            membership_change: Some(reply.membership_change).filter(|what| !what.is_empty()),
        }
    }
}

impl From<v1::BlockedClients> for BlockedClients {
    fn from(blocked: v1::BlockedClients) -> Self {
        Self {
            clients: blocked.clients,
            until_unix_ms: blocked.until_unix_ms,
            by: blocked.by,
            at_unix_ms: blocked.at_unix_ms,
        }
    }
}

impl From<v1::Conflict> for Conflict {
    fn from(conflict: v1::Conflict) -> Self {
        Self {
            claimant: match conflict.claimant() {
                v1::conflict::Claimant::Unspecified => Claimant::Unknown,
                v1::conflict::Claimant::Foreign => Claimant::Foreign,
                v1::conflict::Claimant::Atm => Claimant::Atm,
            },
            vip: conflict.vip,
            mac: conflict.mac,
            atm: filled(conflict.atm),
            first_ms_ago: conflict.first_ms_ago,
            last_ms_ago: conflict.last_ms_ago,
            claims: conflict.claims,
            reported_by: conflict.reported_by,
        }
    }
}

impl From<v1::AtmStatus> for Atm {
    fn from(atm: v1::AtmStatus) -> Self {
        Self {
            role: atm.role().into(),
            name: atm.name,
            node: atm.node,
            address: atm.address,
            applied_index: atm.applied_index,
            lag: atm.lag,
            reachable: atm.reachable,
            suspected: atm.suspected,
            fault: Some(atm.fault).filter(|why| !why.is_empty()),
            disabled_by: Some(atm.disabled_by).filter(|by| !by.is_empty()),
            software: Some(atm.software).filter(|software| !software.is_empty()),
            format_level: Some(atm.format_level).filter(|level| *level != 0),
            interfaces: atm.interfaces.into_iter().map(IfaceId::from).collect(),
        }
    }
}

impl From<v1::InterfaceStatus> for IfaceId {
    fn from(iface: v1::InterfaceStatus) -> Self {
        Self {
            interface: iface.interface,
            addresses: iface.addresses,
            virtual_addresses: iface.virtual_addresses,
        }
    }
}

impl From<v1::atm_status::Role> for Role {
    fn from(role: v1::atm_status::Role) -> Self {
        match role {
            v1::atm_status::Role::Unspecified => Self::Unknown,
            v1::atm_status::Role::Active => Self::Active,
            v1::atm_status::Role::Backup => Self::Backup,
            v1::atm_status::Role::Claiming => Self::Claiming,
            v1::atm_status::Role::Witness => Self::Witness,
            v1::atm_status::Role::Joining => Self::Joining,
        }
    }
}

impl From<v1::VirtualHostStatus> for VirtualHost {
    fn from(host: v1::VirtualHostStatus) -> Self {
        Self {
            name: host.name,
            addresses: host.addresses,
            services: converted(host.services),
        }
    }
}

impl From<v1::VirtualServiceStatus> for VirtualService {
    fn from(service: v1::VirtualServiceStatus) -> Self {
        Self {
            name: service.name,
            protocol: service.protocol,
            port: service.port,
            ports: service.ports,
            connections: service.connections,
            idle_connections: service.idle_connections,
            scheduler: service.scheduler,
            replication: service.replication,
            fallback: filled(service.fallback),
            on_down: service.on_down,
            per_packet: service.per_packet,
            vip: service.vip,
            servers_up: service.servers_up,
        }
    }
}

impl From<v1::ServerStatus> for Server {
    fn from(server: v1::ServerStatus) -> Self {
        Self {
            name: server.name,
            address: server.address,
            method: server.method,
            services: converted(server.services),
            down: server.down.map(Into::into),
            admin_state: server.admin_state.map(Into::into),
            report: server.report.map(ServerReport::from),
        }
    }
}

impl From<v1::ServerReport> for ServerReport {
    fn from(report: v1::ServerReport) -> Self {
        let counters = report.counters.into_iter();
        Self {
            age_ms: report.age_ms,
            stale: report.stale,
            config_version: (!report.from_file).then_some(report.config_version),
            error: filled(report.error),
            load_1m: report.load_1m,
            connections: report.connections,
            counters: counters
                .map(|counter| (counter.name, counter.value))
                .collect(),
        }
    }
}

impl From<v1::ServerServiceStatus> for ServerService {
    fn from(service: v1::ServerServiceStatus) -> Self {
        Self {
            name: service.name,
            healthy: service.healthy,
            weight: service.weight,
            connections: service.connections,
            idle_connections: service.idle_connections,
            down: service.down.map(Into::into),
            admin_state: service.admin_state.map(Into::into),
            mode: service.mode,
            weight_configured: service.weight_configured,
            fallback: service.fallback,
            unchecked: service.unchecked,
        }
    }
}

impl From<v1::FailoverTimeline> for FailoverTimeline {
    fn from(ownership: v1::FailoverTimeline) -> Self {
        Self {
            epoch: ownership.epoch,
            last_contact_at_ns: ownership.last_contact_at_ns,
            elected_at_ns: ownership.elected_at_ns,
            committed_at_ns: ownership.committed_at_ns,
            table_at_ns: ownership.table_at_ns,
            wait_until_ns: ownership.wait_until_ns,
            claimed_at_ns: ownership.claimed_at_ns,
            first_arp_at_ns: ownership.first_arp_at_ns,
            first_forward_at_ns: ownership.first_forward_at_ns,
            now_ns: ownership.now_ns,
            now_unix_ns: ownership.now_unix_ns,
        }
    }
}
