//! Translates each `virtual_server` into a service with server pools of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use conf::HostAddr;

use crate::checker::{self, CheckKind, HealthCheck, Target};
use crate::comments::todo_comment;
use crate::hosts::{HostReader, PortKey, VirtualHostKey};
use crate::ports::{self, FTP_PORT, Listen, ServiceLine};
use crate::scheduling::{self, IdleTimeouts};
use crate::servers::{self, ServerKey, Servers};
use crate::statement::{Statement, number};
use crate::timing::Timing;
use crate::{Error, Origin};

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
    pub(crate) pools: String,
    pub(crate) servers: Servers,
    /// The names of each virtual host's server pools.
    pub(crate) hosts: BTreeMap<VirtualHostKey, Vec<String>>,
    pub(crate) has_checks: bool,
    /// True if a service was left out because of [`OWN_PORTS`].
    pub(crate) has_own_ports: bool,
    /// The routers' own addresses.
    pub(crate) routers: Vec<IpAddr>,
    pub(crate) timeouts: IdleTimeouts,
    /// The host of each ATM, if the files name it.
    atms: Vec<Option<String>>,
    reader: HostReader,
    services: Vec<ServiceLine>,
    names: servers::Names,
    /// The name of each program's `UserCheck`.
    programs: BTreeMap<CheckKind, String>,
    offers: usize,
}

/// A `real_server`, and how the service reaches it.
struct Real<'a> {
    line: &'a Statement,
    key: ServerKey,
}

/// An `AddServer` line.
struct Offer<'a> {
    real: &'a Real<'a>,
    weight: u32,
    timing: Option<Timing>,
    is_backup: bool,
}

impl Farm {
    pub(crate) fn new(origin: Origin, atms: Vec<Option<String>>) -> Self {
        let routers = atms.iter().flatten().filter_map(|it| it.parse().ok());
        let mut farm = Self {
            routers: routers.collect(),
            atms,
            ..Self::default()
        };
        farm.reader.takes_names = origin != Origin::Keepalived;
        farm
    }

    /// Returns the lines of the `Services` block.
    pub(crate) fn write_services(&self) -> String {
        ports::write_services(&self.services)
    }

