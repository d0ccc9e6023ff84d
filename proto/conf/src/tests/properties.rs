//! Property tests for generated configurations and for arbitrary input files.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;
use std::time::Duration;

use super::floating;
use crate::{
    AddAtm, AddCheck, AddServer, Agent, AgentOptions, AtmPool, CheckTls, CheckedFile, Code, Config,
    ForwardingMethod, HostAddr, Nat, Network6, Offer, OnDown, Outbound, PrefixLength, Program,
    Protocol, Replication, Scheduler, Server, ServerPool, Service, Severity, UserCheck,
    VirtualHost, check, check_bytes, print, render,
};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

const TUTORIAL: &[u8] = include_bytes!("data/tutorial.conf");

/// Returns a name that is unique for `number`, with varying punctuation.
fn numbered(stem: &str, number: usize) -> String {
    let endings = ["", "_x", "-1", ".org", "+y"];
    format!("{stem}{number}{}", endings[number % endings.len()])
}

fn host(prefix: [u8; 2], number: usize, named: bool, v6: bool) -> HostAddr {
    let number = u16::try_from(number + 1).expect("a small number");
    let [high, low] = number.to_be_bytes();
    match (named, v6) {
        (true, _) => HostAddr::Name(format!("h{number}.net{}.my.org", prefix[1])),
        (false, false) => {
            HostAddr::Address(IpAddr::V4(Ipv4Addr::new(prefix[0], prefix[1], high, low)))
        }
        (false, true) => {
            let net = u16::from(prefix[1]);
            HostAddr::Address(IpAddr::V6(Ipv6Addr::new(
                0x2001, 0xdb8, net, 0, 0, 0, 0, number,
            )))
        }
    }
}

fn milliseconds(range: Range<u64>) -> impl Strategy<Value = Duration> {
    // Include round values, which are printed with a unit.
    let end = range.end;
    let start = range.start;
    (
        range,
        prop::sample::select(vec![1, 1_000, 60_000, 3_600_000]),
    )
        .prop_map(move |(n, unit)| {
            let round = n.div_ceil(unit) * unit;
            Duration::from_millis(if round < end { round.max(start) } else { n })
        })
}

