//! An ATM's self-assessment of whether it can serve clients.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use model::state::address_groups::AddressGroup;

use crate::condition::Kind;

/// The fitness of one ATM. A condition or check can be undecided just after startup, or when it
/// starts failing. The ATM then keeps its addresses but gets no new ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fitness {
    /// The raised conditions that affect serving, each with its message.
    pub faults: BTreeMap<Kind, String>,
    /// The conditions that are suspected, or have not been ruled out.
    pub unproven: BTreeSet<Kind>,
    /// The tracked checks, by name.
    pub checks: BTreeMap<String, Check>,
    /// The VIPs that the kinds [with addresses](Kind::has_addresses) affect.
    pub impaired: BTreeSet<IpAddr>,
}

/// The state of one `Track` line on one ATM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Check {
    /// True if the check is up and its latest run passed.
    pub passes: bool,
    pub is_down: bool,
    /// True if the line is in `AtmPool`, and therefore applies to every address.
    pub is_of_pool: bool,
    /// True with `on-fail=drop`.
    pub drops_addresses: bool,
    /// The line's `weight=`, or 0 if a failure of the check is a fault.
    pub weight: u32,
}

impl Fitness {
    /// Returns the conditions that are raised or unproven.
    pub(super) fn lacks(&self) -> impl Iterator<Item = Kind> {
        self.faults.keys().chain(&self.unproven).copied()
    }

    /// Returns the faults for which the ATM should give up its addresses.
    pub(super) fn failures(&self) -> impl Iterator<Item = (&Kind, &String)> {
        self.faults.iter().filter(|(kind, _)| kind.is_failure())
    }

    /// Returns false if `kind` is raised or unproven.
    pub fn is_free_of(&self, kind: Kind) -> bool {
        self.lacks().all(|it| it != kind)
    }

    /// Returns true if a fault prevents the ATM from serving, rather than only degrading it.
    pub(super) fn is_broken(&self) -> bool {
        self.faults.keys().any(|kind| !kind.is_degradation())
    }

    /// Returns false if it does not matter to `group` whether this ATM has `kind`. A group
    /// without addresses stands for all of them.
    pub(super) fn affects(&self, kind: Kind, group: &AddressGroup) -> bool {
        !kind.has_addresses()
            || group.addresses.is_empty()
            || !group.addresses.is_disjoint(&self.impaired)
    }

    /// Returns the failures that harm the clients of `group` while this ATM serves it. Floating
    /// addresses need no log, and a leader commits without its own disk unless that stops for good.
    pub(super) fn harms<'a>(
        &'a self,
        group: &'a AddressGroup,
    ) -> impl Iterator<Item = (&'a Kind, &'a String)> {
        self.failures()
            .filter(move |(kind, _)| self.is_harmful(**kind, group))
    }

    /// Returns the degradations that may harm `group`, including the unconfirmed ones.
    pub(super) fn degradations(&self, group: &AddressGroup) -> BTreeSet<Kind> {
        self.lacks()
            .filter(|it| it.is_degradation() && self.is_harmful(*it, group))
            .collect()
    }

    fn is_harmful(&self, kind: Kind, group: &AddressGroup) -> bool {
        self.affects(kind, group)
            && !(kind.is_of_disk() && group.is_floating)
            && !(kind == Kind::DiskSlow && group.is_default())
    }

    /// Returns the checks with a weight that apply to `group`, by name.
    pub(super) fn weighted<'a>(
        &'a self,
        group: &'a AddressGroup,
    ) -> impl Iterator<Item = (&'a String, &'a Check)> {
        let checks = self.checks.iter().filter(|(_, it)| it.weight > 0);
        checks.filter(|(name, it)| it.is_of_pool || group.tracks.contains(*name))
    }

    /// Returns the state of a check, which is undecided if the ATM is not running it yet.
    pub fn check(&self, name: &str) -> Check {
        self.checks.get(name).copied().unwrap_or_default()
    }
}