    /// Adds a `virtual_server` at each of its addresses that `is_announced` accepts.
    pub(crate) fn add(
        &mut self,
        root: &Statement,
        service: &Statement,
        is_announced: impl Fn(IpAddr) -> bool,
    ) -> Result<(), Error> {
        let mut reals = service.list("real_server");
        reals.retain(|real| !is_of_other_family(service, real));
        let Some(protocol) = find_protocol(service) else {
            service.todo("Left out: ATM balances only TCP and UDP. Keep IPVS for this service.");
            return Ok(());
        };
        if reals.is_empty() {
            service.todo("Left out: it has no server. If it is in use, add one and import again.");
            return Ok(());
        }
        let is_own_port = |real: &&Statement| {
            real.word(1) == service.word(1) && !["", "0", service.word(2)].contains(&real.word(2))
        };
        if reals.iter().all(is_own_port) {
            service.todo(format!("Left out: {OWN_PORTS}."));
            self.has_own_ports = true;
            return Ok(());
        }
        // `ip_family` is redundant, because the addresses determine the IP version. For a firewall
        // mark, the operator supplies the addresses.
        service.enter("ip_family|protocol", 2);
        let all = self.reader.find_all(root, service)?;
        let has_all_ports = all.contains_key(&PortKey::Number(0));
        let mut is_served = false;
        for (port, mut hosts) in all {
            let before = hosts.len();
            hosts.retain(|host| match host {
                VirtualHostKey::Address(address) => is_announced(*address),
                VirtualHostKey::Name(_) | VirtualHostKey::Mark(_) => true,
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
            let is_ipv6 = is_ipv6(service, &hosts);
            let sticky = scheduling::translate_persistence(service, has_all_ports, is_ipv6);
            self.add_service((service, &reals), (protocol, port), hosts, sticky)?;
        }
        if !is_served {
            // Report the whole block as unused, instead of reporting each of its lines.
            service.used.set(0);
        } else if service.peek("protocol").is_none() && service.word(1) != "fwmark" {
            service.todo(format!(
                "Assumed: this service is {}. Without a `protocol` line, keepalived has used UDP \
                 since 2017. Compare with `ipvsadm -Ln`, and correct the Service line if needed.",
                protocol.to_uppercase()
            ));
        }
        Ok(())
    }

    fn add_service(
        &mut self,
        (service, lines): (&Statement, &[&Statement]),
        (protocol, port): (&'static str, PortKey),
        hosts: BTreeSet<VirtualHostKey>,
        mut sticky: Option<String>,
    ) -> Result<(), Error> {
        let (name, mut listen) = match port {
            PortKey::Number(0) => (format!("{protocol}-all"), Listen::All),
            PortKey::Number(port) => (format!("{protocol}-{port}"), Listen::One(port)),
            PortKey::Mark(mark) => (format!("fwmark-{mark}"), Listen::Mark(mark)),
        };
        let (name, udp) = (self.names.make_unique(name), protocol == "udp");
        // A persistent service maps only its own port, and one of several ports has none.
        let maps_ports = matches!(listen, Listen::One(_)) || sticky.is_none();
        let reals = self.read_reals(service, lines, (listen, maps_ports))?;
        let nat = reals.iter().any(|real| real.key.method == "nat");
        let fallback = self.add_fallback(service, &reals, (listen, maps_ports))?;
        if !udp && listen == Listen::One(FTP_PORT) {
            listen = translate_ftp(service, &reals, &mut sticky);
        }
        let lines = Vec::from_iter(reals.iter().map(|real| real.line));
        let scheduling = scheduling::translate(service, &lines, !udp || sticky.is_some());
        let mut options = scheduling.options;
        let timeout = if udp {
            self.timeouts.udp
        } else {
            self.timeouts.tcp
        };
        match scheduling::is_per_packet(service, udp, nat, sticky.is_some()) {
            true => options.push("per-packet".to_owned()),
            false => {
                options.extend(sticky);
                options.extend(timeout.map(|seconds| format!("timeout={seconds}s")));
            }
        }
        options.extend(fallback);
        let (check, timings) = choose_check(service, &reals, (listen, udp));
        let offers = reals.iter().zip(scheduling.weights).zip(timings);
        let offers = offers.map(|((real, weight), timing)| Offer {
            real,
            weight,
            timing,
            is_backup: false,
        });
        let mut offers = Vec::from_iter(offers);
        if scheduling.is_ranked {
            rank(&mut offers);
        }
        let pools = self.add_pools(service, &name, offers);
        self.offers += reals.len() + hosts.len() * pools.len();
        if self.offers > OFFERS_MAX {
            return Err(Error::too_large(&service.place));
        }
        for host in &hosts {
            let known = self.hosts.entry(host.clone()).or_default();
            known.extend(pools.iter().cloned());
        }
        let rest = self.write_check(&name, check, options);
        self.services.push(ServiceLine {
            name,
            protocol,
            listen,
            hosts,
            rest,
        });
        Ok(())
    }

    /// Writes a pool for each timing that the servers have, and returns their names.
    fn add_pools(
        &mut self,
        service: &Statement,
        name: &str,
        offers: Vec<Offer<'_>>,
    ) -> Vec<String> {
        let mut pools: BTreeMap<Option<Timing>, (bool, String)> = BTreeMap::new();
        for offer in offers {
            let server = self.servers.add(&offer.real.key);
            server.ping |= !offer.real.line.enter("PING_CHECK", 1).is_empty();
            let (has_pings, lines) = pools.entry(offer.timing).or_default();
            *has_pings |= server.ping;
            *lines += &format!("  AddServer {} {name}", server.name);
            lines.extend((offer.weight != 1).then(|| format!("/{}", offer.weight)));
            let limit = offer.real.line.get("uthreshold", number(0, u32::MAX));
            let limit = limit.filter(|it| (1..=conf::NUM_CONNECTIONS_MAX).contains(it));
            lines.extend(limit.map(|it| format!(" max-connections={it}")));
            *lines += if offer.is_backup { " backup\n" } else { "\n" };
        }
        let mut names = Vec::new();
        for (timing, (has_pings, lines)) in pools {
            let pool = match names.is_empty() {
                true => name.to_owned(),
                false => self.names.make_unique(name.to_owned()),
            };
            let times = timing.map(|it| it.write(service, has_pings));
            let (fall, times) = times.unwrap_or_default();
            self.pools += &format!("\nServerPool {pool}{fall}\n{lines}{times}EndServerPool\n");
            names.push(pool);
        }
        names
    }

    fn read_reals<'a>(
        &self,
        service: &Statement,
        lines: &[&'a Statement],
        ports: (Listen, bool),
    ) -> Result<Vec<Real<'a>>, Error> {
        let (mut reals, mut seen) = (Vec::new(), BTreeSet::new());
        for &line in lines {
            let method = servers::find_method(&[line, service], "lvs_method|lb_kind");
            let key = self.read_server(line, method.unwrap_or("nat"), ports)?;
            if seen.insert((key.host.clone(), key.port)) {
                reals.push(Real { line, key });
            } else {
                line.used.set(0);
                line.note("Left out: IPVS has a server only once in a service.");
            }
        }
        Ok(reals)
    }

    /// Parses a `real_server` or `sorry_server` line. Only a NAT server can have its own port.
    fn read_server(
        &self,
        line: &Statement,
        mut method: &'static str,
        (listen, maps_ports): (Listen, bool),
    ) -> Result<ServerKey, Error> {
        let (host, own) = (self.reader.read_server(line)?, line.take_port(2)?);
        let is_mapped = method == "nat" && maps_ports && own != 0 && listen != Listen::One(own);
        let is_router = matches!(host, HostAddr::Address(it) if self.routers.contains(&it));
        if method == "nat" && !is_mapped && is_router {
            method = "tunnel";
            line.todo(
                "Changed: a server on a router is reached by `tunnel` instead of NAT. Its program \
                 has to listen on the virtual address, or on all addresses.",
            );
        }
        let port = is_mapped.then_some(own);
        Ok(ServerKey { host, method, port })
    }

    fn add_fallback(
        &mut self,
        service: &Statement,
        reals: &[Real<'_>],
        ports: (Listen, bool),
    ) -> Result<Option<String>, Error> {
        let method = servers::find_method(&[service], "sorry_server_lvs_method")
            .or(servers::find_method(&[service], "lvs_method|lb_kind"));
        let Some(sorry) = service.find("sorry_server") else {
            return Ok(None);
        };
        let key = self.read_server(sorry, method.unwrap_or("nat"), ports)?;
        let is_local = matches!(key.host, HostAddr::Address(it) if it.is_loopback());
        if is_local || sorry.word(1) == service.word(1) {
            if key.method == "nat" {
                sorry.todo(
                    "Changed: a page on the ATMs is reached without NAT. Let it listen on the \
                     service's port, at the virtual address or at all addresses.",
                );
            }
            let names = self.servers.add_atms(&self.atms);
            return Ok(Some(format!("fallback={}", names.join(","))));
        }
        let is_same = |real: &Real<'_>| real.key.host == key.host && real.key.port == key.port;
        if reals.iter().any(is_same) {
            sorry.todo(
                "Left out: this is one of the service's own servers, which now gets no clients \
                 while it fails its check. Serve the sorry page from another host or port.",
            );
            return Ok(None);
        }
        Ok(Some(format!("fallback={}", self.servers.add(&key).name)))
    }

    /// Returns the part of a `Service` line that follows its ports, and the `AddCheck` lines.
    fn write_check(
        &mut self,
        service: &str,
        check: Option<HealthCheck>,
        mut options: Vec<String>,
    ) -> String {
        let Some(check) = check else {
            options.insert(0, "none".to_owned());
            return options.join(" ") + "\n";
        };
        self.has_checks = true;
        options.insert(0, self.add_check(service, check.agent));
        options.extend(check.options);
        let mut text = options.join(" ") + "\n";
        for mut further in check.further {
            further
                .options
                .insert(0, self.add_check(service, further.agent));
            let words = further.options.join(" ");
            text += &format!("  AddCheck {service} {} {words}\n", further.port);
        }
        text
    }

    /// Returns the name of a check. Services with the same program share its `UserCheck`.
    fn add_check(&mut self, service: &str, agent: CheckKind) -> String {
        if let Some(name) = self.programs.get(&agent) {
            return name.clone();
        }
        let line = match &agent {
            CheckKind::BuiltIn(name) => return (*name).to_owned(),
            CheckKind::Program(program) => format!("  Check {program}"),
            CheckKind::Missing(old) => {
                let request =
                    format!("Name a program that takes ADDRESS PORT SOCKTYPE, in place of {old}.");
                todo_comment(&request) + "  Check <program>"
            }
        };
        let name = self.names.make_unique(format!("check-{service}"));
        self.user_checks += &format!("\nUserCheck {name}\n{line}\nEndUserCheck\n");
        self.programs.insert(agent, name.clone());
        name
    }
}

/// Makes all servers but that of the highest weight backups. Their order counts, so they share a
/// pool.
fn rank(offers: &mut [Offer<'_>]) {
    offers.sort_by_key(|offer| std::cmp::Reverse(offer.weight));
    if let [first, others @ ..] = offers {
        for other in others {
            (other.is_backup, other.timing) = (true, first.timing);
        }
    }
}

/// Returns the protocol of a service, or `None` if ATM cannot balance it. Where the file names
/// none, the checks decide: a file with only checks over TCP is meant for TCP.
pub(crate) fn find_protocol(service: &Statement) -> Option<&'static str> {
    let has = |checkers: &str| {
        let mut reals = service.list("real_server").into_iter();
        reals.any(|real| real.peek(checkers).is_some())
    };
    match service.peek("protocol").map(str::to_lowercase).as_deref() {
        Some("tcp") => Some("tcp"),
        Some("udp") => Some("udp"),
        Some(_) => None,
        None if service.peek("ops").is_some() || has("DNS_CHECK|UDP_CHECK") => Some("udp"),
        None if service.word(1) == "fwmark" => Some("tcp"),
        None if has("TCP_CHECK|HTTP_GET|SSL_GET|SMTP_CHECK") => Some("tcp"),
        None => Some("udp"),
    }
}

/// Returns true, with a remark, for a server that keepalived skips because of its IP version.
fn is_of_other_family(service: &Statement, real: &Statement) -> bool {
    let is_ipv4 = |line: &Statement| line.word(1).parse().ok().map(|it: IpAddr| it.is_ipv4());
    let method = real
        .peek("lvs_method")
        .or(service.peek("lvs_method|lb_kind"));
    let differs = is_ipv4(service)
        .zip(is_ipv4(real))
        .is_some_and(|(a, b)| a != b);
    let is_skipped = differs && method != Some("TUN");
    if is_skipped {
        real.note("Left out: IPVS reaches a server of the other IP version only by a tunnel.");
    }
    is_skipped
}

fn is_ipv6(service: &Statement, hosts: &BTreeSet<VirtualHostKey>) -> bool {
    match hosts.first() {
        Some(VirtualHostKey::Address(address)) => address.is_ipv6(),
        // IPVS writes an IPv4 mask with dots, and an IPv6 one as a number.
        _ => (service.peek("persistence_granularity")).is_some_and(|it| !it.contains('.')),
    }
}

/// Returns the ports of a service on port 21. IPVS also gives it the data connections if it is
/// persistent, or if the module `ip_vs_ftp` follows its NAT connections.
fn translate_ftp(service: &Statement, reals: &[Real<'_>], sticky: &mut Option<String>) -> Listen {
    if reals.iter().any(|real| real.key.port.is_some()) {
        service.todo(
            "Changed: FTP transfers fail, because a server with port= has only that port. Let the \
             servers listen on port 21, and import again.",
        );
        return Listen::One(FTP_PORT);
    }
    if reals.iter().any(|real| real.key.method == "nat") {
        sticky.get_or_insert_with(|| "sticky".to_owned());
        service.todo(
            "Changed: ATM does not rewrite FTP replies as ip_vs_ftp did. Let the servers advertise \
             the virtual address for passive transfers (vsftpd: pasv_address), and narrow \
             1024-65535 to their ports. Active transfers do not work with nat.",
        );
    } else if sticky.is_some() {
        service.note(
            "As in IPVS, a persistent FTP service also has the data ports. You may narrow \
             1024-65535 to the servers' passive ports.",
        );
    } else {
        return Listen::One(FTP_PORT);
    }
    Listen::Ftp
}

/// Picks one check for the whole service, and returns it with the timing of each server. keepalived
/// allows a different check for each server.
fn choose_check(
    service: &Statement,
    reals: &[Real<'_>],
    (listen, udp): (Listen, bool),
) -> (Option<HealthCheck>, Vec<Option<Timing>>) {
    let translate = |real: &Real<'_>| {
        let target = Target {
            listen,
            udp,
            mapped: real.key.port,
        };
        checker::translate(service, real.line, target)
    };
    let checks = Vec::from_iter(reals.iter().map(translate));
    // These are only defaults for the checks.
    let defaults =
        "connect_timeout|delay_before_retry|delay_loop|inhibit_on_failure|retry|virtualhost";
    for scope in reals.iter().map(|real| real.line).chain([service]) {
        scope.enter(defaults, 2);
    }
    let Some((chosen, usual)) = checks.iter().flatten().next().cloned() else {
        service.note("Nothing checks these servers. Replace `none` with a health check.");
        return (None, vec![None; reals.len()]);
    };
    let timings = reals.iter().zip(checks).map(|(real, own)| {
        if own.as_ref().is_none_or(|(own, _)| *own != chosen) {
            real.line.todo(
                "Changed: all servers of a service get the check of the first that has one. Make \
                 sure that this server passes it, or write a UserCheck that tells them apart.",
            );
        }
        Some(own.map_or(usual, |(_, timing)| timing))
    });
    let timings = timings.collect();
    (Some(chosen), timings)
}
