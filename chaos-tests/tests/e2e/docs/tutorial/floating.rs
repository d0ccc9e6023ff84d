//! Runs the how-to pages about floating addresses. They are written for two machines and IPv4, and
//! `floating-address.md` explains how to adapt them to three machines and to IPv6.

use std::net::Ipv4Addr;

use chaos_tests::lab::{Lab, LabError, skipped, tool_path, twin};

use super::document::{Block, blocks};
use super::{can_play, machines, pages, play};
use crate::common::{lacks_ipv6, slow_tests};

/// The page that runs before each of the other pages.
const PREPARATION: &str = "address";

/// The number of machines and the IP version to run a page with.
#[derive(Clone, Copy)]
struct Shape {
    atms: u8,
    ipv6: bool,
}

impl Shape {
    /// Adapts `text` to this IP version. Loopback addresses are kept, and a /24 becomes a /64.
    fn translate(self, text: &str) -> String {
        let is_separator = |c: char| !c.is_ascii_digit() && c != '.';
        let words = text.split_inclusive(is_separator).map(|piece| {
            let word = piece.trim_end_matches(is_separator);
            match word.parse::<Ipv4Addr>() {
                Ok(v4) if !v4.is_loopback() => format!("{}{}", twin(v4), &piece[word.len()..]),
                Ok(_) | Err(_) => piece.to_owned(),
            }
        });
        match self.ipv6 {
            true => words.collect::<String>().replace("/24", "/64"),
            false => text.to_owned(),
        }
    }

    fn read(self, page: &str) -> Vec<Block> {
        let text = pages::read(format!("docs/how-to/floating-{page}.md"));
        let mut blocks = blocks(&self.translate(&text)).expect(page);
        for block in blocks.iter_mut().filter(|_| self.atms == 3) {
            if block.hosts.iter().any(|host| host == "atm2") {
                block.hosts.push("atm3".to_owned());
            }
            // The gateway's page says to leave this line out with three machines.
            let lines = block.text.split_inclusive('\n');
            block.text = lines
                .filter(|line| !line.trim_start().starts_with("TieBreaker "))
                .collect::<String>()
                .replace("AddAtm atm2", "AddAtm atm2\n  AddAtm atm3");
        }
        blocks
    }

    /// Returns a configuration that is used only to define the lab's hosts.
    fn hosts(self, nat: &str, servers: &str) -> String {
        let atms = (1..=self.atms).map(|n| format!("AddAtm 10.1.0.{n}\n"));
        let atms = atms.collect::<Vec<_>>().concat();
        self.translate(&format!(
            "{nat}Servers\n{servers}EndServers\nAtmPool lab\n{atms}EndAtmPool\n"
        ))
    }

    /// Starts the ATMs, two servers, a client and a default gateway on one network.
    fn start_on_one_network(self) -> Result<Lab, LabError> {
        let servers = "Server serv1 10.1.0.11 direct\nServer serv2 10.1.0.12 direct\n";
        let builder = Lab::builder().conf(self.hosts("", servers));
        let lab = builder.client().gateway().without_daemons().start()?;
        for host in machines::hosts(&lab) {
            machines::start_machine(&lab, &host, Vec::new(), "")?;
        }
        Ok(lab)
    }

    /// Starts the ATMs between the client's LAN and serv1, which acts as both the provider's router
    /// and a host behind that router. serv1 has no route to the LAN.
    fn start_as_gateways(self) -> Result<Lab, LabError> {
        let nat = "NAT\nGateway 203.0.113.9\nEndNAT\n";
        let builder = Lab::builder().conf(self.hosts(nat, "Server serv1 203.0.113.254 nat\n"));
        let lab = builder.client().networks(2).without_daemons().start()?;
        let ip = if self.ipv6 { "ip -6" } else { "ip -4" };
        for host in machines::hosts(&lab) {
            let network = match host.strip_prefix("atm") {
                Some(n) => format!(
                    "{ip} addr flush dev eth1 scope global\nip addr add 203.0.113.{n}/24 dev eth1\n"
                ),
                None if host == "serv1" => {
                    format!("{ip} route del default\nip addr add 198.51.100.7 dev lo\n")
                }
                None => String::new(),
            };
            machines::start_machine(&lab, &host, Vec::new(), &self.translate(&network))?;
        }
        Ok(lab)
    }

    fn play(self, page: &str, program: &str) {
        if !can_play() {
            return;
        }
        if tool_path(program).is_none() {
            return skipped(format_args!(
                "{program} is missing; make test-slow installs it"
            ));
        }
        if self.ipv6 && lacks_ipv6() {
            return;
        }
        let lab = match page {
            "gateway" => self.start_as_gateways(),
            _ => self.start_on_one_network(),
        };
        let lab = lab.unwrap();
        let part = if self.ipv6 { "ipv6" } else { "ipv4" };
        for page in [PREPARATION, page] {
            play(&lab, &self.read(page), Some(part));
        }
    }
}

const AS_WRITTEN: Shape = Shape {
    atms: 2,
    ipv6: false,
};

// The gateway's page differs most between the shapes, so it runs in all four.
slow_tests! {
    haproxy: AS_WRITTEN.play("haproxy", "haproxy");
    dnsmasq: AS_WRITTEN.play("dnsmasq", "dnsmasq");
    redis: AS_WRITTEN.play("redis", "redis-server");
    gateway: AS_WRITTEN.play("gateway", "ping");
    gateway_by_ipv6: Shape { atms: 2, ipv6: true }.play("gateway", "ping");
    gateway_on_three_machines: Shape { atms: 3, ipv6: false }.play("gateway", "ping");
    gateway_on_three_machines_by_ipv6: Shape { atms: 3, ipv6: true }.play("gateway", "ping");
}

#[test]
#[ignore = "slow: make test-full"]
fn two_addresses_are_on_two_machines() {
    for ipv6 in [false, true] {
        Shape { atms: 2, ipv6 }.play("two-owners", "python3");
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn a_gateway_with_conntrackd_keeps_its_connections_through_switchovers_and_crashes() {
    if !can_play() {
        return;
    }
    if tool_path("conntrackd").is_none() {
        return skipped("conntrackd is missing; make test-slow installs it");
    }
    let shape = Shape {
        atms: 2,
        ipv6: false,
    };
    let lab = shape.start_as_gateways().unwrap();
    for page in [PREPARATION, "gateway", "conntrackd"] {
        play(&lab, &shape.read(page), Some("ipv4"));
    }
    let steps = blocks(include_str!("gateway_streams.md")).unwrap();
    play(&lab, &steps, Some("start"));
    for part in ["switchover", "crash"].repeat(10) {
        play(&lab, &steps, Some(part));
    }
}

#[test]
fn the_pages_have_valid_configurations_in_every_shape() {
    for page in ["haproxy", "dnsmasq", "redis", "gateway", "two-owners"] {
        for (atms, ipv6) in [(2, false), (2, true), (3, false), (3, true)] {
            let blocks = Shape { atms, ipv6 }.read(page);
            let text = machines::find_configuration(&blocks);
            let checked = conf::check(page, text);
            assert_eq!(checked.diagnostics, [], "{text}");
            assert_eq!(
                checked.config.unwrap().atm_pool.atms.len(),
                usize::from(atms)
            );
            assert_eq!(text.contains("fd00:"), ipv6, "{text}");
        }
    }
}