prop_compose! {
    fn service()(
        udp in any::<bool>(),
        agent in 0..22_usize,
        sticky in any::<bool>(),
        scheduler in prop::sample::select(Scheduler::NAMES.to_vec()),
        replication in prop::sample::select(Replication::NAMES.to_vec()),
        persist in option::of(milliseconds(1_000..604_800_001)),
        (mask, mask6) in (option::of(1..=128_u8), option::of(1..=128_u8)),
        on_down in prop::sample::select(OnDown::NAMES.to_vec()),
        silent in any::<bool>(),
        tls in option::of(prop::sample::select(CheckTls::NAMES.to_vec())),
        // Stay below the port that `config` adds to each service.
        ranges in vec((0..900_u16, 0..100_u16), 0..6),
        check_port in option::of(1..=u16::MAX),
        per_packet in any::<bool>(),
        (max_per_client, slow_start, observed) in (
            option::of(1..=4_000_000_u32),
            option::of(milliseconds(1_000..3_600_001)),
            any::<bool>(),
        ),
        told in any::<bool>(),
    ) -> Service {
        let given = |value: &str| told.then(|| value.to_owned());
        let agent_options = AgentOptions {
            path: given("/health"),
            server_name: given("www.my.org"),
            expect: given("2xx,401"),
            expect_body: given("ready"),
            standby: given("replica").filter(|_| matches!(agent, 0 | 1 | 3)),
            send: given(r#""a \"b\" #\r\n""#),
            login: given("/etc/check.login"),
            at_vip: told.then_some(udp),
            query: given("www.my.org"),
            query_type: given("AAAA"),
            database: given("shop"),
            verify: given("/etc/ca.pem"),
        };
        let agent = match agent {
            0 => Agent::Http,
            1 => Agent::Connect,
            2 => Agent::None,
            3 => Agent::User("mine".to_owned()),
            n @ 4..12 => Agent::User(Agent::KNOWN_PROGRAMS[n - 4].to_owned()),
            n => Agent::User(Agent::PLAIN_NAMES[n - 12].0.to_owned()),
        };
        let protocol = if udp { Protocol::Udp } else { Protocol::Tcp };
        let ranges = ranges.into_iter().map(|(first, more)| first + 1..=first + 1 + more);
        let (name, ports) = (String::new(), ranges.collect());
        let (scheduler, replication) = (scheduler.1, replication.1);
        let (on_down, tls) = (on_down.1, tls.map(|tls| tls.1));
        let added = check_port.filter(|_| agent != Agent::None).map(|port| {
            let options = AgentOptions { standby: None, ..agent_options.clone() };
            AddCheck { protocol, port, agent: agent.clone(), tls, options }
        });
        Service {
            checks: added.into_iter().collect(),
            check_protocol: check_port.filter(|_| silent).map(|_| Protocol::Tcp),
            mask6: mask6.filter(|_| mask.is_some_and(|it| it <= 32)),
            sticky_group: (!sticky && told).then(|| "group".to_owned()),
            uses_all_backups: per_packet,
            passive_checks: observed || udp,
            allow: ["10.0.0.0/8", "192.0.2.1", "::/0"].iter().filter(|_| silent).map(|it| it.parse().unwrap()).collect(),
            name, protocol, ports, agent, check_port, sticky, slow_start,
            idle_timeout: slow_start.map(|it| 5 * it),
            waits_for_log: observed,
            logs_one_in: max_per_client.map(|it| it % 3 + 1),
            scheduler, replication, persist, mask, on_down, tls, silent,
            fallbacks: Vec::new(), per_packet: per_packet && udp, max_per_client, agent_options,
        }
    }
}

prop_compose! {
    fn server_pool()(
        server_frequency in milliseconds(100..86_400_001),
        server_timeout in milliseconds(10..86_400_001),
        port_frequency in milliseconds(100..86_400_001),
        port_timeout in milliseconds(10..86_400_001),
        rise in 1..=100_u32,
        fall in 1..=100_u32,
    ) -> ServerPool {
        ServerPool {
            check_server_frequency: server_frequency,
            check_server_timeout: server_timeout,
            check_port_frequency: port_frequency,
            check_port_timeout: port_timeout,
            rise,
            fall,
            ..ServerPool::named("")
        }
    }
}

prop_compose! {
    fn atm_pool()(
        atms in vec((any::<bool>(), any::<bool>(), any::<bool>()), 1..=7),
        send_arp_delay in milliseconds(100..3_600_001),
        heartbeat_delay in milliseconds(10..60_001),
        max_lost_heartbeats in 2..=100_u32,
        num_connections in 1..=4_000_000_u32,
        num_servers in 20..=65_535_u32,
        num_services in 20..=65_535_u32,
        connection_timeout in milliseconds(100..604_800_001),
        (tie_breaker, preempt, tracks) in floating::pool_lines(),
    ) -> AtmPool {
        let atms = atms.into_iter().enumerate().map(|(i, (named, v6, witness))| AddAtm {
            host: host([10, 3], i, named, v6),
            given_name: (named && v6).then(|| format!("old{i}")),
            witness: witness && i > 0,
        });
        AtmPool {
            name: "ATMs".to_owned(),
            atms: atms.collect(),
            tie_breaker,
            preempt,
            tracks,
            send_arp_delay,
            heartbeat_delay,
            max_lost_heartbeats,
            num_connections,
            num_servers,
            num_services,
            connection_timeout,
        }
    }
}

fn program(path: &str, as_root: bool) -> Program {
    Program {
        path: path.to_owned(),
        user: if as_root { "root" } else { "nobody" }.to_owned(),
    }
}

/// A generated server: its method, some flags, and the services that it offers with their weights.
type RawServer = (usize, bool, bool, bool, Vec<(usize, u16)>);

prop_compose! {
    /// Generates valid configurations that cover every directive, option and kind of host.
    fn config()(
        network_mask in option::of(0..=32_u8),
        nat in option::of((option::of((any::<u32>(), 0..=32_u8)), option::of((any::<u128>(), 0..=128_u8)), any::<[bool; 2]>())),
        user_checks in vec((any::<bool>(), any::<bool>()), 0..3),
        services in vec(service(), 0..8),
        servers in vec((0..4_usize, any::<bool>(), any::<bool>(), any::<bool>(), vec((0..8_usize, any::<u16>()), 1..6)), 0..8),
        pools in vec(server_pool(), 1..4),
        atm_pool in atm_pool(),
        hosts in vec((any::<bool>(), 0..3_usize, vec(0..4_usize, 0..4), any::<bool>()), 0..4),
        (routes, rules) in floating::routing(),
        (states, args) in floating::notify_options(),
        v6 in any::<bool>(),
    ) -> Config {
        let network = |(address, length)| {
            let length = PrefixLength(length);
            (length.network(Ipv4Addr::from_bits(address)), length)
        };
        let network6 = |(address, length)| Network6::new(Ipv6Addr::from_bits(address), length);
        let nat = nat.map(|(subnet, subnet6, [gateway, gateway6])| Nat {
            subnet: subnet.map(network),
            subnet6: subnet6.map(network6),
            gateway: gateway.then_some(Ipv4Addr::new(10, 1, 0, 254)),
            gateway6: gateway6.then_some(Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, 0xfe)),
            outbound: Vec::new(),
        });
        let has_gateway = nat.as_ref().is_some_and(|nat| nat.gateway.is_some());
        let user_checks = std::iter::once((true, false)).chain(user_checks).enumerate().map(|(i, (up, down))| UserCheck {
            name: if i == 0 { "mine".to_owned() } else { numbered("agent", i) },
            check: program(&format!("/usr/lib/agents/ä={i}"), up),
            up: up.then(|| program("/up", true)),
            down: down.then(|| program("/down", false)),
        });
        let services: Vec<Service> = services.into_iter().enumerate().map(|(i, service)| {
            let base = u16::try_from(i * 1001).expect("a port");
            let ranges = service.ports.ranges().map(|range| base + range.start()..=base + range.end());
            let ports = ranges.chain([base + 1001..=base + 1001]).collect();
            // Use `per-packet` only in the IPv6 configurations, because they have no NAT servers.
            let per_packet = service.per_packet && v6;
            Service { name: numbered("service", i), ports, per_packet, ..service }
        }).collect();
        let methods = |method: usize| match method {
            // Only `tunnel` works across IP versions.
            1 if !v6 => ForwardingMethod::Direct,
            2 if !v6 && has_gateway => ForwardingMethod::Nat,
            3 if !v6 => ForwardingMethod::Nat,
            _ => ForwardingMethod::Tunnel,
        };
        let offers = |server: &RawServer| -> Vec<Offer> {
            let mut offers: Vec<Offer> = Vec::new();
            for (service, weight) in &server.4 {
                let Some(service) = services.get(*service) else { continue };
                if offers.iter().all(|offer| offer.service != service.name) {
                    let max_connections = (weight % 3 == 1).then_some((*weight).into());
                    let (service, weight) = (service.name.clone(), *weight);
                    offers.push(Offer { service, weight, max_connections });
                }
            }
            offers
        };
        // Put each server in only one pool, so that it cannot appear twice in a virtual host.
        let count = pools.len();
        let server_pools: Vec<ServerPool> = pools.into_iter().enumerate().map(|(p, pool)| {
            let added = servers.iter().enumerate().filter(|(s, _)| s % count == p).map(|(s, server)| AddServer {
                server: numbered("server", s),
                offers: offers(server),
                is_backup: server.1 && services.iter().all(|it| !it.is_single_writer()),
            });
            let servers = added.filter(|added| !added.offers.is_empty()).collect();
            ServerPool { name: numbered("Pool", p), servers, ..pool }
        }).collect();
        let virtual_hosts = hosts.into_iter().enumerate().map(|(h, (named, addresses, pools, floats))| {
            let mut server_pools: Vec<String> = pools.into_iter().map(|p| numbered("Pool", p % count)).collect();
            server_pools.sort();
            server_pools.dedup();
            let addresses = (0..addresses).filter_map(|a| match host([10, 5], h * 3 + a, false, v6) {
                HostAddr::Address(address) => Some(address),
                HostAddr::Name(_) => None,
            });
            let addresses: Vec<_> = addresses.collect();
            let device = addresses.first().filter(|_| named);
            let is_floating = floats || server_pools.is_empty();
            let lengths = addresses.last().filter(|_| is_floating).map(|address| (*address, 24));
            VirtualHost {
                is_floating,
                prefix_lengths: lengths.into_iter().collect(),
                routes: if is_floating && h == 0 { routes.clone() } else { Vec::new() },
                rules: if is_floating && h == 0 { rules.clone() } else { Vec::new() },
                host: host([10, 4], h, named, v6),
                silent: named,
                active: crate::Active::One,
                prefer: Vec::new(),
                verify: crate::Verify::NAMES[h % 3].1,
                ports: if is_floating && named { 443.into() } else { Default::default() },
                notify: Vec::new(),
                claim: (is_floating && !floats && !named).then(|| crate::Claim {
                    program: Program { path: "/opt/claim".to_owned(), user: "cloud".to_owned() },
                    args: vec!["rtb-1".to_owned()],
                }),
                tracks: Vec::new(),
                announce: if floats { crate::Announce::Bgp } else { crate::Announce::Arp },
                announce_overrides: device.map(|address| (*address, crate::Announce::Anycast)).into_iter().collect(),
                devices: device.map(|address| (*address, "eth1.7".to_owned())).into_iter().collect(),
                addresses,
                atm_pool: "ATMs".to_owned(),
                server_pools,
                services: [].into(),
            }
        });
        let servers = servers.iter().enumerate().map(|(i, (method, named, noping, v6_server, _))| {
            let has_source = *method == 3 && !v6;
            let method = methods(*method);
            Server {
                name: numbered("server", i),
                host: host([10, 2], i, *named, *v6_server && method == ForwardingMethod::Tunnel),
                method,
                // Use only a few source addresses, so that servers share them.
                source: has_source.then(|| Ipv4Addr::new(10, 6, 0, u8::from(i % 3 == 0)).into()),
                port: None,
                noping: *noping,
            }
        });
        let (servers, virtual_hosts): (Vec<_>, Vec<_>) = (servers.collect(), virtual_hosts.collect());
        let mut nat = nat;
        let balanced = virtual_hosts.iter().filter(|host| !host.is_floating);
        let vips = balanced.flat_map(VirtualHost::virtual_addresses);
        let from = vips.filter_map(|vip| match vip {
            HostAddr::Address(address) => Some(address),
            HostAddr::Name(_) => None,
        }).next();
        // Give the first server an `Outbound` line if there is a suitable VIP and gateway.
        if let (Some(nat), Some(server)) = (&mut nat, servers.first())
            && let Some(from) = from
            && nat.gateway_of(from).is_some()
        {
            nat.outbound.push(Outbound { servers: vec![server.name.clone()], from });
        }
        Config {
            network_mask: network_mask.map(PrefixLength),
            notify: Vec::from_iter(network_mask.map(|some| crate::Notify {
                program: Program { path: "/bin/tell".into(), user: "mail".into() },
                states,
                args,
                events: vec!["server-up".into(); usize::from(some % 3)],
                ignores_status: some % 2 == 0,
            })),
            nat,
            user_checks: user_checks.collect(),
            servers,
            virtual_hosts,
            parts: Vec::new(),
            services,
            server_pools,
            atm_pool,
        }
    }
}

