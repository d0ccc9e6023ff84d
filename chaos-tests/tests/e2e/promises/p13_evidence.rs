//! OK rests on evidence that clients are served, a failed probe says where it ended, and outages
//! are on record (ADR-0046).

use std::collections::BTreeMap;
use std::io::Write;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use chaos_tests::cluster::{only_lines, patient_configuration};
use chaos_tests::nemesis::Fault;
use proto::admin::v1::assessment::Level;
use proto::admin::v1::evidence::State;

use crate::common::{ensure, require_lab, retry, wait_for_output};
use crate::fixture::{Spec, TestCluster};

const FLOATING: &str = "10.1.0.100";

/// Starts three ATMs and two tunnel servers. Their health checks are too rare to find a fault.
fn start_farm() -> TestCluster {
    let text = only_lines(&patient_configuration(3, 2).unwrap()).unwrap();
    let mut config = chaos_tests::lab::read_configuration("generated", &text).unwrap();
    config.server_pools[0].check_port_frequency = Duration::from_mins(10);
    let cluster = Spec::file(conf::print(&config)).start();
    cluster.wait_until_ok("atm1");
    cluster
}

/// Returns the configuration of three ATMs with a floating address.
fn floating(options: &str, tracks: &str) -> String {
    format!(
        "AtmPool ATMs\n AddAtm 10.1.0.1\n AddAtm 10.1.0.2\n AddAtm 10.1.0.3\n{tracks}\nEndAtmPool\n\
         VirtualHost {FLOATING}/24 {options}\nEndVirtualHost\n"
    )
}

fn start_floating() -> TestCluster {
    let cluster = Spec::file(floating("", "")).start();
    cluster.wait_until_ok("atm1");
    cluster
}

#[test]
fn a_probe_names_the_server_that_drops_the_tunnel_and_leaves_no_trace() {
    require_lab!();
    let (cluster, servers) = (start_farm(), ["serv1", "serv2"]);
    cluster.filter(&servers, "input", "ip protocol 4 drop");
    let text = "but they end there (no reply): allow IP protocol 4 from";
    cluster.wait_for_verdict("atm1", 2, text);
    wait_for_output("CRITICAL: probes of", || cluster.events("atm1"));
    let status = cluster.status("atm1");
    assert_eq!(status.virtual_hosts[0].services[0].servers_accepting, 2);
    cluster.unfilter(&servers);
    cluster.wait_until_ok("atm1");
    let (active, status) = cluster.active();
    assert_eq!((status.connections, status.idle_connections), (0, 0));
    assert_eq!(cluster.counter(&active, "connection-opened"), 0);
}

/// The probes pass, because the servers have a way back to the ATMs.
#[test]
#[ignore = "slow: make test-full"]
fn clients_that_get_no_replies_count_only_if_they_were_served_before() {
    require_lab!();
    let (cluster, servers) = (start_farm(), ["serv1", "serv2"]);
    let client = cluster.host("client");
    let rule = format!("ip daddr {} drop", client.address());
    cluster.filter(&servers, "output", &rule);
    let port = cluster.status("atm1").virtual_hosts[0].services[0].port;
    let to = SocketAddr::from((cluster.vip(), port.try_into().unwrap()));
    let connect = |seconds| TcpStream::connect_timeout(&to, Duration::from_secs(seconds));
    thread::scope(|scope| {
        scope.spawn(|| cluster.inside("client", || connect(20)).unwrap_err());
        let status = cluster.wait_for_notice(&["atm1"], "lead to no handshake");
        assert_eq!(status.assessment.unwrap().level(), Level::Ok);
    });
    cluster.unfilter(&servers);
    client.in_netns(|| connect(30)).unwrap().unwrap();
    cluster.filter(&servers, "output", &rule);
    client.in_netns(|| connect(9)).unwrap().unwrap_err();
    cluster.wait_for_verdict(
        "atm1",
        1,
        "but do not get through: check the servers' routes",
    );
    cluster.unfilter(&servers);
    client.in_netns(|| connect(30)).unwrap().unwrap();
    cluster.wait_until_ok("atm1");
}

