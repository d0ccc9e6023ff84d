//! OK rests on evidence that clients are served, a failed probe says where it ended, and outages
//! are on record (ADR-0046).

use std::io::Write;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use chaos_tests::cluster::{Cluster, only_lines, patient_configuration};
use chaos_tests::lab::Lab;
use chaos_tests::nemesis::Fault;

use crate::common::{
    ensure, exec, exec_line, require_lab, retry, wait_for_check, wait_for_output,
    wait_for_successor,
};

const FLOATING: &str = "10.1.0.100";

/// Starts three ATMs and two tunnel servers. Their health checks are too rare to find a fault.
fn start_farm() -> Cluster {
    let text = only_lines(&patient_configuration(3, 2).unwrap()).unwrap();
    let mut config = chaos_tests::lab::read_configuration("generated", &text).unwrap();
    config.server_pools[0].check_port_frequency = Duration::from_mins(10);
    let cluster = Cluster::start_with(Lab::builder().conf(conf::print(&config))).unwrap();
    expect(&cluster, 0, "is active");
    cluster
}

/// Returns the configuration of three ATMs with a floating address.
fn floating(options: &str, tracks: &str) -> String {
    format!(
        "AtmPool ATMs\n AddAtm 10.1.0.1\n AddAtm 10.1.0.2\n AddAtm 10.1.0.3\n{tracks}\nEndAtmPool\n\
         VirtualHost {FLOATING}/24 {options}\nEndVirtualHost\n"
    )
}

fn start_floating() -> Cluster {
    let cluster = Cluster::start_with(Lab::builder().conf(floating("", ""))).unwrap();
    expect(&cluster, 0, "is active");
    cluster
}

#[track_caller]
fn expect(cluster: &Cluster, code: i32, text: &str) {
    wait_for_check(cluster, "atm1", text, |found, line| {
        found == code && line.contains(text)
    });
}

fn apply(cluster: &Cluster, text: &str) {
    retry("the new version", || {
        let applied = cluster.apply("atm1", text, &[]).unwrap();
        ensure(applied.code == Some(0), format!("{applied:?}"))
    });
}

/// Adds a firewall with one `rule` at the `hook` of each of the `hosts`.
fn filter(cluster: &Cluster, hosts: &[&str], hook: &str, rule: &str) {
    let table =
        format!("table ip fw {{ chain c {{ type filter hook {hook} priority 0; {rule}; }}; }}");
    for host in hosts {
        exec(cluster, host, &["nft", &table]);
    }
}

fn unfilter(cluster: &Cluster, hosts: &[&str]) {
    for host in hosts {
        exec_line(cluster, host, "nft delete table ip fw");
    }
}

#[test]
fn a_probe_names_the_server_that_drops_the_tunnel_and_leaves_no_trace() {
    require_lab!();
    let (cluster, servers) = (start_farm(), ["serv1", "serv2"]);
    filter(&cluster, &servers, "input", "ip protocol 4 drop");
    expect(
        &cluster,
        1,
        "but they end there (no reply): allow IP protocol 4 from",
    );
    let status = cluster.status("atm1").unwrap();
    assert_eq!(status.virtual_hosts[0].services[0].servers_accepting, 2);
    unfilter(&cluster, &servers);
    expect(&cluster, 0, "is active");
    let (active, status) = cluster.active().unwrap();
    assert_eq!((status.connections, status.idle_connections), (0, 0));
    assert_eq!(cluster.counter(&active, "connection-opened").unwrap(), 0);
}

/// The probes pass, because the servers have a way back to the ATMs.
#[test]
#[ignore = "slow: make test-full"]
fn clients_that_get_no_replies_are_critical() {
    require_lab!();
    let (cluster, servers) = (start_farm(), ["serv1", "serv2"]);
    let client = cluster.lab().host("client").unwrap();
    let rule = format!("ip daddr {} drop", client.address());
    filter(&cluster, &servers, "output", &rule);
    let port = cluster.status("atm1").unwrap().virtual_hosts[0].services[0].port;
    let to = SocketAddr::from((cluster.vip(), port.try_into().unwrap()));
    let connect = |seconds| TcpStream::connect_timeout(&to, Duration::from_secs(seconds));
    client.in_netns(|| connect(9)).unwrap().unwrap_err();
    expect(
        &cluster,
        2,
        "but do not get through: check the servers' routes",
    );
    unfilter(&cluster, &servers);
    client.in_netns(|| connect(30)).unwrap().unwrap();
    expect(&cluster, 0, "is active");
}

