//! Validates the objects of parts. Each error is an English phrase that names the object.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use conf::{
    ALLOWED_NETWORKS_MAX, Active, ForwardingMethod, HostAddr, Nat, PERSIST_MAX, PERSIST_MIN,
    SHARED_CHECKS_MAX, VIRTUAL_ADDRESSES_MAX,
};

use super::{PartChange, PartHost, PartPool, PartService, PartState, Parts};
use crate::config::names::Resolved;

/// Maximum length of a name in bytes. It fits a Kubernetes namespace and the name of a Service.
const NAME_BYTES_MAX: usize = 128;
/// Maximum length of the `owner` note and of a health check's HTTP path, in bytes.
const TEXT_BYTES_MAX: usize = 256;
/// Maximum number of `allow` networks in a part, so that the whole part fits into one response.
const NETWORKS_MAX: usize = 65_536;
/// Maximum number of preferred servers in all services of a part, for the same reason.
const PREFERRED_MAX: usize = 131_072;

type Hosts = BTreeMap<String, Arc<PartHost>>;
type Checked = Result<(), String>;

fn require(holds: bool, why: impl FnOnce() -> String) -> Checked {
    holds.then_some(()).ok_or_else(why)
}

impl PartChange {
    /// Checks each new object by itself, without regard to the state.
    pub fn check_form(&self) -> Result<(), String> {
        for (name, host) in &self.put_hosts {
            check_name("virtual host", name)?;
            check_host(host).map_err(|why| format!("virtual host {name}: {why}"))?;
        }
        for (name, pool) in self.put_pools.iter().chain(&self.put_servers) {
            check_name("pool", name)?;
            for (own, server) in pool.iter() {
                check_name("server", own)?;
                check_addresses(&server.addresses)
                    .map_err(|why| format!("server {own} of pool {name}: {why}"))?;
            }
        }
        Ok(())
    }
}

fn check_name(what: &str, name: &str) -> Checked {
    let is_fit = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.+".contains(&byte);
    let begins_well = name.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_');
    require(
        begins_well && name.len() <= NAME_BYTES_MAX && name.bytes().all(is_fit),
        || {
            let shown: String = name.escape_default().take(NAME_BYTES_MAX).collect();
            format!(
                "`{shown}` cannot name a {what}: use 1 to {NAME_BYTES_MAX} letters, digits and \
                 _-.+, and begin with a letter, a digit or _"
            )
        },
    )
}

fn check_addresses(addresses: &[IpAddr]) -> Checked {
    let is_fit = match addresses {
        [_] => true,
        [one, other] => one.is_ipv4() != other.is_ipv4(),
        _ => false,
    };
    require(is_fit, || {
        "give one address, or one of each IP version".to_owned()
    })?;
    addresses.iter().try_for_each(|address| {
        require(conf::is_host_address(*address), || {
            format!("{address} is not the unicast address of another host")
        })
    })
}

fn check_host(host: &PartHost) -> Checked {
    check_addresses(&host.addresses)?;
    let is_printable = host.owner.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    require(is_printable && host.owner.len() <= TEXT_BYTES_MAX, || {
        format!("the owner has at most {TEXT_BYTES_MAX} bytes of printable ASCII")
    })?;
    require(!host.services.is_empty(), || {
        "give at least one service".to_owned()
    })?;
    let (mut names, mut ports) = (BTreeSet::new(), BTreeSet::new());
    for service in &host.services {
        let (name, protocol, port) = (&service.name, service.protocol, service.port);
        check_name("service", name)?;
        check_name("pool", &service.pool)?;
        for server in &service.preferred {
            check_name("server", server)?;
        }
        check_service(service).map_err(|why| format!("service {name}: {why}"))?;
        require(names.insert(name), || {
            format!("two services are named {name}")
        })?;
        require(ports.insert((protocol, port)), || {
            format!("two services have {} port {port}", protocol.as_str())
        })?;
    }
    Ok(())
}

fn check_service(service: &PartService) -> Checked {
    let check = service.check.as_ref();
    let check_port = check.and_then(|check| check.port);
    let ports = [Some(service.port), service.server_port, check_port];
    require(!ports.contains(&Some(0)), || {
        "a port is from 1 to 65535".to_owned()
    })?;
    let times = PERSIST_MIN..=PERSIST_MAX;
    require(service.persist.is_none_or(|it| times.contains(&it)), || {
        format!("the sticky time is at most {} s", PERSIST_MAX.as_secs())
    })?;
    require(service.allow.len() <= ALLOWED_NETWORKS_MAX, || {
        format!("allow at most {ALLOWED_NETWORKS_MAX} networks")
    })?;
    // A space or line break in the path would allow request injection (RFC 9112 §3).
    let is_path = |path: &str| {
        let is_graphic = path.bytes().all(|byte| byte.is_ascii_graphic());
        path.starts_with('/') && path.len() <= TEXT_BYTES_MAX && is_graphic
    };
    let path = check.and_then(|check| check.http_path.as_deref());
    require(path.is_none_or(is_path), || {
        format!("a path begins with /, and has at most {TEXT_BYTES_MAX} printable bytes, no blanks")
    })
}

