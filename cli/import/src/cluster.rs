//! Translates VRRP instances into ATMs, VIPs and `Notify` lines, and assembles the output file.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::comments::{self, TODO, todo_comment};
use crate::service::{Farm, VirtualHostKey, to_bits};
use crate::statement::{Statement, format_millis, inherit, millis, number, parse_name, parse_path};
use crate::{Error, Imported};

const HEADER: &str = "\
# Made by `atmctl config import`. Complete each line that has <angle brackets>, read the comments
# at the end, and run `atmctl config check`. Comments of the original are not copied.
";

const NO_SERVICE: &str = "
# THIS FILE SERVES NOTHING YET: the original has no virtual server that could be translated.
";

/// An address from a VRRP instance's `virtual_ipaddress` list.
struct VrrpAddress<'a> {
    address: IpAddr,
    prefix: Option<u32>,
    line: &'a Statement,
}

pub(crate) fn translate(root: &Statement) -> Result<Imported, Error> {
    let (instances, services) = (root.enter("vrrp_instance", 2), root.list("virtual_server"));
    if instances.is_empty() && services.is_empty() {
        let why = "found neither a virtual server nor a VRRP instance, here or in an included file";
        return Err(Error::at(&root.place, why));
    }
    let mut farm = Farm::default();
    for service in services {
        farm.add(root, service)?;
    }
    let floating = find_floating(&instances)?;
    // Name the ATM pool after the first VRRP instance, so that notify scripts still receive the
    // same name.
    let pool = instances
        .first()
        .and_then(|first| parse_name(first.word(1)));
    let pool = pool.as_deref().unwrap_or("ATMs");
    let mut source = [
        HEADER,
        if farm.hosts.is_empty() {
            NO_SERVICE
        } else {
            ""
        },
        &write_notify(root),
        &write_atms(pool, &instances, &farm),
        &write_nat(&farm, &floating),
        &farm.user_checks,
        &write_block("Services", &farm.services),
        &write_servers(&farm),
        &farm.pools,
        &write_hosts(pool, &farm, &floating),
    ]
    .concat();
    for unused in floating.iter().filter(|one| one.line.used.get() == 0) {
        unused.line.remark(
            "Left out: no service has this address. ATMs only forward, so a program that listened \
             at it on the MASTER, such as HAProxy, has to become a Server.",
        );
    }
    let todo = source.matches(TODO).count();
    let differences = comments::append_differences(root, &mut source);
    Ok(Imported {
        source,
        todo,
        differences,
    })
}

fn find_floating<'a>(instances: &[&'a Statement]) -> Result<Vec<VrrpAddress<'a>>, Error> {
    let keywords = "virtual_ipaddress|virtual_ipaddress_excluded";
    let lists = instances
        .iter()
        .copied()
        .flat_map(|instance| instance.enter(keywords, 1));
    let mut floating = Vec::new();
    for line in lists.flat_map(|list| &list.block) {
        let word = line.word(0);
        if !word.starts_with('@') && word != "include" {
            let (address, prefix) = word.split_once('/').unwrap_or((word, ""));
            let address = line.parse_address(address)?;
            floating.push(VrrpAddress {
                address,
                prefix: number(1, to_bits(address).1)(prefix),
                line,
            });
        }
    }
    Ok(floating)
}

fn write_block(keyword: &str, lines: &str) -> String {
    match lines {
        "" => String::new(),
        _ => format!("\n{keyword}\n{lines}End{keyword}\n"),
    }
}

fn write_notify(root: &Statement) -> String {
    let globals = root.enter("global_defs", 1);
    let mut lines = BTreeSet::new();
    for owner in root.enter("vrrp_instance|vrrp_sync_group", 2) {
        for notify in owner.list("notify") {
            let Some(program) = parse_path(notify.word(1)) else {
                notify.remark("Left out: Notify takes an absolute path, without arguments.");
                continue;
            };
            notify.remark(
                "Changed: Notify always passes INSTANCE, the name of the AtmPool, the state and \
                 100. It runs as root unless it has user=, and `programs` in atmd.toml must allow it.",
            );
            let user = parse_name(notify.word(2)).or(inherit(&globals, "script_user", parse_name));
            let user = user.map(|user| format!(" user={user}")).unwrap_or_default();
            lines.insert(format!("\nNotify {program}{user}\n"));
        }
    }
    lines.into_iter().collect()
}

