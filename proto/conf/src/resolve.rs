//! Checks that depend on IP addresses. The caller decides whether an unresolved host name is
//! skipped or is an error.

mod floating;
mod nat;
mod on_atms;
mod parts;
mod placement;
mod sources;
mod sticky;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::bounds::{VIRTUAL_ADDRESSES_MAX, VIRTUAL_SERVICES_MAX};
use super::check::check;
use super::code::Code;
use super::diagnostic::{Diagnostic, Finding};
use super::places::ConfigPath;
use super::print::print;
use super::types::{Config, ForwardingMethod, HostAddr, Protocol};
use super::values;
use view::{HostKey, Offered, ResolvedView};

/// A configuration problem whose location is a `ConfigPath` rather than a position in the file.
pub type Problem = Finding<ConfigPath>;

impl Config {
    /// Runs [`Config::problems`] and locates each problem in the output of [`print`](super::print).
    /// Omits the warnings that [`check`](super::check) reports without `hosts`.
    ///
    /// If the original text is available, prefer
    /// [`CheckedFile::check_resolved`](super::CheckedFile::check_resolved).
    #[must_use]
    pub fn check_resolved(&self, hosts: &BTreeMap<String, IpAddr>) -> Vec<Diagnostic> {
        if self.problems(hosts).is_empty() {
            return Vec::new();
        }
        let text = print(self);
        let checked = check(CANONICAL_FILE_NAME, &text);
        if checked.config.is_none() {
            // The canonical text can be invalid only if the `Config` was built in code rather than
            // parsed.
            return checked.diagnostics;
        }
        checked.check_resolved(CANONICAL_FILE_NAME, &text, hosts)
    }

    /// Runs the checks that depend on addresses. The configuration is usable if none of the
    /// problems is an error.
    ///
    /// `hosts` must resolve every name in [`Config::host_names`]; a missing name is an error.
    #[must_use]
    pub fn problems(&self, hosts: &BTreeMap<String, IpAddr>) -> Vec<Problem> {
        let mut problems = Vec::new();
        let mut report = |problem| problems.push(problem);
        unresolved(self, hosts, &mut report);
        unusable(self, hosts, &mut report);
        check_addresses(self, hosts, &mut report);
        problems
    }
}

/// The file name shown in diagnostics about the canonical text.
const CANONICAL_FILE_NAME: &str = "clusterserver.conf";

type ProblemSink<'r> = dyn FnMut(Problem) + 'r;
type Hosts = BTreeMap<String, IpAddr>;

/// Runs the address checks. Hosts that are missing from `hosts` are compared by name.
pub(super) fn check_addresses(config: &Config, hosts: &Hosts, report: &mut ProblemSink<'_>) {
    let view = ResolvedView::new(config, hosts);
    atms(&view, report);
    networks(&view, report);
    announcements(&view, report);
    nat::check(&view, report);
    sources::check(&view, report);
    on_atms::check(&view, report);
    floating::check(&view, report);
    parts::check(&view, report);
    if virtual_addresses(&view, report) {
        overlaps(&view, report);
        for (h, _) in config.virtual_hosts.iter().enumerate() {
            families(&view, h, report);
        }
        offers(&view, report);
        sticky::check(&view, report);
        placement::check(&view, hosts, report);
    }
}

fn hosts_of(config: &Config) -> impl Iterator<Item = (&HostAddr, ConfigPath)> {
    let atms = config
        .atm_pool
        .atms
        .iter()
        .enumerate()
        .map(|(i, atm)| (&atm.host, ConfigPath::Atm(i)));
    let servers = config
        .servers
        .iter()
        .enumerate()
        .map(|(i, server)| (&server.host, ConfigPath::ServerHost(i)));
    let virtual_hosts = config.virtual_hosts.iter().enumerate();
    let virtual_hosts = virtual_hosts
        .filter(|(_, host)| host.addresses.is_empty())
        .map(|(i, host)| (&host.host, ConfigPath::VirtualHost(i)));
    atms.chain(servers).chain(virtual_hosts)
}

fn unresolved(config: &Config, hosts: &Hosts, report: &mut ProblemSink<'_>) {
    for (host, subject) in hosts_of(config) {
        if let Some(name) = host.name().filter(|name| !hosts.contains_key(*name)) {
            report(
                Finding::error(
                    Code::UnresolvedHost,
                    subject,
                    format!("the name `{name}` has no address"),
                )
                .help("add it to DNS or to /etc/hosts, or write the address"),
            );
        }
    }
}

/// Checks that each host name resolves to an address that would also be accepted as a literal.
fn unusable(config: &Config, hosts: &Hosts, report: &mut ProblemSink<'_>) {
    for (host, subject) in hosts_of(config) {
        let Some((name, address)) = host.name().and_then(|name| Some((name, hosts.get(name)?)))
        else {
            continue;
        };
        let mut usable = values::unicast(*address);
        if matches!(subject, ConfigPath::VirtualHost(_)) {
            usable = usable.and_then(values::virtual_address);
        }
        if let Err(error) = usable {
            let message = format!("{}, and `{name}` resolves to it", error.message);
            report(Finding::error(error.code, subject, message).help(error.help));
        }
    }
}

