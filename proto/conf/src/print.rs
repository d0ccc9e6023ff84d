//! Prints a configuration in canonical form, with the default values of directives spelled out.

use std::fmt::{self, Write};
use std::net::IpAddr;

use super::add_check::AddCheck;
use super::announce::Announce;
use super::bounds::{CHECK_FREQUENCY_DEFAULT, CHECK_TIMEOUT_DEFAULT, FALL_DEFAULT, RISE_DEFAULT};
use super::lex::LINE_BYTES_MAX;
use super::nat::Outbound;
use super::part::Part;
use super::placement::Active;
use super::text::quote_arguments;
use super::track::{TieBreaker, Track, TrackedCheck};
use super::types::{
    AgentOptions, Config, HostAddr, Notify, OnDown, Program, Replication, Scheduler, Server,
    ServerPool, Service, UserCheck, VirtualHost,
};
use super::values::print_duration;
use super::verify::Verify;

/// Returns the canonical text of `config`. If `config` came from [`check`](super::check), parsing
/// the text yields an equal configuration.
#[must_use]
pub fn print(config: &Config) -> String {
    let mut text = String::new();
    // Writing to a String cannot fail.
    write_config(&mut text, config).map_or_else(|fmt::Error| String::new(), |()| text)
}

fn write_config(text: &mut String, config: &Config) -> fmt::Result {
    if let Some(mask) = config.network_mask {
        writeln!(text, "NetworkMask {mask}\n")?;
    }
    for line in &config.notify {
        write_notify(text, line)?;
        writeln!(text, "\n")?;
    }
    if let Some(nat) = &config.nat {
        writeln!(text, "NAT")?;
        if let Some((network, mask)) = nat.subnet {
            writeln!(text, "  Subnet {network} {mask}")?;
        }
        if let Some(network) = nat.subnet6 {
            writeln!(text, "  Subnet {network}")?;
        }
        nat.gateways()
            .try_for_each(|gateway| writeln!(text, "  Gateway {gateway}"))?;
        for Outbound { servers, from } in &nat.outbound {
            writeln!(text, "  Outbound {} from {from}", servers.join(" "))?;
        }
        writeln!(text, "EndNAT\n")?;
    }
    config
        .user_checks
        .iter()
        .try_for_each(|user_check| write_user_check(text, user_check))?;
    if !config.services.is_empty() {
        writeln!(text, "Services")?;
        config
            .services
            .iter()
            .try_for_each(|service| write_service(text, service))?;
        writeln!(text, "EndServices\n")?;
    }
    if !config.servers.is_empty() {
        writeln!(text, "Servers")?;
        config
            .servers
            .iter()
            .try_for_each(|server| write_server(text, server))?;
        writeln!(text, "EndServers\n")?;
    }
    config
        .server_pools
        .iter()
        .try_for_each(|pool| write_server_pool(text, pool))?;
    write_atm_pool(text, config)?;
    config
        .virtual_hosts
        .iter()
        .try_for_each(|host| write_virtual_host(text, host))?;
    config
        .parts
        .iter()
        .try_for_each(|part| write_part(text, part))
}

fn write_verify(text: &mut String, verify: Verify) -> fmt::Result {
    match verify {
        Verify::All => Ok(()),
        Verify::Possible | Verify::None => write!(text, " verify={}", verify.as_str()),
    }
}

fn write_part(text: &mut String, part: &Part) -> fmt::Result {
    let (announce, active) = (part.announce.as_str(), part.active.as_str());
    let name = &part.name;
    write!(text, "\nPart {name} announce={announce} active={active}")?;
    write_verify(text, part.verify)?;
    write_thresholds(text, &part.checks)?;
    for range in &part.addresses {
        write!(text, "  Addresses {range}")?;
        if let Some(device) = &range.device {
            write!(text, " dev {device}")?;
        }
        writeln!(text)?;
    }
    for line in &part.server_networks {
        write!(text, "  ServerNetwork {}", line.network)?;
        if let Some(source) = line.source {
            write!(text, " source={source}")?;
        }
        writeln!(text, "{}", if line.noping { " noping" } else { "" })?;
    }
    writeln!(text, "  NumServices {}", part.num_services)?;
    writeln!(text, "  NumServers {}", part.num_servers)?;
    write_check_times(text, &part.checks)?;
    writeln!(text, "EndPart")
}

fn write_notify(text: &mut String, line: &Notify) -> fmt::Result {
    write!(text, "Notify {}", line.program.path)?;
    if !line.states.is_empty() {
        let states: Vec<&str> = line.states.iter().map(|state| state.as_str()).collect();
        write!(text, " on={}", states.join(","))?;
    }
    if !line.args.is_empty() {
        write!(text, " args={}", quote_arguments(&line.args))?;
    }
    if !line.events.is_empty() {
        write!(text, " events={}", line.events.join(","))?;
    }
    if line.program.user != Program::SCRIPT_USER {
        write!(text, " user={}", line.program.user)?;
    }
    if line.ignores_status {
        write!(text, " on-fail=ignore")?;
    }
    Ok(())
}

