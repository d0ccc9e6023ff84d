//! Floating addresses: programs of the active host use them, and they move with the lease
//! (ADR-0030).

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use chaos_tests::cluster::{
    Cluster, OPEN_MAX, SETTLE_MAX, eventually, on_every_address, wait_until,
};
use chaos_tests::lab::{LINES_PORT, Lab, connector, ready};
use chaos_tests::lines::{Client, Options};
use chaos_tests::nemesis::Fault;
use chaos_tests::services::{HttpServer, get};
use checkers::Checker;

use crate::common::{
    assert_success, exec, lacks_decapsulation, lacks_ipv6, retry, wait_for_flow, wait_for_status,
};

const ADDRESSES: [&str; 2] = ["10.1.0.100", "fd00:10:1::100"];
const HTTP_PORT: u16 = 80;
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

/// A cluster with a web server on each ATM.
struct Rig {
    _http: Vec<HttpServer>,
    cluster: Cluster,
}

impl Rig {
    fn start(text: String) -> Option<Self> {
        if !ready() || lacks_ipv6() {
            return None;
        }
        let cluster = Cluster::start_with(Lab::builder().conf(text)).unwrap();
        let serve = |host: &String| {
            let start = || HttpServer::start(on_every_address(HTTP_PORT), host);
            cluster.lab().in_netns(host, start).unwrap().unwrap()
        };
        Some(Self {
            _http: cluster.atms().iter().map(serve).collect(),
            cluster,
        })
    }

    fn shell(&self, host: &str, script: &str) -> String {
        exec(&self.cluster, host, &["sh", "-ec", script])
    }

    /// Counts which of these a host has: the two addresses, the route and the rule.
    fn held_by(&self, host: &str) -> usize {
        let all = self.shell(host, "ip addr show eth0; ip route show table all; ip rule");
        let parts = [
            "10.1.0.100/24",
            "::100/64",
            "via 10.1.0.77",
            "to 10.9.0.0/16",
        ];
        parts.iter().filter(|part| all.contains(**part)).count()
    }

    /// Waits until the web server of the active ATM answers `from` at both addresses.
    fn wait_until_served(&self, from: &str) -> String {
        retry("the active host's web server", || {
            let (active, _) = self.cluster.active().map_err(|error| error.to_string())?;
            for address in ADDRESSES {
                let to = SocketAddr::new(address.parse().unwrap(), HTTP_PORT);
                let open = || TcpStream::connect_timeout(&to, Duration::from_secs(1));
                let opened = self.cluster.lab().in_netns(from, open).unwrap();
                let response = opened.and_then(|stream| get(&stream, "/name"));
                let server = response.map_err(|error| format!("{to}: {error}"))?.server;
                if server != active {
                    return Err(format!("{server} answers at {to}, but {active} is active"));
                }
            }
            Ok(active)
        })
    }

    fn wait_until_only_the_active_holds(&self, count: usize) {
        retry("everything on the active ATM alone", || {
            let (active, _) = self.cluster.active().map_err(|error| error.to_string())?;
            for host in self.cluster.atms() {
                let held = self.held_by(&host);
                if held != if host == active { count } else { 0 } {
                    return Err(format!("{host} has {held}, and {active} is active"));
                }
            }
            Ok(())
        });
    }
}

#[test]
fn addresses_routes_and_rules_move_with_the_lease() {
    let Some(rig) = Rig::start(configuration("", ROUTING)) else {
        return;
    };
    let cluster = &rig.cluster;
    let first = rig.wait_until_served("client");
    rig.wait_until_only_the_active_holds(4);
    let atms = cluster.atms();
    wait_for_status(cluster, "OK, and the holders", &atms, |status| {
        let floating = status.virtual_hosts.iter().flat_map(|host| &host.floating);
        let held = floating.filter(|it| status.active.as_ref() == Some(&it.holder));
        let problems = status.assessment.as_ref().map(|it| it.problems.len());
        held.count() == ADDRESSES.len() && problems == Some(0)
    });
    cluster.switchover(&cluster.others(&first)[0]).unwrap();
    rig.wait_until_served("client");
    let second = rig.wait_until_served(&first);
    rig.wait_until_only_the_active_holds(4);
    // Without CAP_PERFMON the program has no name, so look for the filter's handle.
    let has_fence = |host| {
        rig.shell(host, "tc filter show dev eth0 egress")
            .contains("0x41540002")
    };
    let status = cluster.atmctl(&second, &["status"]).unwrap();
    assert_eq!(
        has_fence(&second),
        !status.stdout.contains("cannot use BPF")
    );
    cluster.end(&second).unwrap();
    assert_eq!(rig.held_by(&second), 0);
    assert!(!has_fence(&second));
}

