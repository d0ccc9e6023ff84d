//! Finds rules of the host's firewall that are meant for clients, but never see their packets.
//!
//! IPVS lets balanced packets pass through INPUT, so its operators filter them there. The engine
//! takes them before any netfilter hook.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use conf::Ports;
use model::Prefix;

use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind};
use crate::host;
use crate::timing::next_poll;

/// The shortest time between two listings of the rules, which fail2ban may change all the time.
const INTERVAL: Duration = Duration::from_secs(5);

/// The number of characters of a rule that are quoted.
const QUOTED_MAX: usize = 80;

/// Looks at the rules after each change of them or of the configuration. Never returns.
pub(super) async fn run(node: &Node) {
    let host = &node.host;
    let (mut has_filter_changed, mut generation) = (host.watch_filter(), None);
    loop {
        next_poll(&*node.clock, INTERVAL).await;
        let now = Some(node.read(model::state::State::generation));
        if !(has_filter_changed() | (std::mem::replace(&mut generation, now) != now)) {
            continue;
        }
        let services = node.read(|state| {
            let all = state.services().values().filter(|it| it.configured);
            Vec::from_iter(all.map(|it| (it.vip, it.ports.clone())))
        });
        let kernel = Arc::clone(host);
        let find =
            move || (!services.is_empty()).then(|| find(&kernel.filter_rules(), &services))?;
        let found = host::blocking(&**host, find).await.unwrap_or_default();
        node.local.monitor.observe(Kind::RulesBypassed, found);
    }
}

/// Returns the first rule of another program that selects or limits the clients of a service.
fn find(ruleset: &str, services: &[(IpAddr, Ports)]) -> Option<Finding> {
    let (mut table, mut is_output) = ("", false);
    ruleset.lines().map(str::trim).find_map(|line| {
        if let Some(name) = line.strip_prefix("table ") {
            table = name.trim_end_matches(" {");
        } else if line.starts_with("chain ") || line.starts_with("type ") {
            is_output = line.contains("hook output") || line.contains("hook postrouting");
        }
        let is_found = !table.contains(" atm_") && !is_output && is_about_clients(line, services);
        let rest = if line.chars().count() > QUOTED_MAX {
            "..."
        } else {
            ""
        };
        let quoted = line.chars().take(QUOTED_MAX).chain(rest.chars());
        is_found.then(|| Finding::new(table, String::from_iter(quoted)))
    })
}

fn is_about_clients(rule: &str, services: &[(IpAddr, Ports)]) -> bool {
    let has = |words: &[&str]| words.iter().any(|it| rule.contains(it));
    let (addresses, ports) = (operands(rule, "daddr"), operands(rule, "dport"));
    let is_meant = |(vip, own): &(IpAddr, Ports)| {
        let has_vip = |word: &&str| {
            let (address, length) = word.split_once('/').unwrap_or((word, "128"));
            let parsed = address.parse().ok().zip(length.parse().ok());
            parsed.is_some_and(|(address, length)| Prefix::new(address, length).contains(*vip))
        };
        let has_port = |word: &&str| {
            let (first, last) = word.split_once('-').unwrap_or((word, word));
            let parsed = first.parse::<u16>().ok().zip(last.parse::<u16>().ok());
            parsed.is_some_and(|(first, last)| {
                own.ranges()
                    .any(|it| first <= *it.end() && *it.start() <= last)
            })
        };
        (addresses.is_empty() || addresses.iter().any(has_vip))
            && (ports.is_empty() || ports.iter().any(has_port))
    };
    let is_named = !(addresses.is_empty() && ports.is_empty());
    let selects = has(&["saddr", "limit rate", "ct count"]);
    let acts = match has(&[" drop", " reject", "REJECT"]) {
        true => is_named || has(&["saddr"]),
        false => is_named && selects && has(&[" accept"]),
    };
    acts && services.iter().any(is_meant)
}

/// Returns the value or the elements of the set that follow `key`.
fn operands<'a>(rule: &'a str, key: &str) -> Vec<&'a str> {
    let rest = rule
        .split_once(key)
        .map_or("", |(_, rest)| rest.trim_start());
    let list = match rest.strip_prefix('{') {
        Some(set) => set.split('}').next(),
        None => rest.split(' ').next(),
    };
    let words = list.unwrap_or_default().split([',', ' ']);
    words.filter(|it| !it.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rules_for_the_clients_of_a_service_are_found() {
        let services = [("10.1.0.100".parse().unwrap(), Ports::from(80))];
        for (rule, is_found) in [
            ("ip saddr 100.64.0.0/16 ip daddr 10.1.0.100 drop", true),
            (
                "tcp dport { 80, 443 } ip saddr @addr-set-nginx reject",
                true,
            ),
            ("ip saddr 192.0.2.0/24 tcp dport 80 accept", true),
            (
                "ip daddr 10.1.0.0/24 tcp dport 1-1024 limit rate 10/second accept",
                true,
            ),
            ("ip saddr 192.0.2.7 counter drop", true),
            ("tcp dport 22 ip saddr @addr-set-sshd reject", false),
            ("ip saddr 192.0.2.7 ip daddr 10.1.0.1 drop", false),
            ("ip saddr 10.1.0.0/26 accept", false),
            ("tcp dport 80 accept", false),
            ("ct state invalid drop", false),
            (
                "type filter hook input priority filter; policy drop;",
                false,
            ),
            ("ip saddr 172.17.0.0/16 masquerade", false),
        ] {
            let table =
                |name| format!("table inet {name} {{\n\tchain c {{\n\t\t{rule}\n\t}}\n}}\n");
            assert_eq!(
                find(&table("filter"), &services).is_some(),
                is_found,
                "{rule}"
            );
            assert!(find(&table("atm_server"), &services).is_none());
        }
    }
}
