//! Checks the references between configuration items.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use super::agents;
use super::backups;
use super::code::Code;
use super::diagnostic::Finding;
use super::findings::suggest;
use super::keywords::limit_remedy;
use super::nat::Nat;
use super::per_packet;
use super::places::ConfigPath;
use super::server_port;
use super::single_writer;
use super::types::{AddServer, Config, ForwardingMethod, HostAddr};

type FindingSink<'r> = dyn FnMut(Finding<ConfigPath>) + 'r;

/// Reports undefined names, unused declarations, and settings that conflict with each other.
pub(super) fn check(config: &Config, report: &mut FindingSink<'_>) {
    let names = DeclaredNames {
        suggestions_left: Cell::new(SUGGESTIONS_MAX),
        services: config
            .services
            .iter()
            .map(|service| service.name.as_str())
            .collect(),
        servers: config
            .servers
            .iter()
            .map(|server| server.name.as_str())
            .collect(),
        pools: config
            .server_pools
            .iter()
            .map(|pool| pool.name.as_str())
            .collect(),
    };
    agents::check(config, &names, report);
    server_pools(config, &names, report);
    virtual_hosts(config, &names, report);
    nat(config, report);
    outbound(config, &names, report);
    per_packet::check(config, report);
    server_port::check(config, report);
    single_writer::check(config, report);
    backups::check(config, report);
    sizes(config, report);
}

pub(super) struct DeclaredNames<'c> {
    /// The remaining budget of spelling suggestions. Suggestions are expensive to compute, and a
    /// malicious file can have an unknown name on every line.
    suggestions_left: Cell<usize>,
    services: BTreeSet<&'c str>,
    servers: BTreeSet<&'c str>,
    pools: BTreeSet<&'c str>,
}

/// Maximum number of spelling suggestions, which equals the number of errors shown.
const SUGGESTIONS_MAX: usize = 200;

impl DeclaredNames<'_> {
    pub(super) fn suggest<'n>(
        &self,
        word: &str,
        candidates: impl Iterator<Item = &'n str>,
    ) -> Option<&'n str> {
        let left = self.suggestions_left.get().checked_sub(1)?;
        self.suggestions_left.set(left);
        suggest(word, candidates)
    }
}

fn server_pools(config: &Config, names: &DeclaredNames<'_>, report: &mut FindingSink<'_>) {
    let mut offered = BTreeSet::new();
    let mut added = BTreeSet::new();
    for (p, pool) in config.server_pools.iter().enumerate() {
        if pool.servers.is_empty() {
            report(
                Finding::warning(
                    Code::EmptyPool,
                    ConfigPath::ServerPool(p),
                    format!("the pool `{}` has no servers", pool.name),
                )
                .help("add `AddServer <server> <service>/<weight>`"),
            );
        }
        for (s, server) in pool.servers.iter().enumerate() {
            added.insert(server.server.as_str());
            if !names.servers.contains(server.server.as_str()) {
                let message = format!("no server is named `{}`", server.server);
                report(
                    Finding::error(Code::UnknownServer, ConfigPath::AddServer(p, s), message)
                        .help("declare it with a `Server` line in the `Servers` block")
                        .did_you_mean(names.suggest(&server.server, names.servers.iter().copied())),
                );
            }
            for (o, offer) in server.offers.iter().enumerate() {
                offered.insert(offer.service.as_str());
                if !names.services.contains(offer.service.as_str()) {
                    let message = format!("no service is named `{}`", offer.service);
                    let help = limit_remedy(&offer.service).unwrap_or_else(|| {
                        "declare it with a `Service` line in the `Services` block".to_owned()
                    });
                    report(
                        Finding::error(Code::UnknownService, ConfigPath::Offer(p, s, o), message)
                            .help(help)
                            .did_you_mean(
                                names.suggest(&offer.service, names.services.iter().copied()),
                            ),
                    );
                }
            }
        }
    }
    fallbacks(config, names, &mut added, report);
    for (i, service) in config.services.iter().enumerate() {
        if !offered.contains(service.name.as_str()) {
            report(
                Finding::warning(
                    Code::ServiceNotOffered,
                    ConfigPath::Service(i),
                    format!("no server offers `{}`", service.name),
                )
                .help("name it in an `AddServer` line, or remove it"),
            );
        }
    }
    for (i, server) in config.servers.iter().enumerate() {
        // Do not warn about a server that a part could use. Its `Server` line may exist only so
        // that atmd runs as a server agent on that host.
        let is_for_part = config.parts.iter().any(|part| match &server.host {
            HostAddr::Address(address) => part.network_of(*address).is_some(),
            HostAddr::Name(_) => true,
        });
        if !added.contains(server.name.as_str()) && !is_for_part {
            report(
                Finding::warning(
                    Code::ServerNotInPool,
                    ConfigPath::Server(i),
                    format!("no pool has the server `{}`", server.name),
                )
                .help("add it with an `AddServer` line, or remove it"),
            );
        }
    }
}

