//! ATMs between two networks: clients on one, and NAT servers on the other, with the ATMs' gateway
//! address as their only route out.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use chaos_tests::cluster::{SETTLE_MAX, steady_configuration_on};
use chaos_tests::lab::in_namespace;
use chaos_tests::nemesis::Fault;
use chaos_tests::observer::{Observer, Prober, active_periods};

use crate::common::{assert_unbroken, has_notice, require_lab, tests, wait_for_output};
use crate::fixture::{Spec, TestCluster, start};
use crate::forwarding::scenarios::{Family, Path, Scenario, none_lost, run};

const PROBE_INTERVAL: Duration = Duration::from_millis(2);

const CONNECTIONS: usize = 40;

/// Injects `fault` on the active ATM and heals it. Connections must survive, with no split brain on
/// any network.
fn single_owner_on_both_sides(networks: usize, fault: Fault) {
    let cluster = start!(Spec::on_networks(networks, 3, 3));
    let observer = Observer::start(cluster.lab()).unwrap();
    let prober = Prober::start(cluster.lab(), cluster.vip(), PROBE_INTERVAL).unwrap();
    let lines = cluster.flowing_lines(CONNECTIONS);

    let injected = cluster.fail_over(fault);
    cluster.wait_for_flow(&lines);
    cluster.heal(&injected);
    cluster.wait_for_flow(&lines);

    drop(prober);
    let observation = observer.stop();
    let periods = active_periods(&observation.events);
    observation.assert_single_owner();
    // The gateway address must move together with the VIP.
    let new = cluster.host(&injected.after).mac();
    let claimed = |address| {
        periods
            .iter()
            .any(|period| (period.vip, period.mac) == (address, new))
    };
    let gateway = cluster.lab().record().gateway.unwrap();
    assert!(claimed(cluster.vip()) && claimed(gateway), "{periods:#?}");
    assert_unbroken(lines);
}

tests! {
    connections_between_two_networks_survive_the_loss_of_the_active_atm:
        single_owner_on_both_sides(2, Fault::KILL);
    atms_with_a_network_of_their_own_are_cut_off_from_one_another:
        single_owner_on_both_sides(3, Fault::CUT);
}

#[test]
#[ignore = "slow: make test-full"]
fn connections_between_two_networks_survive_a_switchover() {
    single_owner_on_both_sides(2, Fault::SWITCHOVER);
}

#[test]
fn an_atm_that_loses_either_interface_switches_over() {
    require_lab!();
    loses_either_interface(&Spec::on_networks(2, 3, 3).start());
}

#[test]
fn no_fault_causes_split_brain_with_ipv6() {
    let is_wanted = |row: &Scenario| row.path == Path::TwoNetworks && row.family == Family::V6;
    run(is_wanted, |cluster, _| {
        cluster.watch();
        none_lost(cluster, Fault::KILL);
        none_lost(cluster, Fault::SWITCHOVER);
        loses_either_interface(cluster);
    });
}

fn loses_either_interface(cluster: &TestCluster) {
    let observer = Observer::start(cluster.lab()).unwrap();
    let lines = cluster.lines(CONNECTIONS);
    for interface in ["eth0", "eth1"] {
        cluster.wait_until_whole();
        let (active, _) = cluster.active();
        let set_carrier = |is_on| cluster.lab().set_carrier_of(&active, interface, is_on);
        set_carrier(false).unwrap();
        cluster.wait_for_successor(&active);
        cluster.wait_for_flow(&lines);
        set_carrier(true).unwrap();
    }
    let observation = observer.stop();
    let periods = active_periods(&observation.events);
    observation.assert_single_owner();
    // The VIP and the gateway address have each moved twice.
    assert!(periods.len() >= 4, "{periods:#?}");
    assert_unbroken(lines);
}