/// Generates one mutation of a file, which replaces a byte range with other bytes.
fn mutation() -> impl Strategy<Value = (usize, usize, Vec<u8>)> {
    let pieces = [
        "\n",
        " ",
        "#",
        "End",
        "/",
        "=",
        ":",
        "0",
        "AtmPool x\n",
        "EndServers\n",
        "\u{202e}",
        "\r",
        "999",
    ];
    let piece = prop::sample::select(pieces.map(|piece| piece.as_bytes().to_vec()).to_vec());
    (
        any::<usize>(),
        0..40_usize,
        prop_oneof![piece, vec(any::<u8>(), 0..5)],
    )
}

fn mutated(mutations: &[(usize, usize, Vec<u8>)]) -> Vec<u8> {
    let mut bytes = TUTORIAL.to_vec();
    for (at, length, piece) in mutations {
        let start = at % (bytes.len() + 1);
        let end = (start + length).min(bytes.len());
        bytes.splice(start..end, piece.iter().copied());
    }
    bytes
}

/// Checks `bytes`, and asserts that a rejected file has an error, and that an accepted one reads
/// the same after printing.
fn check_consistently(bytes: &[u8]) -> CheckedFile {
    let checked = check_bytes("any", bytes);
    let errors = checked
        .diagnostics
        .iter()
        .any(|found| found.severity == Severity::Error);
    assert_eq!(checked.config.is_none(), errors);
    let text = crate::decode(bytes);
    for found in &checked.diagnostics {
        assert!(text.get(found.span.clone()).is_some(), "{found:?}");
        assert!(found.line >= 1 && found.column >= 1, "{found:?}");
    }
    if let Some(config) = &checked.config {
        assert_eq!(
            check("printed", &print(config)).config.as_ref(),
            Some(config)
        );
    }
    checked
}

