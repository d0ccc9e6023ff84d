//! Chooses this host's interfaces if atmd.toml names none.
//!
//! An interface is chosen only if its network contains a configured address, or if it is the host's
//! only interface. The default route is not a reliable guide, because it often leads to a
//! management network.

use std::net::IpAddr;

use conf::{INTERFACES_MAX, Nat, TieBreaker};

use super::failure::ExitReason;
use crate::cluster_file::{ClusterFile, Part};
use crate::host::{EthernetLink, Host};
use crate::settings::Settings;

/// Returns a copy of `settings`. If it names no interfaces, adds those that the roles in `part`
/// need. The first entry of `files` is the current configuration, and later entries can only add
/// interfaces.
///
/// An ATM's own list gains the interface of the tie-breaker, and loses the links of floating
/// addresses that are not Ethernet.
pub(super) fn complete(
    settings: &Settings,
    host: &dyn Host,
    files: &[&ClusterFile],
    part: &Part,
) -> Result<Settings, ExitReason> {
    let mut settings = settings.clone();
    let links = host.ethernet_links();
    let is_atm = |file: &&&ClusterFile| part.atm.as_ref().is_some_and(|it| !file.has_witness(it));
    if let Some(file) = files.first().filter(is_atm) {
        let floating = file.config.virtual_hosts.iter().filter(|it| it.is_floating);
        let devices = Vec::from_iter(floating.flat_map(|it| it.devices.values()));
        (settings.interfaces).retain(|it| !devices.contains(&it) || host.is_ethernet(it));
        let towards = towards_tie_breaker(&links, file).unwrap_or_default();
        let is_listed = towards.iter().any(|it| settings.interfaces.contains(it));
        if !is_listed && !settings.interfaces.is_empty() {
            settings.interfaces.extend(towards.into_iter().take(1));
        }
    }
    if !settings.interfaces.is_empty() {
        return within_limit(settings);
    }
    let mut chosen = files.iter().map(|file| choose(&links, file, part));
    // A server that receives its configuration from the ATMs may have no local file.
    let first = chosen
        .next()
        .unwrap_or_else(|| only(&links).map(|it| vec![it]));
    let first = first.map_err(ExitReason::NoInterface)?;
    for name in first.into_iter().chain(chosen.flatten().flatten()) {
        if !settings.interfaces.contains(&name) && host.is_ethernet(&name) {
            settings.interfaces.push(name);
        }
    }
    if settings.interfaces.is_empty() && files.first().filter(is_atm).is_some() {
        (settings.interfaces).push(only(&links).map_err(ExitReason::NoInterface)?);
    }
    settings.has_chosen_interfaces = true;
    within_limit(settings)
}

fn within_limit(settings: Settings) -> Result<Settings, ExitReason> {
    match settings.interfaces.len() {
        0..=INTERFACES_MAX => Ok(settings),
        needed => Err(ExitReason::NoInterface(format!(
            "the configuration needs {needed} interfaces, and an ATM has {INTERFACES_MAX} at most"
        ))),
    }
}

/// Returns the interfaces, possibly with duplicates, or the reason why none can be chosen. The
/// server role uses the first one.
fn choose(links: &[EthernetLink], file: &ClusterFile, part: &Part) -> Result<Vec<String>, String> {
    let config = &file.config;
    let required = |address: IpAddr| match on_network(links, address)? {
        Some(name) => Ok(name),
        None => only(links).map_err(|why| format!("{address} is on none of its networks; {why}")),
    };
    let mut chosen = Vec::new();
    let mut own = config
        .servers
        .iter()
        .filter(|it| part.server.as_ref() == Some(&it.name));
    match own.next().and_then(|server| file.address(&server.host)) {
        Some(address) => chosen.push(required(address)?),
        None if part.atm.is_none() => chosen.push(only(links)?),
        None => {}
    }
    if part.atm.as_ref().is_none_or(|name| file.has_witness(name)) {
        return Ok(chosen);
    }
    for host in &config.virtual_hosts {
        for vip in host.virtual_addresses().filter_map(|it| file.address(&it)) {
            let device = host.devices.get(&vip).cloned();
            chosen.push(device.map_or_else(|| required(vip), Ok)?);
        }
    }
    for range in config.parts.iter().flat_map(|part| &part.addresses) {
        let device = range.device.clone();
        chosen.push(device.map_or_else(|| required(range.first), Ok)?);
    }
    // The following addresses may be behind a router, so they need no matching interface.
    let servers = config.servers.iter();
    let servers = servers.flat_map(|server| [file.address(&server.host), server.source]);
    let gateways = config.nat.iter().flat_map(Nat::gateways);
    let networks = config.parts.iter().flat_map(|part| &part.server_networks);
    let networks = networks.flat_map(|line| [Some(line.network.address()), line.source]);
    for address in servers.chain(networks).flatten().chain(gateways) {
        chosen.extend(on_network(links, address)?);
    }
    chosen.extend(towards_tie_breaker(links, file)?.into_iter().take(1));
    if chosen.is_empty() {
        chosen.push(only(links)?);
    }
    Ok(chosen)
}

