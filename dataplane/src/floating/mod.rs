//! Makes the kernel's floating addresses, routes and rules match a [`FloatingSpec`] (ADR-0030).
//!
//! Invariant: an address is fenced before it is added, and stays fenced until it has been removed.

mod fence;
mod spec;
mod takeover_check;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io, thread};

use conf::{Route, Rule};
use dataplane_bpf::Kernel;
use model::Instant;
use model::planted::{self, Bug};
use model::server::ServicePorts;
use rtnetlink::packet_route::address::AddressHeaderFlags;
use tracing::{info, warn};

use crate::Handle;
use crate::clock::boottime;
use crate::network::floating::{FoundRoute, FoundRule, Placed, add_route, add_rule};
use crate::network::{Address, Link, Network};
use fence::{Fence, Sources};
pub use spec::{FloatingAddress, FloatingReport, FloatingSpec};
use takeover_check::TakeoverCheck;

/// The lifetime of an address in seconds. A shorter one would need more renewals, and each renewal
/// notifies every program that monitors the host's addresses.
const LIFETIME_S: u32 = 6;
/// The address lifetime when no fence is available, in which case only expiry can end a split
/// brain. The kernel counts whole seconds, and may round down.
const UNFENCED_LIFETIME_S: u32 = 2;
/// The maximum time to wait for new IPv6 addresses to become usable. There is a short delay even
/// without duplicate address detection.
const USABLE_WAIT_MAX: Duration = Duration::from_millis(200);
/// The default priority of the first rule. As with ip-rule(8), later rules take precedence.
const FIRST_PRIORITY: u32 = 32_765;
/// The index of the loopback interface in every network namespace.
const LOOPBACK: u32 = 1;

/// The floating addresses of this host. Its methods block, and apply to the calling thread's
/// network namespace. Dropping it changes nothing in the kernel.
#[derive(Debug)]
pub struct FloatingKeeper {
    interfaces: Vec<String>,
    fence: Fence,
    lifetime_s: u32,
    /// The addresses that this process has added. They are tracked here because Linux before 5.18
    /// cannot tag an address with its origin.
    added: BTreeMap<Placed, Added>,
    /// The name of each address's link. It stays the same if the link's network disappears briefly.
    links: BTreeMap<IpAddr, String>,
    /// The routes and rules from the previous update.
    routes: Vec<Route>,
    rules: Vec<Rule>,
    /// Set while the kernel is known to have none of our routes and rules.
    has_no_routing: bool,
    takeover_check: TakeoverCheck,
}

#[derive(Clone, Copy, Debug)]
struct Added {
    has_prefix_route: bool,
    renewed: Instant,
}

impl FloatingKeeper {
    /// Creates a keeper for the ATM's `interfaces`, whose fence follows the lease of `engine`.
    pub fn new(interfaces: &[String], engine: &Handle) -> Self {
        let is_off = planted::is(Bug::NoFence) || planted::is(Bug::AddressKept);
        Self::with_kernel(interfaces, engine.kernel().filter(|_| !is_off))
    }

    fn with_kernel(interfaces: &[String], kernel: Option<Arc<Kernel>>) -> Self {
        Self {
            interfaces: interfaces.to_vec(),
            fence: Fence::new(kernel),
            lifetime_s: LIFETIME_S,
            added: BTreeMap::new(),
            links: BTreeMap::new(),
            routes: Vec::new(),
            rules: Vec::new(),
            has_no_routing: false,
            takeover_check: TakeoverCheck::default(),
        }
    }

    /// Returns the time after which [`put`](Self::put) must be repeated.
    pub fn interval(&self) -> Duration {
        Duration::from_secs(self.lifetime_s.into()) / 3
    }

