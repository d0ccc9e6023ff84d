//! Finds out whether the host has a firewall that could refuse a connection, from the hooks and not
//! from the text of its rules. Only the kernel says what the rules do (ADR-0054).

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Seek as _};
use std::net::IpAddr;
use std::path::Path;
use std::process::Command;

use conf::Prefix;
use netlink_packet_netfilter::nftables::{ChainAttribute, ChainMessage, Hook, NfTablesMessage};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
};
use rustix::io::Errno;
use rustix::net::netlink::NETFILTER;

use super::{conntrack, filter, helper, netlink};

/// The lists of the tables of iptables-legacy, which only root may open. Each exists once its
/// module is loaded. A query by iptables' own socket option would create the table.
pub(super) const LEGACY_LISTS: [&str; 2] =
    ["/proc/net/ip_tables_names", "/proc/net/ip6_tables_names"];

/// The hooks of linux/netfilter.h. In the family netdev, the ingress hook has the number 0.
const PREROUTING: u32 = 0;
const INPUT: u32 = 1;
const INGRESS: u32 = 5;
const DROP: u32 = 0;

/// The limit on the networks that [`named_networks`] returns.
const NETWORKS_MAX: usize = 512;

/// A summary of the host's packet filters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct HostFilter {
    /// Whether any chain of another program could drop a packet on its way to the host.
    pub(super) has_firewall: bool,
    /// Whether another program translates destinations.
    pub(super) has_nat: bool,
    pub(super) has_conntrack: bool,
    /// The tables whose names begin with `atm_`, each as `FAMILY NAME`.
    pub(super) our_tables: BTreeSet<String>,
}

/// Reads the [`HostFilter`]. Its calls block.
#[derive(Debug, Default)]
pub(super) struct FilterReader {
    /// The last result for nftables, or `None` if that is out of date.
    chains: Option<HostFilter>,
    legacy_lists: [Option<File>; 2],
}

impl FilterReader {
    /// Reads nftables only if it `has_changed`, since kube-proxy has thousands of chains. A filter
    /// that cannot be read counts as a firewall.
    pub(super) fn read(&mut self, has_changed: bool) -> HostFilter {
        if has_changed || self.chains.is_none() {
            self.chains = read_chains().ok();
        }
        let mut found = self.chains.clone().unwrap_or_default();
        found.has_firewall |= self.chains.is_none();
        for (path, file) in LEGACY_LISTS.iter().zip(&mut self.legacy_lists) {
            // Without the helper, a user other than root cannot tell, and ordinary hosts have none.
            let tables = read_list(path, file).unwrap_or_default();
            found.has_nat |= tables.lines().any(|it| it == "nat");
            found.has_firewall |= tables.lines().any(|it| it != "nat");
        }
        found.has_conntrack = found.has_nat || conntrack::sysctl("count").is_some_and(|it| it > 0);
        found
    }
}

fn read_list(path: &str, file: &mut Option<File>) -> io::Result<String> {
    let file = match file {
        Some(file) => file,
        None => file.insert(helper::open_file(Path::new(path))?),
    };
    file.rewind()?;
    io::read_to_string(file)
}

fn read_chains() -> io::Result<HostFilter> {
    let header = NetfilterHeader::new(NetfilterProtoFamily::Unspec, 0, 0);
    let all = NfTablesMessage::GetChain(ChainMessage {
        attributes: Vec::new(),
    });
    let chains = match netlink::dump(
        NETFILTER,
        NetfilterMessage::new(header, all),
        usize::MAX,
        |it, _| it,
    ) {
        // This kernel has no nf_tables.
        Err(error)
            if matches!(
                Errno::from_io_error(&error),
                Some(Errno::INVAL | Errno::PROTONOSUPPORT)
            ) =>
        {
            Vec::new()
        }
        chains => chains?,
    };
    let mut found = HostFilter::default();
    for message in chains {
        if let NetfilterMessageInner::NfTables(NfTablesMessage::NewChain(chain)) = message.inner {
            found.add(message.header.family, chain.attributes);
        }
    }
    Ok(found)
}

impl HostFilter {
    fn add(&mut self, family: NetfilterProtoFamily, chain: Vec<ChainAttribute>) {
        let (mut table, mut hook, mut is_nat, mut may_act) = (String::new(), None, false, false);
        for attribute in chain {
            // A chain's use counts its rules.
            may_act |= matches!(
                attribute,
                ChainAttribute::Policy(DROP) | ChainAttribute::Use(1..)
            );
            is_nat |= matches!(&attribute, ChainAttribute::Type(kind) if kind == "nat");
            if let ChainAttribute::Table(name) = attribute {
                table = name;
            } else if let ChainAttribute::Hook(parts) = attribute {
                hook = parts.into_iter().find_map(|part| {
                    let Hook::Number(number) = part else {
                        return None;
                    };
                    Some(u32::from(number))
                });
            }
        }
        let families = [
            (
                NetfilterProtoFamily::Inet,
                "inet",
                &[PREROUTING, INPUT, INGRESS][..],
            ),
            (NetfilterProtoFamily::IPv4, "ip", &[PREROUTING, INPUT]),
            (NetfilterProtoFamily::IPv6, "ip6", &[PREROUTING, INPUT]),
            (NetfilterProtoFamily::NetDev, "netdev", &[0]),
        ];
        let Some((_, family, hooks)) = families.iter().find(|it| it.0 == family) else {
            return;
        };
        if table.starts_with("atm_") {
            self.our_tables.insert(format!("{family} {table}"));
        } else if may_act && hook.is_some_and(|hook| hooks.contains(&hook)) {
            self.has_nat |= is_nat && hook == Some(PREROUTING);
            self.has_firewall |= !is_nat;
        }
    }
}