/// Returns the interfaces through which the tie-breaker can be reached.
fn towards_tie_breaker(links: &[EthernetLink], file: &ClusterFile) -> Result<Vec<String>, String> {
    let towards_gateway = links.iter().filter(|link| link.has_default_gateway);
    Ok(match file.config.atm_pool.tie_breaker {
        TieBreaker::Address(address) => Vec::from_iter(on_network(links, address)?),
        TieBreaker::Gateway => towards_gateway.map(|link| link.name.clone()).collect(),
        TieBreaker::None => Vec::new(),
    })
}

/// Returns the interface with the smallest network that contains `address`, if there is one.
fn on_network(links: &[EthernetLink], address: IpAddr) -> Result<Option<String>, String> {
    let length = |link: &EthernetLink| {
        let networks = link.networks.iter().filter(|it| it.contains(address));
        networks.map(|network| network.length()).max()
    };
    let Some(longest) = links.iter().filter_map(length).max() else {
        return Ok(None);
    };
    let fitting = links.iter().filter(|link| length(link) == Some(longest));
    let names: Vec<&str> = fitting.map(|link| link.name.as_str()).collect();
    match names[..] {
        [name] => Ok(Some(name.to_owned())),
        _ => Err(format!(
            "{address} is on the network of {}",
            names.join(" and ")
        )),
    }
}

fn only(links: &[EthernetLink]) -> Result<String, String> {
    let names: Vec<&str> = links.iter().map(|link| link.name.as_str()).collect();
    match names[..] {
        [name] => Ok(name.to_owned()),
        [] => Err("it has no Ethernet interface that is up".to_owned()),
        _ => Err(format!("it has {}", names.join(", "))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Chooses the interfaces for an ATM in a cluster of two. Each link has the form
    /// `name=network`, and the first link has the default gateway.
    fn chosen(links: &[&str], lines: &str) -> Result<String, String> {
        let links = links.iter().enumerate().map(|(at, link)| {
            let (name, network) = link.split_once('=').unwrap();
            EthernetLink {
                name: name.to_owned(),
                networks: vec![network.parse().unwrap()],
                has_default_gateway: at == 0,
            }
        });
        let source = format!("AtmPool\nAddAtm 10.1.0.1\nAddAtm 10.1.0.2\n{lines}\nEndVirtualHost");
        let file = ClusterFile {
            config: conf::check("test", &source).config.unwrap(),
            source,
            hosts: Default::default(),
        };
        let part = Part {
            atm: Some("10.1.0.1".to_owned()),
            server: None,
        };
        choose(&links.collect::<Vec<_>>(), &file, &part).map(|names| names.join(" "))
    }

    const TWO: &[&str] = &["mgmt=10.1.0.0/24", "lan=10.2.0.0/24"];

    /// Covers kube-vip/kube-vip#903, where the VIP was added to the interface of the default route.
    #[test]
    fn the_network_of_a_vip_decides() {
        let vip = "EndAtmPool\nVirtualHost 10.2.0.80";
        assert_eq!(
            chosen(TWO, &format!("TieBreaker 10.2.0.9\n{vip}")).unwrap(),
            "lan lan"
        );
        assert_eq!(chosen(TWO, vip).unwrap(), "lan mgmt");
        let nested = ["wide=10.0.0.0/8", "lan=10.2.0.0/24"];
        assert_eq!(
            chosen(&nested, &format!("TieBreaker none\n{vip}")).unwrap(),
            "lan"
        );
        let twice = chosen(&["a=10.2.0.0/24", "b=10.2.0.0/24"], vip);
        assert_eq!(twice.unwrap_err(), "10.2.0.80 is on the network of a and b");
    }

    #[test]
    fn a_vip_on_no_network_needs_a_device_or_a_single_interface() {
        let routed = "TieBreaker none\nEndAtmPool\nVirtualHost www\nAddress 192.0.2.1";
        assert_eq!(chosen(&TWO[..1], routed).unwrap(), "mgmt");
        assert_eq!(chosen(TWO, &format!("{routed} dev lan")).unwrap(), "lan");
        let why = "192.0.2.1 is on none of its networks; it has mgmt, lan";
        assert_eq!(chosen(TWO, routed).unwrap_err(), why);
    }
}
