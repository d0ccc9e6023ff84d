//! Chooses the one server that gets the connections of a single-writer service (ADR-0029).
//!
//! A role is separate from health: a standby is healthy. Roles belong to a server and a service
//! name, so all VIPs with the same servers have the same writer.

use std::collections::BTreeSet;

use super::{EventKind, Mode};
use crate::command::{Refusal, Response};
use crate::ids::{Epoch, ServerId, VirtualServiceId};
use crate::state::State;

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

/// A server's claim to the connections, in order of precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Standing {
    /// The primary that was chosen. It keeps this standing while it is down, until it is replaced.
    Writer,
    /// A primary that has not been chosen.
    Waiting,
    /// A former writer that has not been a standby since. It lacks the writes of its successor.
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
    /// The number of the event with which the server got this role. The earlier primary wins.
    pub(crate) since_event: u64,
    /// False if the server has been down since its role was last reported.
    pub(crate) confirmed: bool,
}

impl State {
    /// Returns true if the named service sends all connections to one server.
    pub fn is_single_writer(&self, service: &str) -> bool {
        let mut services = self.current.iter().flat_map(|it| &it.config.services);
        services.any(|known| known.is_single_writer() && known.name == service)
    }

    /// Returns a server's role in a service, or `None` if the server is down or has not reported
    /// one since it came up.
    pub fn role(&self, server: ServerId, service: &str) -> Option<Role> {
        let entry = self.health.roles.get(&(server, service.to_owned()))?;
        entry.confirmed.then_some(entry.standing.role())
    }

    /// Returns the server that gets the connections of a single-writer service, or `None` if no
    /// primary is available.
    pub fn writer(&self, service: VirtualServiceId) -> Option<ServerId> {
        let (server, entry) = self.chosen(service)?;
        entry.confirmed.then_some(server)
    }

    /// Returns the servers whose connections to a single-writer service must be reset: all but the
    /// writer, even those that have left the configuration.
    ///
    /// Without a writer, these are only the servers known not to be the next one, so that adding
    /// `standby=` to a running service does not reset the connections of its primary.
    pub(super) fn not_writers(&self, service: VirtualServiceId) -> BTreeSet<ServerId> {
        let chosen = self.chosen(service);
        let Some(writer) = chosen.and_then(|(server, _)| self.servers.get(&server)) else {
            let roles = self.roles(service).into_iter();
            let others = roles.filter(|(_, entry)| entry.standing != Standing::Waiting);
            return others.map(|(server, _)| server).collect();
        };
        // Compare endpoints, because a server gets a new ID if its name or its method changes.
        let port = self.services.get(&service).map_or(0, |it| it.ports.first());
        let servers = self.servers.iter();
        let others = servers.filter(|(_, server)| server.endpoint(port) != writer.endpoint(port));
        others.map(|(id, _)| *id).collect()
    }

    /// Returns the writer of a virtual service, even if it is down.
    fn chosen(&self, service: VirtualServiceId) -> Option<(ServerId, RoleEntry)> {
        let first = self.roles(service).into_iter().next();
        first.filter(|(_, entry)| entry.standing == Standing::Writer)
    }

    /// Returns the known roles of a virtual service's servers, in order of precedence.
    fn roles(&self, service: VirtualServiceId) -> Vec<(ServerId, RoleEntry)> {
        let entry = self.services.get(&service);
        let Some(entry) = entry.filter(|_| !self.health.roles.is_empty()) else {
            return Vec::new();
        };
        let role = |(server, _): &(ServerId, u16)| {
            let role = self.health.roles.get(&(*server, entry.name.clone()))?;
            Some((*server, *role))
        };
        let mut roles: Vec<_> = self
            .offers
            .weights(service)
            .iter()
            .filter_map(role)
            .collect();
        roles.sort_by_key(|(_, role)| (role.standing, role.since_event));
        roles
    }

    /// Records a server's role, unless the server is down. Fails unless `epoch` is current.
    pub(crate) fn set_role(
        &mut self,
        epoch: Epoch,
        (server, service): (ServerId, String),
        role: Role,
        at_ms: u64,
    ) -> Result<Response, Refusal> {
        self.current_ownership(epoch)?;
        if !self.has_role(server, &service) {
            return Err(Refusal::Unknown);
        }
        if !self.is_healthy(server, &service) || self.role(server, &service) == Some(role) {
            return Ok(Response::Changed(false));
        }
        self.add_role_event(
            at_ms,
            EventKind::RoleChanged,
            (server, &service),
            role.as_str(),
        );
        let new = RoleEntry {
            standing: match role {
                Role::Primary => Standing::Waiting,
                Role::Standby => Standing::Standby,
            },
            since_event: self.events().last(),
            confirmed: true,
        };
        let entry = self.health.roles.entry((server, service)).or_insert(new);
        if entry.standing.role() == role {
            entry.confirmed = true;
        } else {
            *entry = new;
        }
        Ok(Response::Changed(true))
    }