/// Checks that each fallback server exists and does not already offer the service. Adds the
/// fallback servers to `used`.
fn fallbacks<'c>(
    config: &'c Config,
    names: &DeclaredNames<'_>,
    used: &mut BTreeSet<&'c str>,
    report: &mut FindingSink<'_>,
) {
    let services = config.services.iter().enumerate();
    let all = services.flat_map(|(i, it)| it.fallbacks.iter().map(move |name| (i, it, name)));
    for (i, service, fallback) in all {
        let fallback = fallback.as_str();
        used.insert(fallback);
        if !names.servers.contains(fallback) {
            let message = format!("no server is named `{fallback}`");
            report(
                Finding::error(Code::UnknownServer, ConfigPath::ServiceFallback(i), message)
                    .help("declare it with a `Server` line in the `Servers` block")
                    .did_you_mean(names.suggest(fallback, names.servers.iter().copied())),
            );
        }
        let offers = |added: &AddServer| {
            let offers = &added.offers;
            added.server == fallback && offers.iter().any(|offer| offer.service == service.name)
        };
        let mut added = config.server_pools.iter().flat_map(|pool| &pool.servers);
        if added.any(offers) {
            let message = format!("`{fallback}` already offers `{}` in a pool", service.name);
            report(
                Finding::warning(
                    Code::OptionWithoutEffect,
                    ConfigPath::ServiceFallback(i),
                    message,
                )
                .help("name a server that should be used only when no other is available"),
            );
        }
    }
}

fn virtual_hosts(config: &Config, names: &DeclaredNames<'_>, report: &mut FindingSink<'_>) {
    let mut used = BTreeSet::new();
    let atm_pool = config.atm_pool.name.as_str();
    for (h, host) in config.virtual_hosts.iter().enumerate() {
        // An empty name stands for a missing line or block, which was already reported.
        if host.atm_pool != atm_pool && !host.atm_pool.is_empty() && !atm_pool.is_empty() {
            let message = format!("no ATM pool is named `{}`", host.atm_pool);
            report(
                Finding::error(Code::UnknownPool, ConfigPath::AddAtmPool(h), message)
                    .related(ConfigPath::AtmPool, "the ATM pool of this file")
                    .help(format!("write `AddAtmPool {atm_pool}`")),
            );
        }
        if host.lacks_ports(&config.atm_pool) {
            let message = "a process is tracked, but the status cannot tell whether it serves here";
            report(
                Finding::warning(Code::PortsUnknown, ConfigPath::VirtualHost(h), message).help(
                    "name its ports on this line, as in `ports=tcp:80,443`, or add \
                     `verify=possible` if it has no TCP port at this address",
                ),
            );
        }
        let mut here = BTreeMap::new();
        for (p, pool) in host.server_pools.iter().enumerate() {
            used.insert(pool.as_str());
            if !names.pools.contains(pool.as_str()) {
                let message = format!("no server pool is named `{pool}`");
                report(
                    Finding::error(Code::UnknownPool, ConfigPath::AddServerPool(h, p), message)
                        .help("declare it with a `ServerPool` block")
                        .did_you_mean(names.suggest(pool, names.pools.iter().copied())),
                );
            }
            if let Some(first) = here.insert(pool.as_str(), p) {
                report(
                    Finding::error(
                        Code::DuplicateName,
                        ConfigPath::AddServerPool(h, p),
                        format!("the pool `{pool}` is added twice"),
                    )
                    .label("again here")
                    .related(ConfigPath::AddServerPool(h, first), "first added here")
                    .help("remove one of the two lines"),
                );
            }
        }
    }
    for (i, pool) in config.server_pools.iter().enumerate() {
        if !used.contains(pool.name.as_str()) && !config.virtual_hosts.is_empty() {
            let message = format!("no virtual host uses the pool `{}`", pool.name);
            report(
                Finding::warning(Code::PoolNotUsed, ConfigPath::ServerPool(i), message)
                    .help("name it in an `AddServerPool` line, or remove it"),
            );
        }
    }
    if config.virtual_hosts.is_empty() && config.parts.is_empty() {
        report(
            Finding::warning(
                Code::NoVirtualHost,
                ConfigPath::File,
                "the file has no `VirtualHost` block",
            )
            .help("without one there is no virtual address, and nothing is forwarded"),
        );
    }
}

