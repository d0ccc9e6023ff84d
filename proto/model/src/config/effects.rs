//! Lists what a new configuration changes for the clients, which its text does not always show.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::entries::{Current, ServerEntry, ServiceEntry};
use super::names::Resolved;
use super::offers::pool_offers;
use super::version::{wanted_servers, wanted_services};
use crate::ids::ConfigNumber;

/// The length of a list that a person can still read.
const EFFECTS_MAX: usize = 200;

/// One consequence of a new configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Effect {
    /// A stable name, such as `server-removed`.
    pub kind: &'static str,
    pub text: String,
    /// The open connections that it concerns, if it can concern any that an ATM tracks.
    pub scope: Option<Scope>,
}

/// Selects connections by all of its fields that are set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scope {
    vip: Option<IpAddr>,
    service: Option<String>,
    server: Option<(String, IpAddr)>,
}

impl Scope {
    /// Returns true if it selects the connections of `service` on `server`.
    #[must_use]
    pub fn has(&self, service: &ServiceEntry, server: &ServerEntry) -> bool {
        let is_server = |(name, at): &(String, _)| *at == server.address && *name == server.name;
        self.vip.is_none_or(|it| it == service.vip)
            && self.server.as_ref().is_none_or(is_server)
            && self.service.as_ref().is_none_or(|it| *it == service.name)
    }
}

/// Returns the effects of replacing the file `before` by `after`. What goes is listed first.
#[must_use]
pub fn effects(before: Resolved<'_>, after: Resolved<'_>) -> Vec<Effect> {
    let (old, new) = (Inventory::new(before), Inventory::new(after));
    let moved = before.hosts.iter().filter_map(|(name, from)| {
        let to = after.hosts.get(name).filter(|to| *to != from)?;
        Some(Effect {
            kind: "address-changed",
            text: format!("{name} changes from {from} to {to}"),
            scope: None,
        })
    });
    let added = new.surplus(&old, &COMES);
    let added = added.map(|it| Effect { scope: None, ..it });
    let all = moved.chain(old.surplus(&new, &GOES)).chain(added);
    let mut all = Vec::from_iter(all.take(EFFECTS_MAX + 1));
    if let Some(last) = all.get_mut(EFFECTS_MAX) {
        *last = Effect {
            kind: "more",
            text: format!("only the first {EFFECTS_MAX} effects are listed"),
            scope: None,
        };
    }
    all
}

/// The words for one direction of a change.
struct Direction {
    /// The kinds for a VIP, a service, a server and an offer.
    kinds: [&'static str; 4],
    done: &'static str,
    of_offer: &'static str,
}

static GOES: Direction = Direction {
    kinds: [
        "vip-removed",
        "service-removed",
        "server-removed",
        "offer-removed",
    ],
    done: "removed",
    of_offer: "leaves",
};
static COMES: Direction = Direction {
    kinds: ["vip-added", "service-added", "server-added", "offer-added"],
    done: "added",
    of_offer: "joins",
};

/// The names of the servers that get new connections of a service.
type Offering = Arc<BTreeSet<String>>;

/// All that can come or go. Whatever has another description in the next version is replaced.
struct Inventory {
    /// Whether each VIP is floating.
    vips: BTreeMap<IpAddr, bool>,
    /// By VIP and description.
    services: BTreeMap<(IpAddr, String), (String, Offering)>,
    /// The address and the description of each server, by name.
    servers: BTreeMap<String, (IpAddr, String)>,
}

impl Inventory {
    fn new(file: Resolved<'_>) -> Self {
        let config = Arc::new(file.config.clone());
        let current = Current {
            number: ConfigNumber(0),
            file: Arc::clone(&config),
            config,
            hosts: Arc::new(file.hosts.clone()),
        };
        let (mut vips, mut pools_of) = (BTreeMap::new(), BTreeMap::new());
        for host in &file.config.virtual_hosts {
            for vip in host.virtual_addresses().filter_map(|it| file.address(&it)) {
                *vips.entry(vip).or_default() |= host.is_floating;
                pools_of.insert((vip, host.host.to_string()), &host.server_pools);
            }
        }
        let offers = pool_offers(file.config);
        let offering = |pools: &[String], service: &str| -> Offering {
            let lists = pools.iter();
            let lists = lists.filter_map(|pool| offers.get(pool.as_str())?.get(service));
            let weighted = lists.flatten().filter(|(_, weight)| *weight > 0);
            Arc::new(weighted.map(|(name, _)| (*name).to_owned()).collect())
        };
        // Services with the same pools share their list, so the cost is not the product of both.
        let (mut shared, mut services) = (BTreeMap::new(), BTreeMap::new());
        for it in wanted_services(&current) {
            let Some(pools) = pools_of.get(&(it.vip, it.virtual_host)).copied() else {
                continue;
            };
            let servers = shared.entry((pools, it.name.clone()));
            let servers = servers.or_insert_with(|| offering(pools, &it.name));
            let (protocol, ports) = (it.protocol.as_str(), &it.ports);
            let text = format!("service {} ({protocol}:{ports}) at {}", it.name, it.vip);
            services.insert((it.vip, text), (it.name, Arc::clone(servers)));
        }
        let servers = wanted_servers(&current).into_iter().map(|it| {
            let port = it.port.map(|port| format!(" port={port}"));
            let (method, port) = (it.method.as_str(), port.unwrap_or_default());
            let text = format!("server {} ({} {method}{port})", it.name, it.address);
            (it.name, (it.address, text))
        });
        Self {
            vips,
            services,
            servers: servers.collect(),
        }
    }

