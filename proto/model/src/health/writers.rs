//! Chooses the one server that gets the connections of a single-writer service
//! (docs/design/health.md).
//!
//! A role is separate from health: a standby is healthy. Roles belong to a server and a service
//! name, so all VIPs with the same servers have the same writer.

use std::collections::BTreeSet;

use super::{Availability, EventKind, Health, Mode};
use crate::config::catalog::Catalog;
use crate::ids::{ServerId, VirtualServiceId};
use crate::response::{Refusal, Response};

/// The role that a server reports to the check of a single-writer service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Primary,
    Standby,
}

impl Role {
    /// Returns the role's name in events and in the API.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Primary => "primary",
            Self::Standby => "standby",
        }
    }
}

/// A server's eligibility to be the writer, in order of precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Standing {
    /// The primary that was chosen as the writer. It remains the writer until it is replaced, even
    /// while it is down.
    Writer,
    /// A primary that has not been chosen.
    Waiting,
    /// A former writer that has not been a standby since it was replaced, and so lacks its
    /// successor's writes.
    Replaced,
    Standby,
}

impl Standing {
    const fn role(self) -> Role {
        match self {
            Self::Writer | Self::Waiting | Self::Replaced => Role::Primary,
            Self::Standby => Role::Standby,
        }
    }
}

/// The last known role of a server in one service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RoleEntry {
    pub(crate) standing: Standing,
    /// The number of the event that recorded this role. Of two primaries, the earlier one wins.
    pub(crate) since_event: u64,
    /// False if the server has been down since its role was last reported.
    pub(crate) confirmed: bool,
}

impl Availability<'_> {
    /// Returns the server that gets the connections of a single-writer service, or `None` if no
    /// primary is available.
    pub fn writer(self, service: VirtualServiceId) -> Option<ServerId> {
        let (server, entry) = self.chosen(service)?;
        entry.confirmed.then_some(server)
    }

    /// Returns the servers whose connections to a single-writer service must be reset: all but the
    /// writer, including removed servers.
    ///
    /// If there is no writer, returns only standbys and replaced writers, so that adding `standby=`
    /// to a running service does not reset its primary's connections.
    pub(super) fn not_writers(self, service: VirtualServiceId) -> BTreeSet<ServerId> {
        let chosen = self.chosen(service);
        let Some(writer) = chosen.and_then(|(server, _)| self.catalog.servers.get(&server)) else {
            let roles = self.roles(service).into_iter();
            let others = roles.filter(|(_, entry)| entry.standing != Standing::Waiting);
            return others.map(|(server, _)| server).collect();
        };
        // Compare endpoints, because a server gets a new ID if its name or its method changes.
        let entry = self.catalog.services.get(&service);
        let port = entry.map_or(0, |it| it.ports.first());
        let servers = self.catalog.servers.iter();
        let others = servers.filter(|(_, server)| server.endpoint(port) != writer.endpoint(port));
        others.map(|(id, _)| *id).collect()
    }

    /// Returns the writer of a virtual service, even if it is down.
    fn chosen(self, service: VirtualServiceId) -> Option<(ServerId, RoleEntry)> {
        let first = self.roles(service).into_iter().next();
        first.filter(|(_, entry)| entry.standing == Standing::Writer)
    }

    /// Returns the known roles of a virtual service's servers, in order of precedence.
    fn roles(self, service: VirtualServiceId) -> Vec<(ServerId, RoleEntry)> {
        let entry = self.catalog.services.get(&service);
        let Some(entry) = entry.filter(|_| !self.health.roles.is_empty()) else {
            return Vec::new();
        };
        let role = |(server, _): &(ServerId, u16)| {
            let role = self.health.roles.get(&(*server, entry.name.clone()))?;
            Some((*server, *role))
        };
        let weights = self.catalog.offers.weights(service);
        let mut roles: Vec<_> = weights.iter().filter_map(role).collect();
        roles.sort_by_key(|(_, role)| (role.standing, role.since_event));
        roles
    }

    /// Returns the server that should become the writer, or `None` if nothing should change.
    fn successor(self, service: VirtualServiceId, name: &str) -> Option<ServerId> {
        let mut roles = self.roles(service);
        roles.retain(|(server, _)| self.is_in_rotation(*server, service, name));
        let (best, _) = roles.into_iter().find(|(server, entry)| {
            entry.confirmed
                && match entry.standing {
                    Standing::Writer | Standing::Waiting => true,
                    // A replaced writer has stale data, so it must not take over just because the
                    // writer is down.
                    Standing::Replaced => !self.has_writer_beside(*server, name),
                    Standing::Standby => false,
                }
        })?;
        (self.writer(service) != Some(best)).then_some(best)
    }

    /// Returns true if the service has a writer in rotation at any VIP that `server` serves. Writer
    /// status applies to all VIPs, so promoting `server` at one VIP would displace that writer.
    fn has_writer_beside(self, server: ServerId, name: &str) -> bool {
        let services = self.catalog.services.iter();
        services.filter(|(_, it)| it.name == name).any(|(id, _)| {
            let roles = self.roles(*id);
            roles.iter().any(|(other, _)| *other == server)
                && roles.iter().any(|(other, it)| {
                    it.standing == Standing::Writer && self.is_in_rotation(*other, *id, name)
                })
        })
    }

    /// Returns true unless the server is drained or disabled, or has weight 0.
    fn is_in_rotation(self, server: ServerId, service: VirtualServiceId, name: &str) -> bool {
        let mut offers = self.catalog.offers.weights(service).iter();
        let offer = offers.find(|(offering, _)| *offering == server);
        let (Some(known), Some((_, configured))) = (self.catalog.servers.get(&server), offer)
        else {
            return false;
        };
        let (mode, weight) = self.health.admin_state(&known.name, name);
        mode == Mode::Enabled && weight.unwrap_or(*configured) > 0
    }
}

