//! Floating addresses: programs of the active host use them, and they move with the lease
//! (ADR-0030).

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use chaos_tests::cluster::OPEN_MAX;
use chaos_tests::lab::{LINES_PORT, connector, in_namespace};
use chaos_tests::lines::{Client, Options};
use chaos_tests::nemesis::Fault;
use chaos_tests::services::get;
use checkers::Checker;
use dataplane_bpf::Lasting;

use crate::common::{assert_success, ensure, lacks_decapsulation, lacks_ipv6, retry, wait};
use crate::fixture::{Container, HTTP_PORT, Spec, TestCluster, start};

const ADDRESSES: [&str; 2] = ["10.1.0.100", "fd00:10:1::100"];

const ROUTING: &str =
    " Route 10.9.0.0/16 via 10.1.0.77 table 100\n Rule to 10.9.0.0/16 table 100\n";

/// Returns a configuration with three ATMs. `lines` go into its virtual host.
fn configuration(before: &str, lines: &str) -> String {
    let [v4, v6] = ADDRESSES;
    format!(
        "{before}AtmPool ATMs\n AddAtm 10.1.0.1\n AddAtm 10.1.0.2\n AddAtm 10.1.0.3\n \
         HeartBeatDelay 200ms\n MaxLostHeartbeats 5\nEndAtmPool\n\
         VirtualHost front floating\n Address {v4}/24\n Address {v6}/64\n{lines}EndVirtualHost\n"
    )
}

/// Counts which of these a host has: the two addresses, the route and the rule.
fn held_by(cluster: &TestCluster, host: &str) -> usize {
    let all = cluster.shell(host, "ip addr show eth0; ip route show table all; ip rule");
    let parts = [
        "10.1.0.100/24",
        "::100/64",
        "via 10.1.0.77",
        "to 10.9.0.0/16",
    ];
    parts.iter().filter(|part| all.contains(**part)).count()
}

/// Waits until the web server of the active ATM answers `from` at both addresses.
fn wait_until_served(cluster: &TestCluster, from: &str) -> String {
    wait_until_served_in(cluster, cluster.host(from).namespace())
}

fn wait_until_served_in(cluster: &TestCluster, namespace: &str) -> String {
    retry("the active host's web server", || {
        let (active, _) = cluster.active();
        for address in ADDRESSES {
            let to = SocketAddr::new(address.parse().unwrap(), HTTP_PORT);
            let open = || TcpStream::connect_timeout(&to, Duration::from_secs(1));
            let opened = in_namespace(namespace, open).unwrap();
            let response = opened.and_then(|stream| get(&stream, "/name"));
            let server = response.map_err(|error| format!("{to}: {error}"))?.server;
            if server != active {
                return Err(format!("{server} answers at {to}, but {active} is active"));
            }
        }
        Ok(active)
    })
}

fn wait_until_only_the_active_holds(cluster: &TestCluster, count: usize) {
    retry("everything on the active ATM alone", || {
        let (active, _) = cluster.active();
        for host in cluster.atms() {
            let held = held_by(cluster, &host);
            if held != if host == active { count } else { 0 } {
                return Err(format!("{host} has {held}, and {active} is active"));
            }
        }
        Ok(())
    });
}

#[test]
fn addresses_routes_and_rules_move_with_the_lease() {
    let cluster = start!(Spec::file(configuration("", ROUTING)).http());
    let first = wait_until_served(&cluster, "client");
    wait_until_only_the_active_holds(&cluster, 4);
    let atms = cluster.atms();
    cluster.wait_for_status("OK, and the owners", &atms, |status| {
        let floating = status.virtual_hosts.iter().flat_map(|host| &host.floating);
        let held = floating.filter(|it| status.active.as_ref() == Some(&it.holder));
        let problems = status.assessment.as_ref().map(|it| it.problems.len());
        held.count() == ADDRESSES.len() && problems == Some(0)
    });
    cluster.switchover(&cluster.others(&first)[0]);
    wait_until_served(&cluster, "client");
    let second = wait_until_served(&cluster, &first);
    wait_until_only_the_active_holds(&cluster, 4);
    let has_fence = |host| cluster.has_program(host, Lasting::Fence);
    let status = cluster.atmctl(&second, &["status"]);
    assert_eq!(
        has_fence(&second),
        !status.stdout.contains("cannot use BPF")
    );
    cluster.end(&second);
    assert_eq!(held_by(&cluster, &second), 0);
    assert!(!has_fence(&second));
}

