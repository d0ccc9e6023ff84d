//! Translates each `virtual_server` into a service with a pool of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::Error;
use crate::checker::{self, CheckKind, HealthCheck};
use crate::comments::todo_comment;
use crate::statement::{Statement, format_millis, inherit, number, parse_switch};

/// The maximum number of virtual addresses in a configuration, and thus in an address range.
const ADDRESSES_MAX: u128 = 256;
/// The maximum number of lines in a `virtual_server_group`. Each line can expand to 256 addresses.
const GROUP_MAX: usize = 4096;
/// The maximum number of `AddServer` lines that fit in a 1 MiB configuration. A small input can
/// exceed this, because a `virtual_server_group` repeats the servers for each of its ports.
const OFFERS_MAX: usize = 50_000;

/// The reason for leaving out a service whose servers are other ports of its own address.
pub(crate) const OWN_PORTS: &str =
    "ATM cannot balance between the ports of its own host. Keep IPVS for that, or use a proxy";

/// The services translated so far. The strings are sections of the output file.
#[derive(Default)]
pub(crate) struct Farm {
    pub(crate) user_checks: String,
    pub(crate) services: String,
    pub(crate) pools: String,
    pub(crate) servers: BTreeMap<ServerKey, ImportedServer>,
    /// The names of each virtual host's server pools.
    pub(crate) hosts: BTreeMap<VirtualHostKey, Vec<String>>,
    pub(crate) has_checks: bool,
    /// True if a service was left out because of [`OWN_PORTS`].
    pub(crate) has_own_ports: bool,
    /// The routers' own addresses. Set this before adding a service.
    pub(crate) routers: Vec<IpAddr>,
    names: BTreeMap<String, usize>,
    offers: usize,
}

/// The parts of a `Server` line that tell servers apart.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ServerKey {
    pub(crate) address: IpAddr,
    pub(crate) method: &'static str,
    /// The port of a `nat` server, if it differs from the service's.
    pub(crate) port: Option<u16>,
}

impl ServerKey {
    /// Parses a `real_server` or `sorry_server` line. Only a NAT server can use a port other than
    /// the service's `port`.
    fn parse(line: &Statement, method: &'static str, port: u16) -> Result<Self, Error> {
        let own = line.take_port(2)?;
        Ok(Self {
            address: line.parse_address(line.word(1))?,
            method,
            port: (method == "nat" && own != 0 && own != port).then_some(own),
        })
    }
}

pub(crate) struct ImportedServer {
    pub(crate) name: String,
    pub(crate) ping: bool,
}

/// Identifies a virtual host, by address or by firewall mark.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum VirtualHostKey {
    Address(IpAddr),
    /// A firewall mark. The address is only in the firewall rules, so the operator must supply it.
    Mark(u32),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PortKey {
    /// A port number, where 0 means all ports.
    Number(u16),
    Mark(u32),
}

impl Farm {
    /// Adds a `virtual_server` at each of its addresses that `is_announced` accepts.
    pub(crate) fn add(
        &mut self,
        root: &Statement,
        service: &Statement,
        is_announced: impl Fn(IpAddr) -> bool,
    ) -> Result<(), Error> {
        let protocol = service
            .find("protocol")
            .map_or("tcp", |line| line.take(1))
            .to_lowercase();
        let servers = service.list("real_server").len();
        if servers == 0 || !matches!(protocol.as_str(), "tcp" | "udp") {
            service.todo("Left out: a service needs TCP or UDP, and at least one server.");
            return Ok(());
        }
        let is_own_port = |real: &&Statement| {
            real.word(1) == service.word(1) && !["", "0", service.word(2)].contains(&real.word(2))
        };
        if service.list("real_server").iter().all(is_own_port) {
            service.todo(format!("Left out: {OWN_PORTS}."));
            self.has_own_ports = true;
            return Ok(());
        }
        // `ip_family` is redundant, because the addresses determine the IP version. For a firewall
        // mark, the operator supplies the addresses.
        service.enter("ip_family", 2);
        let mut is_served = false;
        for (ports, mut hosts) in find_hosts(root, service)? {
            let before = hosts.len();
            hosts.retain(|host| match *host {
                VirtualHostKey::Address(address) => is_announced(address),
                VirtualHostKey::Mark(_) => true,
            });
            if hosts.len() < before {
                service.todo(
                    "Left out at each address that no vrrp_instance has: keepalived never \
                     announced it, and it may belong to another host. If it is in use, add it to \
                     virtual_ipaddress and import again. Nothing is balanced at a VirtualHost \
                     without AddServerPool.",
                );
            }
            if hosts.is_empty() {
                continue;
            }
            is_served = true;
            self.offers += servers + hosts.len();
            if self.offers > OFFERS_MAX {
                return Err(Error::at(
                    &service.place,
                    "the result would have more than 1 MiB",
                ));
            }
            let name = self.add_service(service, &protocol, ports)?;
            for host in hosts {
                self.hosts.entry(host).or_default().push(name.clone());
            }
        }
        if !is_served {
            // Report the whole block as unused, instead of reporting each of its lines.
            service.used.set(0);
        }
        Ok(())
    }

