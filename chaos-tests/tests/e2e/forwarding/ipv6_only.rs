//! Clusters in which no host has an IPv4 address, and the limits of mixing IP versions.

use std::fs;
use std::time::Duration;

use chaos_tests::cluster::Cluster;
use chaos_tests::lab::{ATMD, LINES_PORT, Lab, LabError, format_mac, program};
use chaos_tests::nemesis::Fault;

use crate::common::{assert_survived, can_run, host_file, retry, retry_atmctl, wait_for_check};
use crate::forwarding::scenarios::{
    Family, HTTP, Method, Path, Rig, Scenario, UDP, Vips, configuration, none_lost,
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
    if !can_run(&EVERY_METHOD) {
        return;
    }
    let rig =
        Rig::start_prepared(Lab::builder(), &EVERY_METHOD, add_autoconfigured_addresses).unwrap();
    serves_and_survives(&rig);
}

#[test]
fn with_keys_and_two_networks_every_method_survives_a_failover() {
    if !can_run(&EVERY_METHOD) {
        return;
    }
    let scenario = Scenario {
        path: Path::TwoNetworks,
        ..EVERY_METHOD
    };
    let rig = Rig::start_prepared(Lab::builder(), &scenario, Lab::give_new_keys).unwrap();
    serves_and_survives(&rig);
    let cluster = rig.cluster();
    let endpoint = format!("[{}]", cluster.lab().host("atm2").unwrap().address6());
    let key = host_file(cluster.lab(), "atm1", "cluster.key");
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
    if !can_run(&EVERY_METHOD) {
        return;
    }
    let builder = Lab::builder().conf(DUAL_STACK.to_owned());
    let cluster = Cluster::start_prepared(builder, Lab::give_new_keys).unwrap();
    for vip in ["10.1.0.100", "fd00:10:1::100"] {
        retry(vip, || {
            let opened = cluster.connect(vip.parse().unwrap(), LINES_PORT, Duration::from_secs(1));
            opened.map_err(|error| error.to_string())
        });
    }
}

#[test]
fn a_backup_relays_and_a_lost_address_is_a_fault() {
    if !can_run(&EVERY_METHOD) {
        return;
    }
    let scenario = Scenario {
        servers: &[Method::Nat],
        path: Path::TwoNetworks,
        ..EVERY_METHOD
    };
    let rig = Rig::start(&scenario).unwrap();
    let (cluster, lab) = (rig.cluster(), rig.cluster().lab());
    wait_until_ok(cluster, "atm1", &[]);
    let backup = &cluster.others(&cluster.active().unwrap().0)[0];
    let (vip, mac) = (cluster.target(), lab.host(backup).unwrap().mac());
    let mac = format_mac(mac);
    let pin = format!("ip neigh replace {vip} lladdr {mac} nud permanent dev eth0");
    run(lab, "client", &pin);
    let lines = cluster.lines(4).unwrap();
    assert_survived(cluster, lines);
    assert!(cluster.counter(backup, "relayed").unwrap() > 0);

    run(lab, backup, "ip -6 addr flush dev eth1 scope global");
    wait_for_problem(cluster, "it has lost fd00:192:168:7::");
}