#[test]
#[ignore = "slow: make test-full"]
fn what_a_program_or_a_crash_takes_or_leaves_is_put_right() {
    let cluster = start!(Spec::file(configuration("", ROUTING)).http());
    for script in [
        "ip addr del 10.1.0.100/24 dev eth0; ip addr del fd00:10:1::100/64 dev eth0",
        "ip route flush table 100; ip rule del table 100",
    ] {
        wait_until_only_the_active_holds(&cluster, 4);
        cluster.shell(&wait_until_served(&cluster, "client"), script);
    }
    wait_until_only_the_active_holds(&cluster, 4);
    let killed = cluster.fail_over(Fault::KILL);
    wait_until_served(&cluster, "client");
    let have_expired = || held_by(&cluster, &killed.before) == 2;
    wait("addresses that have expired", have_expired);
    cluster.heal(&killed);
    wait_until_only_the_active_holds(&cluster, 4);

    let apply = |lines: &str| {
        let applied = cluster.apply(&killed.after, &configuration("", lines), &[]);
        assert_success(applied);
    };
    apply(" Route 10.9.0.0/16 via 10.8.0.1\n");
    let atms = cluster.atms();
    cluster.wait_for_status("a fault", &atms, |status| {
        let mut atms = status.atms.iter();
        atms.any(|atm| atm.fault.contains("via 10.8.0.1"))
    });
    wait_until_served(&cluster, "client");
}

/// Returns a configuration in which atm1, atm2 and a third host share one port of the addresses.
fn with_a_balanced_port() -> String {
    let mut pool = format!("Services\n Service lines tcp:{LINES_PORT} connect\nEndServices\n");
    pool += "Servers\n Server a 10.1.0.1 tunnel\n Server b 10.1.0.2 tunnel\n \
             Server c 10.1.0.13 tunnel\nEndServers\nServerPool pool fall=1\n AddServer a lines/1\n \
             AddServer b lines/1\n AddServer c lines/1\n CheckPortFrequency 1\n \
             CheckPortTimeout 10\n CheckServerFrequency 30\n CheckServerTimeout 10\n\
             EndServerPool\n";
    configuration(&pool, " AddServerPool pool\n")
}

#[test]
#[ignore = "slow: make test-full"]
fn the_atms_balance_one_port_among_themselves_and_the_active_one_gets_the_others() {
    if lacks_decapsulation() {
        return;
    }
    let cluster = start!(Spec::file(with_a_balanced_port()).http());
    // A backup replies from the address as a server, which the observer takes for an owner.
    cluster.waive(Checker::SingleOwner);
    let mut clients = Vec::new();
    for address in ADDRESSES.map(|address| address.parse::<IpAddr>().unwrap()) {
        let balanced = retry("connections to all servers", || {
            let client = cluster
                .fallible()
                .lines_to(address, 6)
                .map_err(|error| error.to_string())?;
            let servers: BTreeSet<String> = client.snapshot().servers.into_keys().collect();
            (servers.len() == 3)
                .then_some(client)
                .ok_or(format!("{servers:?}"))
        });
        clients.push(balanced);
    }
    // Each ATM also acts as a client, and becomes active once.
    for host in cluster.atms() {
        for to in ADDRESSES.map(|it| it.parse().unwrap()) {
            clients.push(cluster.open(&host, to, 3, Duration::from_millis(20)));
        }
    }
    for host in cluster.atms() {
        cluster.switchover(&host);
        wait_until_only_the_active_holds(&cluster, 2);
        for from in ["client", "atm1", "atm3"] {
            wait_until_served(&cluster, from);
        }
        for client in &clients {
            cluster.wait_for_flow(client);
        }
    }
}

#[test]
fn containers_reach_the_servers_at_a_balanced_port_and_the_owner_at_the_others() {
    if lacks_decapsulation() || lacks_ipv6() {
        return;
    }
    let cluster = start!(Spec::file(with_a_balanced_port()).http());
    cluster.waive(Checker::SingleOwner);
    // atm3 is no server. With a filter chain, its `local` table has a route for the screen.
    let filter = "table inet own { chain input { type filter hook input priority 0; }; }";
    cluster.exec("atm3", &["nft", filter]);
    let containers = ["atm1", "atm3"].map(|atm| Container::start(&cluster.host(atm)));
    // A server is the last choice for its own host, so the container of atm1 has only two.
    let open_balanced = |namespace: &str, address: &str| {
        let to = SocketAddr::new(address.parse().unwrap(), LINES_PORT);
        retry("connections to several servers", || {
            let options = Options::new(6, Duration::from_millis(50));
            let client = Client::open(options, connector(namespace, to, OPEN_MAX)).unwrap();
            let is_open = client.wait_open(Duration::from_secs(3));
            let seen = client.snapshot();
            ensure(
                is_open && seen.servers.len() >= 2,
                format!("{to}: {seen:?}"),
            )
            .map(|()| client)
        })
    };
    let mut clients = Vec::new();
    for host in ["atm1", "atm2", "atm3"] {
        cluster.switchover(host);
        wait_until_only_the_active_holds(&cluster, 2);
        wait_until_served(&cluster, "atm3");
        for namespace in containers.iter().map(Container::namespace) {
            clients.extend(ADDRESSES.map(|it| open_balanced(namespace, it)));
            wait_until_served_in(&cluster, namespace);
        }
        for client in &clients {
            cluster.wait_for_flow(client);
        }
    }
    for client in clients {
        cluster.assert_survived(client);
    }
}
