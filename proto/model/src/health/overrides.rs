//! The admin state of servers, which `atmctl server drain|enable|disable|weight` sets outside the
//! configuration file.
//!
//! An admin state applies to a whole server or to one of its services, and the more specific one
//! wins. It lasts until it is changed, or until its server or service leaves the configuration.

use std::collections::{BTreeMap, BTreeSet};

use super::{Availability, EventKind, HOST, Health};
use crate::config::catalog::Catalog;
use crate::ids::{ServerId, VirtualServiceId};
use crate::response::{Refusal, Response};

/// The server, and optionally the service, that an admin state applies to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OverrideKey {
    /// The server's name in the configuration.
    pub server: String,
    /// A service's name, or [`HOST`] for all services of the server.
    pub service: String,
}

/// Controls whether a server may get new connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The server gets connections. This is stored only when a service overrides its server's mode.
    Enabled,
    /// The server gets no new connections, except possibly from its sticky clients.
    Draining {
        /// True if sticky clients stay with the server.
        sticky: bool,
    },
    /// The server gets no new connections at all.
    Disabled,
}

impl Mode {
    /// Returns the name that the API uses.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Enabled => "enabled",
            Self::Draining { sticky: true } => "draining",
            Self::Draining { sticky: false } => "draining-all",
            Self::Disabled => "disabled",
        }
    }
}

/// The end of a drain, after which the remaining connections are reset. It needs format level 3.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deadline {
    /// The Unix time in milliseconds at which the active ATM proposes [`AdminState::EndDrain`].
    At(u64),
    Passed,
}

/// The stored admin state of a server or service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Override {
    /// The mode override. `None` inherits the server's mode, which defaults to enabled.
    pub mode: Option<Mode>,
    pub deadline: Option<Deadline>,
    /// The weight to use instead of the configured one.
    pub weight: Option<u16>,
    /// True if `weight` is a percentage of the service. It needs format level 3.
    pub is_percent: bool,
    /// The author of the change, with an optional comment.
    pub by: String,
    /// The time of the change, in Unix milliseconds.
    pub at_ms: u64,
}

/// An operator's change to an admin state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdminState {
    /// Undoes [`Drain`](Self::Drain) and [`Disable`](Self::Disable).
    Enable,
    /// Stops new connections. See [`Mode::Draining`].
    Drain {
        /// True if sticky clients stay with the server.
        sticky: bool,
    },
    /// A drain with a [`Deadline`].
    DrainUntil { sticky: bool, until_ms: u64 },
    /// Marks the deadline as passed, if it is due. An operator may have changed it meanwhile.
    EndDrain,
    /// Stops all new connections.
    Disable,
    /// Sets the weight. `None` restores the configured weight.
    Weight(Option<u16>),
    /// Gives the server this percentage of the new connections, from 1 to 99.
    Percent(u16),
}

impl AdminState {
    /// Returns true if the change leaves the mode alone.
    #[must_use]
    pub const fn is_weight(self) -> bool {
        matches!(self, Self::Weight(_) | Self::Percent(_))
    }

    fn describe(self, at_ms: u64) -> String {
        match self {
            Self::DrainUntil { sticky, until_ms } => {
                let drain = Self::Drain { sticky }.describe(at_ms);
                let seconds = until_ms.saturating_sub(at_ms).div_ceil(1000);
                format!("{drain}, reset in {seconds} s")
            }
            Self::EndDrain => "reset at the deadline".to_owned(),
            Self::Percent(percent) => format!("weight {percent}%"),
            Self::Enable => "enable".to_owned(),
            Self::Drain { sticky: true } => "drain, sticky clients stay".to_owned(),
            Self::Drain { sticky: false } => "drain, sticky clients move".to_owned(),
            Self::Disable => "disable".to_owned(),
            Self::Weight(Some(weight)) => format!("weight {weight}"),
            Self::Weight(None) => "weight of the configuration".to_owned(),
        }
    }
}