    /// Changes the kernel to match `spec`, as far as it can, and renews the lifetimes.
    ///
    /// # Errors
    /// Fails if the kernel's state cannot be read.
    pub fn put(&mut self, spec: &FloatingSpec) -> io::Result<FloatingReport> {
        let network = Network::read()?;
        let mut blockers = Vec::new();
        let is_running = |name: &String| network.link(name).is_some_and(|link| link.running);
        let mut has_links = self.interfaces.iter().all(is_running);
        let (mut sources, mut held, mut standby) = (Sources::default(), Vec::new(), Vec::new());
        self.links
            .retain(|address, _| spec.addresses.iter().any(|it| it.address == *address));
        for wanted in &spec.addresses {
            let address = wanted.address;
            let own = self.own(&network).filter(|own| own.address == address);
            let own_links: Vec<_> = own.map(|own| own.link).collect();
            // Fencing this address would cut off the host, or a keepalived that still uses it.
            if own_links.iter().any(|link| *link != LOOPBACK) {
                blockers.push(format!(
                    "another program has added {address}: remove it there"
                ));
                continue;
            }
            let link = self.choose_link(&network, wanted);
            has_links &= link.is_ok();
            let no_ports = ServicePorts::default();
            let is_server = !own_links.is_empty();
            let open = if is_server {
                &wanted.server_ports
            } else {
                &no_ports
            };
            sources.add(wanted, link.as_ref().ok().copied(), open);
            self.remember_link(&network, address, link.as_ref().ok().copied());
            let place = link.map(|link| Placed {
                link,
                address,
                prefix_len: wanted.prefix_len,
            });
            match place {
                Ok(place) if wanted.is_held => held.push(place),
                Ok(place) => standby.push(place),
                Err(why) => blockers.push(why),
            }
        }
        let links = self.links_to_fence(&network, spec);
        let unfenced = self.fence.extend(&sources, &links, &mut blockers).err();
        self.lifetime_s = if unfenced.is_some() {
            UNFENCED_LIFETIME_S
        } else {
            LIFETIME_S
        };
        let mut failures = self.update(&network, &held, &spec.routes, &spec.rules)?;
        // An owner's changes fail while a link is down or missing. Those errors would outlast their
        // cause, which is a blocker or a finding of the self-check.
        if !has_links && spec.addresses.iter().any(|it| it.is_held) {
            failures.clear();
        }
        let obstacles = match has_links && blockers.is_empty() && failures.is_empty() {
            true => self
                .takeover_check
                .run(&network, standby, &spec.standby_routes),
            false => Vec::new(),
        };
        if self.added.keys().all(|added| held.contains(added)) {
            self.fence.retain(&sources, &links, &network)?;
        }
        let all = spec.addresses.iter().map(|wanted| wanted.address);
        let absent = all.filter(|address| !self.added.keys().any(|it| it.address == *address));
        Ok(FloatingReport {
            blockers,
            failures,
            obstacles,
            absent: absent.collect(),
            unfenced,
        })
    }

    /// Removes all addresses, routes and rules, also those of an earlier process, but no fence.
    ///
    /// # Errors
    /// Fails if the kernel's state cannot be read.
    pub fn withdraw(&mut self) -> io::Result<FloatingReport> {
        Ok(FloatingReport {
            failures: self.update(&Network::read()?, &[], &[], &[])?,
            ..FloatingReport::default()
        })
    }

    /// Removes the addresses, routes and rules left by a killed process, but keeps its fence.
    /// Returns whether there were any.
    ///
    /// # Errors
    /// Fails if the kernel's state cannot be read or changed.
    pub fn clean_up() -> io::Result<bool> {
        let addresses = Network::read()?.floating.len();
        if addresses + FoundRoute::all()?.len() + FoundRule::all()?.len() == 0 {
            return Ok(false);
        }
        match Self::with_kernel(&[], None).withdraw()?.failures.pop() {
            Some(failure) => Err(io::Error::other(failure)),
            None => Ok(true),
        }
    }

    /// Returns the host's addresses, excluding the floating ones that this process added.
    fn own<'a>(&'a self, network: &'a Network) -> impl Iterator<Item = &'a Address> + Clone {
        let all = network.addresses.iter();
        all.filter(|found| !self.added.contains_key(&placed(found)))
    }

    /// Returns the index of the link on which an address belongs.
    fn choose_link(&self, network: &Network, wanted: &FloatingAddress) -> Result<u32, String> {
        let address = wanted.address;
        let is_near = |name: &&String| {
            let index = network.link(name).map(|link| link.index);
            let mut own = self.own(network);
            own.any(|own| Some(own.link) == index && own.is_near(address))
        };
        let name = (wanted.device.as_ref())
            .or_else(|| self.interfaces.iter().find(is_near))
            .or_else(|| self.links.get(&address))
            .or(self.interfaces.first());
        let name = name.map_or("", String::as_str);
        // The engine announces an address only on Ethernet. Other links need no packet port.
        let is_ethernet = network.link(name).is_some_and(|link| link.mac.is_some());
        if is_ethernet && !self.interfaces.iter().any(|known| known == name) {
            return Err(format!(
                "{address} belongs on {name}: add that to `interfaces` in atmd.toml"
            ));
        }
        match network.link(name) {
            None => Err(format!("{address} belongs on {name}, which is missing")),
            // The self-check watches only the links in `interfaces`.
            Some(link) if !is_ethernet && !link.running => {
                Err(format!("{address} belongs on {name}, which is down"))
            }
            Some(link) => Ok(link.index),
        }
    }