/// Expects the warning `text` while `host`, which is the client or serv1, drops the other's packets
/// that match `rule`. The client opens a connection every second.
#[track_caller]
fn expect_while_one_server_fails(host: &str, rule: &str, text: &str) {
    let cluster = start_farm();
    let [client, server] = ["client", "serv1"].map(|it| cluster.host(it));
    let mac = server.mac().map(|it| format!("{it:02x}")).join(":");
    let from = match host {
        "client" => format!("ether saddr {mac}"),
        _ => format!("ip saddr {}", client.address()),
    };
    let port = cluster.status("atm1").virtual_hosts[0].services[0].port;
    let to = SocketAddr::from((cluster.vip(), port.try_into().unwrap()));
    // Only a client that a server has served before counts.
    let _served = cluster.inside("client", || {
        [(); 16].map(|()| TcpStream::connect(to).unwrap())
    });
    cluster.filter(&[host], "input", &format!("{from} {rule} drop"));
    let (stop, stopped) = mpsc::channel::<()>();
    let ask = move || {
        let mut open = Vec::new();
        while stopped.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
            if let Ok(mut stream) = TcpStream::connect_timeout(&to, Duration::from_millis(500)) {
                writeln!(stream, "HELLO c{} 1000", open.len()).unwrap();
                open.push(stream);
            }
        }
    };
    thread::scope(|scope| {
        let (lab, _stop) = (cluster.lab(), stop);
        scope.spawn(move || lab.in_netns("client", ask).unwrap());
        cluster.wait_for_verdict("atm1", 1, text);
        cluster.unfilter(&[host]);
        cluster.wait_until_ok("atm1");
    });
}

