//! Parses a lab's configuration, and edits it.

use std::net::IpAddr;

use conf::{Config, HostAddr, Severity, TieBreaker, check, print, render};

use super::error::PlanError;
use super::place::{PREFIX_LENGTH_V6, has_ipv6, twin};
use super::plan::{PREFIX_LENGTH, routed_address};

/// Parses `text`, using `file` as the file name in errors. Ignores warnings.
pub fn read_configuration(file: &str, text: &str) -> Result<Config, PlanError> {
    let checked = check(file, text);
    checked.config.ok_or_else(|| {
        let errors: Vec<_> = checked
            .diagnostics
            .into_iter()
            .filter(|d| d.severity == Severity::Error)
            .collect();
        PlanError::Invalid(render(&errors, file, text, false))
    })
}

/// Returns `text` with the default gateway as its tie-breaker. See
/// [`Builder::gateway`](super::Builder::gateway).
pub fn with_tie_breaker(text: &str) -> Result<String, PlanError> {
    let mut config = read_configuration("generated", text)?;
    config.atm_pool.tie_breaker = TieBreaker::Gateway;
    Ok(print(&config))
}

/// Adapts a generated configuration to a [routed lab](super::Builder::routed). The ATMs become
/// 10.1.1.1, 10.1.2.1 and so on, and the servers 10.1.11.1 and so on. Each IPv4 VIP gets its IPv6
/// twin, and all VIPs are announced by BGP.
pub fn with_routing(text: &str) -> Result<String, PlanError> {
    let mut config = read_configuration("generated", text)?;
    config.network_mask = None;
    let atms = config.atm_pool.atms.iter_mut().map(|atm| &mut atm.host);
    let servers = config.servers.iter_mut().map(|server| &mut server.host);
    for (host, number) in atms.zip(1..=u8::MAX).chain(servers.zip(11..=u8::MAX)) {
        *host = HostAddr::Address(routed_address(number).into());
    }
    for virtual_host in &mut config.virtual_hosts {
        for address in virtual_host.addresses.clone() {
            if let (IpAddr::V4(address), true) = (address, has_ipv6()) {
                virtual_host.addresses.push(twin(address).into());
            }
        }
    }
    let announce = |line: &str| match line.starts_with("VirtualHost ") {
        true => format!("{line} announce=bgp\n"),
        false => format!("{line}\n"),
    };
    Ok(print(&config).lines().map(announce).collect())
}

/// Edits a configuration from [`with_routing`] so that all ATMs forward its VIPs.
pub fn with_all_active(text: &str) -> String {
    text.replace(" announce=bgp\n", " announce=bgp active=all\n")
}

/// Returns `text` with a floating address for each of `addresses`.
pub fn with_floating(text: &str, addresses: &[IpAddr]) -> String {
    let block = |address: &IpAddr| {
        let length = match address {
            IpAddr::V4(_) => PREFIX_LENGTH,
            IpAddr::V6(_) => PREFIX_LENGTH_V6,
        };
        format!("\nVirtualHost {address}/{length}\nEndVirtualHost\n")
    };
    text.to_owned() + &addresses.iter().map(block).collect::<String>()
}

/// Returns the value of the comment `# NAME VALUE`, if there is one.
pub fn note<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| {
        line.strip_prefix("# ")?
            .strip_prefix(name)?
            .strip_prefix(' ')
    })
}

/// Returns `text` with the comment `# NAME VALUE` at its end, replacing any earlier one.
pub fn with_note(text: &str, name: &str, value: &str) -> String {
    let others = text.lines().filter(|line| note(line, name).is_none());
    let others: String = others.map(|line| format!("{line}\n")).collect();
    format!("{others}# {name} {value}\n")
}
