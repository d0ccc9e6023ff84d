//! An ATM's self-assessment of whether it can serve clients.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use model::state::address_groups::AddressGroup;

/// The fitness of one ATM. A requirement or check can be undecided just after startup, or when it
/// starts failing. The ATM then keeps its addresses but gets no new ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fitness {
    /// The unmet requirements, each with its reason.
    pub faults: BTreeMap<Need, String>,
    /// The requirements that have not been confirmed as met.
    pub unproven: BTreeSet<Need>,
    /// The tracked checks, by name.
    pub checks: BTreeMap<String, Check>,
    /// The VIPs for which [`Need::AllServers`] is unmet or unconfirmed.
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
    /// Returns the requirements that are unmet or unconfirmed.
    pub(super) fn lacks(&self) -> impl Iterator<Item = Need> {
        self.faults.keys().chain(&self.unproven).copied()
    }

    /// Returns the faults for which the ATM should give up its addresses.
    pub(super) fn failures(&self) -> impl Iterator<Item = (&Need, &String)> {
        self.faults.iter().filter(|(need, _)| need.is_failure())
    }

    /// Returns false if `need` is unmet or unconfirmed.
    pub fn meets(&self, need: Need) -> bool {
        self.lacks().all(|it| it != need)
    }

    /// Returns true if a fault prevents the ATM from serving, rather than only degrading it.
    pub(super) fn is_broken(&self) -> bool {
        self.faults.keys().any(|need| !need.is_degradation())
    }

    /// Returns false if it does not matter to `group` whether this ATM meets `need`. A group
    /// without addresses stands for all of them.
    pub(super) fn affects(&self, need: Need, group: &AddressGroup) -> bool {
        need != Need::AllServers
            || group.addresses.is_empty()
            || !group.addresses.is_disjoint(&self.impaired)
    }

    /// Returns the failures that harm the clients of `group` while this ATM serves it. Floating
    /// addresses need no log, and a leader commits without its own disk unless that stops for good.
    pub(super) fn harms<'a>(
        &'a self,
        group: &'a AddressGroup,
    ) -> impl Iterator<Item = (&'a Need, &'a String)> {
        self.failures()
            .filter(move |(need, _)| self.is_harmful(**need, group))
    }

    /// Returns the degradations that may harm `group`, including the unconfirmed ones.
    pub(super) fn degradations(&self, group: &AddressGroup) -> BTreeSet<Need> {
        self.lacks()
            .filter(|it| it.is_degradation() && self.is_harmful(*it, group))
            .collect()
    }

    fn is_harmful(&self, need: Need, group: &AddressGroup) -> bool {
        self.affects(need, group)
            && !(need.is_of_disk() && group.is_floating)
            && !(need == Need::FastDisk && group.is_default())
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

/// A requirement that an ATM must meet to serve clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// Neither the configuration nor an operator prevents this ATM from becoming active.
    Permission,
    /// The interfaces that lead to IPv4 VIPs and servers have an IPv4 address.
    Ipv4,
    /// The interfaces have a carrier and their addresses, and reach their neighbours.
    Link,
    /// The packet port is open.
    Port,
    /// The packet engine responds.
    Engine,
    /// A majority of the ATMs can call this one. Servers and operators use the same port.
    PeerPort,
    /// The kernel accepts the floating addresses, routes and rules.
    Floating,

    /// No tracked check of `AtmPool` is down, except those with a weight.
    Tracked,
    /// Changes of the host firewall complete in time.
    Firewall,
    /// At least one server responds.
    Servers,
    /// The daemon is not shutting down.
    Running,
    /// Every tracked check of `AtmPool` has a verdict.
    Checked,
    /// The routing daemon accepts the routes.
    Bgp,
    /// The interfaces lose few frames.
    LowLoss,
    /// Every server that the cluster considers up passes this ATM's checks.
    AllServers,
    /// The disk neither hangs nor fails.
    Disk,
    /// The disk syncs quickly.
    FastDisk,
}

impl Need {
    /// The requirements without which an ATM serves badly, but still serves. The most serious comes
    /// first.
    pub const DEGRADATIONS: [Self; 4] =
        [Self::LowLoss, Self::AllServers, Self::Disk, Self::FastDisk];

    /// Returns true for the requirements in [`Self::DEGRADATIONS`].
    pub fn is_degradation(self) -> bool {
        Self::DEGRADATIONS.contains(&self)
    }

    /// Returns true if not meeting this requirement is a failure. Other unmet requirements only
    /// prevent the ATM from becoming active.
    pub const fn is_failure(self) -> bool {
        !matches!(self, Self::Running | Self::Checked)
    }

    /// Returns true for the requirements that only the log has.
    pub(super) const fn is_of_disk(self) -> bool {
        matches!(self, Self::Disk | Self::FastDisk)
    }

    /// Returns true if an ATM can serve some addresses without meeting this requirement. Floating
    /// addresses need no servers, and `announce=arp` needs no BGP.
    pub(super) const fn is_partial(self) -> bool {
        matches!(self, Self::Servers | Self::Bgp)
    }
}