#[test]
#[ignore = "slow: make test-full"]
fn a_server_that_gets_handshakes_but_no_data_is_found() {
    require_lab!();
    let text = "to serv1, and from there to the clients";
    expect_while_one_server_fails("serv1", "tcp flags psh", text);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_server_whose_data_does_not_reach_the_clients_is_found() {
    require_lab!();
    let text = "connect to serv1 but then lose their data";
    expect_while_one_server_fails("client", "tcp flags psh", text);
}

/// The client gives up before it would retransmit a SYN, so the passive checks see nothing.
#[test]
#[ignore = "slow: make test-full"]
fn a_server_that_cannot_reply_to_a_rare_client_is_found() {
    require_lab!();
    expect_while_one_server_fails("client", "", "complete no handshake with serv1");
}

const ATMS: [&str; 3] = ["atm1", "atm2", "atm3"];
const CLOSES_PORT: &str = "iifname != lo tcp dport 8080 drop";

/// Starts a cluster whose floating address has the port 8080, at which every ATM listens.
fn start_with_port() -> (TestCluster, BTreeMap<&'static str, TcpListener>) {
    let cluster = start_floating();
    let listen = |atm| cluster.inside(atm, || TcpListener::bind("0.0.0.0:8080").unwrap());
    let listeners = BTreeMap::from(ATMS.map(|atm| (atm, listen(atm))));
    cluster.put_in_force(&floating("ports=tcp:8080", ""));
    cluster.until("a probe of the port", |status| {
        let mut evidence = status.virtual_hosts[0].floating[0].evidence.iter();
        evidence.any(|it| it.port == 8080 && it.state() == State::Probe)
    });
    (cluster, listeners)
}

#[test]
fn the_address_leaves_an_owner_whose_firewall_closes_its_port_once_that_ends_no_connection() {
    require_lab!();
    let (cluster, listeners) = start_with_port();
    let (owner, _) = cluster.active();
    let _client = cluster.inside("client", || TcpStream::connect((FLOATING, 8080)).unwrap());
    let open = listeners[owner.as_str()].accept().unwrap();
    cluster.filter(&[&owner], "input", CLOSES_PORT);
    cluster.wait_for_verdict(&owner, 2, "does not reach TCP port 8080 of 10.1.0.100 on");
    wait_for_output("CRITICAL", || cluster.events(&owner));
    assert!(!cluster.events(&owner).contains("its firewall blocks"));
    drop(open);
    let successor = cluster.wait_for_successor(&owner);
    let name = cluster.name_of(&owner);
    let text = format!("{name} could not serve 10.1.0.100: TCP port 8080");
    cluster.wait_for_verdict(&successor, 1, &text);
}

/// As behind a CDN, the firewalls admit only the clients.
#[test]
#[ignore = "slow: make test-full"]
fn served_clients_outweigh_failed_probes_and_equal_firewalls_move_nothing() {
    require_lab!();
    let (cluster, listeners) = start_with_port();
    let (owner, _) = cluster.active();
    let moves = || {
        cluster
            .events(&owner)
            .matches("its firewall blocks")
            .count()
    };
    let client = cluster.host("client").address();
    cluster.filter(
        &ATMS,
        "input",
        &format!("ip saddr != {client} {CLOSES_PORT}"),
    );
    cluster.wait_for_verdict(&owner, 2, "does not reach TCP port 8080 of 10.1.0.100 on");
    retry("OK while a client connects", || {
        cluster.inside("client", || TcpStream::connect((FLOATING, 8080)).unwrap());
        listeners[owner.as_str()].accept().unwrap();
        let assessment = cluster.status(&owner).assessment.unwrap();
        ensure(assessment.level() == Level::Ok, assessment.summary)
    });
    assert_eq!(moves(), 0);
    cluster.put_in_force(&floating("ports=tcp:8080 verify=none", ""));
    cluster.wait_until_ok(&owner);
}

#[test]
#[ignore = "slow: make test-full"]
fn every_atm_must_listen_at_the_ports_and_the_owner_must_accept_its_clients() {
    require_lab!();
    let (cluster, mut listeners) = start_with_port();
    let (owner, backup) = cluster.active_and_backup();
    listeners.remove(backup.as_str());
    let name = cluster.name_of(&backup);
    let text = format!("{name} cannot serve 10.1.0.100: no program listens on TCP port 8080");
    cluster.wait_for_verdict(&owner, 1, &text);
    let _waits = cluster.inside("client", || TcpStream::connect((FLOATING, 8080)).unwrap());
    cluster.wait_for_verdict(&owner, 1, "wait in the listen queue of TCP port 8080");
    listeners.remove(owner.as_str());
    assert_ne!(cluster.wait_for_successor(&owner), backup);
    cluster.put_in_force(&floating("", "Track process atmd"));
    cluster.wait_for_verdict(&owner, 1, "only a ping has passed: name its ports");
}

#[test]
#[ignore = "slow: make test-full"]
fn every_port_of_a_service_is_probed_although_another_has_clients() {
    require_lab!();
    let cluster = start_farm();
    let _client = cluster.churn(5, 1);
    cluster.put_in_force(&cluster.text.replace("tcp:7000", "tcp:7000,7443"));
    cluster.wait_for_verdict("atm1", 1, "fail at port 7443");
    let listen = |host| cluster.inside(host, || TcpListener::bind("0.0.0.0:7443").unwrap());
    let listeners = ["serv1", "serv2"].map(listen);
    cluster.wait_until_ok("atm1");
    drop(listeners);
    cluster.wait_for_verdict("atm1", 2, "fail at port 7443");
}

/// acassen/keepalived#2046: the kernel still replies to ARP for the address.
#[test]
#[ignore = "slow: make test-full"]
fn a_firewall_before_an_address_without_ports_is_found_unless_it_drops_all_pings() {
    require_lab!();
    let (cluster, atms) = (start_floating(), ["atm1", "atm2", "atm3"]);
    cluster.filter(&atms, "input", &format!("ip daddr {FLOATING} drop"));
    cluster.wait_for_verdict("atm1", 2, "does not reach 10.1.0.100 on");
    cluster.filter(&atms, "input", "icmp type echo-request drop");
    cluster.wait_until_ok("atm1");
}

/// keepalived notices such a host only by the complaints of its clients.
#[test]
#[ignore = "slow: make test-full"]
fn a_second_host_that_never_announces_the_address_is_found() {
    require_lab!();
    let cluster = start_floating();
    cluster.exec_line("client", &format!("ip address add {FLOATING}/32 dev lo"));
    cluster.wait_for_verdict("atm1", 2, "10.1.0.100 is claimed by another host");
    cluster.exec_line("client", &format!("ip address del {FLOATING}/32 dev lo"));
    cluster.wait_until_ok("atm1");
}

#[test]
#[ignore = "slow: make test-full"]
fn an_outage_is_recorded_with_its_whole_length() {
    const LENGTH: Duration = Duration::from_secs(10);
    require_lab!();
    let cluster = start_floating();
    let (active, _) = cluster.active();
    // The ATM that restarts knows nothing of the outage, so let only the other one serve.
    let [restarted, survivor] = cluster.others(&active).try_into().unwrap();
    let name = cluster.name_of(&restarted);
    let disabled = cluster.atmctl(&active, &["atm", "disable", &name]);
    assert_eq!(disabled.code, Some(0), "{disabled:?}");
    let begun = Instant::now();
    for host in [&restarted, &active] {
        cluster.inject(Fault::KILL, host);
    }
    thread::sleep(LENGTH);
    cluster.inject(Fault::RESTART, &restarted);
    assert_eq!(cluster.wait_for_successor(&active), survivor);
    let text = "10.1.0.100: not served for ";
    let events = wait_for_output(text, || cluster.events(&survivor));
    let (_, rest) = events.rsplit_once(text).unwrap();
    let seconds: f64 = rest.split(' ').next().unwrap().parse().unwrap();
    let possible = LENGTH.as_secs_f64()..begun.elapsed().as_secs_f64() + 1.0;
    assert!(possible.contains(&seconds), "{rest}");
}
