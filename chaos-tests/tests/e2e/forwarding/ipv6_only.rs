//! Clusters in which no host has an IPv4 address, and the limits of mixing IP versions.

use std::fs;
use std::time::Duration;

use chaos_tests::lab::{LINES_PORT, Lab, LabError, format_mac};
use chaos_tests::nemesis::Fault;

use crate::common::{lacks_decapsulation, lacks_ipv6, require_lab, retry};
use crate::fixture::{Spec, TestCluster};
use crate::forwarding::scenarios::{
    Family, Method, Path, Scenario, Vips, configuration, http_and_udp_work, none_lost,
};

const EVERY_METHOD: Scenario = Scenario {
    servers: super::pnet::EVERY_METHOD.servers,
    vips: Vips::V6,
    family: Family::V6Only,
    path: Path::Flat,
};

const TUNNEL: Scenario = Scenario {
    servers: &[Method::Tunnel],
    ..EVERY_METHOD
};

#[test]
#[ignore = "slow: make test-full"]
fn without_keys_every_method_survives_a_failover() {
    require_lab!(lacks_ipv6(), lacks_decapsulation());
    let cluster = EVERY_METHOD.start_as(EVERY_METHOD.spec(), add_autoconfigured_addresses);
    serves_and_survives(&cluster.unwrap());
}

#[test]
fn with_keys_and_two_networks_every_method_survives_a_failover() {
    require_lab!(lacks_ipv6(), lacks_decapsulation());
    let scenario = Scenario {
        path: Path::TwoNetworks,
        ..EVERY_METHOD
    };
    let cluster = &scenario
        .start_as(scenario.spec(), Lab::give_new_keys)
        .unwrap();
    serves_and_survives(cluster);
    let endpoint = format!("[{}]", cluster.host("atm2").address6());
    let key = cluster.file("atm1", "cluster.key");
    let key = key.to_str().unwrap();
    wait_until_ok(cluster, "client", &["--endpoint", &endpoint, "--key", key]);
}

const DUAL_STACK: &str = "\
Services
  Service lines tcp:7000 connect
EndServices
Servers
  Server serv1 10.1.0.11 direct
  Server serv1-v6 fd00:10:1::11 direct
EndServers
ServerPool V4
  AddServer serv1 lines
EndServerPool
ServerPool V6
  AddServer serv1-v6 lines
EndServerPool
AtmPool
  AddAtm 10.1.0.1
EndAtmPool
VirtualHost 10.1.0.100
  AddServerPool V4
EndVirtualHost
VirtualHost fd00:10:1::100
  AddServerPool V6
EndVirtualHost
";

#[test]
fn a_direct_server_with_a_line_for_each_ip_version_serves_both() {
    require_lab!(lacks_ipv6(), lacks_decapsulation());
    let cluster = Spec::file(DUAL_STACK).start_after(Lab::give_new_keys);
    for vip in ["10.1.0.100", "fd00:10:1::100"] {
        retry(vip, || {
            let opened = cluster.connect(vip.parse().unwrap(), LINES_PORT, Duration::from_secs(1));
            opened.map_err(|error| error.to_string())
        });
    }
}

#[test]
fn a_second_line_with_a_tunnel_is_reported() {
    require_lab!(lacks_ipv6(), lacks_decapsulation());
    let spec = Spec::file(DUAL_STACK).replace("::11 direct", "::11 tunnel");
    let cluster = spec.start_after(Lab::give_new_keys);
    cluster.wait_for_notice(&["atm1"], "serv1-v6 is the host of serv1");
}

#[test]
fn a_backup_relays_and_a_lost_address_is_a_fault() {
    require_lab!(lacks_ipv6(), lacks_decapsulation());
    let scenario = Scenario {
        servers: &[Method::Nat],
        path: Path::TwoNetworks,
        ..EVERY_METHOD
    };
    let cluster = &scenario.start().unwrap();
    let lab = cluster.lab();
    wait_until_ok(cluster, "atm1", &[]);
    let backup = &cluster.others(&cluster.active().0)[0];
    let (vip, mac) = (cluster.target(), lab.host(backup).unwrap().mac());
    let mac = format_mac(mac);
    let pin = format!("ip neigh replace {vip} lladdr {mac} nud permanent dev eth0");
    run(lab, "client", &pin);
    let lines = cluster.lines(4);
    cluster.assert_survived(lines);
    assert!(cluster.counter(backup, "relayed") > 0);

    run(lab, backup, "ip -6 addr flush dev eth1 scope global");
    wait_for_problem(cluster, "it has lost fd00:192:168:7::");
}

