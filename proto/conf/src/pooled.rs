//! Pooled services, which refer to a pool and share its servers and health checks (ADR-0041).
//!
//! In a configuration file, each server lists its services, so the size grows with the number of
//! servers times the number of services. Pooled services avoid this: all those with the same pool
//! and health check share a single service entry in that pool.

use std::collections::BTreeMap;

use super::ports::Ports;
use super::types::{
    AddServer, Agent, AgentOptions, Config, Offer, OnDown, Protocol, Replication, Scheduler,
    ServerPool, Service, VirtualHost,
};

/// A service of a virtual host, offered by every server in a pool. It cannot be declared in a
/// configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PooledService {
    /// The service's settings. Its name is unique within the virtual host. `fallbacks` is ignored,
    /// `on_down` applies only to a failed ping, and the health check uses only `agent`,
    /// `check_port` and `agent_options.path`.
    pub service: Service,
    /// The name of the [`SharedPool`]. Only its `tunnel` servers serve both IP versions.
    pub pool: String,
    /// The port on which `nat` servers listen. If this is set, the service must have only one port.
    pub server_port: Option<u16>,
    /// The name under which the pool offers and checks the service, such as
    /// `nodes:http:10256/healthz`.
    pub offered_as: String,
    /// True if the health check only detects which servers run the service. A server that fails
    /// such a check is not considered faulty.
    pub is_selective: bool,
    /// The servers that run the service, sorted, by their names within the pool. The pool's other
    /// servers get connections only if none of these can. An empty list prefers no server.
    pub preferred: Vec<String>,
}

/// The servers that pooled services use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedPool {
    pub name: String,
    /// The name and the weight of each server.
    pub members: Vec<(String, u16)>,
}

impl PooledService {
    /// Attaches `service` to a pool. The service is checked over TCP at each server's own address.
    #[must_use]
    pub fn new(service: Service, pool: &str, server_port: Option<u16>) -> Self {
        let (agent, port) = (service.agent.name(), service.checked_port(server_port));
        let path = service.agent_options.path.as_deref().unwrap_or_default();
        Self {
            offered_as: match service.agent {
                Agent::None => format!("{pool}:{agent}"),
                Agent::Http | Agent::Connect | Agent::User(_) => {
                    format!("{pool}:{agent}:{port}{path}")
                }
            },
            pool: pool.to_owned(),
            server_port,
            service,
            is_selective: false,
            preferred: Vec::new(),
        }
    }

    /// Returns true if the server with this full name, `POOL/NAME` or `POOL/NAME/2`, is preferred.
    #[must_use]
    pub fn prefers(&self, server: &str) -> bool {
        let rest = server.strip_prefix(&self.pool);
        let own = rest.and_then(|rest| rest.split('/').nth(1));
        own.is_some_and(|own| {
            let found = self.preferred.binary_search_by(|it| it.as_str().cmp(own));
            found.is_ok()
        })
    }

    /// Returns the shared service entry that represents this service in its pool. The entry has no
    /// ports.
    fn shared_service(&self) -> Service {
        let mut shared = Service::new(&self.offered_as, Protocol::Tcp, Ports::default());
        shared.agent_options.at_vip = Some(false);
        if self.service.agent != Agent::None {
            shared.agent = self.service.agent.clone();
            shared.check_port = Some(self.service.checked_port(self.server_port));
            shared.agent_options.path = self.service.agent_options.path.clone();
        }
        shared
    }
}

impl Service {
    /// Creates a service with the default settings and no check.
    #[must_use]
    pub fn new(name: &str, protocol: Protocol, ports: Ports) -> Self {
        Self {
            name: name.to_owned(),
            protocol,
            ports,
            agent: Agent::None,
            check_port: None,
            check_protocol: None,
            checks: Vec::new(),
            sticky: false,
            scheduler: Scheduler::default(),
            replication: Replication::default(),
            persist: None,
            mask: None,
            mask6: None,
            sticky_group: None,
            fallbacks: Vec::new(),
            uses_all_backups: false,
            on_down: OnDown::default(),
            max_per_client: None,
            slow_start: None,
            idle_timeout: None,
            waits_for_log: false,
            passive_checks: true,
            logs_one_in: None,
            silent: false,
            tls: None,
            per_packet: false,
            allow: Vec::new(),
            agent_options: AgentOptions::default(),
        }
    }
}

impl VirtualHost {
    /// Returns the names of all pools that serve this virtual host, possibly with duplicates.
    pub fn pools(&self) -> impl Iterator<Item = &String> {
        let shared = self.services.iter().map(|service| &service.pool);
        self.server_pools.iter().chain(shared)
    }
}

impl Config {
    /// Adds `pools` to the configuration. Pooled services with the same pool and health check share
    /// one service entry, which every server in that pool offers. Call this once, after all virtual
    /// hosts have been added.
    pub fn share_pools(&mut self, pools: Vec<SharedPool>) {
        let mut checks = BTreeMap::<&String, BTreeMap<&String, &PooledService>>::new();
        for pooled in self.virtual_hosts.iter().flat_map(|host| &*host.services) {
            let of_pool = checks.entry(&pooled.pool).or_default();
            of_pool.insert(&pooled.offered_as, pooled);
        }
        for SharedPool { name, members } in pools {
            let checks = checks.remove(&name).unwrap_or_default();
            let shared = checks.values().map(|pooled| pooled.shared_service());
            self.services.extend(shared);
            let servers = members.into_iter().map(|(server, weight)| {
                let offers = checks.keys().map(|service| Offer {
                    service: (*service).clone(),
                    weight,
                    max_connections: None,
                });
                AddServer {
                    server,
                    offers: offers.collect(),
                    is_backup: false,
                }
            });
            self.server_pools.push(ServerPool {
                servers: servers.collect(),
                ..ServerPool::named(&name)
            });
        }
    }
}