    fn add_service(
        &mut self,
        service: &Statement,
        protocol: &str,
        ports: PortKey,
    ) -> Result<String, Error> {
        let (name, listen, port) = match ports {
            PortKey::Number(0) => (format!("{protocol}-all"), format!("{protocol}:1-65535"), 0),
            PortKey::Number(port) => (
                format!("{protocol}-{port}"),
                format!("{protocol}:{port}"),
                port,
            ),
            PortKey::Mark(mark) => {
                self.services += &todo_comment(&format!(
                    "Write the protocol and ports that get mark {mark}."
                ));
                (format!("fwmark-{mark}"), "<protocol:ports>".to_owned(), 0)
            }
        };
        let (name, udp) = (self.make_unique(name), protocol == "udp");
        let check = choose_check(service, port, udp);
        let (mut pool, mut nat, mut ping) = (String::new(), false, false);
        for real in service.list("real_server") {
            let mut key = ServerKey::parse(real, find_method(service, real), port)?;
            if key.method == "nat" && key.port.is_none() && self.routers.contains(&key.address) {
                key.method = "tunnel";
                real.todo(
                    "Changed: a server on a router is reached by `tunnel` instead of NAT. Its \
                     program has to listen on the virtual address, or on all addresses.",
                );
            }
            let weight = real.get("weight", number(0, 65535)).unwrap_or(1);
            let (method, server) = (key.method, self.add_server(key));
            server.ping |= !real.enter("PING_CHECK", 1).is_empty();
            (nat, ping) = (nat || method == "nat", ping || server.ping);
            let weight = match weight {
                1 => String::new(),
                _ => format!("/{weight}"),
            };
            pool += &format!("  AddServer {} {name}{weight}\n", server.name);
        }
        let mut options = translate_scheduling(service);
        // A sticky client keeps its server, so there is nothing to schedule for each packet.
        let is_sticky = options.iter().any(|it| it.starts_with("sticky"));
        if udp && !nat && service.get("ops", parse_switch) == Some(true) && !is_sticky {
            options.push("per-packet".to_owned());
        }
        options.extend(self.add_fallback(service, port)?);
        let (mut agent, mut fall) = ("none".to_owned(), String::new());
        if let Some(check) = check {
            self.has_checks = true;
            let detection = compare_detection(service, &check);
            (agent, fall) = (
                self.add_check(&name, check.agent),
                format!(" fall={}", check.fall),
            );
            options.extend(check.options);
            pool += &detection;
            for what in ["Port"].into_iter().chain(ping.then_some("Server")) {
                pool += &format!("  Check{what}Frequency {}\n", format_millis(check.every_ms));
                pool += &format!("  Check{what}Timeout {}\n", format_millis(check.timeout_ms));
            }
        }
        self.services += &format!("  Service {name} {listen} {agent} {}\n", options.join(" "));
        self.pools += &format!("\nServerPool {name}{fall}\n{pool}EndServerPool\n");
        Ok(name)
    }

    fn add_check(&mut self, service: &str, agent: CheckKind) -> String {
        let line = match agent {
            CheckKind::BuiltIn(name) => return name.to_owned(),
            CheckKind::Program(program) => format!("  Check {program}"),
            CheckKind::Missing => {
                todo_comment("Name a program that takes ADDRESS PORT SOCKTYPE and runs your check.")
                    + "  Check <program>"
            }
        };
        self.user_checks += &format!("\nUserCheck check-{service}\n{line}\nEndUserCheck\n");
        format!("check-{service}")
    }

