//! Derives the groups of addresses that move between ATMs together (docs/design/addresses.md).
//!
//! Invariant: every address that an ATM answers for or sends from is in exactly one group. A NAT
//! connection's VIP and reply address are in the same group.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use conf::{Active, ForwardingMethod, VirtualHost};

use crate::PerList;
use crate::config::catalog::Catalog;
use crate::hashing::Usage;
use crate::ids::ServerId;
use crate::state::{ServiceEntry, State};

/// Addresses that are always on the same ATMs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressGroup {
    /// VIPs, floating addresses, gateways and source addresses. The set is not empty.
    pub addresses: BTreeSet<IpAddr>,
    /// The names of the group's virtual hosts, in file order.
    pub virtual_hosts: Vec<String>,
    /// True with `active=all`.
    pub is_ecmp: bool,
    /// True if no address has a balanced service.
    pub is_floating: bool,
    /// The ATMs listed in `prefer=`, in order of preference.
    pub prefer: Vec<String>,
    /// The [IDs](conf::Track::id) of the group's own tracked checks.
    pub tracks: BTreeSet<String>,
}

impl AddressGroup {
    /// Returns true for the group with no placement options, which follows the active ATM.
    #[must_use]
    pub fn is_default(&self) -> bool {
        !self.is_ecmp && self.prefer.is_empty() && self.tracks.is_empty()
    }

    /// Returns the name of the group's first virtual host, or an empty string for the default
    /// group.
    #[must_use]
    pub fn name(&self) -> &str {
        let first = self.virtual_hosts.first().filter(|_| !self.is_default());
        first.map_or("", String::as_str)
    }

    fn has_options_of(&self, other: &Self) -> bool {
        (self.is_ecmp, &self.prefer, &self.tracks) == (other.is_ecmp, &other.prefer, &other.tracks)
    }
}

impl State {
    /// Returns the address groups, ordered by their first virtual host.
    ///
    /// Virtual hosts are in one group if they share an address or have the same options. Addresses
    /// also stay in one group while an open connection from an earlier configuration version uses
    /// them together.
    #[must_use]
    pub fn address_groups(&self) -> Vec<AddressGroup> {
        let mut groups = self.catalog.address_groups(self.usage());
        let atms = || {
            self.current()
                .into_iter()
                .flat_map(|it| &it.config.atm_pool.atms)
        };
        // `prefer=` lists hosts, and a renumbered ATM has another name.
        for host in groups.iter_mut().flat_map(|it| &mut it.prefer) {
            if let Some(atm) =
                atms().find(|it| it.given_name.is_some() && it.host.to_string() == *host)
            {
                *host = atm.name();
            }
        }
        groups
    }

    /// Returns the addresses of all address groups.
    pub fn all_addresses(&self) -> BTreeSet<IpAddr> {
        let groups = self.address_groups().into_iter();
        groups.flat_map(|group| group.addresses).collect()
    }
}

