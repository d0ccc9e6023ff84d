//! Converts `Part` blocks, the objects of parts and their changes to and from their protobuf form.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use conf::{Active, AddressRange, Announce, Part, ServerNetwork};

use super::node_leases::{addresses, addresses_from};
use super::{
    MalformedRecord, Named, Stored, address, forms, from_forms, millis, narrow, required, to_bytes,
};
use crate::config::parts::{
    PartChange, PartCheck, PartHost, PartPool, PartServer, PartService, PartState,
};

/// A part's objects of one kind, keyed by name.
type Objects<T> = BTreeMap<String, Arc<T>>;

impl Stored for Part {
    type Form = store::Part;

    fn to_form(&self) -> store::Part {
        let ranges = self.addresses.iter().map(|range| store::AddressRange {
            first: to_bytes(range.first),
            last: to_bytes(range.last),
            device: range.device.clone(),
        });
        let networks = self.server_networks.iter();
        let networks = networks.map(|line| store::ServerNetwork {
            network: Some(line.network.to_form()),
            source: line.source.map(to_bytes),
            noping: line.noping,
        });
        store::Part {
            name: self.name.clone(),
            announces_by_bgp: self.announce.uses_bgp(),
            is_anycast: self.announce == Announce::Anycast,
            is_active_on_all: self.active == Active::All,
            verify: super::config::verify_to_form(self.verify),
            addresses: ranges.collect(),
            server_networks: networks.collect(),
            num_services: self.num_services,
            num_servers: self.num_servers,
            checks: Some(self.checks.to_form()),
        }
    }

    fn from_form(form: store::Part) -> Result<Self, MalformedRecord> {
        let ranges = form.addresses.into_iter().map(|range| {
            Ok(AddressRange {
                first: address(&range.first)?,
                last: address(&range.last)?,
                device: range.device,
            })
        });
        let networks = form.server_networks.into_iter().map(|line| {
            Ok(ServerNetwork {
                network: required(line.network, "network")?,
                source: line.source.as_deref().map(address).transpose()?,
                noping: line.noping,
            })
        });
        Ok(Self {
            name: form.name,
            announce: super::config::announce(form.announces_by_bgp, form.is_anycast),
            active: if form.is_active_on_all {
                Active::All
            } else {
                Active::One
            },
            verify: super::config::verify_from_form(form.verify)?,
            addresses: ranges.collect::<Result<_, MalformedRecord>>()?,
            server_networks: networks.collect::<Result<_, MalformedRecord>>()?,
            num_services: form.num_services,
            num_servers: form.num_servers,
            checks: required(form.checks, "checks")?,
            dnat_on_servers: false,
        })
    }
}

impl Stored for PartChange {
    type Form = store::ChangePart;

    fn to_form(&self) -> store::ChangePart {
        let servers = self.delete_servers.iter().cloned();
        let servers = servers.map(|(pool, server)| store::PartServerName { pool, server });
        store::ChangePart {
            part: self.part.clone(),
            expected: self.expected,
            replaces: self.replaces,
            delete_hosts: self.delete_hosts.clone(),
            delete_pools: self.delete_pools.clone(),
            delete_servers: servers.collect(),
            put_hosts: hosts(&self.put_hosts),
            put_pools: pools(&self.put_pools),
            put_servers: pools(&self.put_servers),
            dnat_on_servers: self.dnat_on_servers,
            by: self.by.clone(),
            at_ms: self.at_ms,
        }
    }

    fn from_form(form: store::ChangePart) -> Result<Self, MalformedRecord> {
        let servers = form.delete_servers.into_iter();
        Ok(Self {
            part: form.part,
            expected: form.expected,
            replaces: form.replaces,
            delete_hosts: form.delete_hosts,
            delete_pools: form.delete_pools,
            delete_servers: servers.map(|name| (name.pool, name.server)).collect(),
            put_hosts: hosts_from(form.put_hosts)?,
            put_pools: pools_from(form.put_pools)?,
            put_servers: pools_from(form.put_servers)?,
            dnat_on_servers: form.dnat_on_servers,
            by: form.by,
            at_ms: form.at_ms,
        })
    }
}

impl Stored for PartService {
    type Form = store::PartService;

