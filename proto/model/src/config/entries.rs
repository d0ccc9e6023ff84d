//! The entries of the catalog: configuration versions, servers and virtual services.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::sync::Arc;

use conf::{Config, ForwardingMethod, HostAddr, Ports, Protocol};

use super::names::Resolved;
use crate::Prefix;
use crate::ids::ConfigNumber;

/// Number of configuration versions kept for `config show --version`. Each takes the size of its
/// file, in memory and in a snapshot.
pub const VERSIONS_MAX: usize = 64;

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

/// The current configuration version, in parsed form.
#[derive(Clone, Debug, PartialEq)]
pub struct Current {
    pub number: ConfigNumber,
    /// The operator's file.
    pub file: Arc<Config>,
    /// The configuration in effect: the file merged with the parts' objects. It is derived, and is
    /// not stored in snapshots.
    pub config: Arc<Config>,
    /// The resolved addresses of the host names in the configuration.
    pub hosts: Arc<BTreeMap<String, IpAddr>>,
}

impl Current {
    /// Returns this version, including its parts, with the addresses of its host names.
    pub fn resolved(&self) -> Resolved<'_> {
        Resolved {
            config: &self.config,
            hosts: &self.hosts,
        }
    }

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

    /// Returns what the server sees instead of a client, given its connection's `source_port`.
    pub fn translated(&self, source_port: Option<NonZeroU16>) -> Option<SocketAddr> {
        Some((self.source?, source_port?.get()).into())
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
    /// The client networks that were allowed on all [removed ports](Self::removed_ports), up to
    /// [`conf::ALLOWED_NETWORKS_MAX`]. An empty list allows every client.
    pub former_allow: Vec<Prefix>,
    /// The port on which `nat` servers without `port=` listen, if it differs from the service's
    /// port.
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

    /// Returns the ports that were removed from this service's configuration.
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

/// A pending confirmed commit: the deadline, and the version to revert to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfirmedCommit {
    /// The deadline, in Unix milliseconds on the proposing ATM's wall clock.
    pub until_ms: u64,
    /// The latest version that was confirmed, or that needed no confirmation.
    pub reverts_to: ConfigNumber,
    /// The text and parsed form of `reverts_to`, kept so that a revert needs neither the parser nor
    /// DNS.
    pub(crate) before: (ConfigVersion, Arc<Config>),
}

impl ConfirmedCommit {
    /// Returns the configuration of the version `reverts_to`.
    pub const fn config_before(&self) -> &Arc<Config> {
        &self.before.1
    }
}