    fn add_fallback(&mut self, service: &Statement, port: u16) -> Result<Option<String>, Error> {
        let Some(sorry) = service.find("sorry_server") else {
            return Ok(None);
        };
        let method = service.get("sorry_server_lvs_method", parse_method);
        let method = method
            .or(service.get("lvs_method|lb_kind", parse_method))
            .unwrap_or("nat");
        let key = ServerKey::parse(sorry, method, port)?;
        if key.address.is_loopback() {
            sorry.todo("Left out: a fallback= cannot have a loopback address.");
            return Ok(None);
        }
        sorry.todo("Changed: a fallback= has to pass the same check as the other servers.");
        Ok(Some(format!("fallback={}", self.add_server(key).name)))
    }

    fn add_server(&mut self, key: ServerKey) -> &mut ImportedServer {
        let name = match self.servers.get(&key) {
            Some(known) => known.name.clone(),
            None => {
                let port = key.port.map(|port| format!("-{port}")).unwrap_or_default();
                self.make_unique(format!("rs-{}{port}", key.address).replace(':', "_"))
            }
        };
        self.servers
            .entry(key)
            .or_insert(ImportedServer { name, ping: false })
    }

    fn make_unique(&mut self, name: String) -> String {
        let count = self.names.entry(name.clone()).or_default();
        *count += 1;
        if *count == 1 {
            name
        } else {
            format!("{name}-{count}")
        }
    }
}

/// Picks one check for the whole service. keepalived allows a different check for each server.
fn choose_check(service: &Statement, port: u16, udp: bool) -> Option<HealthCheck> {
    let reals = service.list("real_server");
    let checks: Vec<_> = reals
        .iter()
        .map(|real| checker::translate(service, real, port, udp))
        .collect();
    let chosen = checks.iter().flatten().next().cloned();
    for (real, check) in reals.iter().zip(checks) {
        if check != chosen {
            real.todo("Changed: all servers of a service get the check of the first that has one.");
        }
    }
    if chosen.is_none() {
        service.enter("delay_loop|delay_before_retry|inhibit_on_failure", 2);
        service.note("Nothing checks these servers. Replace `none` with a health check.");
    }
    chosen
}

/// Returns a comment with the new failure detection time, if it differs from the old one.
fn compare_detection(service: &Statement, check: &HealthCheck) -> String {
    let (old, new) = check.detection_ms();
    if old.max(new) > 2 * old.min(new) {
        service.todo(
            "Changed: a failed check is repeated after other delays, so a server is taken out \
             much sooner or later. Its ServerPool gives both times; adjust fall= there.",
        );
    }
    if old.abs_diff(new) < 1000 {
        return String::new();
    }
    let (old, new) = (format_millis(old), format_millis(new));
    format!("  # A server that refuses its checks is out within {new} (before: {old}).\n")
}

pub(crate) fn find_method(service: &Statement, real: &Statement) -> &'static str {
    inherit(&[real, service], "lvs_method|lb_kind", parse_method).unwrap_or("nat")
}

fn parse_method(word: &str) -> Option<&'static str> {
    match word {
        "DR" => Some("direct"),
        "TUN" => Some("tunnel"),
        "NAT" => Some("nat"),
        _ => None,
    }
}

fn translate_scheduling(service: &Statement) -> Vec<String> {
    let scheduler = service.find("lvs_sched|lb_algo").map_or("wlc", |line| {
        let reals = service.list("real_server").into_iter();
        let weights: BTreeSet<_> = reals
            .map(|real| real.find("weight").map_or("1", |line| line.word(1)))
            .collect();
        if matches!(line.word(1), "rr" | "lc") && weights.len() > 1 {
            line.todo("Changed: this scheduler ignored the weights, but now they count.");
        }
        match line.take(1) {
            // A sticky service records every connection, whatever its scheduler is.
            "rr" | "wrr"
                if service
                    .peek("persistence_timeout")
                    .is_some_and(|it| it != "0") =>
            {
                "wrr"
            }
            "rr" | "wrr" => {
                line.note(
                    "The default scheduler takes turns while the service is quiet, and hashes when \
                     it is busy. For strict turns at a lower rate, write scheduler=wrr.",
                );
                "auto"
            }
            "lc" | "wlc" => "wlc",
            hash @ ("sh" | "mh") => {
                service.enter(&format!("{hash}-fallback|flag-1"), 1);
                let by_port = service.enter(&format!("{hash}-port|flag-2"), 1);
                if by_port.is_empty() { "sh" } else { "maglev" }
            }
            _ => {
                line.todo("Changed: there is no such scheduler, so wlc shares the load among all.");
                "wlc"
            }
        }
    });
    let mut options =
        Vec::from_iter((scheduler != "auto").then(|| format!("scheduler={scheduler}")));
    let seconds = |word: &str| {
        if word.is_empty() {
            Some(360)
        } else {
            number(0, 604_800)(word)
        }
    };
    if let Some(seconds @ 1..) = service.get("persistence_timeout", seconds) {
        options.push(format!("sticky persist={seconds}s"));
        let mask = service.get("persistence_granularity", parse_mask);
        options.extend(mask.map(|bits| format!("mask={bits}")));
    }
    options
}