#[test]
fn a_configuration_that_needs_ipv4_is_refused() {
    require_lab!(lacks_ipv6(), lacks_decapsulation());
    let text = configuration(&TUNNEL);
    let cluster = Spec::file(&text).start();
    cluster.retry_atmctl("atm1", &["wait", "whole"]);
    let with_vip = text.replace(" AddAtmPool", " Address 10.1.0.100\n AddAtmPool");
    let with_server = text.replace("fd00:10:1::11", "10.1.0.11");
    for (text, address) in [(&with_vip, "10.1.0.100"), (&with_server, "10.1.0.11")] {
        let refused = cluster.apply("atm1", text, &[]);
        let said = format!("{}{}", refused.stdout, refused.stderr);
        assert_ne!(refused.code, Some(0), "{said}");
        assert!(said.contains(&format!("{address} needs IPv4")), "{said}");
    }

    let check = || cluster.run_atmd("atm1", &[], &["--check"]);
    check().is(0, &[]);
    fs::write(cluster.file("atm1", "clusterserver.conf"), &with_vip).unwrap();
    check().is(69, &["IPv4 address, which 10.1.0.100"]);
    let listen = |text: &str| format!("{text}peer_listen = \"0.0.0.0:7410\"\n");
    cluster.edit_file("atm1", "atmd.toml", listen);
    check().is(78, &["call this ATM at fd00:10:1::1"]);
}

#[test]
fn an_ipv4_address_that_comes_after_the_start_is_a_fault() {
    require_lab!(lacks_ipv6(), lacks_decapsulation());
    let scenario = Scenario {
        servers: &[Method::Nat],
        vips: Vips::V4,
        family: Family::V4,
        path: Path::TwoNetworks,
    };
    let flush = |lab: &Lab| {
        run(lab, "atm3", "ip -4 addr flush dev eth1");
        Ok(())
    };
    let cluster = scenario.spec().start_after(flush);
    cluster.exec_line("atm3", "ip addr add 192.168.7.242/24 dev eth1");
    wait_for_problem(&cluster, "needs IPv4 on eth1");
}

#[test]
fn the_default_peer_port_accepts_ipv4_despite_bindv6only() {
    require_lab!(lacks_ipv6(), lacks_decapsulation());
    let scenario = Scenario {
        vips: Vips::V4,
        family: Family::V4,
        ..TUNNEL
    };
    let use_default = |lab: &Lab| {
        for atm in lab.hosts().into_iter().filter(|host| host.is_atm()) {
            let set = || fs::write("/proc/sys/net/ipv6/bindv6only", "1");
            atm.in_netns(set)?.unwrap();
            let path = atm.dir().join("atmd.toml");
            let settings = fs::read_to_string(&path).unwrap();
            fs::write(path, settings.replace("peer_listen", "#peer_listen")).unwrap();
        }
        Ok(())
    };
    let cluster = Spec::file(configuration(&scenario)).start_after(use_default);
    cluster.retry_atmctl("atm1", &["wait", "whole"]);
}

fn serves_and_survives(cluster: &TestCluster) {
    cluster.wait_until_ok("atm1");
    http_and_udp_work(cluster);
    for host in cluster.lab().hosts() {
        let found = cluster.exec_line(host.name(), "ip -4 -oneline addr");
        let is_loopback = |line: &str| line.contains(" 127.0.0.1/8 ");
        assert!(found.lines().all(is_loopback), "{}: {found}", host.name());
    }
    none_lost(cluster, Fault::KILL);
}

/// Gives each host a second address as SLAAC would, which the kernel prefers as a source.
fn add_autoconfigured_addresses(lab: &Lab) -> Result<(), LabError> {
    for host in lab.hosts() {
        if host.is_atm() || host.is_server() {
            let mut octets = host.address6().octets();
            octets[8] = 0xaa;
            let address = std::net::Ipv6Addr::from(octets);
            let lifetimes = "valid_lft 3600 preferred_lft 3600";
            let add = format!("ip addr add {address}/64 dev eth0 nodad {lifetimes}");
            host.capture_stdout(add.split(' '))?;
        }
    }
    Ok(())
}

/// Waits until `atmctl status --check` on `host` succeeds.
fn wait_until_ok(cluster: &TestCluster, host: &str, options: &[&str]) {
    cluster.retry_atmctl(host, &[options, &["status", "--check"]].concat());
}

/// Waits until `atmctl status --check` fails and mentions `what`.
fn wait_for_problem(cluster: &TestCluster, what: &str) {
    cluster.wait_for_check("atm1", what, |code, output| {
        code != 0 && output.contains(what)
    });
}

fn run(lab: &Lab, host: &str, command: &str) -> String {
    let host = lab.host(host).unwrap();
    host.capture_stdout(command.split(' ')).unwrap()
}