fn write_user_check(text: &mut String, user_check: &UserCheck) -> fmt::Result {
    let UserCheck {
        name,
        check,
        up,
        down,
    } = user_check;
    writeln!(text, "UserCheck {name}")?;
    for (keyword, program, default) in [
        ("Check", Some(check), Program::CHECK_USER),
        ("Up", up.as_ref(), Program::SCRIPT_USER),
        ("Down", down.as_ref(), Program::SCRIPT_USER),
    ] {
        let Some(Program { path, user }) = program else {
            continue;
        };
        write!(text, "  {keyword} {path}")?;
        if user != default {
            write!(text, " user={user}")?;
        }
        writeln!(text)?;
    }
    writeln!(text, "EndUserCheck\n")
}

fn write_service(text: &mut String, service: &Service) -> fmt::Result {
    let Service {
        name,
        protocol,
        ports,
        agent,
        check_port,
        check_protocol,
        checks,
        sticky,
        scheduler,
        replication,
        persist,
        mask,
        mask6,
        sticky_group,
        fallbacks,
        uses_all_backups,
        on_down,
        max_per_client,
        allow,
        slow_start,
        idle_timeout,
        waits_for_log,
        passive_checks,
        logs_one_in,
        silent,
        tls,
        per_packet,
        agent_options,
    } = service;
    write!(
        text,
        "  Service {name} {}:{ports} {}",
        protocol.as_str(),
        agent.name()
    )?;
    if *sticky {
        write!(text, " sticky")?;
    }
    if *per_packet {
        write!(text, " per-packet")?;
    }
    // Omit options that have their default value, so that TurboLinux Cluster Server can still read
    // the file.
    if *scheduler != Scheduler::default() {
        write!(text, " scheduler={}", scheduler.as_str())?;
    }
    if *replication != Replication::default() {
        write!(text, " replication={}", replication.as_str())?;
    }
    if let Some(persist) = persist {
        write!(text, " persist={}", print_duration(*persist))?;
    }
    if let Some(mask) = mask {
        write!(text, " mask={mask}")?;
    }
    if let Some(mask) = mask.and(*mask6) {
        write!(text, ",{mask}")?;
    }
    if let Some(group) = sticky_group {
        write!(text, " sticky-group={group}")?;
    }
    if !fallbacks.is_empty() {
        write!(text, " fallback={}", fallbacks.join(","))?;
    }
    if *uses_all_backups {
        write!(text, " backups=all")?;
    }
    if *on_down != OnDown::default() {
        write!(text, " on-down={}", on_down.as_str())?;
    }
    if *waits_for_log {
        write!(text, " on-stall=wait")?;
    }
    if !*passive_checks {
        write!(text, " observe=none")?;
    }
    match logs_one_in {
        Some(1) => write!(text, " log=all")?,
        Some(many) => write!(text, " log=1/{many}")?,
        None => {}
    }
    if let Some(duration) = slow_start {
        write!(text, " slow-start={}", print_duration(*duration))?;
    }
    if let Some(duration) = idle_timeout {
        write!(text, " timeout={}", print_duration(*duration))?;
    }
    if let Some(most) = max_per_client {
        write!(text, " max-per-client={most}")?;
    }
    if !allow.is_empty() {
        let networks: Vec<String> = allow.iter().map(ToString::to_string).collect();
        write!(text, " allow={}", networks.join(","))?;
    }
    if *silent {
        write!(text, " reject=silent")?;
    }
    if let Some(tls) = tls {
        write!(text, " tls={}", tls.as_str())?;
    }
    match (check_protocol, check_port) {
        (Some(protocol), Some(port)) => write!(text, " check-port={}:{port}", protocol.as_str())?,
        (None, Some(port)) => write!(text, " check-port={port}")?,
        (_, None) => {}
    }
    write_agent_options(text, agent_options)?;
    checks
        .iter()
        .try_for_each(|check| write_added_check(text, name, check))
}

fn write_added_check(text: &mut String, service: &str, check: &AddCheck) -> fmt::Result {
    let AddCheck {
        protocol,
        port,
        agent,
        tls,
        options,
    } = check;
    let (protocol, agent) = (protocol.as_str(), agent.name());
    write!(text, "  AddCheck {service} {protocol}:{port} {agent}")?;
    if let Some(tls) = tls {
        write!(text, " tls={}", tls.as_str())?;
    }
    write_agent_options(text, options)
}