impl Health {
    /// Returns a server's role in a service, or `None` if the server is down or has not reported
    /// one since it came up.
    pub fn role(&self, server: ServerId, service: &str) -> Option<Role> {
        let entry = self.roles.get(&(server, service.to_owned()))?;
        entry.confirmed.then_some(entry.standing.role())
    }

    /// Records a server's role, unless the server is down.
    pub(crate) fn set_role(
        &mut self,
        catalog: &Catalog,

        (server, service): (ServerId, String),
        role: Role,
        at_ms: u64,
    ) -> Result<Response, Refusal> {
        if !catalog.has_role(server, &service) {
            return Err(Refusal::Unknown);
        }
        if !self.availability(catalog).is_healthy(server, &service)
            || self.role(server, &service) == Some(role)
        {
            return Ok(Response::Changed(false));
        }
        let (kind, name) = (EventKind::RoleChanged, catalog.server_name(server));
        self.events
            .add(at_ms, kind, (name, &service), role.as_str());
        let new = RoleEntry {
            standing: match role {
                Role::Primary => Standing::Waiting,
                Role::Standby => Standing::Standby,
            },
            since_event: self.events.last(),
            confirmed: true,
        };
        let entry = self.roles.entry((server, service)).or_insert(new);
        if entry.standing.role() == role {
            entry.confirmed = true;
        } else {
            *entry = new;
        }
        Ok(Response::Changed(true))
    }

    /// Brings the writers up to date after a change of roles, health, admin states or the
    /// configuration.
    pub(crate) fn choose_writers(&mut self, catalog: &Catalog) {
        if self.roles.is_empty() {
            return;
        }
        // A server that is down may recover in a different role, so it must report its role again.
        let mut roles = std::mem::take(&mut self.roles);
        for ((server, service), entry) in &mut roles {
            entry.confirmed &= self.availability(catalog).is_healthy(*server, service);
        }
        self.roles = roles;
        let services = catalog.services.iter();
        let services: Vec<_> = services
            .filter(|(_, entry)| catalog.is_single_writer(&entry.name))
            .map(|(id, entry)| (*id, entry.name.clone()))
            .collect();
        for (id, name) in services {
            if let Some(successor) = self.availability(catalog).successor(id, &name) {
                self.change_writer(catalog, id, &name, successor);
            }
        }
    }

    fn change_writer(
        &mut self,
        catalog: &Catalog,
        service: VirtualServiceId,
        name: &str,
        successor: ServerId,
    ) {
        for (server, _) in self.availability(catalog).roles(service) {
            let Some(entry) = self.roles.get_mut(&(server, name.to_owned())) else {
                continue;
            };
            if server == successor {
                entry.standing = Standing::Writer;
            } else if entry.standing == Standing::Writer {
                entry.standing = Standing::Replaced;
            }
        }
        // Reuse the timestamp of the event that the triggering change has just added.
        let at_ms = self.events.last_at_ms();
        let text = "gets all connections; those to other servers are reset";
        let target = (catalog.server_name(successor), name);
        self.events
            .add(at_ms, EventKind::WriterChanged, target, text);
    }

    /// Removes the roles of servers and services that the new configuration no longer has.
    pub(crate) fn drop_stale_roles(&mut self, catalog: &Catalog) {
        self.roles
            .retain(|(server, service), _| catalog.has_role(*server, service));
    }
}
