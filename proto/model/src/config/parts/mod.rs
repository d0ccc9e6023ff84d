//! The parts of the configuration that are managed by programs (ADR-0041).
//!
//! Invariant: each part stays within the limits of its `Part` block, both in the current version
//! and in the version to which a confirmed commit would revert.

mod effective;
mod rules;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use conf::{ForwardingMethod, Prefix, Protocol, Scheduler};
pub use effective::owner_of;

use crate::config::catalog::Catalog;
use crate::config::entries::Current;
use crate::config::names::Resolved;
use crate::response::Refusal;

/// Limit on a part's removed services and servers that still have connections. They share the
/// 65,535 IDs with the operator's file.
pub(crate) const REMOVED_MAX: usize = 4096;

/// The objects of all parts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Parts {
    /// The parts that have been changed at least once since their `Part` blocks were added.
    pub(crate) by_name: BTreeMap<String, Arc<PartState>>,
    /// The latest version of any part. All parts share this counter, so a part that is removed and
    /// added again never reuses a version.
    pub(crate) last_version: u64,
}

/// The objects of one part, and its last change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartState {
    /// Increases with each change. Zero before the first change.
    pub version: u64,
    /// The author of the last change, with an optional comment.
    pub by: String,
    /// The time of the last change, in Unix milliseconds.
    pub at_ms: u64,
    pub hosts: BTreeMap<String, Arc<PartHost>>,
    pub pools: BTreeMap<String, Arc<PartPool>>,
    /// True if the servers translate the VIPs, which must then not be their local addresses.
    pub dnat_on_servers: bool,
}

/// A virtual host of a part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartHost {
    /// One VIP, or one of each IP version.
    pub addresses: Vec<IpAddr>,
    /// An opaque note for use by the program that manages the part.
    pub owner: String,
    pub services: Vec<PartService>,
}

/// A service of a part's virtual host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartService {
    pub name: String,
    pub protocol: Protocol,
    pub port: u16,
    /// The name of a pool of the same part.
    pub pool: String,
    /// The port at which `nat` servers listen, if it is not `port`.
    pub server_port: Option<u16>,
    pub scheduler: Scheduler,
    /// How long a client keeps its server, if the service is sticky.
    pub persist: Option<Duration>,
    /// The client networks that may open connections, sorted. An empty list allows every client.
    pub allow: Vec<Prefix>,
    pub check: Option<PartCheck>,
    /// The names of the pool's servers that run the service, sorted. Some may be unknown.
    pub preferred: Vec<String>,
    /// True if the connections to a server that fails its ping are reset.
    pub resets_on_down: bool,
}

/// A health check over TCP, at each server's own address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartCheck {
    /// The port to check, if it differs from the port on which the server serves clients.
    pub port: Option<u16>,
    /// The path to GET. Without one, the check only connects.
    pub http_path: Option<String>,
    /// True if the check detects which servers run the service, so failing it is not a fault.
    pub is_selective: bool,
}

/// The servers of a pool, by name.
pub type PartPool = BTreeMap<String, PartServer>;

/// A server in a pool of a part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartServer {
    /// One address, or one per IP version. Tunnels use the first address.
    pub addresses: Vec<IpAddr>,
    pub method: ForwardingMethod,
    pub weight: u16,
    /// Set if the server gets no new connections.
    pub is_drained: bool,
}

/// A transaction on one part. The fields are applied in the order of their declaration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartChange {
    pub part: String,
    /// If set, the change is refused unless the part has this version.
    pub expected: Option<u64>,
    /// If true, all of the part's existing objects are deleted first.
    pub replaces: bool,
    pub delete_hosts: Vec<String>,
    pub delete_pools: Vec<String>,
    /// The servers to delete, as (pool name, server name) pairs.
    pub delete_servers: Vec<(String, String)>,
    pub put_hosts: BTreeMap<String, Arc<PartHost>>,
    pub put_pools: BTreeMap<String, Arc<PartPool>>,
    /// The servers to add to each pool, or to replace in it. A missing pool is created.
    pub put_servers: BTreeMap<String, Arc<PartPool>>,
    /// The new value of [`PartState::dnat_on_servers`], if any.
    pub dnat_on_servers: Option<bool>,
    /// The requesting user, with an optional comment.
    pub by: String,
    /// Unix time in milliseconds, from the proposer's wall clock.
    pub at_ms: u64,
}

impl PartState {
    /// Returns the services of all virtual hosts.
    pub fn services(&self) -> impl Iterator<Item = &PartService> {
        self.hosts.values().flat_map(|host| &host.services)
    }

    /// Returns the number of servers in all pools.
    pub fn server_count(&self) -> usize {
        self.pools.values().map(|pool| pool.len()).sum()
    }