/// Checks all parts against a file.
pub(super) fn check_all(parts: &Parts, file: Resolved<'_>) -> Checked {
    for (name, part) in &parts.by_name {
        check_part(name, part, &part.hosts, file)
            .map_err(|why| format!("in part {name}, {why}"))?;
    }
    check_totals(parts, file)
}

/// Checks that no `tunnel` or `direct` server loses its `Server` line between `before` and `after`.
/// Such a server would lose its VIPs, yet still pass the checks at its own address.
pub(super) fn validate_checks(parts: &Parts, before: Resolved<'_>, after: Resolved<'_>) -> Checked {
    let [before, after] = [before, after].map(|file| {
        let lines = file.config.servers.iter();
        BTreeSet::from_iter(lines.filter_map(|line| file.address(&line.host)))
    });
    let dropped = &before - &after;
    for (part, objects) in &parts.by_name {
        for (name, server) in objects.pools.values().flat_map(|pool| pool.iter()) {
            let loses_line = server.addresses.iter().any(|it| dropped.contains(it));
            require(
                server.method == ForwardingMethod::Nat || !loses_line,
                || format!("in part {part}, server {name} needs its Server line to get the VIPs"),
            )?;
        }
    }
    Ok(())
}

/// Checks the parts against a file, given that they fitted it before `change`.
pub(super) fn check_change(parts: &Parts, change: &PartChange, file: Resolved<'_>) -> Checked {
    if let Some((name, part)) = parts.by_name.get_key_value(&change.part) {
        let checked = check_part(name, part, &change.put_hosts, file);
        debug_assert_eq!(checked, check_part(name, part, &part.hosts, file));
        checked?;
    }
    check_totals(parts, file)
}

fn check_part(name: &str, part: &PartState, new: &Hosts, file: Resolved<'_>) -> Checked {
    let Some(block) = file.config.part(name) else {
        let (hosts, pools) = (part.hosts.len(), part.pools.len());
        return require(hosts + pools == 0, || {
            format!("there is no Part block for {hosts} virtual host(s) and {pools} pool(s)")
        });
    };
    let networks = part.services().map(|service| service.allow.len()).sum();
    let preferred = part.services().map(|service| service.preferred.len()).sum();
    let (services_max, servers_max) = (block.num_services as usize, block.num_servers as usize);
    for (count, what, limit, setting) in [
        (
            part.services().count(),
            "services",
            services_max,
            "NumServices",
        ),
        (part.pools.len(), "pools", services_max, "NumServices"),
        (part.server_count(), "servers", servers_max, "NumServers"),
        (networks, "allowed networks", NETWORKS_MAX, "the limit"),
        (preferred, "preferred servers", PREFERRED_MAX, "the limit"),
    ] {
        // Omit the count from the message, so that a program can recognize a repeated refusal.
        require(count <= limit, || {
            format!("there are too many {what}: {setting} is {limit}")
        })?;
    }
    check_hosts(block, part, new)?;
    // Such a server would route an untranslated packet back to the ATM.
    let mut servers = part.pools.values().flat_map(|pool| pool.iter());
    let direct = servers.find(|(_, server)| server.method == ForwardingMethod::Direct);
    if let Some((name, _)) = direct.filter(|_| part.dnat_on_servers) {
        return Err(format!(
            "server {name} has the method direct, which dnat_on_servers rules out"
        ));
    }
    let taken = addresses_of_atms(file);
    part.pools.iter().try_for_each(|(name, pool)| {
        check_pool(block, pool, file, &taken).map_err(|why| format!("pool {name}: {why}"))
    })
}

/// Of the VIPs, only those of the `new` virtual hosts are checked.
fn check_hosts(block: &conf::Part, part: &PartState, new: &Hosts) -> Checked {
    let new = BTreeSet::from_iter(new.values().flat_map(|host| &host.addresses));
    let mut users = BTreeMap::new();
    for (name, host) in &part.hosts {
        for vip in host.addresses.iter().filter(|vip| new.contains(vip)) {
            require(block.range_of(*vip).is_some(), || {
                format!("virtual host {name} has {vip}, which is outside the part's Addresses")
            })?;
            for PartService { protocol, port, .. } in &host.services {
                if let Some(other) = users.insert((vip, protocol, port), name) {
                    let protocol = protocol.as_str();
                    return Err(format!(
                        "the virtual hosts {other} and {name} both have {vip} with {protocol} \
                         port {port}"
                    ));
                }
            }
        }
        for PartService { pool, persist, .. } in &host.services {
            require(part.pools.contains_key(pool), || {
                format!("virtual host {name} uses the pool {pool}, which the part would not have")
            })?;
            require(persist.is_none() || block.active == Active::One, || {
                format!("virtual host {name} has a sticky service, which active=all rules out")
            })?;
        }
    }
    Ok(())
}

