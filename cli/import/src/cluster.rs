//! Assembles the output file from the translated parts, and checks it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;

use crate::addresses::Addresses;
use crate::comments::{self, TODO, todo_comment, wrap};
use crate::hosts::to_bits;
use crate::programs::{DIRECTORY, Programs};
use crate::routers::{self, Line, Router};
use crate::service::{Farm, OWN_PORTS, find_protocol};
use crate::statement::{Statement, parse_name};
use crate::tracks::{self, ASSUMPTION, Tracks};
use crate::units::Unit;
use crate::{Error, Imported, Origin, Source, mail};

const HEADER: &str =
    "# Made by `atmctl config import`. Resolve each TODO, then run `atmctl config check`.\n";
const OWNERSHIP: &str = "\
# The ATMs bring up the virtual addresses, so remove them from Pacemaker, Heartbeat or the host's
# network configuration when you switch over.\n";
/// The maximum number of VRRP instances, each of which has an address.
const INSTANCES_MAX: usize = conf::VIRTUAL_ADDRESSES_MAX;
/// The length at which a list for atmd.toml continues on the next line, since a comment too must
/// fit into [`conf::LINE_BYTES_MAX`].
const LIST_BYTES_MAX: usize = 3000;

pub(crate) fn translate(origin: Origin, sources: &[Source]) -> Result<Imported, Error> {
    for Source { root, .. } in sources {
        if root.list("vrrp_instance|virtual_server").is_empty() {
            let why =
                "found neither a virtual server nor a VRRP instance, here or in an included file";
            return Err(Error::at(&root.place, why));
        }
        if root.list("vrrp_instance").len() > INSTANCES_MAX {
            let why = format!("more than {INSTANCES_MAX} instances have too many addresses");
            return Err(Error::at(&root.place, why));
        }
        root.enter("global_defs", 1);
    }
    let mut routers = Router::read_all(sources);
    find_own_addresses(&mut routers);
    let addresses = Addresses::read(&routers)?;
    let (farm, mut checks) = translate_services(origin, &routers, &addresses)?;
    // In a cloud, a script may move the address at the provider.
    let mut instances = routers.iter().flat_map(|router| &router.instances);
    let has_script = instances.any(|it| !it.list("notify|notify_master").is_empty());
    if farm.hosts.is_empty() && addresses.is_empty() && !has_script {
        let why = match farm.has_own_ports {
            true => OWN_PORTS,
            false => "there is no virtual address, and no TCP or UDP service with a server",
        };
        let why = format!("the result would serve nothing: {why}");
        return Err(Error::at(&sources[0].root.place, why));
    }
    // Notify programs receive the pool's name where keepalived passed the instance's name.
    let leading = routers.iter().find_map(Router::leading);
    let pool = leading.and_then(|instance| parse_name(instance.word(1)));
    let pool = pool.as_deref().unwrap_or("ATMs");
    let has_nat = farm.servers.behind_nat().next().is_some();
    let mut units = Unit::find_all(&routers, has_nat);
    // A single unit follows the active ATM, so its lines go outside the virtual hosts.
    let is_split = units.len() > 1;
    let timing = routers::write_timing(&routers);
    let (mut programs, mut tracks) = (Programs::default(), Tracks::new(&routers));
    let mut notify: Vec<Vec<Line<'_>>> = routers.iter().map(|_| Vec::new()).collect();
    for (position, unit) in units.iter_mut().enumerate() {
        let mut name = pool.to_owned();
        if is_split {
            unit.choose_name();
            unit.choose_order(&routers, timing.contains("Preempt"));
            name = addresses.name_of(unit, &farm);
        }
        tracks.leading = unit.leading();
        let (mut own_checks, mut own_notify) = (Vec::new(), Vec::new());
        for (index, router) in routers.iter().enumerate() {
            let owners = unit.owners(index, router, position == 0);
            let ports = &addresses.interfaces[index];
            let lines = tracks.translate(router, &owners, ports, &mut programs);
            let hooks =
                programs.add_notify(router, &owners, &name, (tracks.has_weights, &farm.routers));
            if is_split {
                own_checks.push(lines);
                own_notify.push(hooks);
            } else {
                checks[index].extend(lines);
                notify[index].extend(hooks);
            }
        }
        unit.tracks = routers::merge(&own_checks);
        let hooks = routers::merge(&own_notify);
        unit.notify = hooks.lines().flat_map(|line| ["  ", line, "\n"]).collect();
    }
    let mut mail_settings = Vec::new();
    for (router, lines) in routers.iter().zip(&mut notify) {
        tracks::note_unused(router);
        if let Some(mail) = mail::translate(router, farm.has_checks) {
            programs.listed.insert(mail::PROGRAM.to_owned());
            lines.push(mail.notify);
            mail_settings.push(vec![mail.settings]);
        }
    }
    let (atms, notify) = (
        write_atms(&routers, &tracks, &addresses),
        routers::merge(&notify),
    );
    let checks = routers::merge(&checks);
    let is_virtual = |host: &conf::HostAddr| farm.hosts.contains_key(&host.clone().into());
    let source = [
        HEADER,
        if origin == Origin::Keepalived {
            ""
        } else {
            OWNERSHIP
        },
        &write_settings(&routers, &addresses.interfaces, &programs),
        &routers::merge(&mail_settings),
        if notify.is_empty() { "" } else { "\n" },
        &notify,
        &format!(
            "\nAtmPool {pool}\n{atms}{timing}{checks}{}EndAtmPool\n",
            write_limits(&farm)
        ),
        &write_block("NAT", &addresses.write_gateways(&farm)),
        &farm.user_checks,
        &write_block("Services", &farm.write_services()),
        &write_block("Servers", &farm.servers.write(is_virtual)),
        &farm.pools,
        &addresses.write_hosts(origin, &farm, &units),
    ]
    .concat();
    let (mut source, gaps) = mark_errors(&source);
    let differences = comments::append_differences(sources, &mut source);
    if source.len() > conf::FILE_BYTES_MAX {
        return Err(Error::too_large(&sources[0].root.place));
    }
    let todo = source
        .lines()
        .filter(|line| line.trim_start().starts_with(TODO))
        .count();
    Ok(Imported {
        source,
        todo,
        gaps,
        differences,
    })
}