/// Ends a line with the options of its check.
fn write_agent_options(text: &mut String, agent_options: &AgentOptions) -> fmt::Result {
    let AgentOptions {
        path,
        server_name,
        expect,
        expect_body,
        send,
        standby,
        login,
        at_vip,
        query,
        query_type,
        database,
        verify,
    } = agent_options;
    if let Some(at_vip) = at_vip {
        let at = if *at_vip { "vip" } else { "server" };
        write!(text, " check={at}")?;
    }
    for (option, value) in [
        ("agent-path", path),
        ("server-name", server_name),
        ("send", send),
        ("expect", expect),
        ("expect-body", expect_body),
        ("standby", standby),
        ("agent-login", login),
        ("query", query),
        ("query-type", query_type),
        ("database", database),
        ("verify", verify),
    ] {
        if let Some(value) = value {
            write!(text, " {option}={value}")?;
        }
    }
    writeln!(text)
}

fn write_server(text: &mut String, server: &Server) -> fmt::Result {
    let Server {
        name,
        host,
        method,
        source,
        port,
        noping,
    } = server;
    write!(text, "  Server {name} {host} {}", method.as_str())?;
    if let Some(port) = port {
        write!(text, " port={port}")?;
    }
    if let Some(source) = source {
        write!(text, " source={source}")?;
    }
    if *noping {
        write!(text, " noping")?;
    }
    writeln!(text)
}

fn write_server_pool(text: &mut String, pool: &ServerPool) -> fmt::Result {
    write!(text, "ServerPool {}", pool.name)?;
    write_thresholds(text, pool)?;
    for added in &pool.servers {
        let (mut line, mut flag) = (String::new(), String::new());
        for offer in &added.offers {
            let mut own = String::from(if added.is_backup { " backup" } else { "" });
            own.extend(
                offer
                    .max_connections
                    .map(|it| format!(" max-connections={it}")),
            );
            let word = format!(" {}/{}", offer.service, offer.weight);
            // Wrap at the line limit. The parser merges `AddServer` lines for the same server.
            let is_full = line.len() + word.len() + flag.len() > LINE_BYTES_MAX;
            if !line.is_empty() && (is_full || own != flag) {
                writeln!(text, "{line}{flag}")?;
                line.clear();
            }
            flag = own;
            if line.is_empty() {
                write!(line, "  AddServer {}", added.server)?;
            }
            line.push_str(&word);
        }
        writeln!(text, "{line}{flag}")?;
    }
    write_check_times(text, pool)?;
    writeln!(text, "EndServerPool\n")
}

/// Ends the opening line of a block with `rise=` and `fall=`.
fn write_thresholds(text: &mut String, pool: &ServerPool) -> fmt::Result {
    if pool.rise != RISE_DEFAULT {
        write!(text, " rise={}", pool.rise)?;
    }
    // Releases compare files by a hash of this text (ADR-0050). It has always had `fall=2` for a
    // block that sets nothing.
    let has_default_times = [pool.check_server_frequency, pool.check_port_frequency]
        == [CHECK_FREQUENCY_DEFAULT; 2]
        && [pool.check_server_timeout, pool.check_port_timeout] == [CHECK_TIMEOUT_DEFAULT; 2];
    if pool.fall != FALL_DEFAULT || has_default_times {
        write!(text, " fall={}", pool.fall)?;
    }
    writeln!(text)
}

fn write_check_times(text: &mut String, pool: &ServerPool) -> fmt::Result {
    writeln!(
        text,
        "  CheckServerFrequency {}",
        print_duration(pool.check_server_frequency)
    )?;
    writeln!(
        text,
        "  CheckServerTimeout {}",
        print_duration(pool.check_server_timeout)
    )?;
    writeln!(
        text,
        "  CheckPortFrequency {}",
        print_duration(pool.check_port_frequency)
    )?;
    writeln!(
        text,
        "  CheckPortTimeout {}",
        print_duration(pool.check_port_timeout)
    )
}

fn write_atm_pool(text: &mut String, config: &Config) -> fmt::Result {
    let pool = &config.atm_pool;
    writeln!(text, "AtmPool {}", pool.name)?;
    for atm in &pool.atms {
        let name = atm.given_name.as_ref().map(|it| format!(" name={it}"));
        writeln!(
            text,
            "  AddAtm {}{}{}",
            atm.host,
            name.unwrap_or_default(),
            if atm.witness { " witness" } else { "" }
        )?;
    }
    // Omit the default, so that it is recomputed if an ATM is added to the printed file.
    if pool.tie_breaker != TieBreaker::default_for(pool.atms.len()) {
        writeln!(text, "  TieBreaker {}", pool.tie_breaker)?;
    }
    match pool.preempt {
        Some(delay) if delay.is_zero() => writeln!(text, "  Preempt")?,
        Some(delay) => writeln!(text, "  Preempt {}", print_duration(delay))?,
        None => {}
    }
    pool.tracks
        .iter()
        .try_for_each(|track| write_track(text, track))?;
    writeln!(
        text,
        "  SendArpDelay {}",
        print_duration(pool.send_arp_delay)
    )?;
    writeln!(
        text,
        "  HeartBeatDelay {}",
        print_duration(pool.heartbeat_delay)
    )?;
    writeln!(text, "  MaxLostHeartbeats {}", pool.max_lost_heartbeats)?;
    writeln!(text, "  NumConnections {}", pool.num_connections)?;
    writeln!(text, "  NumServers {}", pool.num_servers)?;
    writeln!(text, "  NumServices {}", pool.num_services)?;
    writeln!(
        text,
        "  ConnectionTimeout {}",
        print_duration(pool.connection_timeout)
    )?;
    writeln!(text, "EndAtmPool")
}