impl Availability<'_> {
    /// Returns the servers of a virtual service whose drain has passed its deadline.
    pub(super) fn past_deadline(self, service: VirtualServiceId) -> Vec<ServerId> {
        let has_passed = |it: &Override| it.deadline == Some(Deadline::Passed);
        if !self.health.overrides.values().any(has_passed) {
            return Vec::new();
        }
        let name = self.catalog.offered_as(service);
        let mut servers = self.catalog.offering(service);
        servers.retain(|server| {
            let lines = self.catalog.lines_of(*server).iter().map(String::as_str);
            let mut names = lines.chain([self.catalog.server_name(*server)]);
            names.any(|it| self.health.overrides_of(it, name).any(has_passed))
                && self.admin_state(*server, name).0 != Mode::Enabled
        });
        servers
    }
}

impl Health {
    /// Returns the admin states that apply to a server's service, the more specific one first.
    pub(super) fn overrides_of(
        &self,
        server: &str,
        service: &str,
    ) -> impl Iterator<Item = &Override> + Clone + use<'_> {
        let both = [service, HOST].map(|service| {
            self.overrides.get(&OverrideKey {
                server: server.to_owned(),
                service: service.to_owned(),
            })
        });
        both.into_iter().flatten()
    }

    /// Returns the effective mode of a server's service, and the weight if an operator has set one.
    #[must_use]
    pub fn admin_state(&self, server: &str, service: &str) -> (Mode, Option<u16>) {
        if self.overrides.is_empty() {
            return (Mode::Enabled, None);
        }
        let mut found = self.overrides_of(server, service);
        let mode = found.clone().find_map(|entry| entry.mode);
        (
            mode.unwrap_or(Mode::Enabled),
            found.find_map(|entry| entry.weight),
        )
    }

    /// Returns the deadlines that have not passed, in Unix milliseconds.
    pub fn deadlines(&self) -> impl Iterator<Item = (&OverrideKey, u64)> {
        self.overrides
            .iter()
            .filter_map(|(key, it)| match it.deadline? {
                Deadline::At(until_ms) => Some((key, until_ms)),
                Deadline::Passed => None,
            })
    }

    pub(crate) fn set_admin_state(
        &mut self,
        catalog: &Catalog,
        key: OverrideKey,
        action: AdminState,
        by: String,
        at_ms: u64,
    ) -> Result<Response, Refusal> {
        if !catalog.is_configured(&key) {
            return Err(Refusal::UnknownServer(match key.service.as_str() {
                HOST => key.server,
                service => format!("{} with service {service}", key.server),
            }));
        }
        let is_due = |(it, until_ms): (&OverrideKey, u64)| *it == key && until_ms <= at_ms;
        if action == AdminState::EndDrain && !self.deadlines().any(is_due) {
            return Ok(Response::Changed(false));
        }
        let before = self.overrides.clone();
        if key.service == HOST {
            // A command for the whole server undoes the contrary ones for its single services.
            let own = self.overrides.iter_mut();
            for (_, present) in own.filter(|(it, _)| it.server == key.server && it.service != HOST)
            {
                let is_enabled = present.mode == Some(Mode::Enabled);
                match action {
                    AdminState::Weight(_) | AdminState::Percent(_) => {
                        (present.weight, present.is_percent) = (None, false);
                    }
                    AdminState::Drain { sticky: true }
                    | AdminState::DrainUntil { sticky: true, .. }
                        if !is_enabled => {}
                    AdminState::EndDrain if is_enabled || present.mode == Some(Mode::Disabled) => {}
                    AdminState::Drain { .. }
                    | AdminState::DrainUntil { .. }
                    | AdminState::EndDrain
                    | AdminState::Disable
                    | AdminState::Enable => (present.mode, present.deadline) = (None, None),
                }
            }
        }
        let of_server = OverrideKey {
            server: key.server.clone(),
            service: HOST.to_owned(),
        };
        let exception = self
            .overrides
            .get(&of_server)
            .is_some_and(|present| present.mode.is_some() && key.service != HOST);
        let present = self.overrides.entry(key.clone()).or_default();
        let (mode, deadline) = (present.mode, present.deadline);
        let draining = |sticky| Some(Mode::Draining { sticky });
        (present.mode, present.deadline) = match action {
            AdminState::Enable => (exception.then_some(Mode::Enabled), None),
            AdminState::Drain { sticky } => (draining(sticky), None),
            AdminState::DrainUntil { sticky, until_ms } => {
                (draining(sticky), Some(Deadline::At(until_ms)))
            }
            AdminState::EndDrain => (draining(false), Some(Deadline::Passed)),
            AdminState::Disable => (Some(Mode::Disabled), None),
            AdminState::Weight(weight) => {
                (present.weight, present.is_percent) = (weight, false);
                (mode, deadline)
            }
            AdminState::Percent(percent) => {
                (present.weight, present.is_percent) = (Some(percent), true);
                (mode, deadline)
            }
        };
        if self.overrides.get(&key) != before.get(&key)
            && let Some(present) = self.overrides.get_mut(&key)
        {
            present.by.clone_from(&by);
            present.at_ms = at_ms;
        }
        self.overrides
            .retain(|_, present| present.mode.is_some() || present.weight.is_some());
        let changed = self.overrides != before;
        if changed {
            let text = format!("{}, by {by}", action.describe(at_ms));
            let target = (key.server.as_str(), key.service.as_str());
            self.events
                .add(at_ms, EventKind::AdminStateSet, target, text);
        }
        Ok(Response::Changed(changed))
    }

    /// Removes the admin states of servers and services that have left the configuration.
    pub(crate) fn drop_stale_overrides(&mut self, catalog: &Catalog) {
        let number = catalog.config_number();
        let is_stale = |key: &OverrideKey, _: &mut Override| !catalog.is_configured(key);
        for (key, _) in self.overrides.extract_if(.., is_stale) {
            let target = (key.server.as_str(), key.service.as_str());
            let text = format!("version {number} no longer has it");
            self.events
                .add(0, EventKind::AdminStateCleared, target, text);
        }
    }

    /// Resets the weights of the servers that their parts have drained, because a weight would
    /// bring them back into rotation.
    pub(crate) fn drop_drained_weights(&mut self, catalog: &Catalog) {
        self.overrides.retain(|key, present| {
            if present.weight > Some(0) && catalog.is_drained_by_part(&key.server) {
                (present.weight, present.is_percent) = (None, false);
                let target = (key.server.as_str(), key.service.as_str());
                let text = "its part has drained it, which resets its weight".to_owned();
                self.events
                    .add(0, EventKind::AdminStateCleared, target, text);
            }
            present.mode.is_some() || present.weight.is_some()
        });
    }

    /// Replaces the admin states of the named servers, skipping any that are not configured.
    pub(crate) fn replace_overrides(
        &mut self,
        catalog: &Catalog,
        servers: &BTreeSet<String>,
        mut overrides: BTreeMap<OverrideKey, Override>,
    ) {
        overrides.retain(|key, _| catalog.is_configured(key));
        let known = &mut self.overrides;
        known.retain(|key, _| !servers.contains(&key.server));
        known.append(&mut overrides);
    }
}
impl Catalog {
    /// Returns true if the key's server is configured and offers the key's service, if there is
    /// one.
    pub fn is_configured(&self, key: &OverrideKey) -> bool {
        let Some(current) = &self.current else {
            return false;
        };
        let config = &current.config;
        let known = config
            .servers
            .iter()
            .any(|server| server.name == key.server);
        let offers = |service: &str| {
            let pools = config.server_pools.iter().flat_map(|pool| &pool.servers);
            let mut offers = pools
                .filter(|added| added.server == key.server)
                .flat_map(|added| &added.offers);
            offers.any(|offer| offer.service == service)
                || config
                    .services
                    .iter()
                    .any(|known| known.name == service && known.fallbacks.contains(&key.server))
        };
        known && (key.service == HOST || offers(&key.service))
    }
}
