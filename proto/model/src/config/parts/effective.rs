//! Derives the effective configuration from the operator's file and the parts.
//!
//! Each object's name is prefixed with `<part>/`. Names in a file cannot contain a slash.

use std::sync::Arc;

use conf::{
    Agent, Config, ForwardingMethod, HostAddr, OnDown, PooledService, Server, Service, SharedPool,
    VirtualHost,
};

use super::{PartHost, PartPool, PartService, Parts};

/// Splits a virtual host, service or server name into the part name and the rest. Returns `None`
/// for a name from the operator's file.
#[must_use]
pub fn owner_of(name: &str) -> Option<(&str, &str)> {
    name.split_once('/')
}

impl Parts {
    /// Merges the parts' objects into `file`. The objects must be valid for that file.
    ///
    /// `before` holds the previous parts and their merged configuration for the same file. It is
    /// only a cache of compiled services, and does not affect the result (P4).
    pub(crate) fn effective(
        &self,
        file: &Arc<Config>,
        before: Option<(&Self, &Config)>,
    ) -> Arc<Config> {
        if self.by_name.is_empty() {
            return Arc::clone(file);
        }
        let (mut config, mut pools) = (Config::clone(file), Vec::new());
        let known = before.into_iter().flat_map(|(parts, config)| {
            parts
                .hosts(file)
                .zip(config.virtual_hosts.iter().skip(file.virtual_hosts.len()))
        });
        let mut known = known.peekable();
        config
            .virtual_hosts
            .reserve(self.by_name.values().map(|it| it.hosts.len()).sum());
        for (block, name, host) in self.hosts(file) {
            let (key, mut services) = ((&block.name, name), None);
            while let Some(((block, name, old), compiled)) =
                known.next_if(|((block, name, _), _)| (&block.name, *name) <= key)
            {
                let is_same = (&block.name, name) == key && old == host;
                services = is_same.then(|| Arc::clone(&compiled.services));
            }
            config
                .virtual_hosts
                .push(virtual_host(file, block, name, host, services));
        }
        for (name, part) in &self.by_name {
            let Some(block) = file.part(name) else {
                continue;
            };
            for (name, pool) in &part.pools {
                pools.push(add_servers(&mut config.servers, block, name, pool));
            }
        }
        config.share_pools(pools);
        for block in &mut config.parts {
            let part = self.by_name.get(&block.name);
            block.dnat_on_servers = part.is_some_and(|it| it.dnat_on_servers);
        }
        // Shared pools take their health check settings from their `Part` blocks.
        for pool in &mut config.server_pools {
            if let Some(block) = owner_of(&pool.name).and_then(|(part, _)| file.part(part)) {
                let checks = &block.checks;
                pool.check_server_frequency = checks.check_server_frequency;
                pool.check_server_timeout = checks.check_server_timeout;
                pool.check_port_frequency = checks.check_port_frequency;
                pool.check_port_timeout = checks.check_port_timeout;
                (pool.rise, pool.fall) = (checks.rise, checks.fall);
            }
        }
        Arc::new(config)
    }

    /// Returns each virtual host with its `Part` block, sorted by part name and then by host name.
    fn hosts<'a>(
        &'a self,
        file: &'a Config,
    ) -> impl Iterator<Item = (&'a conf::Part, &'a String, &'a Arc<PartHost>)> {
        let parts = self.by_name.iter();
        let parts = parts.filter_map(|(name, part)| Some((file.part(name)?, &part.hosts)));
        parts.flat_map(|(block, hosts)| hosts.iter().map(move |(name, host)| (block, name, host)))
    }
}

/// Adds a `Server` line for each server address in the pool that packets are forwarded to.
fn add_servers(
    lines: &mut Vec<Server>,
    block: &conf::Part,
    name: &str,
    servers: &PartPool,
) -> SharedPool {
    let (pool, mut members) = (format!("{}/{name}", block.name), Vec::new());
    for (name, server) in servers {
        let method = server.method;
        // A tunnel carries both IP versions, so it needs only the server's first address.
        let used = if method == ForwardingMethod::Tunnel {
            1
        } else {
            2
        };
        let addresses = server.addresses.iter().take(used);
        for (address, suffix) in addresses.zip(["", "/2"]) {
            let (name, network) = (format!("{pool}/{name}{suffix}"), block.network_of(*address));
            let source = network.and_then(|network| network.source);
            let weight = if server.is_drained { 0 } else { server.weight };
            members.push((name.clone(), weight));
            lines.push(Server {
                name,
                host: HostAddr::Address(*address),
                method,
                source: source.filter(|_| method == ForwardingMethod::Nat),
                port: None,
                noping: network.is_some_and(|network| network.noping),
            });
        }
    }
    SharedPool {
        name: pool,
        members,
    }
}

fn virtual_host(
    file: &Config,
    block: &conf::Part,
    name: &str,
    host: &PartHost,
    unchanged: Option<Arc<[PooledService]>>,
) -> VirtualHost {
    let name = [&block.name, "/", name].concat();
    let devices = host.addresses.iter();
    let devices = devices.filter_map(|vip| Some((*vip, block.range_of(*vip)?.device.clone()?)));
    let services = host.services.iter().map(|own| {
        let pool = format!("{}/{}", block.name, own.pool);
        PooledService {
            is_selective: own.check.as_ref().is_some_and(|check| check.is_selective),
            preferred: own.preferred.clone(),
            ..PooledService::new(service(&name, own), &pool, own.server_port)
        }
    });
    VirtualHost {
        is_floating: false,
        announce: block.announce,
        active: block.active,
        verify: block.verify,
        addresses: host.addresses.clone(),
        devices: devices.collect(),
        services: unchanged.unwrap_or_else(|| services.collect()),
        ..VirtualHost::floating(HostAddr::Name(name), &file.atm_pool.name)
    }
}

fn service(host: &str, own: &PartService) -> Service {
    let name = format!("{host}/{}", own.name);
    let mut service = Service {
        scheduler: own.scheduler,
        sticky: own.persist.is_some(),
        persist: own.persist,
        allow: own.allow.clone(),
        ..Service::new(&name, own.protocol, own.port.into())
    };
    if own.resets_on_down {
        service.on_down = OnDown::Reset;
    }
    if let Some(check) = &own.check {
        service.agent = match check.http_path {
            Some(_) => Agent::Http,
            None => Agent::Connect,
        };
        service.check_port = check.port;
        service.agent_options.path.clone_from(&check.http_path);
    }
    service
}