    /// Brings the writers up to date after a change of roles, health, admin states or the
    /// configuration.
    pub(crate) fn choose_writers(&mut self) {
        if self.health.roles.is_empty() {
            return;
        }
        // A server may come back in another role, so it has to report again.
        let mut roles = std::mem::take(&mut self.health.roles);
        for ((server, service), entry) in &mut roles {
            entry.confirmed &= self.is_healthy(*server, service);
        }
        self.health.roles = roles;
        let services = self.services.iter();
        let services: Vec<_> = services
            .filter(|(_, entry)| self.is_single_writer(&entry.name))
            .map(|(id, entry)| (*id, entry.name.clone()))
            .collect();
        for (id, name) in services {
            if let Some(successor) = self.successor(id, &name) {
                self.change_writer(id, &name, successor);
            }
        }
    }

    /// Returns the server that should become the writer, or `None` if nothing should change.
    fn successor(&self, service: VirtualServiceId, name: &str) -> Option<ServerId> {
        let mut roles = self.roles(service);
        roles.retain(|(server, _)| self.is_in_rotation(*server, service, name));
        let (best, _) = roles.into_iter().find(|(server, entry)| {
            entry.confirmed
                && match entry.standing {
                    Standing::Writer | Standing::Waiting => true,
                    // An outage of the writer must not send clients back to stale data.
                    Standing::Replaced => !self.has_writer_beside(*server, name),
                    Standing::Standby => false,
                }
        })?;
        (self.writer(service) != Some(best)).then_some(best)
    }

    /// Returns true if the service has a writer in rotation at any VIP that `server` serves. A
    /// standing holds for all VIPs, so a promotion at one of them would displace that writer.
    fn has_writer_beside(&self, server: ServerId, name: &str) -> bool {
        let mut services = self.services.iter().filter(|(_, it)| it.name == name);
        services.any(|(id, _)| {
            let roles = self.roles(*id);
            roles.iter().any(|(other, _)| *other == server)
                && roles.iter().any(|(other, it)| {
                    it.standing == Standing::Writer && self.is_in_rotation(*other, *id, name)
                })
        })
    }

    /// Returns true unless the server is drained or disabled, or has weight 0.
    fn is_in_rotation(&self, server: ServerId, service: VirtualServiceId, name: &str) -> bool {
        let mut offers = self.offers.weights(service).iter();
        let offer = offers.find(|(offering, _)| *offering == server);
        let (Some(known), Some((_, configured))) = (self.servers.get(&server), offer) else {
            return false;
        };
        let (mode, weight) = self.admin_state(&known.name, name);
        mode == Mode::Enabled && weight.unwrap_or(*configured) > 0
    }

    fn change_writer(&mut self, service: VirtualServiceId, name: &str, successor: ServerId) {
        for (server, _) in self.roles(service) {
            let Some(entry) = self.health.roles.get_mut(&(server, name.to_owned())) else {
                continue;
            };
            if server == successor {
                entry.standing = Standing::Writer;
            } else if entry.standing == Standing::Writer {
                entry.standing = Standing::Replaced;
            }
        }
        // The change that led here has just added its own event.
        let at_ms = self.events().last_at_ms();
        let text = "gets all connections; those to other servers are reset";
        self.add_role_event(at_ms, EventKind::WriterChanged, (successor, name), text);
    }

    fn add_role_event(
        &mut self,
        at_ms: u64,
        kind: EventKind,
        (server, service): (ServerId, &str),
        text: &str,
    ) {
        let name = self.servers.get(&server).map_or("", |known| &known.name);
        self.health.events.add(at_ms, kind, (name, service), text);
    }

    /// Removes the roles of servers and services that the new configuration no longer has.
    pub(crate) fn drop_stale_roles(&mut self) {
        let mut roles = std::mem::take(&mut self.health.roles);
        roles.retain(|(server, service), _| self.has_role(*server, service));
        self.health.roles = roles;
    }

    fn has_role(&self, server: ServerId, service: &str) -> bool {
        self.is_single_writer(service) && self.offers.vips(server, service).next().is_some()
    }
}