impl Catalog {
    fn address_groups(&self, usage: Usage<'_>) -> Vec<AddressGroup> {
        let Some(current) = self.current.as_ref() else {
            return Vec::new();
        };
        let config = &current.config;
        // `sets` starts with one address set per virtual host, in file order.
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
        let has_nat = config.nat.is_some() || self.servers.values().any(|it| it.source.is_some());
        let replies_to = |server: ServerId, is_outbound: bool| {
            let server = self.servers.get(&server).into_iter();
            server.flat_map(move |server| match is_outbound {
                true => config.reply_addresses(ForwardingMethod::Nat, server.source),
                false => config.reply_addresses(server.method, server.source),
            })
        };
        let mut link = |service: &ServiceEntry, addresses: &BTreeSet<IpAddr>| {
            let set = in_use.entry(service.vip).or_default();
            set.insert(service.vip);
            set.extend(addresses);
        };
        for (service, server) in usage.connections.counts().keys().take_while(|_| has_nat) {
            if let Some(service) = self.services.get(service) {
                link(
                    service,
                    &replies_to(*server, service.is_outbound()).collect(),
                );
            }
        }
        let mut by_set = PerList::<_, BTreeSet<IpAddr>>::default();
        for (service, set) in usage.hashed_servers_in_use().take_while(|_| has_nat) {
            let addresses = by_set.get(set, || {
                set.iter()
                    .flat_map(|it| replies_to(it.server, false))
                    .collect()
            });
            if let Some(service) = self.services.get(&service) {
                link(service, addresses);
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
            // Keep the VIP on one ATM while it has NAT connections that predate `active=all`.
            group.is_ecmp = group.is_ecmp && !self.has_reply_address(&group.addresses);
            match groups.iter_mut().find(|it| it.has_options_of(&group)) {
                Some(same) => {
                    same.addresses.extend(group.addresses);
                    same.virtual_hosts.append(&mut group.virtual_hosts);
                }
                None => groups.push(group),
            }
        }
        groups.retain(|group| !group.addresses.is_empty());
        let balanced = BTreeSet::from_iter(self.services.values().map(|it| it.vip));
        for group in &mut groups {
            group.is_floating = group.addresses.is_disjoint(&balanced);
        }
        groups
    }

    /// Returns true if one of `addresses` is a gateway or a source address.
    fn has_reply_address(&self, addresses: &BTreeSet<IpAddr>) -> bool {
        let nat = self.current.as_ref().and_then(|it| it.config.nat.as_ref());
        let gateways = nat.into_iter().flat_map(conf::Nat::gateways);
        let sources = self.servers.values().filter_map(|server| server.source);
        gateways.chain(sources).any(|it| addresses.contains(&it))
    }
}

/// Combines the options of virtual hosts that must be on the same ATM.
fn without_addresses(hosts: &[&VirtualHost]) -> AddressGroup {
    let is_ecmp = !hosts.is_empty() && hosts.iter().all(|host| host.active == Active::All);
    let preferring = hosts.iter().find(|it| !is_ecmp && !it.prefer.is_empty());
    let tracks = hosts.iter().flat_map(|host| &host.tracks);
    AddressGroup {
        addresses: BTreeSet::new(),
        virtual_hosts: hosts.iter().map(|host| host.host.to_string()).collect(),
        is_ecmp,
        is_floating: false,
        prefer: preferring.map(|it| it.prefer.clone()).unwrap_or_default(),
        tracks: tracks.map(conf::Track::id).collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::command::{Command, Control, Response};
    use crate::testing::begin_epoch;

    const FARM: &str = "\
        NAT\n Gateway 10.0.1.1\nEndNAT\n\
        Services\n Service web tcp:80 none\nEndServices\n\
        Servers\n Server n 10.0.1.11 nat\n Server s 10.0.1.12 nat source=10.0.1.2\n\
        Server t 10.0.1.13 tunnel\nEndServers\n\
        ServerPool n\n AddServer n web\nEndServerPool\nServerPool s\n AddServer s web\nEndServerPool\n\
        ServerPool t\n AddServer t web\nEndServerPool\n\
        AtmPool\n AddAtm 10.0.0.1\n AddAtm 10.0.0.2\n AddAtm 10.0.0.3\nEndAtmPool\n";

    /// Configures one virtual host per (options, pool) pair, with addresses starting at 10.0.0.101.
    fn apply(state: &mut State, hosts: &[(&str, &str)]) {
        let blocks = (101..).zip(hosts).map(|(n, (options, pool))| {
            format!("VirtualHost 10.0.0.{n} {options}\n AddServerPool {pool}\nEndVirtualHost\n")
        });
        let text = FARM.to_owned() + &blocks.collect::<Vec<_>>().concat();
        let version = Control::apply_text(text, BTreeMap::new(), None, "test").unwrap();
        let applied = state.apply(Command::Control(version));
        assert!(matches!(applied, Response::Applied(_)), "{applied:?}");
    }

    /// Describes each group by its kind and the last two octets of its addresses.
    fn groups(state: &State) -> Vec<String> {
        let describe = |group: AddressGroup| {
            let kind = match (group.is_default(), group.is_ecmp) {
                (true, _) => "default",
                (_, true) => "shared",
                _ => "own",
            };
            format!("{kind} {:?}", group.addresses).replace("10.0.", "")
        };
        state.address_groups().into_iter().map(describe).collect()
    }

    /// kube-vip#947: two services that shared an address were assigned to different nodes.
    #[test]
    fn virtual_hosts_with_a_common_address_or_equal_options_are_one_group() {
        let mut state = State::default();
        let hosts = [
            ("prefer=10.0.0.2", "n"),
            ("", "n"),
            ("prefer=10.0.0.3", "s"),
            ("prefer=10.0.0.3", "t"),
            ("announce=bgp active=all", "t"),
            ("", "t"),
        ];
        apply(&mut state, &hosts);
        let expected = [
            "own {0.101, 0.102, 1.1}",
            "own {0.103, 0.104, 1.2}",
            "shared {0.105}",
            "default {0.106}",
        ];
        assert_eq!(groups(&state), expected);
    }

    #[test]
    fn a_vip_stays_with_the_gateway_while_nat_connections_may_be_left() {
        let mut state = State::default();
        apply(&mut state, &[("", "n")]);
        let begin = begin_epoch(1, "10.0.0.1", 1, Duration::from_secs(1));
        let _begun = state.apply(Command::Control(begin));
        let shared = [("announce=bgp active=all", "t")];
        apply(&mut state, &shared);
        assert_eq!(groups(&state), ["default {0.101, 1.1, 1.2}"]);
        let mut fresh = State::default();
        apply(&mut fresh, &shared);
        assert_eq!(groups(&fresh), ["shared {0.101}", "default {1.1, 1.2}"]);
    }
}