#[test]
fn a_configuration_that_needs_ipv4_is_refused() {
    if !can_run(&EVERY_METHOD) {
        return;
    }
    let text = configuration(&TUNNEL);
    let cluster = Cluster::start_with(Lab::builder().conf(&text)).unwrap();
    let lab = cluster.lab();
    retry_atmctl(&cluster, "atm1", &["wait", "whole"]);
    let with_vip = text.replace(" AddAtmPool", " Address 10.1.0.100\n AddAtmPool");
    let with_server = text.replace("fd00:10:1::11", "10.1.0.11");
    for (text, address) in [(&with_vip, "10.1.0.100"), (&with_server, "10.1.0.11")] {
        let refused = cluster.apply("atm1", text, &[]).unwrap();
        let said = format!("{}{}", refused.stdout, refused.stderr);
        assert_ne!(refused.code, Some(0), "{said}");
        assert!(said.contains(&format!("{address} needs IPv4")), "{said}");
    }

    assert_eq!(check(lab).0, Some(0));
    let dir = lab.host("atm1").unwrap().dir();
    fs::write(dir.join("clusterserver.conf"), &with_vip).unwrap();
    let (code, said) = check(lab);
    assert_eq!(code, Some(69), "{said}");
    assert!(said.contains("IPv4 address, which 10.1.0.100"), "{said}");

    let settings = fs::read_to_string(dir.join("atmd.toml")).unwrap();
    let settings = settings + "peer_listen = \"0.0.0.0:7410\"\n";
    fs::write(dir.join("atmd.toml"), settings).unwrap();
    let (code, said) = check(lab);
    assert_eq!(code, Some(78), "{said}");
    assert!(said.contains("call this ATM at fd00:10:1::1"), "{said}");
}

#[test]
fn an_ipv4_address_that_comes_after_the_start_is_a_fault() {
    if !can_run(&EVERY_METHOD) {
        return;
    }
    let scenario = Scenario {
        servers: &[Method::Nat],
        vips: Vips::V4,
        family: Family::V4,
        path: Path::TwoNetworks,
    };
    let builder = Lab::builder().conf(configuration(&scenario)).networks(2);
    let flush = |lab: &Lab| {
        run(lab, "atm3", "ip -4 addr flush dev eth1");
        Ok(())
    };
    let cluster = Cluster::start_prepared(builder, flush).unwrap();
    run(
        cluster.lab(),
        "atm3",
        "ip addr add 192.168.7.242/24 dev eth1",
    );
    wait_for_problem(&cluster, "needs IPv4 on eth1");
}

#[test]
fn the_default_peer_port_accepts_ipv4_despite_bindv6only() {
    if !can_run(&EVERY_METHOD) {
        return;
    }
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
    let builder = Lab::builder().conf(configuration(&scenario));
    let cluster = Cluster::start_prepared(builder, use_default).unwrap();
    retry_atmctl(&cluster, "atm1", &["wait", "whole"]);
}

fn serves_and_survives(rig: &Rig) {
    let cluster = rig.cluster();
    wait_until_ok(cluster, "atm1", &[]);
    for (name, check) in [&HTTP[..], &UDP].concat() {
        assert_eq!(check(rig), Ok(None), "{name}");
    }
    for host in cluster.lab().hosts() {
        let found = run(cluster.lab(), host.name(), "ip -4 -oneline addr");
        let is_loopback = |line: &str| line.contains(" 127.0.0.1/8 ");
        assert!(found.lines().all(is_loopback), "{}: {found}", host.name());
    }
    assert_eq!(none_lost(rig, Fault::KILL), Ok(None));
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
fn wait_until_ok(cluster: &Cluster, host: &str, options: &[&str]) {
    retry_atmctl(cluster, host, &[options, &["status", "--check"]].concat());
}

/// Waits until `atmctl status --check` fails and mentions `what`.
fn wait_for_problem(cluster: &Cluster, what: &str) {
    wait_for_check(cluster, "atm1", what, |code, output| {
        code != 0 && output.contains(what)
    });
}

/// Returns the exit code and the error output of `atmd --check` on atm1.
fn check(lab: &Lab) -> (Option<i32>, String) {
    let host = lab.host("atm1").unwrap();
    let (atmd, settings) = (program(ATMD).unwrap(), host.dir().join("atmd.toml"));
    let (atmd, settings) = (atmd.to_str().unwrap(), settings.to_str().unwrap());
    let output = host.exec([atmd, "--config", settings, "--check"]).unwrap();
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    (output.status.code(), said)
}

fn run(lab: &Lab, host: &str, command: &str) -> String {
    let host = lab.host(host).unwrap();
    host.capture_stdout(command.split(' ')).unwrap()
}