/// The ATMs still reach each other and the servers, so only the interface check can detect the
/// fault.
#[test]
fn an_atm_switches_over_when_its_public_interface_fails_with_carrier_up() {
    let cluster = start!(Spec::on_networks(3, 3, 3));
    let lines = cluster.lines(CONNECTIONS);
    let switch = cluster.lab().record().switch();
    for (command, reason) in [
        (
            "-n SWITCH link set q-HOST nomaster",
            "eth1 receives nothing",
        ),
        ("-4 address flush dev eth1", "it has lost 10.1.0."),
    ] {
        let (active, before) = cluster.active();
        ip(
            &cluster,
            &active,
            &command.replace("SWITCH", &switch).replace("HOST", &active),
        );
        cluster.wait_for_status(reason, &cluster.atms(), |status| {
            let is_reported = has_notice(status, reason);
            is_reported && status.active.is_some() && status.active != before.active
        });
        cluster.wait_for_flow(&lines);
    }
    assert_unbroken(lines);
}

/// Puts the public interfaces of `hosts` into another VLAN, where a host sends broadcasts.
fn move_to_another_vlan(cluster: &TestCluster, hosts: &[String]) {
    let switch = cluster.lab().record().switch();
    let mut commands = format!(
        "-n {switch} link add other up type bridge forward_delay 0\n\
         -n {switch} addr add 172.30.0.1/24 dev other\n"
    );
    for host in hosts {
        commands += &format!("-n {switch} link set q-{host} master other\n");
    }
    ip(cluster, &hosts[0], &commands);
    let socket = in_namespace(&switch, || UdpSocket::bind("172.30.0.1:0").unwrap()).unwrap();
    socket.set_broadcast(true).unwrap();
    std::thread::spawn(move || {
        for _ in 0..5 * SETTLE_MAX.as_secs() {
            // Ignore errors, because sending fails once the lab has been torn down.
            let _ = socket.send_to(b"noise", "172.30.0.255:9");
            std::thread::sleep(Duration::from_millis(200));
        }
    });
}

#[test]
fn an_atm_in_the_wrong_vlan_switches_over() {
    let cluster = start!(Spec::on_networks(3, 3, 3));
    let lines = cluster.lines(CONNECTIONS);
    let (active, before) = cluster.active();
    move_to_another_vlan(&cluster, &[active]);
    cluster.wait_for_status("a switchover", &cluster.atms(), |status| {
        let faulty = status.atms.iter().filter(|atm| !atm.fault.is_empty());
        faulty.count() == 1 && status.active.is_some() && status.active != before.active
    });
    cluster.assert_survived(lines);
}

/// The backups still reach each other, so only the client's replies show which side is at fault.
#[test]
fn the_active_atm_stays_when_its_backups_are_in_the_wrong_vlan() {
    let cluster = start!(Spec::on_networks(3, 3, 3).patient());
    let lines = cluster.lines(CONNECTIONS);
    let (active, before) = cluster.active();
    move_to_another_vlan(&cluster, &cluster.others(&active));
    let warning = format!("{} gets no reply from", cluster.name_of(&active));
    let warned = cluster.wait_for_notice(&cluster.atms(), &warning);
    assert_eq!(warned.epoch, before.epoch);
    cluster.assert_survived(lines);
}

/// Runs ip(8) commands on a host, one per line.
fn ip(cluster: &TestCluster, host: &str, commands: &str) {
    for command in commands.lines() {
        cluster.exec_line(host, &format!("ip {command}"));
    }
}

/// Returns the gateway's entry in the neighbour table of `server`.
fn gateway_of(cluster: &TestCluster, server: &str) -> String {
    let gateway = cluster.lab().record().gateway.unwrap();
    cluster.exec_line(server, &format!("ip neigh show {gateway}"))
}

