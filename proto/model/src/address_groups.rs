//! Derives the groups of addresses that move between ATMs together (ADR-0040).
//!
//! Invariant: every address for which an ATM replies or sends is in exactly one group, and a NAT
//! connection has its VIP and its reply address in the same group.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use conf::{Active, ForwardingMethod, VirtualHost};

use crate::state::State;

/// Addresses that are always on the same ATMs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressGroup {
    /// VIPs, floating addresses, gateways and source addresses. The set is not empty.
    pub addresses: BTreeSet<IpAddr>,
    /// The names of its virtual hosts, in file order.
    pub virtual_hosts: Vec<String>,
    /// True with `active=all`.
    pub is_shared: bool,
    /// The ATMs of `prefer=`, the most preferred first.
    pub prefer: Vec<String>,
    /// The names of its own tracked checks, as [`conf::Track`] displays them.
    pub tracks: BTreeSet<String>,
}

impl AddressGroup {
    /// Returns true for the group without options of its own, which follows the active ATM.
    #[must_use]
    pub fn is_default(&self) -> bool {
        !self.is_shared && self.prefer.is_empty() && self.tracks.is_empty()
    }

    /// Returns the name of its first virtual host, or an empty name for the default group.
    #[must_use]
    pub fn name(&self) -> &str {
        let first = self.virtual_hosts.first().filter(|_| !self.is_default());
        first.map_or("", String::as_str)
    }

    fn has_options_of(&self, other: &Self) -> bool {
        (self.is_shared, &self.prefer, &self.tracks)
            == (other.is_shared, &other.prefer, &other.tracks)
    }
}

impl State {
    /// Returns the address groups, in the order of their first virtual hosts.
    ///
    /// Virtual hosts are in one group if they share an address or have the same options. The
    /// connections that an earlier version has left link addresses too, until they end.
    #[must_use]
    pub fn address_groups(&self) -> Vec<AddressGroup> {
        let Some(current) = self.current() else {
            return Vec::new();
        };
        let config = &current.config;
        // The first sets are those of the virtual hosts.
        let mut sets = config.nat_addresses(&current.hosts);
        for (set, host) in sets.iter_mut().zip(&config.virtual_hosts) {
            let vips = host.virtual_addresses();
            set.extend(vips.filter_map(|vip| current.address(&vip)));
        }
        let gateways = config.reply_addresses(ForwardingMethod::Nat, None);
        sets.push(gateways.into_iter().collect());
        let sources = self.servers.values().filter_map(|server| server.source);
        let vips = self.services.values().map(|service| service.vip);
        let others: BTreeSet<IpAddr> = sources.chain(vips).collect();
        sets.extend(others.into_iter().map(|address| BTreeSet::from([address])));
        let mut in_use = BTreeMap::<IpAddr, BTreeSet<IpAddr>>::new();
        for (service, server) in self.in_use() {
            if let Some(service) = self.services.get(&service)
                && let Some(server) = self.servers.get(&server)
            {
                let method = match service.is_outbound() {
                    true => ForwardingMethod::Nat,
                    false => server.method,
                };
                let set = in_use.entry(service.vip);
                let set = set.or_insert_with(|| BTreeSet::from([service.vip]));
                set.extend(config.reply_addresses(method, server.source));
            }
        }
        sets.extend(in_use.into_values());

        let mut groups: Vec<AddressGroup> = Vec::new();
        for members in conf::linked(&sets) {
            let hosts = members
                .iter()
                .filter_map(|it| config.virtual_hosts.get(*it));
            let mut group = without_addresses(&hosts.collect::<Vec<_>>());
            let addresses = members.iter().filter_map(|it| sets.get(*it));
            group.addresses.extend(addresses.flatten());
            // NAT connections from before `active=all` keep the VIP on one ATM.
            group.is_shared = group.is_shared && !self.has_reply_address(&group.addresses);
            match groups.iter_mut().find(|it| it.has_options_of(&group)) {
                Some(same) => {
                    same.addresses.append(&mut group.addresses);
                    same.virtual_hosts.append(&mut group.virtual_hosts);
                }
                None => groups.push(group),
            }
        }
        groups.retain(|group| !group.addresses.is_empty());
        groups
    }

    /// Returns true if one of `addresses` is a gateway or a source address.
    fn has_reply_address(&self, addresses: &BTreeSet<IpAddr>) -> bool {
        let nat = self.current().and_then(|it| it.config.nat.as_ref());
        let gateways = nat.into_iter().flat_map(conf::Nat::gateways);
        let sources = self.servers.values().filter_map(|server| server.source);
        gateways.chain(sources).any(|it| addresses.contains(&it))
    }
}

/// Combines the options of virtual hosts that must be on the same ATM.
fn without_addresses(hosts: &[&VirtualHost]) -> AddressGroup {
    let is_shared = !hosts.is_empty() && hosts.iter().all(|host| host.active == Active::All);
    let preferring = hosts.iter().find(|it| !is_shared && !it.prefer.is_empty());
    let tracks = hosts.iter().flat_map(|host| &host.tracks);
    AddressGroup {
        addresses: BTreeSet::new(),
        virtual_hosts: hosts.iter().map(|host| host.host.to_string()).collect(),
        is_shared,
        prefer: preferring.map(|it| it.prefer.clone()).unwrap_or_default(),
        tracks: tracks.map(ToString::to_string).collect(),
    }
}
