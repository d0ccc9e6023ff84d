//! Tests and generators for the directives of floating addresses and two-ATM clusters.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use crate::{
    Config, MAIN_TABLE, NotifyState, Prefix, Program, Route, RouteKind, RouteScope, Rule,
    TieBreaker, Track, TrackedCheck, Url, check, print,
};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};

fn address(is_ipv6: bool, host: u8) -> IpAddr {
    if is_ipv6 {
        Ipv6Addr::new(0x2001, 0xdb8, 9, 0, 0, 0, 0, host.into()).into()
    } else {
        Ipv4Addr::new(10, 9, 0, host).into()
    }
}

fn arguments() -> impl Strategy<Value = Vec<String>> {
    vec(r#"[a ä#='"\\-]{0,5}"#, 0..4)
}

pub(super) fn notify_options() -> impl Strategy<Value = (Vec<NotifyState>, Vec<String>)> {
    let states = NotifyState::NAMES.map(|(_, state)| state).to_vec();
    (subsequence(states, 0..=4), arguments())
}

prop_compose! {
    /// Generates the values of `TieBreaker`, `Preempt` and `Track`.
    pub(super) fn pool_lines()(
        tie_breaker in select(vec![TieBreaker::None, TieBreaker::Gateway, TieBreaker::Address(address(true, 1))]),
        preempt in option::of(0..3_u64),
        options in vec((1..4_u64, 1..4_u64, 1..4_u32, 1..4_u32, any::<bool>()), 0..=5),
        args in arguments(),
        [flag, is_ipv6] in any::<[bool; 2]>(),
    ) -> (TieBreaker, Option<Duration>, Vec<Track>) {
        let user = if flag { "root" } else { "nobody" }.to_owned();
        let local = address(is_ipv6, 2);
        let url = Url { tls: flag, address: SocketAddr::new(local, 80), path: "/a?b=c".to_owned() };
        let checks = [
            TrackedCheck::Program { program: Program { path: "/bin/alive".to_owned(), user }, args },
            TrackedCheck::Url { url, expect: flag.then(|| "2xx,401".to_owned()) },
            TrackedCheck::Port { address: flag.then_some(local), port: 80 },
            TrackedCheck::Process("haproxy".to_owned()),
            TrackedCheck::Link("wg0".to_owned()),
        ];
        let tracks = checks.into_iter().zip(options).map(|(check, (interval, timeout, rise, fall, drops_address))| {
            let [interval, timeout] = [interval, timeout].map(Duration::from_secs);
            let weight = if drops_address { 0 } else { rise - 1 };
            Track { check, interval, timeout, rise, fall, drops_address, weight }
        });
        (tie_breaker, preempt.map(Duration::from_secs), tracks.collect())
    }
}

prop_compose! {
    fn route()(
        (_, kind) in select(RouteKind::NAMES.to_vec()),
        (_, scope) in select(RouteScope::NAMES.to_vec()),
        length in select(vec![0_u8, 24, 128]),
        table in select(vec![1, MAIN_TABLE, u32::MAX]),
        [is_ipv6, has_via, has_source, has_more] in any::<[bool; 4]>(),
    ) -> Route {
        let is_unicast = kind == RouteKind::Unicast;
        let via = (is_unicast && has_via).then_some(address(is_ipv6, 3));
        Route {
            kind,
            via,
            device: (is_unicast && (has_more || !has_via)).then(|| "via".to_owned()),
            source: has_source.then_some(address(is_ipv6, 4)),
            table,
            scope: (has_more && via.is_none()).then_some(scope),
            onlink: has_more && via.is_some(),
            mtu: has_more.then_some(1400),
            ..Route::to(Prefix::new(address(is_ipv6, 5), length))
        }
    }
}

prop_compose! {
    fn rule()(
        from in select(vec![0_u8, 24, 128]),
        to in select(vec![0_u8, 24, 128]),
        fwmark in option::of((any::<u32>(), select(vec![0xff, u32::MAX]))),
        table in select(vec![1, MAIN_TABLE]),
        [is_ipv6, has_input, has_output] in any::<[bool; 3]>(),
    ) -> Rule {
        Rule {
            from: Prefix::new(address(is_ipv6, 6), from),
            to: Prefix::new(address(is_ipv6, 7), to),
            input_device: has_input.then(|| "lan0".to_owned()),
            output_device: has_output.then(|| "wan0".to_owned()),
            fwmark,
            table,
            priority: None,
        }
    }
}

prop_compose! {
    /// Generates routes with unique metrics and rules with unique priorities.
    pub(super) fn routing()(
        routes in vec(route(), 0..4),
        rules in vec(rule(), 0..4),
    ) -> (Vec<Route>, Vec<Rule>) {
        let numbers = || (0_u32..).map(|number| (number > 0).then_some(number));
        let routes = routes.into_iter().zip(numbers()).map(|(it, metric)| Route { metric, ..it });
        let rules = rules.into_iter().zip(numbers()).map(|(it, priority)| Rule { priority, ..it });
        (routes.collect(), rules.collect())
    }
}

/// Parses a two-ATM configuration with `lines` added to `AtmPool`, followed by `rest`.
fn pair(lines: &str, rest: &str) -> Config {
    let source = format!("AtmPool\nAddAtm 10.1.0.1\nAddAtm 10.1.0.2\n{lines}\nEndAtmPool\n{rest}");
    let checked = check("pair", &source);
    assert_eq!(checked.diagnostics, []);
    let config = checked.config.unwrap();
    assert_eq!(
        check("printed", &print(&config)).config.as_ref(),
        Some(&config)
    );
    config
}

const FLOATING: &str = "VirtualHost 10.1.0.80/24\nEndVirtualHost\n";

#[test]
fn a_virtual_host_without_servers_floats() {
    let config = pair("", FLOATING);
    let host = &config.virtual_hosts[0];
    assert!(host.is_floating);
    assert_eq!(host.atm_pool, config.atm_pool.name);
    assert_eq!(host.prefix_lengths[&IpAddr::from([10, 1, 0, 80])], 24);
    assert_eq!(config.atm_pool.preempt, None);
}

#[test]
fn only_a_pair_has_a_tie_breaker_by_default() {
    let tie_breaker = |lines| pair(lines, FLOATING).atm_pool.tie_breaker;
    assert_eq!(tie_breaker(""), TieBreaker::Gateway);
    assert_eq!(tie_breaker("AddAtm 10.1.0.3 witness"), TieBreaker::None);
    let three = "AtmPool\nAddAtm a\nAddAtm b\nAddAtm c\nTieBreaker gateway\nEndAtmPool";
    let config = check("three", &format!("{three}\n{FLOATING}")).config;
    assert_eq!(config.unwrap().atm_pool.tie_breaker, TieBreaker::Gateway);
}

#[test]
fn an_opening_address_with_a_length_counts_beside_address_lines() {
    let config = pair(
        "",
        "VirtualHost 10.1.0.80/24\nAddress 10.3.0.254/24\nEndVirtualHost",
    );
    let vips = config.virtual_hosts[0].virtual_addresses();
    let vips: Vec<String> = vips.map(|vip| vip.to_string()).collect();
    assert_eq!(vips, ["10.1.0.80", "10.3.0.254"]);
}

#[test]
fn routes_and_rules_take_their_words_in_any_order() {
    let lines = "VirtualHost 10.1.0.80
        Route src 10.1.0.80 to 10.5.0.0/16 table main dev wan0 via 10.1.0.14
        Route default table 7 via fe80::1 dev wan0
        Route 10.6.0.0/16 blackhole
        Rule lookup 7 to 2001:db8::/32 pref 100 fwmark 16
        EndVirtualHost";
    let config = pair("", lines);
    let host = &config.virtual_hosts[0];
    let routes: Vec<String> = host.routes.iter().map(Route::to_string).collect();
    let expected = [
        "10.5.0.0/16 via 10.1.0.14 dev wan0 src 10.1.0.80",
        "default via fe80::1 dev wan0 table 7",
        "blackhole 10.6.0.0/16",
    ];
    assert_eq!(routes, expected);
    assert!(host.routes[1].to.address().is_ipv6());
    let rule = "from ::/0 to 2001:db8::/32 fwmark 0x10 table 7 priority 100";
    assert_eq!(host.rules[0].to_string(), rule);
}

#[test]
fn tracked_checks_have_names() {
    let lines = "Track process haproxy
        Track program /usr/bin/pgrep args=\"-x haproxy\" fall=3
        Track port tcp:80
        Track url http://localhost
        Track url https://[::1]/livez";
    let config = pair(lines, FLOATING);
    let ids = Vec::from_iter(config.atm_pool.tracks.iter().map(Track::id));
    let expected = [
        "process haproxy",
        "program /usr/bin/pgrep -x haproxy",
        "port tcp:80",
        "url http://127.0.0.1:80/",
        "url https://[::1]:443/livez",
    ];
    assert_eq!(ids, expected);
    let expected = [
        "process haproxy",
        "program /usr/bin/pgrep",
        "port tcp:80",
        "url http://127.0.0.1:80",
        "url https://[::1]:443",
        "program /usr/bin/pgrep #2",
    ];
    let second = "program /usr/bin/pgrep nginx".to_owned();
    assert_eq!(crate::check_names(ids.iter().chain([&second])), expected);
    assert_eq!(config.programs(), ["/usr/bin/pgrep"]);
}

#[test]
fn outbound_may_not_take_the_ports_that_floating_leaves_to_the_host() {
    let text = "NAT\n Gateway 10.1.0.254\n Outbound a from 10.1.0.100\nEndNAT\n\
        Services\n Service web tcp:80 connect\nEndServices\n\
        Servers\n Server a 10.1.0.11 nat\nEndServers\n\
        ServerPool pool\n AddServer a web\nEndServerPool\n\
        AtmPool lb\n AddAtm 10.1.0.1\nEndAtmPool\n\
        VirtualHost 10.1.0.100 floating\n AddServerPool pool\nEndVirtualHost\n";
    let is_refused = |text: &str| format!("{:?}", check("mixed", text)).contains("all free ports");
    assert!(is_refused(text));
    assert!(!is_refused(&text.replace(" floating", "")));
}