/// A bond may change its MAC address, and a network manager may briefly remove IP addresses.
#[test]
fn an_interface_may_change_under_a_running_atm() {
    let cluster = start!(Spec::on_networks(2, 3, 3));
    let lines = cluster.lines(CONNECTIONS);
    let (active, _) = cluster.active();

    let mac = "02:00:00:00:99:01";
    ip(
        &cluster,
        &active,
        &format!("link set dev eth1 address {mac}"),
    );
    wait_for_output(mac, || gateway_of(&cluster, "serv1"));
    cluster.wait_for_flow(&lines);

    let observer = Observer::start(cluster.lab()).unwrap();
    let foot = cluster.lab().record().host(&active).unwrap().place.others[0].1;
    ip(&cluster, &active, &format!("addr del {foot}/24 dev eth1"));
    std::thread::sleep(Duration::from_secs(1));
    ip(&cluster, &active, &format!("addr add {foot}/24 dev eth1"));
    cluster.wait_for_flow(&lines);

    // An ATM cannot forward on an interface that was removed or renamed.
    ip(
        &cluster,
        &active,
        "link set eth1 down\nlink set eth1 name lan1\nlink set lan1 up",
    );
    cluster.wait_for_successor(&active);
    cluster.wait_for_flow(&lines);
    let periods = observer.stop();
    let own = cluster.host(&active).mac();
    let gateway = cluster.lab().record().gateway.unwrap();
    // The ATM's MAC address on the client network did not change.
    let astray = periods
        .events
        .iter()
        .filter(|event| event.source == own && event.vip == gateway);
    assert_eq!(
        astray.count(),
        0,
        "the gateway was claimed on the other network"
    );
    assert_unbroken(lines);
}

/// Sends `what` over the connection in both directions and checks that it arrives.
fn talk(outside: &TcpStream, inside: &mut TcpStream, what: &str) {
    inside.write_all(what.as_bytes()).unwrap();
    let mut periods = vec![0; what.len()];
    (&mut &*outside).read_exact(&mut periods).unwrap();
    assert_eq!(periods, what.as_bytes());
    (&mut &*outside).write_all(what.as_bytes()).unwrap();
    inside.read_exact(&mut periods).unwrap();
    assert_eq!(periods, what.as_bytes());
}

/// Outbound connections of servers pass through the gateway and use the VIP as their source,
/// whatever the forwarding method.
#[test]
fn outbound_connections_of_servers_use_the_vip_as_source() {
    const PORT: u16 = 2525;
    require_lab!();
    let text = steady_configuration_on(2, 3, 4).unwrap();
    let line = "  Gateway 172.16.0.1\n";
    let text = text.replace(
        line,
        &format!("{line}  Outbound serv1 serv2 serv4 from 10.1.0.100\n"),
    );
    let mixed = text.replace("serv2 172.16.0.12 nat", "serv2 172.16.0.12 tunnel");
    let mixed = mixed.replace("serv4 172.16.0.14 nat", "serv4 172.16.0.14 direct");
    assert_ne!(mixed, text);
    let cluster = Spec::file(mixed).lab(|lab| lab.networks(2)).start();
    // Replies to clients also pass through the gateway.
    let lines = cluster.flowing_lines(12);
    let lab = cluster.lab();
    let client = lab.host("client").unwrap();
    let outside = SocketAddr::from((client.address(), PORT));
    let listener = client
        .in_netns(|| TcpListener::bind(outside).unwrap())
        .unwrap();
    let call = |server: &str, limit| {
        let host = lab.host(server).unwrap();
        let connect = || TcpStream::connect_timeout(&outside, limit);
        host.in_netns(connect).unwrap()
    };
    let mut pairs = Vec::new();
    for server in ["serv1", "serv2", "serv4", "serv1"] {
        let mut inside = call(server, SETTLE_MAX).unwrap();
        let (seen, from) = listener.accept().unwrap();
        assert_eq!(from.ip(), cluster.vip(), "{server}");
        seen.set_read_timeout(Some(SETTLE_MAX)).unwrap();
        inside.set_read_timeout(Some(SETTLE_MAX)).unwrap();
        talk(&seen, &mut inside, "before");
        pairs.push((seen, inside));
    }
    let injected = cluster.fail_over(Fault::KILL);
    for (seen, inside) in &mut pairs {
        talk(seen, inside, "after the loss of the active ATM");
    }
    cluster.heal(&injected);
    cluster.assert_survived(lines);
    let nobody_lets_it_out = call("serv3", Duration::from_secs(1));
    assert!(nobody_lets_it_out.is_err(), "{nobody_lets_it_out:?}");
}