fn atms(view: &ResolvedView<'_>, report: &mut ProblemSink<'_>) {
    let mut seen = BTreeMap::new();
    for (i, place) in view.atms.iter().enumerate() {
        // Duplicate names were already reported when `AddAtm` was parsed.
        let Some(address) = place.and_then(HostKey::address) else {
            continue;
        };
        if let Some(first) = seen.insert(address, i) {
            report(
                Finding::error(
                    Code::DuplicateAddress,
                    ConfigPath::Atm(i),
                    format!("two ATMs have the address {address}"),
                )
                .related(ConfigPath::Atm(first), "this one too")
                .help("each ATM needs an address of its own"),
            );
        }
    }
}

fn networks(view: &ResolvedView<'_>, report: &mut ProblemSink<'_>) {
    let v4 = |place: &Option<HostKey<'_>>| match place.and_then(HostKey::address) {
        Some(IpAddr::V4(address)) => Some(address),
        Some(IpAddr::V6(_)) | None => None,
    };
    if let Some(mask) = view.config.network_mask {
        let mut atms = view
            .atms
            .iter()
            .enumerate()
            .filter_map(|(i, place)| Some((i, v4(place)?)));
        if let Some((first, reference)) = atms.next() {
            let network = mask.network(reference);
            for (i, address) in atms.filter(|(_, address)| mask.network(*address) != network) {
                let message = format!(
                    "the ATM {address} is outside the network {network}/{} of the first one",
                    mask.0
                );
                report(
                    Finding::warning(Code::OutsideNetwork, ConfigPath::Atm(i), message)
                        .related(ConfigPath::Atm(first), "the first ATM")
                        .help("a virtual address can only move between ATMs on one network; check `NetworkMask`"),
                );
            }
        }
    }
}

/// Checks that virtual hosts that share an address agree on how it is announced.
fn announcements(view: &ResolvedView<'_>, report: &mut ProblemSink<'_>) {
    let mut seen = BTreeMap::new();
    for (host, vips) in view.config.virtual_hosts.iter().zip(&view.vips) {
        for (vip, subject) in vips {
            let announce = vip
                .address()
                .map_or(host.announce, |it| host.announce_of(it));
            let (first, at) = *seen.entry(*vip).or_insert((announce, *subject));
            if first != announce {
                let (one, other) = (first.as_str(), announce.as_str());
                let message = format!("{vip} has both `announce={one}` and `announce={other}`");
                report(
                    Finding::error(Code::AddressConflict, *subject, message)
                        .related(at, "first given here")
                        .help("write the same `announce=` in both places"),
                );
            }
        }
    }
}

/// Checks the VIPs for conflicts and duplicates. Returns false if there are too many VIPs to run
/// further checks.
fn virtual_addresses(view: &ResolvedView<'_>, report: &mut ProblemSink<'_>) -> bool {
    let mut own = BTreeMap::new();
    for (i, server) in view.servers.iter().enumerate() {
        own.extend(server.map(|place| (place, (ConfigPath::ServerHost(i), "a server"))));
    }
    for (i, atm) in view.atms.iter().enumerate() {
        own.extend(atm.map(|place| (place, (ConfigPath::Atm(i), "an ATM"))));
    }
    for vips in &view.vips {
        let mut seen = BTreeMap::new();
        for (vip, subject) in vips {
            if let Some((other, what)) = own.get(vip) {
                report(
                    Finding::error(
                        Code::AddressConflict,
                        *subject,
                        format!("the virtual address {vip} is the address of {what}"),
                    )
                    .related(*other, format!("{what} has it"))
                    .help(
                        "a virtual address must not belong to any host; choose an unused address",
                    ),
                );
            }
            if let Some(first) = seen.insert(*vip, *subject) {
                report(
                    Finding::error(
                        Code::DuplicateAddress,
                        *subject,
                        format!("the address {vip} is given twice"),
                    )
                    .label("again here")
                    .related(first, "first given here"),
                );
            }
        }
    }
    let mut all = view.vips.iter().flatten();
    let Some((_, excess)) = all.nth(VIRTUAL_ADDRESSES_MAX) else {
        return true;
    };
    let message = format!("there are more than {VIRTUAL_ADDRESSES_MAX} virtual addresses");
    report(
        Finding::error(Code::TooManyAddresses, *excess, message)
            .label("one too many")
            .help("each one must be announced in a failover; use ports, or another cluster"),
    );
    false
}