fn write_track(text: &mut String, track: &Track) -> fmt::Result {
    match &track.check {
        TrackedCheck::Program { program, args } => {
            write!(text, "  Track program {}", program.path)?;
            if !args.is_empty() {
                write!(text, " args={}", quote_arguments(args))?;
            }
            if program.user != Program::CHECK_USER {
                write!(text, " user={}", program.user)?;
            }
        }
        TrackedCheck::Url {
            expect: Some(expect),
            ..
        } => {
            write!(text, "  Track {} expect={expect}", track.id())?;
        }
        TrackedCheck::Process(_)
        | TrackedCheck::Link(_)
        | TrackedCheck::Port { .. }
        | TrackedCheck::Url { .. } => {
            write!(text, "  Track {}", track.id())?;
        }
    }
    let default = Track::new(track.check.clone());
    for (option, time, default) in [
        ("interval", track.interval, default.interval),
        ("timeout", track.timeout, default.timeout),
    ] {
        if time != default {
            write!(text, " {option}={}", print_duration(time))?;
        }
    }
    for (option, count, default) in [
        ("rise", track.rise, default.rise),
        ("fall", track.fall, default.fall),
        ("weight", track.weight, default.weight),
    ] {
        if count != default {
            write!(text, " {option}={count}")?;
        }
    }
    if track.drops_address {
        write!(text, " on-fail=drop")?;
    }
    writeln!(text)
}

fn write_virtual_host(text: &mut String, host: &VirtualHost) -> fmt::Result {
    let prefixed = |address: &IpAddr| match host.prefix_lengths.get(address) {
        Some(length) => format!("{address}/{length}"),
        None => address.to_string(),
    };
    match &host.host {
        HostAddr::Address(address) if host.addresses.is_empty() => {
            write!(text, "\nVirtualHost {}", prefixed(address))?;
        }
        HostAddr::Address(_) | HostAddr::Name(_) => write!(text, "\nVirtualHost {}", host.host)?,
    }
    if host.is_floating && !host.server_pools.is_empty() {
        write!(text, " floating")?;
    }
    if host.silent {
        write!(text, " reject=silent")?;
    }
    if host.announce != Announce::default() {
        write!(text, " announce={}", host.announce.as_str())?;
    }
    if host.active != Active::default() {
        write!(text, " active={}", host.active.as_str())?;
    }
    if !host.prefer.is_empty() {
        write!(text, " prefer={}", host.prefer.join(","))?;
    }
    if !host.ports.is_empty() {
        write!(text, " ports=tcp:{}", host.ports)?;
    }
    write_verify(text, host.verify)?;
    writeln!(text)?;
    for address in &host.addresses {
        write!(text, "  Address {}", prefixed(address))?;
        if let Some(device) = host.devices.get(address) {
            write!(text, " dev {device}")?;
        }
        if let Some(announce) = host.announce_overrides.get(address) {
            write!(text, " announce={}", announce.as_str())?;
        }
        writeln!(text)?;
    }
    host.routes
        .iter()
        .try_for_each(|route| writeln!(text, "  Route {route}"))?;
    host.rules
        .iter()
        .try_for_each(|rule| writeln!(text, "  Rule {rule}"))?;
    host.tracks
        .iter()
        .try_for_each(|track| write_track(text, track))?;
    if let Some(claim) = &host.claim {
        write!(text, "  Claim {}", claim.program.path)?;
        if !claim.args.is_empty() {
            write!(text, " args={}", quote_arguments(&claim.args))?;
        }
        if claim.program.user != Program::SCRIPT_USER {
            write!(text, " user={}", claim.program.user)?;
        }
        writeln!(text)?;
    }
    for line in &host.notify {
        text.push_str("  ");
        write_notify(text, line)?;
        writeln!(text)?;
    }
    writeln!(text, "  AddAtmPool {}", host.atm_pool)?;
    host.server_pools
        .iter()
        .try_for_each(|pool| writeln!(text, "  AddServerPool {pool}"))?;
    writeln!(text, "EndVirtualHost")
}