/// Infers a router's missing address from a service whose only server is that router.
fn find_own_addresses(routers: &mut [Router<'_>]) {
    for index in 0..routers.len() {
        let router = &routers[index];
        let own = router
            .root()
            .list("virtual_server")
            .into_iter()
            .find_map(|service| {
                let real = tracks::find_own_server(routers, router, service)?;
                let address: IpAddr = real.word(1).parse().ok()?;
                (!address.is_loopback() && real.word(1) != service.word(1)).then_some(address)
            });
        routers[index].address = router.address.or(own);
    }
}

/// Translates each `virtual_server` once, even if several routers define it. Also returns each
/// router's `Track` lines, which replace services whose only server is that router.
fn translate_services<'a>(
    origin: Origin,
    routers: &[Router<'a>],
    addresses: &Addresses<'_>,
) -> Result<(Farm, Vec<Vec<Line<'a>>>), Error> {
    let (mut farm, mut checks) = (Farm::new(origin, routers::atm_names(routers)), Vec::new());
    for router in routers {
        farm.timeouts.read(router.root());
    }
    let mut known: BTreeMap<_, Vec<&Statement>> = BTreeMap::new();
    for router in routers {
        let mut lines = Vec::new();
        for block in router.root().list("virtual_server|virtual_server_group") {
            let is_announced = |address| addresses.is_empty() || addresses.contains(address);
            let floats = block
                .word(1)
                .parse()
                .is_ok_and(|address| addresses.contains(address));
            if let Some(real) = tracks::find_own_server(routers, router, block).filter(|_| floats) {
                lines.extend(tracks::translate_own_server(block, real));
                continue;
            }
            let protocol = find_protocol(block);
            let copies = known
                .entry((&block.words, protocol, block.peek("ip_family")))
                .or_default();
            copies.push(block);
            if copies.len() == 1 && block.word(0) == "virtual_server" {
                farm.add(router.root(), block, is_announced)?;
            } else if copies.len() > 1 {
                compare_copy(copies[0], block);
            }
        }
        checks.push(lines);
    }
    for copies in known.values().filter(|copies| copies.len() < routers.len()) {
        copies[0].todo("Changed: not all routers have this, but now it applies to all.");
    }
    Ok((farm, checks))
}

/// Marks a second copy of a block as used, and adds a TODO to each part that differs.
fn compare_copy(first: &Statement, copy: &Statement) {
    copy.take_all();
    if first.equals(copy) {
        return;
    }
    for (one, other, why) in [
        (
            first,
            copy,
            "Changed: not all routers have this, but now it applies to all.",
        ),
        (
            copy,
            first,
            "Left out: the router with the highest priority lacks this, or has other settings.",
        ),
    ] {
        let mut by_words: BTreeMap<_, Vec<&Statement>> = BTreeMap::new();
        for line in &other.block {
            by_words.entry(&line.words).or_default().push(line);
        }
        let differs = |line: &&Statement| {
            let mut alike = by_words.get(&line.words).into_iter().flatten();
            !alike.any(|other| other.equals(line))
        };
        one.block
            .iter()
            .filter(differs)
            .for_each(|line| line.todo(why));
    }
}

fn write_atms(
    routers: &[Router<'_>],
    tracks: &Tracks<'_, '_>,
    addresses: &Addresses<'_>,
) -> String {
    let assumption = match tracks.assumes_failover {
        true => format!(" Better, import the files of all routers. {ASSUMPTION}"),
        false => String::new(),
    };
    let third = match routers::atm_names(routers).len() > 2 {
        true => "",
        false => " Of three routers, two must run.",
    };
    let (mut lines, count) = routers::write_atms(routers, &(third.to_owned() + &assumption));
    if are_apart(&own_addresses(routers), addresses) {
        let remedy = match count {
            2 => {
                "Add a third host that only votes: `AddAtm ADDRESS witness`. It needs the scripts."
            }
            _ => "A majority of them has to run.",
        };
        lines += &todo_comment(&format!(
            "The routers seem to be in different subnets, where no ATM can serve alone. {remedy}"
        ));
    } else if count > 2 {
        lines += "  # Unlike with keepalived, a majority must run, except in planned stops.\n";
    } else if let Some(gateway) = addresses.default_gateway() {
        lines += &format!("  TieBreaker {gateway}  # a backup lacks the default route\n");
    }
    lines
}

/// Returns the routers' own addresses, as far as the files name them.
fn own_addresses(routers: &[Router<'_>]) -> Vec<IpAddr> {
    let names = routers::atm_names(routers).into_iter().flatten();
    names.filter_map(|name| name.parse().ok()).collect()
}

/// Guesses whether the routers are in different subnets. The files do not give their prefix length.
fn are_apart(routers: &[IpAddr], addresses: &Addresses<'_>) -> bool {
    let network = |address: &IpAddr| to_bits(*address).0 >> if address.is_ipv4() { 8 } else { 64 };
    BTreeSet::from_iter(routers.iter().map(network)).len() > 1 && !addresses.has_network_of(routers)
}

fn write_limits(farm: &Farm) -> String {
    let services: usize = farm.hosts.values().map(Vec::len).sum();
    let limits = [
        ("Services", services, 100),
        ("Servers", farm.servers.len(), 1000),
    ];
    let exceeded = limits
        .iter()
        .filter(|(_, needed, default)| needed > default);
    exceeded
        .map(|(limit, needed, _)| format!("  Num{limit} {needed}\n"))
        .collect()
}

/// Returns a comment for the output file that lists the settings to add to atmd.toml.
fn write_settings(
    routers: &[Router<'_>],
    interfaces: &[Vec<String>],
    programs: &Programs,
) -> String {
    let mut lines = String::new();
    if interfaces.iter().any(|list| *list != interfaces[0]) {
        for (router, list) in routers.iter().zip(interfaces) {
            let list = write_list("interfaces", list);
            lines += &format!("{list}  # only on {}\n", router.label());
        }
    } else if !interfaces[0].is_empty() {
        lines += &(write_list("interfaces", &interfaces[0]) + "\n");
    }
    let paths = programs.listed.iter().map(String::as_str);
    let paths = paths.filter(|path| {
        path.contains(' ') || Path::new(path).parent() != Some(Path::new(DIRECTORY))
    });
    let paths: Vec<&str> = [DIRECTORY].into_iter().chain(paths).collect();
    if paths.len() > 1 {
        lines += &(write_list("programs", &paths) + "\n");
    }
    if !lines.is_empty() {
        lines.insert_str(
            0,
            "# Put this into /etc/clusterserver/atmd.toml on each ATM:\n",
        );
    }
    if let Some(why) = (interfaces.iter()).find_map(|list| conf::check_interfaces(list).err()) {
        let remedy = "Correct the list, or split the instances among several clusters";
        lines += &wrap("", &format!("{TODO} atmd refuses these {why}. {remedy}."));
    }
    if programs.has_scripts {
        let mut advice = "# Only root may be able to change the scripts, and none may rely on \
                          stopping keepalived."
            .to_owned();
        if programs.has_hooks {
            advice += " A Notify script with on= gets four more arguments than before.";
        }
        if programs.has_notify {
            advice += " Notify scripts always get the priority 100. They may get BACKUP before \
                       STOP and before the first FAULT, and MASTER right after FAULT.";
        }
        if programs.assumes_root {
            advice += " If they ran as the user keepalived_script, name it in user=.";
        }
        lines += &wrap("", &advice);
    }
    lines
}

fn write_block(keyword: &str, lines: &str) -> String {
    match lines {
        "" => String::new(),
        _ => format!("\n{keyword}\n{lines}End{keyword}\n"),
    }
}

/// Writes a list of atmd.toml as a comment, without the last line feed.
fn write_list(key: &str, items: &[impl AsRef<str>]) -> String {
    let (mut text, mut start) = (format!("#   {key} = ["), 0);
    for (index, item) in items.iter().enumerate() {
        if text.len() - start > LIST_BYTES_MAX {
            start = text.len();
            text += ",\n#     ";
        } else if index > 0 {
            text += ", ";
        }
        let escaped = item.as_ref().replace('\\', r"\\").replace('"', "\\\"");
        text += &format!("\"{escaped}\"");
    }
    text + "]"
}

/// Puts a TODO above each line that `config check` rejects, unless the line has a placeholder.
/// Returns the text, and the number of lines that are rejected or have a placeholder.
fn mark_errors(source: &str) -> (String, usize) {
    let lines: Vec<&str> = source.lines().collect();
    let has_placeholder = |line: &str| {
        line.split(['#', '"'])
            .next()
            .is_some_and(|code| code.contains(" <"))
    };
    let mut gaps: BTreeSet<usize> = (0..lines.len())
        .filter(|at| has_placeholder(lines[*at]))
        .collect();
    // Fill in the placeholders first, because some checks run only if every line parses.
    let mut filled = String::new();
    for (index, line) in lines.iter().enumerate() {
        let comment = lines[..index].iter().rev();
        let mut comment = comment.take_while(|it| it.trim_start().starts_with('#'));
        filled += &match gaps.contains(&index) {
            true => fill_placeholder(line, index, comment.any(|it| it.contains("IPv6 gateway"))),
            false => (*line).to_owned(),
        };
        filled += "\n";
    }
    let mut todo = BTreeMap::new();
    for problem in conf::check("import", &filled).for_new_version().diagnostics {
        let index = problem.line.saturating_sub(1);
        if problem.code == conf::Code::PortsUnknown {
            todo.entry(index).or_insert_with(|| {
                wrap(
                    "",
                    "# Name the TCP ports that clients use here, as in `ports=tcp:80,443`, or add \
                     `verify=possible` if there are none. Until then, the status is a WARNING.",
                )
            });
        }
        if problem.severity == conf::Severity::Error && gaps.insert(index) {
            let help = problem
                .help
                .map(|help| format!(" ({help})"))
                .unwrap_or_default();
            todo.insert(
                index,
                todo_comment(&format!("ATM rejects this: {}{help}.", problem.message)),
            );
        }
    }
    let marked = lines
        .iter()
        .enumerate()
        .flat_map(|(index, line)| [todo.get(&index).map_or("", String::as_str), *line, "\n"]);
    (marked.collect(), gaps.len())
}

/// Replaces a placeholder with a value that is valid, and unique to the line.
fn fill_placeholder(line: &str, index: usize, is_ipv6: bool) -> String {
    let address = match is_ipv6 {
        true => format!("2001:2::{index:x}"),
        // RFC 2544 reserves this network for tests.
        false => format!("198.18.{}.{}", index / 250 % 250, index % 250 + 1),
    };
    line.replace("<address>", &address)
        .replace(":ports>", ":1")
        .replace("<script>", &format!("/script-{index}"))
        .replace("<program>", "/program")
        .replace(['<', '>'], "")
}
