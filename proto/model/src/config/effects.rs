//! Lists what a new configuration changes for the clients, which its text does not always show.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::entries::{Current, ServerEntry, ServiceEntry};
use super::names::Resolved;
use super::numbering::Numbered;
use super::offers::pool_offers;
use super::version::{wanted_servers, wanted_services};
use crate::ids::ConfigNumber;

/// The length of a list that a person can still read.
const EFFECTS_MAX: usize = 200;

/// The kind of the effect that a rename has on a drained, disabled or reweighted server.
pub const ADMIN_STATE_ENDED: &str = "admin-state-ended";

/// Returns whether the operator has taken a server out of a service, and the weight that they have
/// given it. The arguments are the names of both.
pub type AdminStates<'a> = &'a dyn Fn(&str, &str) -> (bool, Option<u16>);

/// One consequence of a new configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Effect {
    /// A stable name, such as `server-removed`.
    pub kind: &'static str,
    pub text: String,
    /// The open connections that it concerns, if it can concern any that an ATM tracks.
    pub scope: Option<Scope>,
}

impl Effect {
    const fn unscoped(kind: &'static str, text: String) -> Self {
        let scope = None;
        Self { kind, text, scope }
    }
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
pub fn effects(before: Resolved<'_>, after: Resolved<'_>, admin: AdminStates<'_>) -> Vec<Effect> {
    let (mut old, new) = (Inventory::new(before, admin), Inventory::new(after, admin));
    let moved = before.hosts.iter().filter_map(|(name, from)| {
        let to = after.hosts.get(name).filter(|to| *to != from)?;
        let text = format!("{name} changes from {from} to {to}");
        Some(Effect::unscoped("address-changed", text))
    });
    let changed = old.follow_services(&new);
    let added = new.surplus(&old, &COMES);
    let added = added.map(|it| Effect { scope: None, ..it });
    let all = old.find_ended_admin_states(&new, admin).into_iter();
    let all = all.chain(moved).chain(old.surplus(&new, &GOES));
    let all = all.chain(old.find_overridden_weights(&new, admin));
    let mut all = Vec::from_iter(all.chain(changed).chain(added).take(EFFECTS_MAX + 1));
    if let Some(last) = all.get_mut(EFFECTS_MAX) {
        let text = format!("only the first {EFFECTS_MAX} effects are listed");
        *last = Effect::unscoped("more", text);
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

/// All that can come or go.
struct Inventory {
    /// Whether each VIP is floating.
    vips: BTreeMap<IpAddr, bool>,
    /// By VIP and description.
    services: BTreeMap<(IpAddr, String), (ServiceEntry, Offering)>,
    servers: BTreeMap<String, ServerEntry>,
    /// The file's weights, by the names of the server and the service.
    weights: BTreeMap<(String, String), u16>,
}

impl Inventory {
    fn new(file: Resolved<'_>, admin: AdminStates<'_>) -> Self {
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
            let weighted = lists.flatten();
            let weighted = weighted.filter(|it| admin(it.0, service).1.unwrap_or(it.1) > 0);
            Arc::new(weighted.map(|(name, _)| (*name).to_owned()).collect())
        };
        // Services with the same pools share their list, so the cost is not the product of both.
        let (mut shared, mut services) = (BTreeMap::new(), BTreeMap::new());
        for it in wanted_services(&current) {
            let Some(pools) = pools_of.get(&(it.vip, it.virtual_host.clone())).copied() else {
                continue;
            };
            let servers = shared.entry((pools, it.name.clone()));
            let servers = servers.or_insert_with(|| offering(pools, &it.name));
            let (protocol, ports) = (it.protocol.as_str(), &it.ports);
            let text = format!("service {} ({protocol}:{ports}) at {}", it.name, it.vip);
            services.insert((it.vip, text), (it, Arc::clone(servers)));
        }
        let mut weights = BTreeMap::<_, u16>::new();
        for (service, servers) in offers.values().flatten() {
            for (server, weight) in servers {
                let key = ((*server).to_owned(), (*service).to_owned());
                let sum = weights.entry(key).or_default();
                *sum = sum.saturating_add(*weight);
            }
        }
        let servers = wanted_servers(&current).into_iter();
        Self {
            vips,
            services,
            servers: servers.map(|it| (it.name.clone(), it)).collect(),
            weights,
        }
    }

    /// Lists the services that keep their connections in `new` under another name or with other
    /// ports, and files each under its new description.
    fn follow_services(&mut self, new: &Self) -> Vec<Effect> {
        let mut gone = BTreeMap::<IpAddr, Vec<_>>::new();
        let is_gone = |key: &_, _: &mut _| !new.services.contains_key(key);
        for ((vip, text), service) in self.services.extract_if(.., is_gone) {
            gone.entry(vip).or_default().push((text, service));
        }
        let mut effects = Vec::new();
        for (key, (entry, _)) in &new.services {
            if !self.services.contains_key(key)
                && let Some(there) = gone.get_mut(&key.0)
                && let Some(at) = there.iter().position(|(_, (old, _))| old.is_same(entry))
            {
                let (old, service) = there.remove(at);
                let (name, protocol) = (&entry.name, entry.protocol.as_str());
                let text = format!("{old} becomes {name} ({protocol}:{})", entry.ports);
                effects.push(Effect::unscoped("service-changed", text));
                self.services.insert(key.clone(), service);
            }
        }
        for (vip, there) in gone {
            let keyed = there.into_iter().map(|(text, it)| ((vip, text), it));
            self.services.extend(keyed);
        }
        effects
    }

    /// Lists the hosts that would get connections against an admin state. That belongs to the names
    /// of the server and the service, so it does not follow a rename.
    fn find_ended_admin_states(&self, new: &Self, admin: AdminStates<'_>) -> Vec<Effect> {
        let place = |it: &ServerEntry| (it.address, it.port);
        let stays = |old: &&ServerEntry| new.servers.get(&old.name).map(place) == Some(place(old));
        let gone = self.servers.values().filter(|it| !stays(it));
        let gone = BTreeMap::from_iter(gone.map(|it| (place(it), it.name.as_str())));
        let mut former_services = BTreeMap::<&str, BTreeSet<&str>>::new();
        for (key, (entry, _)) in &new.services {
            let old = self.services.get(key).map_or(&entry.name, |it| &it.0.name);
            let former = former_services.entry(entry.name.as_str()).or_default();
            former.insert(old.as_str());
        }
        let ended = new.weights.iter().filter_map(|((server, service), weight)| {
            let (is_out, given) = admin(server, service);
            let weight = Some(given.unwrap_or(*weight)).filter(|it| *it > 0 && !is_out)?;
            let renamed = gone.get(&place(new.servers.get(server)?)).copied();
            let is_known = self.servers.get(server).is_some_and(|it| stays(&it));
            let former = renamed.filter(|_| !is_known).unwrap_or(server);
            let mut services = former_services.get(service.as_str())?.iter();
            let what = services.find_map(|old| match admin(former, old) {
                (true, _) => Some("is drained or disabled".to_owned()),
                (false, Some(given)) if given != weight => Some(format!("has weight {given}")),
                (false, _) => None,
            })?;
            let text = format!(
                "server {former} {what}, but the rename ends that: {server} gets weight {weight} \
                 in service {service}"
            );
            Some(Effect::unscoped(ADMIN_STATE_ENDED, text))
        });
        ended.take(EFFECTS_MAX + 1).collect()
    }

    /// Lists the weights that `new` changes in vain.
    fn find_overridden_weights(&self, new: &Self, admin: AdminStates<'_>) -> Vec<Effect> {
        let overridden = new.weights.iter().filter_map(|(key, weight)| {
            self.weights.get(key).filter(|old| *old != weight)?;
            let (server, service) = key;
            let given = admin(server, service).1.filter(|it| it != weight)?;
            let text = format!(
                "server {server} keeps weight {given} in service {service}, which `atmctl server \
                 weight` has set"
            );
            Some(Effect::unscoped("weight-overridden", text))
        });
        overridden.take(EFFECTS_MAX + 1).collect()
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
        let services = services.map(move |((vip, text), (entry, _))| {
            let scope = Scope {
                vip: Some(*vip),
                service: Some(entry.name.clone()),
                server: None,
            };
            effect(of_service, text, Some(scope))
        });
        let servers = self.servers.iter();
        let servers = servers.filter(move |(name, it)| other.servers.get(*name) != Some(*it));
        let servers = servers.map(move |(name, it)| {
            let scope = Scope {
                server: Some((name.clone(), it.address)),
                ..Scope::default()
            };
            let source = it.source.map(|source| format!(" source={source}"));
            let port = it.port.map(|port| format!(" port={port}"));
            let options = String::from_iter(source.into_iter().chain(port));
            let (address, method) = (it.address, it.method.as_str());
            let text = format!("server {name} ({address} {method}{options})");
            effect(of_server, &text, Some(scope))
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
                    service: Some(service.name.clone()),
                    server: self.servers.get(name).map(|it| (name.clone(), it.address)),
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
        list_with(after, address, &|_, _| (false, None))
    }

    fn list_with(after: &str, address: u8, admin: AdminStates<'_>) -> Vec<String> {
        let [old, new] = [(FILE, 12), (after, address)].map(|(text, last)| {
            let hosts = BTreeMap::from([("b.test".to_owned(), IpAddr::from([10, 0, 0, last]))]);
            (conf::check("", text).config.unwrap(), hosts)
        });
        let [old, new] = [&old, &new].map(|(config, hosts)| Resolved { config, hosts });
        Vec::from_iter(effects(old, new, admin).into_iter().map(|it| it.text))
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
                "tcp:80,443",
                &["service web (tcp:80) at 10.0.0.100 becomes web (tcp:80,443)"],
            ),
            (
                "web",
                "www",
                &["service web (tcp:80) at 10.0.0.100 becomes www (tcp:80)"],
            ),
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
    fn a_weight_of_the_operator_outranks_that_of_the_file() {
        let admin = |server: &str, _: &str| (false, (server == "a").then_some(5));
        let kept = "server a keeps weight 5 in service web, which `atmctl server weight` has set";
        assert_eq!(
            list_with(&FILE.replace("a web", "a web/0"), 12, &admin),
            [kept]
        );
    }

    #[test]
    fn a_rename_that_ends_an_admin_state_is_listed() {
        let (service, server) = (
            FILE.replace("web", "www"),
            FILE.replace("Server a", "Server c"),
        );
        let (drained, weighted) = ((true, None), (false, Some(0)));
        let added = FILE.replace("EndServers", "Server c 10.0.0.11 direct\nEndServers");
        let added = added.replace("AddServer a", "AddServer c");
        for (case, after, of_service, state, is_ended) in [
            ("no rename", FILE.to_owned(), "web", drained, false),
            ("the service", service.clone(), "web", drained, true),
            ("its weight", service.clone(), "web", weighted, true),
            ("all are drained", service.clone(), "", drained, false),
            (
                "weight 0",
                service.replace("a www", "a www/0"),
                "web",
                drained,
                false,
            ),
            ("the server", server.clone(), "", drained, true),
            ("both", server.replace("web", "www"), "web", drained, true),
            (
                "another host",
                server.replace("0.11", "0.13"),
                "",
                drained,
                false,
            ),
            ("a second line", added, "", drained, false),
        ] {
            let admin = |server: &str, service: &str| {
                let applies = server == "a" && ["", service].contains(&of_service);
                if applies { state } else { (false, None) }
            };
            let all = list_with(&after, 12, &admin);
            let is_listed = all.iter().any(|it| it.contains("the rename ends that"));
            assert_eq!(is_listed, is_ended, "{case}: {all:?}");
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