#[test]
#[ignore = "slow: make test-full"]
fn what_a_program_or_a_crash_takes_or_leaves_is_put_right() {
    let Some(rig) = Rig::start(configuration("", ROUTING)) else {
        return;
    };
    let cluster = &rig.cluster;
    for script in [
        "ip addr del 10.1.0.100/24 dev eth0; ip addr del fd00:10:1::100/64 dev eth0",
        "ip route flush table 100; ip rule del table 100",
    ] {
        rig.wait_until_only_the_active_holds(4);
        rig.shell(&rig.wait_until_served("client"), script);
    }
    rig.wait_until_only_the_active_holds(4);
    let killed = cluster.fail_over(Fault::KILL).unwrap();
    rig.wait_until_served("client");
    let have_expired = || rig.held_by(&killed.before) == 2;
    eventually("addresses that have expired", SETTLE_MAX, have_expired).unwrap();
    cluster.heal(&killed).unwrap();
    rig.wait_until_only_the_active_holds(4);

    let apply = |lines: &str| {
        let applied = cluster.apply(&killed.after, &configuration("", lines), &[]);
        assert_success(applied.unwrap());
    };
    apply(" Route 10.9.0.0/16 via 10.8.0.1\n");
    let atms = cluster.atms();
    wait_for_status(cluster, "a fault", &atms, |status| {
        let mut atms = status.atms.iter();
        atms.any(|atm| atm.fault.contains("via 10.8.0.1"))
    });
    rig.wait_until_served("client");
}

#[test]
#[ignore = "slow: make test-full"]
fn the_atms_balance_one_port_among_themselves_and_the_active_one_gets_the_others() {
    if lacks_decapsulation() {
        return;
    }
    let mut pool = format!("Services\n Service lines tcp:{LINES_PORT} connect\nEndServices\n");
    pool += "Servers\n Server a 10.1.0.1 tunnel\n Server b 10.1.0.2 tunnel\n \
             Server c 10.1.0.13 tunnel\nEndServers\nServerPool pool\n AddServer a lines/1\n \
             AddServer b lines/1\n AddServer c lines/1\n CheckPortFrequency 1\nEndServerPool\n";
    let Some(rig) = Rig::start(configuration(&pool, " AddServerPool pool\n")) else {
        return;
    };
    // A backup replies from the address as a server, which the observer takes for an owner.
    rig.cluster.waive(Checker::SingleOwner);
    let cluster = &rig.cluster;
    let mut clients = Vec::new();
    for address in ADDRESSES.map(|address| address.parse::<IpAddr>().unwrap()) {
        let balanced = wait_until("connections to all servers", SETTLE_MAX, || {
            let client = cluster
                .lines_to(address, 6)
                .map_err(|error| error.to_string())?;
            let servers: BTreeSet<String> = client.snapshot().servers.into_keys().collect();
            (servers.len() == 3)
                .then_some(client)
                .ok_or(format!("{servers:?}"))
        });
        clients.push(balanced.unwrap());
    }
    // Each ATM also acts as a client, and becomes active once.
    for (host, address) in cluster
        .atms()
        .iter()
        .flat_map(|host| ADDRESSES.map(|it| (host, it)))
    {
        let to = SocketAddr::new(address.parse().unwrap(), LINES_PORT);
        let connect = connector(cluster.lab().host(host).unwrap().namespace(), to, OPEN_MAX);
        let client = Client::open(Options::new(3, Duration::from_millis(20)), connect).unwrap();
        assert!(client.wait_open(OPEN_MAX), "{host} to {to}");
        clients.push(client);
    }
    for host in cluster.atms() {
        cluster.switchover(&host).unwrap();
        rig.wait_until_only_the_active_holds(2);
        for from in ["client", "atm1", "atm3"] {
            rig.wait_until_served(from);
        }
        for client in &clients {
            wait_for_flow(cluster, client);
        }
    }
}