/// Expects the warning `text` while `host`, which is the client or serv1, drops the other's packets
/// that match `rule`. The client opens a connection every second.
#[track_caller]
fn expect_while_one_server_fails(host: &str, rule: &str, text: &str) {
    let cluster = start_farm();
    let [client, server] = ["client", "serv1"].map(|it| cluster.lab().host(it).unwrap());
    let mac = server.mac().map(|it| format!("{it:02x}")).join(":");
    let from = match host {
        "client" => format!("ether saddr {mac}"),
        _ => format!("ip saddr {}", client.address()),
    };
    filter(&cluster, &[host], "input", &format!("{from} {rule} drop"));
    let port = cluster.status("atm1").unwrap().virtual_hosts[0].services[0].port;
    let to = SocketAddr::from((cluster.vip(), port.try_into().unwrap()));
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
        expect(&cluster, 1, text);
        unfilter(&cluster, &[host]);
        expect(&cluster, 0, "is active");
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

#[test]
fn a_firewall_before_a_tracked_port_is_found_unless_the_operator_accepts_it() {
    require_lab!();
    let (cluster, atms) = (start_floating(), ["atm1", "atm2", "atm3"]);
    let listeners = atms.map(|atm| {
        let host = cluster.lab().host(atm).unwrap();
        host.in_netns(|| TcpListener::bind("0.0.0.0:8080"))
            .unwrap()
            .unwrap()
    });
    let track = "Track port tcp:8080 interval=60";
    apply(&cluster, &floating("", track));
    retry("a probe of the port", || {
        let status = cluster.status("atm1").map_err(|error| error.to_string())?;
        let evidence = &status.virtual_hosts[0].floating[0].evidence;
        let has_passed = evidence
            .iter()
            .any(|it| it.port == 8080 && !it.atm.is_empty());
        ensure(has_passed, format!("{evidence:?}"))
    });
    let rule = "iifname != lo tcp dport 8080 drop";
    let (active, _) = cluster.active().unwrap();
    let backup = cluster.others(&active).remove(0);
    filter(&cluster, &[&backup], "input", rule);
    let name = cluster.name_of(&backup).unwrap();
    expect(
        &cluster,
        1,
        &format!("{name} could not serve 10.1.0.100: TCP port 8080"),
    );
    filter(&cluster, &atms, "input", rule);
    expect(&cluster, 1, "does not reach TCP port 8080 of 10.1.0.100 on");
    apply(&cluster, &floating("verify=none", track));
    expect(&cluster, 0, "is active");
    drop(listeners);
}

/// acassen/keepalived#2046: the kernel still replies to ARP for the address.
#[test]
#[ignore = "slow: make test-full"]
fn a_firewall_before_an_address_without_ports_is_found_unless_it_drops_all_pings() {
    require_lab!();
    let (cluster, atms) = (start_floating(), ["atm1", "atm2", "atm3"]);
    filter(
        &cluster,
        &atms,
        "input",
        &format!("ip daddr {FLOATING} drop"),
    );
    expect(&cluster, 1, "does not reach 10.1.0.100 on");
    filter(&cluster, &atms, "input", "icmp type echo-request drop");
    expect(&cluster, 0, "is active");
}

/// keepalived notices such a host only by the complaints of its clients.
#[test]
#[ignore = "slow: make test-full"]
fn a_second_host_that_never_announces_the_address_is_found() {
    require_lab!();
    let cluster = start_floating();
    exec_line(
        &cluster,
        "client",
        &format!("ip address add {FLOATING}/32 dev lo"),
    );
    expect(&cluster, 2, "10.1.0.100 is claimed by another host");
    exec_line(
        &cluster,
        "client",
        &format!("ip address del {FLOATING}/32 dev lo"),
    );
    expect(&cluster, 0, "is active");
}

#[test]
#[ignore = "slow: make test-full"]
fn an_outage_is_recorded_with_its_whole_length() {
    const LENGTH: Duration = Duration::from_secs(10);
    require_lab!();
    let cluster = start_floating();
    let (active, _) = cluster.active().unwrap();
    // The ATM that restarts knows nothing of the outage, so let only the other one serve.
    let [restarted, survivor] = cluster.others(&active).try_into().unwrap();
    let name = cluster.name_of(&restarted).unwrap();
    let disabled = cluster.atmctl(&active, &["atm", "disable", &name]).unwrap();
    assert_eq!(disabled.code, Some(0), "{disabled:?}");
    let begun = Instant::now();
    for host in [&restarted, &active] {
        cluster.lab().inject(Fault::KILL, host).unwrap();
    }
    thread::sleep(LENGTH);
    cluster.lab().inject(Fault::RESTART, &restarted).unwrap();
    assert_eq!(wait_for_successor(&cluster, &active), survivor);
    let text = "10.1.0.100: not served for ";
    let events = wait_for_output(text, || {
        cluster.atmctl(&survivor, &["events"]).unwrap().stdout
    });
    let (_, rest) = events.rsplit_once(text).unwrap();
    let seconds: f64 = rest.split(' ').next().unwrap().parse().unwrap();
    let possible = LENGTH.as_secs_f64()..begun.elapsed().as_secs_f64() + 1.0;
    assert!(possible.contains(&seconds), "{rest}");
}
