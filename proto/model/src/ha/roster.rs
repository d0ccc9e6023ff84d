//! The members' registrations, the format level that they agree on, and the disabled ATMs.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use crate::config::catalog::Catalog;
use crate::events::{EventKind, Events};
use crate::ids::NodeId;
use crate::level::Level;
use crate::response::{Refusal, Response};

/// The information that a member registered when it last started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberEntry {
    /// The start count stored in the member's data directory. An outdated copy of the directory has
    /// a lower count.
    pub starts: u64,
    /// A random token that identifies this start of atmd. It detects a copied data directory that
    /// has the same start count.
    pub start: String,
    /// The member's atmd version.
    pub software: String,
    /// The newest format level that the member can read.
    pub reads: Level,
    /// The member's name in `AtmPool`.
    pub name: String,
    pub ifaces: Vec<IfaceEntry>,
}

impl MemberEntry {
    /// Returns the member's own addresses on all of its interfaces.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.ifaces.iter().flat_map(|it| &it.addresses).copied()
    }
}

/// A network interface on which a member forwards packets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IfaceEntry {
    pub interface: String,
    /// The member's own IPv4 and IPv6 addresses on the interface.
    pub addresses: Vec<IpAddr>,
}

/// The reason why an ATM may not become active.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ineligibility {
    /// The ATM is configured as a witness.
    Witness,
    /// The named operator has disabled the ATM.
    Disabled(String),
}

impl fmt::Display for Ineligibility {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Witness => f.write_str("it is a witness"),
            Self::Disabled(by) => write!(f, "it is disabled, by {by}"),
        }
    }
}

/// The replicated state that describes the ATMs.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Roster {
    /// The format level at which commands and snapshots are written.
    pub(crate) level: Level,
    /// The highest node ID ever assigned.
    pub(crate) last_node: NodeId,
    /// The latest registration of each member.
    pub(crate) members: BTreeMap<NodeId, MemberEntry>,
    /// Maps the name of each disabled ATM to the operator who disabled it.
    pub(crate) disabled_atms: BTreeMap<String, String>,
}

impl Roster {
    /// Returns true if `node` is or ever was a member. Node IDs are never reused.
    pub fn was_member(&self, node: NodeId) -> bool {
        (1..=self.last_node.0).contains(&node.0)
    }

    /// Returns the ID for the next new member.
    pub const fn next_node(&self) -> NodeId {
        NodeId(self.last_node.0 + 1)
    }

    /// Returns the reason why the named ATM may not become active. Returns `None` if it may, or if
    /// it is not configured.
    pub fn ineligibility(&self, catalog: &Catalog, name: &str) -> Option<Ineligibility> {
        let atms = &catalog.current.as_ref()?.config.atm_pool.atms;
        let atm = atms.iter().find(|atm| atm.name() == name)?;
        if atm.witness {
            return Some(Ineligibility::Witness);
        }
        let by = self.disabled_atms.get(name)?;
        Some(Ineligibility::Disabled(by.clone()))
    }

    pub(crate) fn register(
        &mut self,
        catalog: &Catalog,
        node: NodeId,
        member: MemberEntry,
    ) -> Result<Response, Refusal> {
        if member.reads < self.level {
            return Err(Refusal::OldSoftware {
                node,
                reads: member.reads,
                level: self.level,
            });
        }
        if self.is_old_copy(node, member.starts, &member.start) {
            return Err(Refusal::OldCopy(node));
        }
        self.members.insert(node, member);
        self.agree_on_level(catalog);
        Ok(Response::Registered)
    }

    /// Returns true if a member's start count and token show that it started from an outdated copy
    /// of its data directory.
    pub fn is_old_copy(&self, node: NodeId, starts: u64, start: &str) -> bool {
        let known = self.members.get(&node);
        known.is_some_and(|known| {
            starts < known.starts || (starts == known.starts && start != known.start)
        })
    }

    /// Raises the format level to the newest one that every ATM can read. Does nothing until as
    /// many ATMs have registered as are configured.
    pub(crate) fn agree_on_level(&mut self, catalog: &Catalog) {
        let Some(current) = &catalog.current else {
            return;
        };
        let lowest = self.members.values().map(|member| member.reads).min();
        if self.members.len() >= current.config.atm_pool.atms.len()
            && let Some(lowest) = lowest
        {
            self.level = self.level.max(lowest);
        }
    }

    pub(crate) fn set_atm_state(
        &mut self,
        catalog: &Catalog,
        events: &mut Events,
        name: String,
        enabled: bool,
        by: String,
        at_ms: u64,
    ) -> Result<Response, Refusal> {
        let names = catalog.atm_names();
        if !names.contains(&name) {
            return Err(Refusal::UnknownAtm(name));
        }
        if self.ineligibility(catalog, &name) == Some(Ineligibility::Witness) {
            return Err(Refusal::Witness(name));
        }
        if self.disabled_atms.contains_key(&name) != enabled {
            return Ok(Response::Noted(false));
        }
        let mut others = names.iter().filter(|other| **other != name);
        if !enabled && !others.any(|other| self.ineligibility(catalog, other).is_none()) {
            return Err(Refusal::LastAtm(name));
        }
        let order = if enabled { "enabled" } else { "disabled" };
        let text = format!("{name} {order}, by {by}");
        let kind = EventKind::AtmStateSet;
        events.add(at_ms, kind, ("", ""), text);
        if enabled {
            self.disabled_atms.remove(&name);
        } else {
            self.disabled_atms.insert(name, by);
        }
        Ok(Response::Noted(true))
    }

    /// Forgets disabled ATMs that are no longer configured. Re-enables all ATMs if none could
    /// become active otherwise.
    pub(crate) fn drop_stale_disabled_atms(&mut self, catalog: &Catalog) {
        let names = catalog.atm_names();
        self.disabled_atms.retain(|name, _| names.contains(name));
        let is_eligible = |name: &String| self.ineligibility(catalog, name).is_none();
        if !names.iter().any(is_eligible) {
            self.disabled_atms.clear();
        }
    }
}
