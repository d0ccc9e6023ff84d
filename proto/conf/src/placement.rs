//! The options that decide which ATMs serve a virtual host: `active=`, `prefer=` and its own
//! `Track` lines (docs/design/addresses.md).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::nat::Nat;
use super::track::Track;
use super::types::{Config, ForwardingMethod, Notify, VirtualHost};

/// The number of ATMs that forward the addresses of a virtual host at the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Active {
    /// Only the ATM that owns the addresses.
    #[default]
    One,
    /// Every ATM. The routers spread the traffic by ECMP.
    All,
}

impl Active {
    /// All values of `active=`, with their keywords in the configuration file.
    pub const NAMES: [(&'static str, Self); 2] = [("one", Self::One), ("all", Self::All)];

    /// Returns the keyword used in the configuration file.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::One => "one",
            Self::All => "all",
        }
    }
}

impl VirtualHost {
    /// Returns true if the virtual host does not simply follow the active ATM.
    #[must_use]
    pub fn has_own_placement(&self) -> bool {
        self.active == Active::All || !self.prefer.is_empty() || !self.tracks.is_empty()
    }
}

impl Config {
    /// Returns true if ATMs other than the active one may have to forward.
    #[must_use]
    pub fn needs_node_leases(&self) -> bool {
        let mut hosts = self.virtual_hosts.iter();
        self.parts.iter().any(|part| part.active == Active::All)
            || hosts.any(VirtualHost::has_own_placement)
    }

    /// Returns each tracked check once: those of `AtmPool`, then those of the virtual hosts.
    #[must_use]
    pub fn all_tracks(&self) -> Vec<&Track> {
        let own = self.virtual_hosts.iter().flat_map(|host| &host.tracks);
        let all = self.atm_pool.tracks.iter().chain(own);
        let mut seen = BTreeSet::new();
        all.filter(|it| seen.insert(it.id())).collect()
    }

    /// Returns the top-level `Notify` lines, followed by those of the virtual hosts.
    pub fn all_notify(&self) -> impl Iterator<Item = &Notify> {
        let own = self.virtual_hosts.iter().flat_map(|host| &host.notify);
        self.notify.iter().chain(own)
    }

    /// Returns the addresses to which a server with this `method` and `source=` sends its replies.
    /// The IPv4 and IPv6 gateways are always returned together.
    #[must_use]
    pub fn reply_addresses(&self, method: ForwardingMethod, source: Option<IpAddr>) -> Vec<IpAddr> {
        match (method, source) {
            (ForwardingMethod::Nat, Some(source)) => vec![source],
            (ForwardingMethod::Nat, None) => self.nat.iter().flat_map(Nat::gateways).collect(),
            (ForwardingMethod::Direct | ForwardingMethod::Tunnel, _) => Vec::new(),
        }
    }

    /// Returns, for each virtual host, the gateways and source addresses that must be on the same
    /// ATM as its VIPs. `hosts` maps host names to addresses.
    #[must_use]
    pub fn nat_addresses(&self, hosts: &BTreeMap<String, IpAddr>) -> Vec<BTreeSet<IpAddr>> {
        if self.nat.is_none() && self.servers.iter().all(|it| it.source.is_none()) {
            return vec![BTreeSet::new(); self.virtual_hosts.len()];
        }
        let servers = self.servers.iter();
        let by_server: BTreeMap<&String, Vec<IpAddr>> = servers
            .map(|it| (&it.name, self.reply_addresses(it.method, it.source)))
            .collect();
        let fallbacks: BTreeMap<&String, &Vec<String>> = (self.services.iter())
            .map(|service| (&service.name, &service.fallbacks))
            .collect();
        let by_pool = self.server_pools.iter().map(|pool| {
            let offers = pool.servers.iter().flat_map(|added| &added.offers);
            let spare = offers.filter_map(|offer| fallbacks.get(&offer.service).copied());
            let names = pool.servers.iter().map(|added| &added.server);
            let names = names.chain(spare.flatten());
            let addresses = names.filter_map(|name| by_server.get(name)).flatten();
            (&pool.name, addresses.copied().collect())
        });
        let by_pool: BTreeMap<&String, BTreeSet<IpAddr>> = by_pool.collect();
        let outbound = self.nat.iter().flat_map(|nat| &nat.outbound);
        let outbound: BTreeSet<IpAddr> = outbound.map(|line| line.from).collect();
        let by_host = self.virtual_hosts.iter().map(|host| {
            let pools = host.pools().filter_map(|it| by_pool.get(it));
            let mut addresses: BTreeSet<IpAddr> = pools.flatten().copied().collect();
            let mut vips = host.virtual_addresses().filter_map(|it| it.address(hosts));
            if vips.any(|vip| outbound.contains(&vip)) {
                addresses.extend(self.reply_addresses(ForwardingMethod::Nat, None));
            }
            addresses
        });
        by_host.collect()
    }
}

/// Groups the indices of `sets` into connected components, where two sets are connected if they
/// share an element. The groups and their members are sorted.
#[must_use]
pub fn linked<T: Ord>(sets: &[BTreeSet<T>]) -> Vec<Vec<usize>> {
    let mut users = BTreeMap::<&T, Vec<usize>>::new();
    for (index, set) in sets.iter().enumerate() {
        for element in set {
            users.entry(element).or_default().push(index);
        }
    }
    let mut left: BTreeSet<usize> = (0..sets.len()).collect();
    let mut groups = Vec::new();
    while let Some(first) = left.pop_first() {
        let (mut group, mut open) = (Vec::new(), vec![first]);
        while let Some(index) = open.pop() {
            group.push(index);
            let elements = sets.get(index).into_iter().flatten();
            let others = elements.filter_map(|it| users.remove(it)).flatten();
            open.extend(others.filter(|other| left.remove(other)));
        }
        group.sort_unstable();
        groups.push(group);
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_are_linked_through_other_sets() {
        let sets = ["a", "x", "b", "", "bc", "ca"].map(|it| it.chars().collect::<BTreeSet<_>>());
        assert_eq!(linked(&sets), [vec![0, 2, 4, 5], vec![1], vec![3]]);
    }
}