    fn remember_link(&mut self, network: &Network, address: IpAddr, index: Option<u32>) {
        if let Some(name) = index.and_then(|index| link_name(network, index)) {
            self.links.insert(address, name.to_owned());
        }
    }

    /// Returns the links on which the host is likely to send. Container links are excluded, because
    /// there can be many and other programs own their qdiscs.
    fn links_to_fence<'a>(&self, network: &'a Network, spec: &FloatingSpec) -> Vec<&'a Link> {
        let is_routable = |own: &Address| match own.address {
            IpAddr::V4(v4) => !v4.is_link_local(),
            IpAddr::V6(v6) => !v6.is_unicast_link_local(),
        };
        let is_used = |link: &&Link| {
            let mut routes = spec.routes.iter().chain(&self.routes);
            self.interfaces.contains(&link.name)
                || spec
                    .addresses
                    .iter()
                    .any(|it| it.device.as_ref() == Some(&link.name))
                || routes.any(|route| route.device.as_ref() == Some(&link.name))
                || network.addresses_of(link.index).any(is_routable)
        };
        let links = network.links.iter().filter(|link| link.index != LOOPBACK);
        links.filter(is_used).collect()
    }

    /// Updates the kernel, and returns an error message for each rejected change.
    fn update(
        &mut self,
        network: &Network,
        held: &[Placed],
        routes: &[Route],
        rules: &[Rule],
    ) -> io::Result<Vec<String>> {
        let mut failures = Vec::new();
        self.remove_addresses(network, held, &mut failures);
        self.add_addresses(network, held, &mut failures);
        let wants_none = routes.is_empty() && rules.is_empty();
        if wants_none && self.has_no_routing {
            return Ok(failures);
        }
        self.has_no_routing = false;
        self.update_routes(network, routes, &mut failures)?;
        self.update_rules(rules, &mut failures)?;
        self.has_no_routing = wants_none && failures.is_empty();
        Ok(failures)
    }

    /// Removes unwanted addresses, and those that must be re-added.
    fn remove_addresses(&mut self, network: &Network, held: &[Placed], failures: &mut Vec<String>) {
        let unlabelled = network.addresses.iter();
        let unlabelled = unlabelled.filter(|found| self.added.contains_key(&placed(found)));
        let mut found: Vec<&Address> = network.floating.iter().chain(unlabelled).collect();
        // Removing a primary address promotes the next one, and rewrites the routes of the rest.
        found.sort_by_key(|it| !it.flags.contains(AddressHeaderFlags::Secondary));
        self.added.retain(|added, _| {
            let is_there = found.iter().any(|found| placed(found) == *added);
            if !is_there && held.contains(added) {
                warn!(address = %added.address, "floating address has gone: restoring it");
            }
            is_there
        });
        for found in found {
            let place = placed(found);
            let needs_route = self.needs_prefix_route(network, place);
            let is_as_wanted = |added: &Added| added.has_prefix_route == needs_route;
            // The host's own address must be primary, or the kernel sends from the floating
            // address.
            let displaces_own = found.address.is_ipv4()
                && !found.flags.contains(AddressHeaderFlags::Secondary)
                && self.own(network).any(|own| {
                    (own.link, own.prefix_len) == (found.link, found.prefix_len)
                        && own.is_near(found.address)
                });
            if held.contains(&place)
                && self.added.get(&place).is_some_and(is_as_wanted)
                && !displaces_own
            {
                continue;
            }
            match remove_alone(network, found) {
                Ok(()) => {
                    self.added.remove(&place);
                    info!(address = %place.address, "floating address removed");
                }
                Err(error) => failures.push(format!("it cannot remove {}: {error}", place.address)),
            }
        }
    }

    fn add_addresses(&mut self, network: &Network, held: &[Placed], failures: &mut Vec<String>) {
        let now = boottime();
        let mut new6 = Vec::new();
        for place in held {
            let before = self.added.get(place).map(|added| added.renewed);
            // Skip recently renewed addresses. Each renewal causes a netlink notification, which
            // triggers another update, so renewing every time would loop.
            if before.is_some_and(|renewed| now < renewed + self.interval() / 2) {
                continue;
            }
            let (address, interface) = (place.address, link_name(network, place.link));
            let interface = interface.unwrap_or_default();
            let has_prefix_route = self.needs_prefix_route(network, *place);
            if let Err(error) = place.put(has_prefix_route, self.lifetime_s) {
                failures.push(format!("it cannot add {address} to {interface}: {error}"));
                continue;
            }
            let added = Added {
                has_prefix_route,
                renewed: now,
            };
            if self.added.insert(*place, added).is_none() {
                info!(%address, interface, "floating address added");
                new6.extend(address.is_ipv6().then_some(*place));
            }
        }
        wait_until_usable(&new6);
    }

    /// Returns whether none of the host's own networks on the link covers this address's network.
    fn needs_prefix_route(&self, network: &Network, place: Placed) -> bool {
        !self.own(network).any(|own| {
            own.link == place.link
                && own.prefix_len <= place.prefix_len
                && own.is_near(place.address)
        })
    }

    fn update_routes(
        &mut self,
        network: &Network,
        routes: &[Route],
        failures: &mut Vec<String>,
    ) -> io::Result<()> {
        let link = |route: &Route| Some(network.link(route.device.as_ref()?)?.index);
        let mut missing: Vec<&Route> = routes.iter().collect();
        for found in FoundRoute::all()? {
            let is_kept = |it: &&Route| found.matches(it, link(it)) && self.routes.contains(it);
            if let Some(at) = missing.iter().position(is_kept) {
                missing.remove(at);
            } else if let Err(error) = found.remove() {
                failures.push(format!("it cannot remove a route: {error}"));
            }
        }
        for route in missing {
            match add_on_device(network, route) {
                Ok(()) => info!(%route, "route added"),
                Err(error) => failures.push(format!("it cannot add the route `{route}`: {error}")),
            }
        }
        self.routes = routes.to_vec();
        Ok(())
    }

    fn update_rules(&mut self, rules: &[Rule], failures: &mut Vec<String>) -> io::Result<()> {
        let found = FoundRule::all()?;
        if self.rules == rules && found.len() == rules.len() {
            return Ok(());
        }
        // Add new rules before removing old ones, so that an unchanged rule is never missing.
        for (rule, priority) in rules.iter().zip((1..=FIRST_PRIORITY).rev()) {
            if let Err(error) = add_rule(rule, priority) {
                failures.push(format!("it cannot add the rule `{rule}`: {error}"));
            }
        }
        let errors = found.into_iter().filter_map(|old| old.remove().err());
        failures.extend(errors.map(|error| format!("it cannot remove a rule: {error}")));
        self.rules = rules.to_vec();
        Ok(())
    }
}

