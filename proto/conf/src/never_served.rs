//! Warns of services and servers that are valid, but can get no connection as they are written.
//!
//! These are no errors, because the file's other services work.

use std::collections::{BTreeMap, BTreeSet};

use super::code::Code;
use super::diagnostic::Finding;
use super::places::ConfigPath;
use super::text::text_bytes;
use super::types::{Agent, Config, HostAddr, Service};

/// What the pools and virtual hosts give a service.
#[derive(Default)]
struct Reach {
    has_weight: bool,
    /// For each IP version that a VIP may have, whether that is IPv4.
    versions: BTreeSet<bool>,
}

/// `config` must have no errors, because their placeholders would be reported too.
pub(super) fn check(config: &Config, report: &mut dyn FnMut(Finding<ConfigPath>)) {
    let mut warn = |place, message: String, help: &str| {
        report(Finding::warning(Code::NeverServed, place, message).help(help));
    };
    let reaches = find_reaches(config);
    for (i, service) in config.services.iter().enumerate() {
        let reach = reaches.get(service.name.as_str());
        if let Some((why, help)) = reach.and_then(|it| find_flaw(service, it)) {
            let message = format!("`{}` can serve no client: {why}", service.name);
            warn(ConfigPath::Service(i), message, help);
        }
    }
    for (i, server) in config.servers.iter().enumerate() {
        if matches!(server.host, HostAddr::Address(it) if it.is_loopback()) {
            let message = format!("no ATM can forward to the loopback address {}", server.host);
            let help = "write the host's address in the network, even if it is an ATM";
            warn(ConfigPath::ServerHost(i), message, help);
        }
    }
}

fn find_reaches(config: &Config) -> BTreeMap<&str, Reach> {
    let mut of_pools = BTreeMap::<&str, BTreeSet<bool>>::new();
    for host in &config.virtual_hosts {
        let versions = BTreeSet::from_iter(host.virtual_addresses().flat_map(|vip| match vip {
            HostAddr::Address(address) => [address.is_ipv4(); 2],
            HostAddr::Name(_) => [true, false],
        }));
        for pool in &host.server_pools {
            of_pools.entry(pool.as_str()).or_default().extend(&versions);
        }
    }
    let mut reaches = BTreeMap::<&str, Reach>::new();
    for pool in &config.server_pools {
        let Some(versions) = of_pools.get(pool.name.as_str()) else {
            continue;
        };
        for offer in pool.servers.iter().flat_map(|it| &it.offers) {
            let reach = reaches.entry(offer.service.as_str()).or_default();
            reach.has_weight |= offer.weight > 0;
            reach.versions.extend(versions);
        }
    }
    reaches
}

/// Returns why `service` gets no connection, and a suggested fix.
fn find_flaw(service: &Service, reach: &Reach) -> Option<(&'static str, &'static str)> {
    let mut allowed = service.allow.iter().map(|it| it.address().is_ipv4());
    if !service.allow.is_empty() && !allowed.any(|it| reach.versions.contains(&it)) {
        return Some((
            "`allow=` has no network in the IP version of its addresses",
            "add such a network",
        ));
    }
    if !reach.has_weight && service.fallbacks.is_empty() {
        return Some((
            "all of its servers have weight 0",
            "give one a higher weight",
        ));
    }
    let options = &service.agent_options;
    let expected = match service.agent == Agent::Connect {
        true => &options.expect,
        false => &options.expect_body,
    };
    let expected = text_bytes(expected.as_deref()?)?;
    let standby = text_bytes(options.standby.as_deref()?)?;
    let mut parts = expected.windows(standby.len().max(1));
    parts.any(|part| part == standby).then_some((
        "the expected text contains that of `standby=`, so every primary counts as a standby",
        "write a text that only a standby sends",
    ))
}