fn check_pool(
    block: &conf::Part,
    pool: &PartPool,
    file: Resolved<'_>,
    taken: &BTreeSet<IpAddr>,
) -> Checked {
    let (config, mut users) = (file.config, BTreeMap::new());
    for (name, server) in pool {
        for address in server.addresses.iter().copied() {
            let wrong = |why: &str| Err(format!("server {name} has {address}, {why}"));
            let Some(network) = block.network_of(address) else {
                return wrong("which is in no ServerNetwork of the part");
            };
            let mut ranges = config.parts.iter().filter_map(|it| it.range_of(address));
            if taken.contains(&address) || ranges.next().is_some() {
                return wrong("which is reserved for a VIP, a gateway or a source address");
            }
            if let Some(other) = users.insert(address, name) {
                return wrong(&format!("and so has server {other}"));
            }
            let is_here = |host: &HostAddr| file.address(host) == Some(address);
            let is_atm = config.atm_pool.atms.iter().any(|atm| is_here(&atm.host));
            let lines = config.servers.iter().filter(|line| is_here(&line.host));
            let methods: Vec<_> = lines.map(|line| line.method).collect();
            // An ATM without a `Server` line would pass the checks but not accept the packets.
            if is_atm && methods.is_empty() {
                return wrong("which is an ATM without a Server line");
            }
            // A different method would make atmd reconfigure the server, interrupting the
            // operator's VIPs.
            let needs_setup = server.method != ForwardingMethod::Nat || network.source.is_none();
            if needs_setup && !methods.is_empty() && !methods.contains(&server.method) {
                return wrong("whose Server line has another forwarding method");
            }
            if server.method != ForwardingMethod::Nat {
                continue;
            }
            if is_atm {
                return wrong("which is an ATM and cannot be reached by nat");
            } else if block.active == Active::All {
                return wrong("and the method nat, which active=all rules out");
            } else if !config.allows_nat(network) {
                return wrong("and the method nat, but its ServerNetwork has no source=");
            }
        }
    }
    Ok(())
}

/// Returns the file's addresses that move between the ATMs.
fn addresses_of_atms(file: Resolved<'_>) -> BTreeSet<IpAddr> {
    let config = file.config;
    let networks = config.parts.iter().flat_map(|part| &part.server_networks);
    file_vips(file)
        .chain(config.nat.iter().flat_map(Nat::gateways))
        .chain(config.servers.iter().filter_map(|server| server.source))
        .chain(networks.filter_map(|network| network.source))
        .collect()
}

fn file_vips(file: Resolved<'_>) -> impl Iterator<Item = IpAddr> {
    let hosts = file.config.virtual_hosts.iter();
    let vips = hosts.flat_map(conf::VirtualHost::virtual_addresses);
    vips.filter_map(move |vip| file.address(&vip))
}

/// Checks the limits that the file and all parts share.
fn check_totals(parts: &Parts, file: Resolved<'_>) -> Checked {
    if parts.by_name.is_empty() {
        return Ok(());
    }
    let (mut vips, mut checks) = (file_vips(file).count(), 0);
    for part in parts.by_name.values() {
        let hosts = part.hosts.values();
        vips += hosts.map(|host| host.addresses.len()).sum::<usize>();
        // Services share a check if all of these fields match.
        let distinct = part.services().filter_map(|service| {
            let check = service.check.as_ref()?;
            let port = check.port.or(service.server_port).unwrap_or(service.port);
            Some((&service.pool, port, &check.http_path))
        });
        let mut distinct = Vec::from_iter(distinct);
        distinct.dedup();
        let distinct = BTreeSet::from_iter(distinct);
        let pools = distinct
            .iter()
            .filter_map(|(pool, ..)| part.pools.get(*pool));
        checks += pools.map(|pool| pool.len()).sum::<usize>();
    }
    require(vips <= VIRTUAL_ADDRESSES_MAX, || {
        format!("the cluster would have more than {VIRTUAL_ADDRESSES_MAX} VIPs")
    })?;
    require(checks <= SHARED_CHECKS_MAX, || {
        format!(
            "the parts would need more than {SHARED_CHECKS_MAX} health checks; give the services \
             of a pool the same check"
        )
    })
}
