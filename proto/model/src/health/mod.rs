//! The replicated health state: check verdicts, admin states, the event log, and pending `Up` and
//! `Down` scripts.
//!
//! A *check target* is either a server or one of its services at one VIP. A server is checked by
//! ping, and its target has the empty service name [`HOST`]. A target without a verdict counts as
//! up, but a new or enabled server gets clients only after a new verdict (`pending.rs`). [`judge`]
//! derives verdicts from the ATMs' reports, which are not replicated.

mod canary;
pub mod judge;
mod overrides;
mod panic_mode;
mod pending;
pub mod role_votes;
mod rotation;
mod scripts;
mod service_checks;
mod slow_start;
mod sticky_groups;
mod targets;
mod tiers;
mod verdicts;
mod writers;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

pub use crate::events::{ClusterEvent, EVENTS_MAX, EventKind, Events, TEXT_BYTES_MAX};
pub use overrides::{AdminState, Deadline, Mode, Override, OverrideKey};
pub use panic_mode::Failure;
pub use rotation::Rotation;
pub use scripts::{Begun, RUNS_MAX, ScriptRun, ScriptStep};
pub use targets::{AddedCheck, Check, CheckPlan, CheckSpec};
pub use verdicts::HealthVerdict;
pub use writers::Role;
pub(crate) use writers::{RoleEntry, Standing};

use crate::config::catalog::Catalog;
use crate::ids::ServerId;

/// The reason shown to operators when a server is down because its agent is gone.
pub const AGENT_GONE_REASON: &str =
    "its atmd has disconnected, and nothing else decapsulates tunnel packets there: start atmd";

/// The service name that stands for the whole server in a [`CheckTarget`].
pub const HOST: &str = "";

/// A server, or one of its services, whose health is checked.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CheckTarget {
    pub server: ServerId,
    /// The name of a service, or [`HOST`].
    pub service: String,
    /// The VIP at which the service is checked. `None` means the server's own address.
    pub vip: Option<IpAddr>,
}

impl CheckTarget {
    /// Creates a target that is checked at the server's own address.
    pub fn new(server: ServerId, service: impl Into<String>) -> Self {
        Self {
            server,
            service: service.into(),
            vip: None,
        }
    }
}

/// The start time and the cause of a target's current outage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outage {
    /// The time of the verdict in Unix milliseconds on the proposer's wall clock, or 0 if unknown.
    pub since_ms: u64,
    /// The reason as text for operators, at most [`TEXT_BYTES_MAX`] bytes. It is never parsed.
    pub reason: String,
    /// True while the server gets clients nevertheless, in panic mode.
    pub is_kept: bool,
}

/// The replicated health state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// The configured check targets that are failing their health checks.
    pub(crate) down: BTreeSet<CheckTarget>,
    /// Details for the targets that are down. Old snapshots may lack an entry.
    pub(crate) outages: BTreeMap<CheckTarget, Outage>,
    /// The targets of new or enabled servers that have not had a verdict since.
    pub(crate) pending: BTreeSet<CheckTarget>,
    /// Those of `pending` whose servers keep their sticky clients meanwhile, as during their drain.
    pub(crate) pending_sticky: BTreeSet<CheckTarget>,
    /// The Unix time in milliseconds at which a target last came into rotation, for `slow-start=`.
    pub(crate) returned: BTreeMap<CheckTarget, u64>,
    /// The admin states that operators have set.
    pub(crate) overrides: BTreeMap<OverrideKey, Override>,
    pub(crate) events: Events,
    /// Pending and running scripts, by run number.
    pub(crate) runs: BTreeMap<u64, ScriptRun>,
    pub(crate) next_run: u64,
    /// The roles in single-writer services, by server and service name.
    pub(crate) roles: BTreeMap<(ServerId, String), RoleEntry>,
}

/// Determines which servers can take connections, given the configuration and their health.
#[derive(Clone, Copy)]
pub struct Availability<'a> {
    pub(crate) catalog: &'a Catalog,
    health: &'a Health,
}

impl Health {
    pub(crate) const fn availability<'a>(&'a self, catalog: &'a Catalog) -> Availability<'a> {
        let health = self;
        Availability { catalog, health }
    }

    /// Returns a copy with only the parts that the forwarding table needs.
    pub(crate) fn for_forwarding(&self) -> Self {
        Self {
            down: self.down.clone(),
            outages: self
                .kept()
                .map(|(target, it)| (target.clone(), it.clone()))
                .collect(),
            pending: self.pending.clone(),
            pending_sticky: self.pending_sticky.clone(),
            returned: self.returned.clone(),
            overrides: self.overrides.clone(),
            roles: self.roles.clone(),
            ..Self::default()
        }
    }
}
