//! Translates the addresses, routes and rules of VRRP instances into virtual hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::comments::{todo_comment, wrap};
use crate::hosts::{VirtualHostKey, to_bits};
use crate::routers::{self, Line, Router};
use crate::service::Farm;
use crate::statement::{Statement, number, parse_name, parse_switch};
use crate::units::Unit;
use crate::{Error, Origin};

/// The addresses of all VRRP instances.
#[derive(Default)]
pub(crate) struct Addresses<'a> {
    all: BTreeMap<IpAddr, VrrpAddress<'a>>,
    /// The interfaces of each router. The first is the default for addresses without `dev`.
    pub(crate) interfaces: Vec<Vec<String>>,
    /// The `Route` and `Rule` lines.
    routes: String,
}

struct VrrpAddress<'a> {
    prefix: Option<u32>,
    /// The address's interface on each router. `None` means the router's first interface.
    devices: Vec<Option<String>>,
    /// The keepalived statement that blocks traffic to the router's local programs at this address.
    no_accept: Option<&'a Statement>,
    line: &'a Statement,
    instance: &'a Statement,
}

impl<'a> Addresses<'a> {
    pub(crate) fn read(routers: &[Router<'a>]) -> Result<Self, Error> {
        let (mut addresses, mut routes) = (Self::default(), Vec::new());
        for router in routers {
            let mut interfaces = Vec::new();
            for instance in &router.instances {
                addresses.read_instance(router, instance, &mut interfaces)?;
            }
            addresses.interfaces.push(interfaces);
            routes.push(
                router
                    .instances
                    .iter()
                    .flat_map(|one| translate_routes(one))
                    .collect(),
            );
        }
        addresses.routes = routers::merge(&routes);
        for one in addresses.all.values() {
            if one.devices.len() < routers.len() {
                one.line
                    .todo("Changed: not all routers have this, but now it applies to all.");
            } else if one.devices.iter().any(|device| *device != one.devices[0]) {
                one.line.todo(
                    "The routers have this address on different interfaces. Each ATM uses the one \
                     whose network contains it, or else its first.",
                );
            }
        }
        Ok(addresses)
    }

    fn read_instance(
        &mut self,
        router: &Router<'a>,
        instance: &'a Statement,
        interfaces: &mut Vec<String>,
    ) -> Result<(), Error> {
        let interface = instance.get("interface", parse_name);
        add_interfaces(interfaces, interface.clone());
        let no_accept = find_no_accept(router, instance);
        for line in instance.entries("virtual_ipaddress|virtual_ipaddress_excluded") {
            if line.word(0) == "include" {
                continue;
            }
            let (address, prefix) = parse_prefixed(line)?;
            let device = read_options(line).or(interface.clone());
            add_interfaces(interfaces, device.clone());
            let new = VrrpAddress {
                prefix,
                devices: Vec::new(),
                no_accept,
                line,
                instance,
            };
            let known = self.all.entry(address).or_insert(new);
            known
                .devices
                .push(device.filter(|device| interfaces.first() != Some(device)));
            if known.prefix != prefix {
                line.todo("Changed: this occurs with several settings. The first applies.");
            }
        }
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.all.contains_key(&address)
    }

    /// Returns true if the network of one virtual address contains all `hosts`.
    pub(crate) fn has_network_of(&self, hosts: &[IpAddr]) -> bool {
        self.all.iter().any(|(address, one)| {
            let (bits, width) = to_bits(*address);
            let host_bits = width - one.prefix.unwrap_or(width);
            let mut hosts = hosts.iter().map(|host| to_bits(*host));
            hosts.all(|host| host.1 == width && (host.0 ^ bits) >> host_bits == 0)
        })
    }

    /// Returns true if an address of `instance` is on the network of one of the routers' `own`
    /// addresses, so that ARP can move it. Without a short prefix, a /24 or /64 is assumed.
    pub(crate) fn is_near(instance: &Statement, own: &[IpAddr]) -> bool {
        let lines = instance.entries("virtual_ipaddress|virtual_ipaddress_excluded");
        let mut addresses = lines.into_iter().filter_map(|it| parse_prefixed(it).ok());
        addresses.any(|(address, prefix)| {
            let (bits, width) = to_bits(address);
            let is_network = prefix.is_some_and(|it| it < width);
            let host_bits = if width == 32 { 8 } else { 64 };
            let is_near =
                |it: &IpAddr| to_bits(*it).1 == width && (to_bits(*it).0 ^ bits) >> host_bits == 0;
            is_network || own.iter().any(is_near)
        })
    }

    /// Returns the next hop of a default route that only the active ATM has.
    pub(crate) fn default_gateway(&self) -> Option<IpAddr> {
        self.routes.lines().find_map(|line| {
            let words: Vec<&str> = line.split_whitespace().collect();
            let ["Route", "default" | "0.0.0.0/0" | "::/0", options @ ..] = words.as_slice() else {
                return None;
            };
            let via = options.windows(2).find(|pair| pair[0] == "via")?;
            via[1].parse().ok().filter(|_| !options.contains(&"table"))
        })
    }

    /// Returns the lines of the `NAT` block. If exactly one address on the servers' network has no
    /// service, it is assumed to be the gateway. The gateway is also a floating address, so that
    /// local programs can use it.
    pub(crate) fn write_gateways(&self, farm: &Farm) -> String {
        let mut lines = String::new();
        for (version, width, usual_prefix) in [("IPv4", 32, 24), ("IPv6", 128, 64)] {
            // A server that has only a name is taken to use IPv4.
            let servers = farm.servers.behind_nat().map(|host| match host {
                conf::HostAddr::Address(address) => to_bits(*address),
                conf::HostAddr::Name(_) => (0, 32),
            });
            let servers: Vec<_> = servers.filter(|bits| bits.1 == width).collect();
            let fits = |(address, one): &(&IpAddr, &VrrpAddress<'_>)| {
                let prefix = one
                    .prefix
                    .filter(|prefix| *prefix < width)
                    .unwrap_or(usual_prefix);
                let (bits, own_width) = to_bits(**address);
                own_width == width
                    && servers
                        .iter()
                        .all(|server| (server.0 ^ bits) >> (width - prefix) == 0)
                    && !farm.hosts.contains_key(&VirtualHostKey::Address(**address))
            };
            let fitting: Vec<IpAddr> = self.all.iter().filter(fits).map(|(at, _)| *at).collect();
            match fitting.as_slice() {
                _ if servers.is_empty() => {}
                [gateway] => {
                    lines += &format!("  Gateway {gateway}\n");
                    self.all[gateway]
                        .line
                        .note("Guessed: this is the default gateway of the nat servers.");
                }
                _ => {
                    lines += &todo_comment(&format!(
                        "Write the nat servers' {version} gateway. No host may own it. If they \
                         cannot route through it, give each Server `source=` with a free address \
                         instead. If these servers are the routers, write `tunnel` instead of \
                         `nat`, and remove this block."
                    ));
                    lines += "  Gateway <address>\n";
                }
            }
        }
        lines
    }

    /// Returns the addresses of `unit`: first those without a service, and then the others.
    fn divide(&self, unit: &Unit<'_>, farm: &Farm) -> (Vec<IpAddr>, Vec<IpAddr>) {
        let own = self
            .all
            .iter()
            .filter(|(_, one)| unit.contains(one.instance));
        let own = own.map(|(address, _)| *address);
        own.partition(|address| !farm.hosts.contains_key(&VirtualHostKey::Address(*address)))
    }

    /// Returns the name of the first virtual host of `unit`.
    pub(crate) fn name_of(&self, unit: &Unit<'_>, farm: &Farm) -> String {
        let (floating, balanced) = self.divide(unit, farm);
        let first = floating.first().or(balanced.first()).map(IpAddr::to_string);
        unit.name.clone().or(first).unwrap_or_default()
    }

    /// Writes the virtual hosts of all `units`. Services without an instance go to the first unit.
    pub(crate) fn write_hosts(&self, origin: Origin, farm: &Farm, units: &[Unit<'_>]) -> String {
        let units = units.iter().enumerate();
        let hosts = units.map(|(at, unit)| self.write_unit(origin, farm, unit, at == 0));
        hosts.collect()
    }

    /// Writes a virtual host for each address with services, and one for all other addresses.
    fn write_unit(&self, origin: Origin, farm: &Farm, unit: &Unit<'_>, is_first: bool) -> String {
        let routes = unit.instances.iter().map(|instances| {
            let lines = instances.iter().flat_map(|one| translate_routes(one));
            lines.collect()
        });
        let once = routers::merge(&routes.collect::<Vec<_>>()) + &unit.notify;
        let (mut text, mut once, mut name) = (String::new(), once.as_str(), unit.name.as_deref());
        let ((floating, balanced), tracks) = (self.divide(unit, farm), &unit.tracks);
        if !floating.is_empty() {
            let head = self.write_head(name.take(), &floating, &unit.options);
            text += &format!("\n{head}{tracks}{once}EndVirtualHost\n");
            once = "";
        }
        for line in floating
            .iter()
            .filter_map(|address| self.all.get(address)?.no_accept)
        {
            line.todo(
                "Changed: with this, keepalived dropped all packets to the addresses. Now programs \
                 on the active ATM receive them, unless its firewall drops them.",
            );
        }
        for (host, pools) in &farm.hosts {
            let is_own = match host {
                VirtualHostKey::Address(it) if self.contains(*it) => balanced.contains(it),
                VirtualHostKey::Address(_) | VirtualHostKey::Name(_) | VirtualHostKey::Mark(_) => {
                    is_first
                }
            };
            if !is_own {
                continue;
            }
            text += "\n";
            match *host {
                VirtualHostKey::Name(ref name) => text += &format!("VirtualHost {name} floating\n"),
                VirtualHostKey::Mark(mark) => {
                    let todo = todo_comment(&format!(
                        "Write the address that gets mark {mark}, and remove it from other \
                         virtual hosts."
                    ));
                    text += &format!("VirtualHost fwmark-{mark}\n{todo}  Address <address>\n");
                }
                VirtualHostKey::Address(address)
                    if origin == Origin::Keepalived && !self.contains(address) =>
                {
                    text += &wrap(
                        "",
                        "# TODO: No vrrp_instance has this address. If a routing daemon announced \
                         it, add `announce=bgp`, or `announce=anycast` if other sites have it too. \
                         Otherwise ATM uses ARP or NDP. Then remove < and >.",
                    );
                    text += &format!("VirtualHost <{address}> floating\n");
                }
                VirtualHostKey::Address(address) => {
                    // IPVS leaves the other ports to the router's own programs.
                    let accepts = self
                        .all
                        .get(&address)
                        .is_none_or(|one| one.no_accept.is_none());
                    let floats = if accepts { " floating" } else { "" };
                    let options = format!("{floats}{}", unit.options);
                    text += &self.write_head(name.take(), &[address], &options);
                    text += tracks;
                    text += std::mem::take(&mut once);
                }
            }
            text.extend(pools.iter().map(|pool| format!("  AddServerPool {pool}\n")));
            text += "EndVirtualHost\n";
        }
        text + once
    }

    /// Writes the `VirtualHost` line, and an `Address` line for each address that it cannot
    /// express.
    fn write_head(&self, name: Option<&str>, addresses: &[IpAddr], options: &str) -> String {
        let lines: Vec<String> = addresses
            .iter()
            .map(|address| self.write_address(*address))
            .collect();
        // If `Address` lines follow, an address without a prefix length on the `VirtualHost` line
        // is treated only as a name.
        let (name, rest) = match (name, lines.split_first()) {
            (Some(name), _) => (name.to_owned(), lines.as_slice()),
            (None, Some((first, rest)))
                if !first.contains(' ') && (rest.is_empty() || first.contains('/')) =>
            {
                (first.clone(), rest)
            }
            (None, _) => (addresses[0].to_string(), lines.as_slice()),
        };
        let rest: String = rest
            .iter()
            .map(|line| format!("  Address {line}\n"))
            .collect();
        format!("VirtualHost {name}{options}\n{rest}")
    }

    fn write_address(&self, address: IpAddr) -> String {
        let mut text = address.to_string();
        if let Some(one) = self.all.get(&address) {
            text.extend(one.prefix.map(|prefix| format!("/{prefix}")));
            let devices: BTreeSet<_> = one.devices.iter().collect();
            if let (1, Some(Some(device))) = (devices.len(), devices.first()) {
                text += &format!(" dev {device}");
            }
        }
        text
    }
}

fn add_interfaces(interfaces: &mut Vec<String>, names: impl IntoIterator<Item = String>) {
    // `lo` carries an address, but no packets.
    for name in names.into_iter().filter(|it| it != "lo") {
        if !interfaces.contains(&name) {
            interfaces.push(name);
        }
    }
}

/// Strict mode implies `no_accept`, unless the instance says `accept`.
fn find_no_accept<'a>(router: &Router<'a>, instance: &'a Statement) -> Option<&'a Statement> {
    let globals = router.root().enter("global_defs", 1);
    let mut strict: Vec<_> = globals
        .iter()
        .flat_map(|block| block.enter("vrrp_strict", 1))
        .collect();
    strict.extend(instance.enter("strict_mode", 2));
    let strict = strict
        .pop()
        .filter(|line| parse_switch(line.word(1)) != Some(false));
    let line = instance.enter("accept|no_accept", 1).pop().or(strict)?;
    (line.word(0) != "accept").then_some(line)
}

fn parse_prefixed(line: &Statement) -> Result<(IpAddr, Option<u32>), Error> {
    let Some((address, prefix)) = line.take(0).split_once('/') else {
        return Ok((line.parse_address(line.word(0))?, None));
    };
    let address = line.parse_address(address)?;
    match number(1, to_bits(address).1)(prefix) {
        Some(prefix) => Ok((address, Some(prefix))),
        None => Err(Error::at(
            &line.place,
            format!("`{prefix}` is not a prefix length"),
        )),
    }
}

/// Reads an address's options up to the first untranslatable one, and returns its `dev`.
fn read_options(line: &Statement) -> Option<String> {
    let (mut device, mut is_known) = (None, true);
    for index in (1..line.words.len()).step_by(2) {
        match (line.word(index), line.word(index + 1)) {
            ("dev", name) => device = parse_name(name),
            ("label", _) => line.note("The address has no label, so ifconfig does not show it."),
            ("brd" | "broadcast", _) | ("scope", "global") => {}
            _ => is_known = false,
        }
        if is_known {
            line.take(index + 1);
        }
    }
    device
}

/// Translates routes and rules. Both syntaxes are close to that of ip(8). Unsupported options are
/// caught when the whole output is checked.
fn translate_routes(instance: &Statement) -> Vec<Line<'_>> {
    let mut lines = Vec::new();
    for (list, keyword) in [("virtual_routes", "Route"), ("virtual_rules", "Rule")] {
        for line in instance.entries(list) {
            let words = line.words.iter().map(|word| match word.as_str() {
                "gw" => "via",
                "default6" => "::/0",
                "preference" | "order" if keyword == "Rule" => "priority",
                other => other,
            });
            // `no_track` only controls whether keepalived restores the route.
            let mut words: Vec<&str> = words.filter(|word| *word != "no_track").collect();
            if keyword == "Route" {
                words.retain(|word| *word != "to");
                if words.len() > 2 && words[0] == "src" {
                    words.rotate_left(2);
                }
            }
            let text = words.join(" ");
            if text
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || " _-.:/".contains(c))
            {
                line.take(line.words.len());
                lines.push(Line::new(format!("  {keyword} {text}\n"), line));
            }
        }
    }
    lines
}