    /// Lists what `other` lacks.
    fn surplus<'a>(
        &'a self,
        other: &'a Self,
        direction: &'a Direction,
    ) -> impl Iterator<Item = Effect> + 'a {
        let [of_vip, of_service, of_server, _] = direction.kinds;
        let effect = move |kind, what: &str, scope| Effect {
            kind,
            text: format!("{what} is {}", direction.done),
            scope,
        };
        let vips = self.vips.iter();
        let vips = vips.filter(move |(vip, _)| !other.vips.contains_key(vip));
        let vips = vips.map(move |(vip, is_floating)| {
            let scope = Scope {
                vip: Some(*vip),
                ..Scope::default()
            };
            let scope = (!is_floating).then_some(scope);
            effect(of_vip, &format!("VIP {vip}"), scope)
        });
        let services = self.services.iter();
        let services = services.filter(move |(key, _)| !other.services.contains_key(key));
        let services = services.map(move |((vip, text), (name, _))| {
            let scope = Scope {
                vip: Some(*vip),
                service: Some(name.clone()),
                server: None,
            };
            effect(of_service, text, Some(scope))
        });
        let servers = self.servers.iter();
        let servers = servers.filter(move |(name, it)| other.servers.get(*name) != Some(*it));
        let servers = servers.map(move |(name, (address, text))| {
            let scope = Scope {
                server: Some((name.clone(), *address)),
                ..Scope::default()
            };
            effect(of_server, text, Some(scope))
        });
        let offers = self.surplus_offers(other, direction);
        vips.chain(services).chain(servers).chain(offers)
    }

    /// Lists the servers that offer a service only here, although `other` has both.
    fn surplus_offers(&self, other: &Self, direction: &Direction) -> Vec<Effect> {
        let (mut compared, mut effects) = (BTreeMap::new(), Vec::new());
        for (key, (service, here)) in &self.services {
            let Some((_, there)) = other.services.get(key) else {
                continue;
            };
            let surplus = compared.entry((Arc::as_ptr(here), Arc::as_ptr(there)));
            let surplus = surplus.or_insert_with(|| {
                let names = here.difference(there);
                Vec::from_iter(names.filter(|it| other.servers.contains_key(*it)))
            });
            let (vip, text) = key;
            effects.extend(surplus.iter().map(|&name| Effect {
                kind: direction.kinds[3],
                text: format!("server {name} {} {text}", direction.of_offer),
                scope: Some(Scope {
                    vip: Some(*vip),
                    service: Some(service.clone()),
                    server: self.servers.get(name).map(|it| (name.clone(), it.0)),
                }),
            }));
            if effects.len() > EFFECTS_MAX {
                break;
            }
        }
        effects
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "Services\nService web tcp:80 none\nEndServices\n\
        Servers\nServer a 10.0.0.11 tunnel\nServer b b.test tunnel\nEndServers\n\
        ServerPool p\nAddServer a web\nAddServer b web\nEndServerPool\n\
        AtmPool\nAddAtm 10.0.0.1\nEndAtmPool\n\
        VirtualHost 10.0.0.100\nAddServerPool p\nEndVirtualHost\n";

    fn list(after: &str, address: u8) -> Vec<String> {
        let [old, new] = [(FILE, 12), (after, address)].map(|(text, last)| {
            let hosts = BTreeMap::from([("b.test".to_owned(), IpAddr::from([10, 0, 0, last]))]);
            (conf::check("", text).config.unwrap(), hosts)
        });
        let [old, new] = [&old, &new].map(|(config, hosts)| Resolved { config, hosts });
        Vec::from_iter(effects(old, new).into_iter().map(|it| it.text))
    }

    #[test]
    fn a_new_address_is_an_effect_of_the_same_text() {
        assert_eq!(list(FILE, 12), [""; 0]);
        let expected = [
            "b.test changes from 10.0.0.12 to 10.0.0.77",
            "server b (10.0.0.12 tunnel) is removed",
            "server b (10.0.0.77 tunnel) is added",
        ];
        assert_eq!(list(FILE, 77), expected);
    }

    #[test]
    fn all_that_comes_or_goes_is_listed() {
        let leaves = ["server a leaves service web (tcp:80) at 10.0.0.100"];
        for (from, to, expected) in [
            ("AddServer a web\n", "", &leaves[..]),
            ("a web", "a web/0", &leaves),
            ("a web", "a web/2 # more", &[]),
            (
                "tcp:80",
                "tcp:81",
                &[
                    "service web (tcp:80) at 10.0.0.100 is removed",
                    "service web (tcp:81) at 10.0.0.100 is added",
                ],
            ),
            (
                "0.100",
                "0.101",
                &[
                    "VIP 10.0.0.100 is removed",
                    "service web (tcp:80) at 10.0.0.100 is removed",
                    "VIP 10.0.0.101 is added",
                    "service web (tcp:80) at 10.0.0.101 is added",
                ],
            ),
        ] {
            assert_eq!(list(&FILE.replace(from, to), 12), expected, "{to}");
        }
    }

    #[test]
    fn a_long_list_is_cut_short_and_says_so() {
        let hosts = (1..=250).map(|n| format!("VirtualHost 10.0.1.{n}/16\nEndVirtualHost\n"));
        let all = list(&(FILE.to_owned() + &String::from_iter(hosts)), 12);
        assert_eq!(all.len(), EFFECTS_MAX + 1);
        assert!(all[EFFECTS_MAX].starts_with("only the first"));
    }
}