fn overlaps(view: &ResolvedView<'_>, report: &mut ProblemSink<'_>) {
    // The port ranges in use, keyed by their last port. The stored ranges never overlap, so a
    // single lookup finds any conflict.
    let mut taken: BTreeMap<(HostKey<'_>, Protocol, u16), (u16, usize, &Offered)> = BTreeMap::new();
    let mut virtual_services = 0;
    for (h, vips) in view.vips.iter().enumerate() {
        let services: BTreeMap<usize, &Offered> = view
            .offers_of(h)
            .map(|offered| (offered.service, offered))
            .collect();
        for (vip, subject) in vips {
            for offered in services.values() {
                let Some(service) = view
                    .service(offered)
                    .filter(|service| !service.ports.is_empty())
                else {
                    continue;
                };
                virtual_services += 1;
                if virtual_services > VIRTUAL_SERVICES_MAX {
                    let message =
                        format!("there are more than {VIRTUAL_SERVICES_MAX} virtual services");
                    report(
                        Finding::error(Code::TooManyServices, *subject, message).help(
                            "each service on each virtual address counts as one; use fewer of either",
                        ),
                    );
                    return;
                }
                let key = |port| (*vip, service.protocol, port);
                let overlapped = service.ports.ranges().find_map(|range| {
                    let (_, (first, other, before)) =
                        taken.range(key(*range.start())..=key(u16::MAX)).next()?;
                    (first <= range.end()).then_some((*other, *before))
                });
                let Some((other, before)) = overlapped else {
                    let ranges = service.ports.ranges();
                    taken.extend(
                        ranges.map(|range| (key(*range.end()), (*range.start(), h, *offered))),
                    );
                    continue;
                };
                let protocol = service.protocol.as_str();
                let port = view.service(before).map_or_else(String::new, |before| {
                    let common = service.ports.common(&before.ports);
                    let one = common == common.first().into();
                    format!("port{} {common}", if one { "" } else { "s" })
                });
                if other != h {
                    let message = format!("two virtual hosts serve {protocol} {port} of {vip}");
                    report(
                        Finding::error(Code::ServiceOverlap, *subject, message)
                            .related(ConfigPath::VirtualHost(other), "this one too")
                            .help(
                                "give one of them another address, or merge them into one virtual host",
                            ),
                    );
                } else if before.service != offered.service {
                    let first = view
                        .service(before)
                        .map_or("", |service| service.name.as_str());
                    let message = format!(
                        "`{first}` and `{}` are both {protocol} {port} of {vip}",
                        service.name
                    );
                    report(
                        Finding::error(Code::ServiceOverlap, offered.offer, message)
                            .related(before.offer, "offered here")
                            .help("use one service, or two virtual hosts"),
                    );
                }
            }
        }
    }
}

fn families(view: &ResolvedView<'_>, host: usize, report: &mut ProblemSink<'_>) {
    let vips = view.vips.get(host).map_or(&[][..], Vec::as_slice);
    let mut reported = BTreeSet::new();
    for offered in view.offers_of(host) {
        let Some((HostKey::Address(server), method, name)) = view.server(offered) else {
            continue;
        };
        if method == ForwardingMethod::Tunnel {
            continue;
        }
        let other = vips.iter().find_map(|(vip, subject)| {
            let vip = vip
                .address()
                .filter(|vip| vip.is_ipv4() != server.is_ipv4())?;
            Some((vip, *subject))
        });
        if let Some((vip, subject)) = other
            && reported.insert(offered.server)
        {
            let method = method.as_str();
            let message = format!("`{name}` ({server}) cannot serve {vip} by `{method}`");
            report(
                Finding::error(Code::MixedFamilies, offered.add_server, message)
                    .related(subject, "the virtual address")
                    .help(format!("`{method}` needs both addresses in the same IP version; use `tunnel`, or another server pool")),
            );
        }
    }
}

fn offers(view: &ResolvedView<'_>, report: &mut ProblemSink<'_>) {
    // Check each distinct set of pools only once, to avoid duplicate reports.
    let distinct: BTreeMap<&BTreeSet<usize>, usize> = view
        .pools
        .iter()
        .enumerate()
        .map(|(h, pools)| (pools, h))
        .collect();
    let mut reported = BTreeSet::new();
    for host in distinct.into_values() {
        let mut seen = BTreeMap::new();
        for offered in view.offers_of(host) {
            let Some((place, method, name)) = view.server(offered) else {
                continue;
            };
            let server = view.config.servers.get(offered.server);
            let port = server.and_then(|server| server.port);
            let port = port.or_else(|| Some(view.service(offered)?.ports.first()));
            let Some(first) = seen.insert((offered.service, place, method, port), offered) else {
                continue;
            };
            if !reported.insert(offered.offer) {
                continue;
            }
            let service = view
                .service(offered)
                .map_or("", |service| service.name.as_str());
            let other = view
                .config
                .servers
                .get(first.server)
                .map_or("", |server| server.name.as_str());
            let message = if offered.server == first.server {
                format!("`{name}` offers `{service}` in two pools of one virtual host")
            } else {
                format!("`{other}` and `{name}` are both {place} and both offer `{service}`")
            };
            report(
                Finding::error(Code::DuplicateOffer, offered.offer, message)
                    .related(first.offer, "first offered here")
                    .help("one address and port would count as two servers; add up the weights in one line"),
            );
        }
    }
}