/// Checks that the servers on `Outbound` lines exist, and that each has at most one outbound
/// address per address family.
fn outbound(config: &Config, names: &DeclaredNames<'_>, report: &mut FindingSink<'_>) {
    let lines = config.nat.iter().flat_map(|nat| &nat.outbound).enumerate();
    let mut given = BTreeMap::new();
    for (i, line) in lines {
        for server in &line.servers {
            if !names.servers.contains(server.as_str()) {
                let message = format!("no server is named `{server}`");
                report(
                    Finding::error(Code::UnknownServer, ConfigPath::Outbound(i), message)
                        .help("declare it with a `Server` line in the `Servers` block")
                        .did_you_mean(names.suggest(server, names.servers.iter().copied())),
                );
            }
            let first = given.insert((server, line.from.is_ipv4()), i);
            if let Some(first) = first {
                let message = format!("`{server}` has two `Outbound` lines for one IP version");
                report(
                    Finding::error(Code::DuplicateName, ConfigPath::Outbound(i), message)
                        .related(ConfigPath::Outbound(first), "the first one is here")
                        .help("a server can have only one outbound address; remove it from one of the lines"),
                );
            }
        }
    }
}

fn nat(config: &Config, report: &mut FindingSink<'_>) {
    for (i, server) in config.servers.iter().enumerate() {
        if server.source.is_some() && server.method != ForwardingMethod::Nat {
            let method = server.method.as_str();
            let message = format!("`source=` is for method `nat`, not for `{method}`");
            report(
                Finding::error(Code::SourceWithoutNat, ConfigPath::ServerSource(i), message)
                    .related(ConfigPath::ServerMethod(i), "the method is given here")
                    .help("remove the option, or write `nat`: the other methods keep the client's address"),
            );
        }
    }
    // The gateway's address family is checked later, once host names are resolved.
    let mut gateways = config.nat.iter().flat_map(Nat::gateways);
    if gateways.next().is_some() {
        return;
    }
    for (i, server) in config
        .servers
        .iter()
        .enumerate()
        // A server with `source=` needs no gateway, because it addresses its replies to the ATM.
        .filter(|(_, server)| server.method == ForwardingMethod::Nat && server.source.is_none())
    {
        let message = format!(
            "the server `{}` is reached by NAT, and there is no gateway",
            server.name
        );
        let mut finding = Finding::error(
            Code::NatWithoutGateway,
            ConfigPath::ServerMethod(i),
            message,
        )
        .help(
            "add `Gateway <ip>` to the `NAT` block: replies must pass through the active ATM; or add `source=<address>`",
        );
        if config.nat.is_some() {
            finding = finding.related(ConfigPath::Nat, "no `Gateway` in this block");
        }
        report(finding);
    }
}

fn sizes(config: &Config, report: &mut FindingSink<'_>) {
    let pool = &config.atm_pool;
    let within =
        |limit: u32, have: usize| usize::try_from(limit).map_or(true, |limit| have <= limit);
    let first_beyond = |limit: u32| usize::try_from(limit).unwrap_or(usize::MAX);
    if !within(pool.num_services, config.services.len()) {
        let message = format!(
            "there are {} services, and `NumServices` is {}",
            config.services.len(),
            pool.num_services
        );
        report(
            Finding::error(
                Code::TooManyServices,
                ConfigPath::Service(first_beyond(pool.num_services)),
                message,
            )
            .label("one too many")
            .related(ConfigPath::AtmPool, "the limit is set for this pool")
            .help(format!(
                "write `NumServices {}` in the `AtmPool` block",
                config.services.len()
            )),
        );
    }
    if !within(pool.num_servers, config.servers.len()) {
        let message = format!(
            "there are {} servers, and `NumServers` is {}",
            config.servers.len(),
            pool.num_servers
        );
        report(
            Finding::error(
                Code::TooManyServers,
                ConfigPath::Server(first_beyond(pool.num_servers)),
                message,
            )
            .label("one too many")
            .related(ConfigPath::AtmPool, "the limit is set for this pool")
            .help(format!(
                "write `NumServers {}` in the `AtmPool` block",
                config.servers.len()
            )),
        );
    }
}