    fn to_form(&self) -> store::PartService {
        store::PartService {
            name: self.name.clone(),
            protocol: self.protocol.to_number(),
            port: self.port.into(),
            pool: self.pool.clone(),
            server_port: self.server_port.map(Into::into),
            scheduler: self.scheduler.to_number(),
            persist_ms: self.persist.map(millis),
            allow: forms(&self.allow),
            check: self.check.as_ref().map(|check| store::PartCheck {
                port: check.port.map(Into::into),
                http_path: check.http_path.clone(),
                is_selective: check.is_selective,
            }),
            preferred: self.preferred.clone(),
            resets_on_down: self.resets_on_down,
        }
    }

    fn from_form(form: store::PartService) -> Result<Self, MalformedRecord> {
        let port = |port: Option<u32>| port.map(|port| narrow(port, "port")).transpose();
        let check = form.check.map(|check| {
            port(check.port).map(|port| PartCheck {
                port,
                http_path: check.http_path,
                is_selective: check.is_selective,
            })
        });
        Ok(Self {
            name: form.name,
            protocol: Named::from_number(form.protocol)?,
            port: narrow(form.port, "port")?,
            pool: form.pool,
            server_port: port(form.server_port)?,
            scheduler: Named::from_number(form.scheduler)?,
            persist: form.persist_ms.map(Duration::from_millis),
            allow: from_forms(form.allow)?,
            check: check.transpose()?,
            preferred: form.preferred,
            resets_on_down: form.resets_on_down,
        })
    }
}

pub(super) fn parts(parts: &Objects<PartState>) -> Vec<store::PartState> {
    let forms = parts.iter().map(|(name, part)| store::PartState {
        name: name.clone(),
        version: part.version,
        by: part.by.clone(),
        at_ms: part.at_ms,
        hosts: hosts(&part.hosts),
        pools: pools(&part.pools),
        dnat_on_servers: part.dnat_on_servers,
    });
    forms.collect()
}

pub(super) fn parts_from(
    forms: Vec<store::PartState>,
) -> Result<Objects<PartState>, MalformedRecord> {
    let parts = forms.into_iter().map(|form| {
        let part = PartState {
            version: form.version,
            by: form.by,
            at_ms: form.at_ms,
            hosts: hosts_from(form.hosts)?,
            pools: pools_from(form.pools)?,
            dnat_on_servers: form.dnat_on_servers,
        };
        Ok((form.name, Arc::new(part)))
    });
    parts.collect()
}

fn hosts(hosts: &Objects<PartHost>) -> Vec<store::PartHost> {
    let hosts = hosts.iter().map(|(name, host)| store::PartHost {
        name: name.clone(),
        addresses: addresses(host.addresses.clone()),
        owner: host.owner.clone(),
        services: forms(&host.services),
    });
    hosts.collect()
}

fn hosts_from(forms: Vec<store::PartHost>) -> Result<Objects<PartHost>, MalformedRecord> {
    let hosts = forms.into_iter().map(|form| {
        let host = PartHost {
            addresses: addresses_from(&form.addresses)?,
            owner: form.owner,
            services: from_forms(form.services)?,
        };
        Ok((form.name, Arc::new(host)))
    });
    hosts.collect()
}

fn pools(pools: &Objects<PartPool>) -> Vec<store::PartPool> {
    let server = |(name, server): (&String, &PartServer)| store::PartServer {
        name: name.clone(),
        addresses: addresses(server.addresses.clone()),
        method: server.method.to_number(),
        weight: server.weight.into(),
        is_drained: server.is_drained,
    };
    let pools = pools.iter().map(|(name, pool)| store::PartPool {
        name: name.clone(),
        servers: pool.iter().map(server).collect(),
    });
    pools.collect()
}

fn pools_from(forms: Vec<store::PartPool>) -> Result<Objects<PartPool>, MalformedRecord> {
    let server = |form: store::PartServer| {
        let server = PartServer {
            addresses: addresses_from(&form.addresses)?,
            method: Named::from_number(form.method)?,
            weight: narrow(form.weight, "weight")?,
            is_drained: form.is_drained,
        };
        Ok((form.name, server))
    };
    let pools = forms.into_iter().map(|form| {
        let servers = form.servers.into_iter().map(server);
        let servers: PartPool = servers.collect::<Result<_, MalformedRecord>>()?;
        Ok((form.name, Arc::new(servers)))
    });
    pools.collect()
}