fn parse_mask(word: &str) -> Option<u32> {
    match word.parse().map(Ipv4Addr::to_bits) {
        Ok(mask) => {
            (mask != 0 && mask.leading_ones() == mask.count_ones()).then(|| mask.count_ones())
        }
        Err(_) => number(1, 128)(word),
    }
}

fn find_hosts(
    root: &Statement,
    service: &Statement,
) -> Result<BTreeMap<PortKey, BTreeSet<VirtualHostKey>>, Error> {
    let (mut lines, mut first) = (std::slice::from_ref(service), 1);
    if service.word(1) == "group" {
        let (name, groups) = (service.take(2), root.list("virtual_server_group"));
        let Some(group) = groups.into_iter().find(|group| group.word(1) == name) else {
            return Err(Error::at(
                &service.place,
                format!("there is no virtual_server_group {name}"),
            ));
        };
        group.take(1);
        (lines, first) = (group.block.as_slice(), 0);
    }
    if lines.len() > GROUP_MAX {
        return Err(Error::at(
            &service.place,
            "its group has more than 4096 lines",
        ));
    }
    let mut found: BTreeMap<PortKey, BTreeSet<VirtualHostKey>> = BTreeMap::new();
    for line in lines {
        if line.word(first) == "fwmark" {
            let mark = line.take(first + 1).parse::<u32>();
            let mark = mark.map_err(|_| Error::at(&line.place, "the mark is not a number"))?;
            found
                .entry(PortKey::Mark(mark))
                .or_default()
                .insert(VirtualHostKey::Mark(mark));
        } else {
            let hosts = found
                .entry(PortKey::Number(line.take_port(first + 1)?))
                .or_default();
            hosts.extend(
                expand_range(line, line.word(first))?
                    .into_iter()
                    .map(VirtualHostKey::Address),
            );
        }
    }
    Ok(found)
}

/// Expands an IPv4 or IPv6 address range into its addresses. The accepted forms are `10.0.0.1`,
/// `10.0.0.1-9`, `10.0.0.1-10.0.0.9` and `10.0.0.8/29`.
fn expand_range(line: &Statement, word: &str) -> Result<Vec<IpAddr>, Error> {
    let (start, end) = word.split_once(['-', '/']).unwrap_or((word, word));
    let address = line.parse_address(start)?;
    let (first, width) = to_bits(address);
    let last = if word.contains('/') {
        number(width - 8, width)(end).map(|prefix| first | ((1_u128 << (width - prefix)) - 1))
    } else {
        let stem = start.trim_end_matches(|c: char| c.is_ascii_hexdigit());
        let last = end
            .parse::<IpAddr>()
            .or_else(|_| format!("{stem}{end}").parse());
        last.ok().map(|last| to_bits(last).0)
    };
    let Some(last) = last.filter(|last| *last >= first && last - first < ADDRESSES_MAX) else {
        return Err(Error::at(
            &line.place,
            format!("`{word}` is not a range of 1 to 256 addresses"),
        ));
    };
    Ok((first..=last)
        .map(|bits| Ipv6Addr::from_bits(bits).to_canonical())
        .collect())
}

/// Returns the address as an integer (IPv4-mapped for IPv4), and its width in bits.
pub(crate) fn to_bits(address: IpAddr) -> (u128, u32) {
    match address {
        IpAddr::V4(address) => (address.to_ipv6_mapped().to_bits(), 32),
        IpAddr::V6(address) => (address.to_bits(), 128),
    }
}