    fn changed(&self, change: &PartChange, version: u64) -> Self {
        let (mut hosts, mut pools) = match change.replaces {
            true => Default::default(),
            false => (self.hosts.clone(), self.pools.clone()),
        };
        for name in &change.delete_hosts {
            hosts.remove(name);
        }
        for name in &change.delete_pools {
            pools.remove(name);
        }
        for (pool, server) in &change.delete_servers {
            if let Some(pool) = pools.get_mut(pool) {
                Arc::make_mut(pool).remove(server);
            }
        }
        hosts.extend(change.put_hosts.clone());
        pools.extend(change.put_pools.clone());
        for (name, servers) in &change.put_servers {
            let pool = pools.entry(name.clone()).or_default();
            Arc::make_mut(pool).extend(PartPool::clone(servers));
        }
        Self {
            version,
            by: change.by.clone(),
            at_ms: change.at_ms,
            hosts,
            pools,
            dnat_on_servers: change.dnat_on_servers.unwrap_or(self.dnat_on_servers),
        }
    }
}

impl Catalog {
    /// Returns the named part's `Part` block and objects, or `None` if there is no such block.
    pub fn part(&self, name: &str) -> Option<(&conf::Part, Arc<PartState>)> {
        let block = self.current.as_ref()?.file.part(name)?;
        let objects = self.parts.by_name.get(name).cloned();
        Some((block, objects.unwrap_or_default()))
    }

    /// Returns the version that a part has, and whether `change` would alter the part. Fails if
    /// the change would be refused.
    pub fn preview_part(&self, change: &PartChange) -> Result<(u64, bool), Refusal> {
        let (version, next) = self.parts_after(change)?;
        Ok((version, next.is_some()))
    }

    /// Fails if some part has an object that a new version of the file would not allow.
    pub fn check_parts(&self, file: Resolved<'_>) -> Result<(), Refusal> {
        rules::check_all(&self.parts, file).map_err(Refusal::PartInUse)
    }

    /// Fails if `file` removes the `Server` line of a part's server, and the server would lose its
    /// VIPs as a result. Only operator requests are checked, so that a revert always succeeds.
    pub fn validate_part_checks(&self, file: Resolved<'_>) -> Result<(), Refusal> {
        let Some(current) = &self.current else {
            return Ok(());
        };
        let before = Resolved {
            config: &current.file,
            hosts: &current.hosts,
        };
        rules::validate_checks(&self.parts, before, file).map_err(Refusal::PartInUse)
    }

    /// Removes the parts whose blocks were deleted. Such parts are already empty.
    pub(crate) fn drop_stale_parts(&mut self) {
        if let Some(Current { file, .. }) = &self.current {
            self.parts
                .by_name
                .retain(|name, _| file.part(name).is_some());
        }
    }

    /// Fails if `change` adds or replaces an object while too many of the part's removed services
    /// and servers still occupy IDs.
    fn check_removed(&self, change: &PartChange) -> Result<(), String> {
        let services = self.services.values().map(|it| (&it.name, it.configured));
        let servers = self.servers.values().map(|it| (&it.name, it.configured));
        let is_own = |name| owner_of(name).is_some_and(|(part, _)| part == change.part);
        let all = services.chain(servers);
        let removed = all.filter(|(name, configured)| !configured && is_own(name));
        let puts = change.put_hosts.len() + change.put_pools.len() + change.put_servers.len();
        if puts > 0 && removed.count() >= REMOVED_MAX {
            return Err(format!(
                "{REMOVED_MAX} removed services and servers still have connections; try again later"
            ));
        }
        Ok(())
    }

    /// Returns true if `server` names a server that its part has drained.
    pub(crate) fn is_drained_by_part(&self, server: &str) -> bool {
        let mut names = server.split('/');
        let mut find = || {
            let part = self.parts.by_name.get(names.next()?)?;
            part.pools.get(names.next()?)?.get(names.next()?)
        };
        find().is_some_and(|it| it.is_drained)
    }

    /// Returns the part's current version, and the updated parts if `change` has any effect.
    pub(crate) fn parts_after(&self, change: &PartChange) -> Result<(u64, Option<Parts>), Refusal> {
        let name = &change.part;
        let (Some(current), Some((_, before))) = (&self.current, self.part(name)) else {
            return Err(Refusal::UnknownPart(name.clone()));
        };
        if let Some(expected) = change.expected.filter(|it| *it != before.version) {
            let current = before.version;
            return Err(Refusal::OtherPartVersion { expected, current });
        }
        change.check_form().map_err(Refusal::BadPart)?;
        let mut parts = self.parts.clone();
        parts.last_version += 1;
        let after = before.changed(change, parts.last_version);
        if (&after.hosts, &after.pools) == (&before.hosts, &before.pools)
            && after.dnat_on_servers == before.dnat_on_servers
        {
            return Ok((before.version, None));
        }
        self.check_removed(change).map_err(Refusal::BadPart)?;
        parts.by_name.insert(name.clone(), Arc::new(after));
        let file = Resolved {
            config: &current.file,
            hosts: &current.hosts,
        };
        rules::check_change(&parts, change, file).map_err(Refusal::BadPart)?;
        if let Some(trial) = &self.confirmed_commit {
            let (version, config) = &trial.before;
            let hosts = &version.hosts;
            rules::check_change(&parts, change, Resolved { config, hosts }).map_err(|why| {
                let (number, earlier) = (current.number, trial.reverts_to);
                Refusal::BadPart(format!(
                    "version {number} of the configuration is not confirmed yet, and in version \
                     {earlier}, {why}"
                ))
            })?;
        }
        Ok((before.version, Some(parts)))
    }
}