/// Like [`check_consistently`], but also asserts that every diagnostic can be rendered.
fn sound(bytes: &[u8]) -> CheckedFile {
    let (checked, text) = (check_consistently(bytes), crate::decode(bytes));
    let shown = render(&checked.diagnostics, "any", &text, false);
    assert_eq!(shown.is_empty(), checked.diagnostics.is_empty());
    // Rendering must also cope with spans beyond the end of the text.
    let half = &text[..text.floor_char_boundary(text.len() / 2)];
    assert_eq!(
        render(&checked.diagnostics, "any", half, true).is_empty(),
        shown.is_empty()
    );
    checked
}

proptest! {
    #[test]
    fn what_is_printed_is_read_as_the_same(config in config()) {
        let text = print(&config);
        let checked = check("printed", &text);
        let errors: Vec<_> = checked.diagnostics.iter().filter(|found| found.severity == Severity::Error).collect();
        prop_assert!(errors.is_empty(), "{text}\n{errors:#?}");
        prop_assert_eq!(checked.config, Some(config));
    }

    #[test]
    fn printing_is_canonical(config in config()) {
        let text = print(&config);
        let again = check("printed", &text).config.map(|config| print(&config));
        prop_assert_eq!(again, Some(text));
    }

    #[test]
    fn a_config_with_every_name_resolved_apart_has_no_unresolved_host(config in config()) {
        let names = config.host_names().into_iter().enumerate();
        let hosts = names.map(|(i, name)| {
            let address = Ipv4Addr::new(10, 9, 0, u8::try_from(i + 1).expect("few names"));
            (name.to_owned(), IpAddr::V4(address))
        }).collect();
        let problems = config.problems(&hosts);
        prop_assert!(problems.iter().all(|problem| problem.code != Code::UnresolvedHost));
        let unresolved = config.problems(&std::collections::BTreeMap::new());
        let unresolved = unresolved.iter().filter(|problem| problem.code == Code::UnresolvedHost).count();
        prop_assert!(unresolved >= config.host_names().len());
        // `problems` and `check_resolved` must find the same number of errors.
        let errors = problems.iter().filter(|problem| problem.severity == Severity::Error).count();
        let found = config.check_resolved(&hosts);
        prop_assert_eq!(found.iter().filter(|found| found.severity == Severity::Error).count(), errors);
        // `check_resolved` must not repeat the diagnostics that `check` reported.
        let checked = check("clusterserver.conf", &print(&config));
        prop_assert!(found.iter().all(|found| !checked.diagnostics.contains(found)));
    }

    #[test]
    fn mutations_of_the_tutorial_file_do_not_panic(mutations in vec(mutation(), 0..12)) {
        sound(&mutated(&mutations));
    }

    #[test]
    fn any_order_of_keywords_is_sound(words in vec((prop::sample::select(
        crate::keywords().chain(crate::options()).chain(["10.1.0.1", "a", "b/1", "tcp:1", "\n", "\n", "\n"]).collect::<Vec<_>>()
    ), prop::sample::select(vec![" ", "\n"])), 0..60)) {
        let text: String = words.into_iter().flat_map(|(word, blank)| [word, blank]).collect();
        sound(text.as_bytes());
    }
}

/// A coverage-guided fuzzer can drive this test. Without one, the input is random.
#[test]
fn arbitrary_bytes_do_not_panic() {
    fuzzing::bytes!(inputs: 100, |bytes: &[u8]| drop(check_consistently(bytes)));
}

/// Rendering is too slow for `make fuzz`, so it has a test of its own.
#[test]
fn the_diagnostics_of_arbitrary_bytes_can_be_rendered() {
    fuzzing::bytes!(inputs: 100, |bytes: &[u8]| {
        sound(bytes);
        let at = bytes.first().map_or(0, |first| usize::from(*first) * 7);
        sound(&mutated(&[(at, bytes.len(), bytes.to_vec())]));
    });
}