/// Returns networks that the host's rules mention, as candidates for clients that they admit. Of a
/// set, which may be a long list of bans, it takes only the first elements. This blocks.
pub(super) fn named_networks() -> Vec<Prefix> {
    let mut text = filter::list_rules().unwrap_or_default();
    let others: [&[&str]; 3] = [
        &["iptables-legacy-save", "-t", "filter"],
        &["ip6tables-legacy-save", "-t", "filter"],
        &["ipset", "save"],
    ];
    for (command, list) in others
        .iter()
        .zip([Some(LEGACY_LISTS[0]), Some(LEGACY_LISTS[1]), None])
    {
        let has_table = |path| read_list(path, &mut None).is_ok_and(|it| it.contains("filter"));
        if list.is_none_or(has_table)
            && let Ok(output) = Command::new(command[0]).args(&command[1..]).output()
        {
            text += &String::from_utf8_lossy(&output.stdout);
        }
    }
    find_networks(&text)
}

fn find_networks(text: &str) -> Vec<Prefix> {
    let parse = |word: &str| {
        let (address, length) = word.split_once('/').unzip();
        let address: IpAddr = address.unwrap_or(word).parse().ok()?;
        let most = if address.is_ipv4() { 32 } else { 128 };
        let length = length.and_then(|it| it.parse().ok()).unwrap_or(most);
        Some(Prefix::new(address, length.min(most)))
    };
    let (mut found, mut is_after_element) = (Vec::new(), false);
    for line in text.lines() {
        let words = line
            .split([' ', '\t', ',', '-'])
            .filter(|it| !it.is_empty());
        let first = words.clone().next().unwrap_or_default();
        let follows_element = std::mem::replace(&mut is_after_element, first == "add");
        if parse(first).is_some() || (follows_element && is_after_element) {
            continue;
        }
        for network in words.filter_map(parse) {
            if found.len() < NETWORKS_MAX && !found.contains(&network) {
                found.push(network);
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::routing::tests::{Host, run};

    #[test]
    fn only_a_chain_that_can_stop_an_incoming_packet_is_a_firewall() {
        let Some(host) = Host::new("only_a_chain_that_can_stop_an_incoming_packet") else {
            return;
        };
        let chain = |table, kind, rest| {
            format!("table {table} {{ chain c {{ type {kind} priority 0; {rest} }}; }}")
        };
        host.on(|| {
            for (rules, expected) in [
                (String::new(), (false, false)),
                (
                    chain("inet filter", "filter hook input", ""),
                    (false, false),
                ),
                (
                    chain("inet filter", "filter hook input", "policy drop;"),
                    (true, false),
                ),
                (
                    chain("ip6 filter", "filter hook input", "tcp dport 1 drop;"),
                    (true, false),
                ),
                (
                    chain("ip raw", "filter hook prerouting", "tcp dport 1 drop;"),
                    (true, false),
                ),
                (
                    chain("netdev early", "filter hook ingress device e0", "drop;"),
                    (true, false),
                ),
                (
                    chain("inet filter", "filter hook forward", "policy drop;"),
                    (false, false),
                ),
                (
                    chain("inet filter", "filter hook output", "policy drop;"),
                    (false, false),
                ),
                (
                    chain("arp filter", "filter hook input", "policy drop;"),
                    (false, false),
                ),
                (
                    chain("inet atm_server", "filter hook input", "tcp dport 1 drop;"),
                    (false, false),
                ),
                (
                    chain("ip nat", "nat hook prerouting", "tcp dport 1 redirect;"),
                    (false, true),
                ),
            ] {
                run("nft", &["-f", "-"], &format!("flush ruleset\n{rules}\n")).unwrap();
                let found = FilterReader::default().read(true);
                assert_eq!((found.has_firewall, found.has_nat), expected, "{rules}");
                assert_eq!(
                    found.our_tables.contains("inet atm_server"),
                    rules.contains("atm_")
                );
            }
        });
    }

    #[test]
    fn the_networks_of_rules_and_the_first_elements_of_sets_are_found() {
        let text = "\t\telements = { 192.0.2.1, 192.0.2.2,\n\t\t\t     192.0.2.3, 192.0.2.4 }\n\
                    ip saddr { 10.1.0.0/26, 10.2.0.1-10.2.0.9 } ip6 saddr fd00::/8 accept\n\
                    -A INPUT -s 10.1.0.0/26 -d 10.3.0.1/32 -j ACCEPT\n\
                    create good hash:net\nadd good 10.4.0.0/16\nadd good 10.5.0.0/16\n";
        let found = find_networks(text)
            .into_iter()
            .map(|it| format!("{}/{}", it.address(), it.length()));
        assert_eq!(
            Vec::from_iter(found).join(" "),
            "192.0.2.1/32 192.0.2.2/32 10.1.0.0/26 10.2.0.1/32 10.2.0.9/32 fd00::/8 10.3.0.1/32 10.4.0.0/16"
        );
    }
}