/// Removes an address, but not the others in its network. By default, the kernel removes these
/// together with their primary address.
fn remove_alone(network: &Network, found: &Address) -> io::Result<()> {
    let interface = link_name(network, found.link).unwrap_or_default();
    let path = format!("/proc/sys/net/ipv4/conf/{interface}/promote_secondaries");
    let is_changed = found.address.is_ipv4()
        && fs::read(&path).is_ok_and(|value| value == b"0\n")
        && fs::write(&path, "1").is_ok();
    let removed = placed(found).remove();
    if is_changed {
        let _link_is_gone = fs::write(&path, "0");
    }
    removed
}

/// Adds a route through its device, if it names one.
fn add_on_device(network: &Network, route: &Route) -> io::Result<()> {
    match route.device.as_ref().map(|name| network.link(name)) {
        Some(None) => Err(io::Error::from_raw_os_error(libc::ENODEV)),
        link => add_route(route, link.flatten().map(|it| it.index)),
    }
}

const fn placed(found: &Address) -> Placed {
    Placed {
        link: found.link,
        address: found.address,
        prefix_len: found.prefix_len,
    }
}

fn link_name(network: &Network, index: u32) -> Option<&str> {
    let link = network.links.iter().find(|link| link.index == index);
    link.map(|link| link.name.as_str())
}

/// Waits until these new IPv6 addresses can be used by sockets and routes.
fn wait_until_usable(new: &[Placed]) {
    let end = boottime() + USABLE_WAIT_MAX;
    let is_tentative = |found: &Address| {
        found.flags.contains(AddressHeaderFlags::Tentative) && new.contains(&placed(found))
    };
    let any_is_tentative =
        |now: Network| now.floating.iter().chain(&now.addresses).any(is_tentative);
    while !new.is_empty() && boottime() < end && Network::read().is_ok_and(any_is_tentative) {
        thread::sleep(Duration::from_millis(1));
    }
}
