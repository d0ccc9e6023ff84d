//! Warns if this host's ufw or firewalld blocks traffic that the cluster needs.
//!
//! A host cannot test its own firewall, because local connections bypass it. So this asks for the
//! rules, and only warns.

use std::net::IpAddr;
use std::process::Command;

use model::Prefix;

use super::daemon::run;
use super::progress;
use crate::endpoint::PEER_PORT;

const GUIDE: &str = "/usr/share/doc/atm/how-to/firewall.md";

/// Warns if other hosts cannot reach this ATM's Peer `port`.
pub(super) fn check_atm(port: u16) {
    let rule = format!("{port}/tcp");
    let what = format!("TCP port {port}, so no other host can reach this ATM");
    if ufw_blocks_port(&ufw_status(), port) {
        warn("ufw", &what, &format!("ufw allow {rule}"));
    }
    let port_query = format!("--query-port={rule}");
    let service_query = (port == PEER_PORT).then_some("--query-service=atm");
    if firewalld_blocks(service_query.into_iter().chain([port_query.as_str()])) {
        let remedy = format!("firewall-cmd --permanent --add-port={rule} && firewall-cmd --reload");
        warn("firewalld", &what, &remedy);
    }
}

/// Warns if this server would drop the tunnel packets of the `atms`.
pub(super) fn check_tunnel(atms: impl Iterator<Item = IpAddr>) {
    let what = "IP protocol 4, so this server gets no tunnel packets";
    let status = ufw_status();
    let blocked = atms.filter(|atm| ufw_blocks_tunnel(&status, *atm));
    let rules = Vec::from_iter(blocked.map(|atm| format!("ufw allow from {atm}")));
    if !rules.is_empty() {
        warn("ufw", what, &rules.join(" && "));
    }
    if firewalld_blocks(["--query-service=atm-tunnel", "--query-protocol=4"]) {
        let remedy = "firewall-cmd --permanent --add-protocol=4 --add-protocol=41 && \
                      firewall-cmd --reload";
        warn("firewalld", what, remedy);
    }
}

fn warn(firewall: &str, what: &str, remedy: &str) {
    progress(format_args!(
        "warning: {firewall} seems to block {what}: run `{remedy}`, or see {GUIDE}"
    ));
}

/// Returns the rules of ufw, or nothing if it is not installed.
fn ufw_status() -> String {
    let status = run(Command::new("ufw")
        .args(["status", "verbose"])
        .env("LC_ALL", "C"));
    status.unwrap_or_default()
}

/// Returns true if ufw denies incoming traffic, and `allows` is false for the destination and the
/// source of each of its rules.
fn ufw_blocks(status: &str, allows: impl Fn(&str, &str) -> bool) -> bool {
    let mut rules = status
        .lines()
        .filter_map(|line| line.split_once("ALLOW IN"));
    status.starts_with("Status: active")
        && !status.contains("allow (incoming)")
        && !rules.any(|(to, from)| allows(to, from.split_whitespace().next().unwrap_or_default()))
}

fn ufw_blocks_port(status: &str, port: u16) -> bool {
    ufw_blocks(status, |to, _| {
        let mut numbers = to.split(|it: char| !it.is_ascii_digit());
        to.starts_with("Anywhere") || numbers.any(|it| it.parse() == Ok(port))
    })
}

/// ufw cannot name IP protocol 4, so only a rule for all traffic from `atm` allows the tunnel.
fn ufw_blocks_tunnel(status: &str, atm: IpAddr) -> bool {
    ufw_blocks(status, |to, from| {
        let has_atm = from == "Anywhere" || from.parse().is_ok_and(|it: Prefix| it.contains(atm));
        to.starts_with("Anywhere") && has_atm
    })
}

/// Returns true if firewalld is running, and its default zone denies all `queries`.
fn firewalld_blocks<'a>(queries: impl IntoIterator<Item = &'a str>) -> bool {
    let holds = |query: &str| run(Command::new("firewall-cmd").arg(query)).is_ok();
    holds("--state") && !queries.into_iter().any(holds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_matching_incoming_rule_of_ufw_counts() {
        for (line, expected) in [
            ("22/tcp  ALLOW IN  Anywhere", (true, true)),
            ("Anywhere  ALLOW OUT  Anywhere on eth0", (true, true)),
            ("7410/tcp (ATM)  ALLOW IN  10.1.0.0/26", (false, true)),
            ("80,7410/tcp on eth0  ALLOW IN  Anywhere", (false, true)),
            ("Anywhere  ALLOW IN  10.9.0.1", (false, true)),
            ("Anywhere  ALLOW IN  10.1.0.0/29  # ATMs", (false, false)),
            ("Anywhere  ALLOW IN  10.1.0.1", (false, false)),
            (
                "Default: allow (incoming), allow (outgoing)",
                (false, false),
            ),
        ] {
            let (status, atm) = (format!("Status: active\n{line}"), [10, 1, 0, 1].into());
            let found = (
                ufw_blocks_port(&status, 7410),
                ufw_blocks_tunnel(&status, atm),
            );
            assert_eq!(found, expected, "{line}");
        }
    }
}