fn write_atms(pool: &str, instances: &[&Statement], farm: &Farm) -> String {
    let (mut atms, mut settings) = (Vec::<IpAddr>::new(), String::new());
    // Use only the first VRRP instance, since the others may list the same hosts under different
    // addresses.
    if let [first, others @ ..] = instances {
        atms.extend(first.get("unicast_src_ip|mcast_src_ip", |word| {
            word.parse::<IpAddr>().ok()
        }));
        for peer in first
            .enter("unicast_peer", 1)
            .into_iter()
            .flat_map(|list| &list.block)
        {
            if let Ok(address) = peer.word(0).parse::<IpAddr>() {
                peer.take(0);
                if !atms.contains(&address) {
                    atms.push(address);
                }
            }
        }
        if let Some(delay) = first.get("advert_int", millis(10, 60_000)) {
            settings += &format!("  HeartBeatDelay {}\n", format_millis(delay));
        }
        if let Some(count) = first.get("down_timer_adverts", number(2, 100)) {
            settings += &format!("  MaxLostHeartbeats {count}\n");
        }
        if let Some(delay) = first.get("garp_master_refresh", millis(100, 3_600_000)) {
            settings += &format!("  SendArpDelay {}\n", format_millis(delay));
        }
        for other in others {
            other.remark("Changed: merged with the first instance. One ATM has all addresses.");
        }
    }
    let services: usize = farm.hosts.values().map(Vec::len).sum();
    for (limit, needed, default) in [
        ("Services", services, 100),
        ("Servers", farm.servers.len(), 1000),
    ] {
        if needed > default {
            settings += &format!("  Num{limit} {needed}\n");
        }
    }
    let mut lines: String = atms.iter().map(|atm| format!("  AddAtm {atm}\n")).collect();
    for index in atms.len()..3 {
        lines += &todo_comment(match index {
            2 => "A majority needs a third host. Add `witness` if it should only vote.",
            _ => "Write the own address of a load balancer.",
        });
        lines += "  AddAtm <address>\n";
    }
    format!("\nAtmPool {pool}\n{lines}{settings}EndAtmPool\n")
}

/// Writes the `NAT` block. The gateway is guessed to be the only VRRP address that has no service
/// and whose subnet contains all `nat` servers.
fn write_nat(farm: &Farm, floating: &[VrrpAddress<'_>]) -> String {
    let mut lines = String::new();
    for (version, width) in [("IPv4", 32), ("IPv6", 128)] {
        let nat = farm.servers.keys().filter(|(_, method)| *method == "nat");
        let nat: Vec<_> = nat
            .map(|(address, _)| to_bits(*address))
            .filter(|bits| bits.1 == width)
            .collect();
        let fits = |one: &&VrrpAddress<'_>| {
            let (bits, width) = to_bits(one.address);
            let covers = |prefix: u32| {
                nat.iter()
                    .all(|server| (server.0 ^ bits) >> (width - prefix) == 0)
            };
            one.prefix.is_some_and(covers)
                && !farm
                    .hosts
                    .contains_key(&VirtualHostKey::Address(one.address))
        };
        match floating.iter().filter(fits).collect::<Vec<_>>().as_slice() {
            _ if nat.is_empty() => {}
            [only] => {
                only.line.take(0);
                only.line
                    .remark("Guessed: this is the default gateway of the nat servers.");
                lines += &format!("  Gateway {}\n", only.address);
            }
            _ => {
                lines += &todo_comment(&format!(
                    "Write the nat servers' {version} gateway. No host may own it."
                ));
                lines += "  Gateway <address>\n";
            }
        }
    }
    write_block("NAT", &lines)
}

fn write_servers(farm: &Farm) -> String {
    let mut lines = String::new();
    for ((address, method), server) in &farm.servers {
        let mut host = address.to_string();
        if address.is_loopback() || farm.hosts.contains_key(&VirtualHostKey::Address(*address)) {
            lines +=
                &todo_comment("Write the host's own address, at which the other hosts reach it.");
            host = "<address>".to_owned();
        }
        let ping = if server.ping { "" } else { " noping" };
        lines += &format!("  Server {} {host} {method}{ping}\n", server.name);
    }
    write_block("Servers", &lines)
}

fn write_hosts(atms: &str, farm: &Farm, floating: &[VrrpAddress<'_>]) -> String {
    let mut text = String::new();
    for (host, pools) in &farm.hosts {
        match host {
            VirtualHostKey::Mark(mark) => {
                let todo = todo_comment(&format!("Write the address that gets mark {mark}."));
                text += &format!("\nVirtualHost fwmark-{mark}\n{todo}  Address <address>\n");
            }
            VirtualHostKey::Address(address) => {
                text += &format!("\nVirtualHost {address}\n");
                let mut device = None;
                for one in floating.iter().filter(|one| one.address == *address) {
                    one.line.take(0);
                    if let ("dev", Some(name), None) =
                        (one.line.word(1), parse_name(one.line.word(2)), &device)
                    {
                        one.line.take(2);
                        device = Some(name);
                    }
                }
                text.extend(device.map(|name| format!("  Address {address} dev {name}\n")));
            }
        }
        text += &format!("  AddAtmPool {atms}\n");
        text.extend(pools.iter().map(|pool| format!("  AddServerPool {pool}\n")));
        text += "EndVirtualHost\n";
    }
    text
}
