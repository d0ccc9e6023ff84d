//! For every startup error, atmd names the problem and the remedy, exits with the right code, and
//! leaves nothing behind.

use std::fs;
use std::net::TcpListener;
use std::os::unix::net::UnixListener;
use std::path::Path;

use chaos_tests::lab::{ATMD, Condition, PEER_PORT, program};
use chaos_tests::nemesis::Fault;

use crate::common::{ensure, retry, wait_for_output};
use crate::fixture::{End, Spec, TestCluster, start};

/// Exit codes from sysexits.h.
const UNAVAILABLE: i32 = 69;
const NO_PERMISSION: i32 = 77;
const CONFIG: i32 = 78;

/// Returns a lab in which the test starts each daemon itself.
fn bare(atms: usize) -> Spec {
    Spec::new(atms, 1).daemon(None)
}

fn run(cluster: &TestCluster, host: &str) -> End {
    cluster.run_atmd(host, &[], &[])
}

/// Starts a single-ATM cluster and kills it once it has acquired the lease.
fn live_once(cluster: &TestCluster, host: &str) {
    // The log also contains earlier runs.
    let leases = || cluster.log(host).matches("lease acquired").count();
    let before = leases();
    cluster.spawn_atmd(host);
    retry("a lease", || ensure(leases() > before, cluster.log(host)));
    cluster.inject(Fault::KILL, host);
}

/// Dumps the addresses, links and packet filter rules of a host.
fn state(cluster: &TestCluster, host: &str) -> String {
    let script = "ip -o addr | sed 's/valid_lft.*//'; ip -o link; nft --stateless list ruleset";
    let host = cluster.host(host);
    host.capture_stdout(["sh", "-c", script]).unwrap()
}

/// Asserts that no VIP, packet filter rule or listening socket remains.
fn assert_nothing_left(cluster: &TestCluster, host: &str) {
    let state = state(cluster, host);
    for forbidden in ["10.1.0.100", "table", "tun"] {
        assert!(!state.contains(forbidden), "{host}: {state}");
    }
    assert_ports_are_free(cluster, host);
}

fn assert_ports_are_free(cluster: &TestCluster, host: &str) {
    let place = cluster.host(host);
    let own = place.address();
    let bind = || TcpListener::bind((own, PEER_PORT)).map(release);
    place.in_netns(bind).unwrap().unwrap();
}

fn check(cluster: &TestCluster, host: &str) -> End {
    cluster.run_atmd(host, &[], &["--check"])
}

/// Checks that `atmctl status` finds the daemon unavailable, and returns its error message.
fn failed_status(cluster: &TestCluster, host: &str) -> String {
    let (atmctl, host) = (program("atmctl").unwrap(), cluster.host(host));
    let output = host.exec([atmctl.to_str().unwrap(), "status"]).unwrap();
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(UNAVAILABLE), "{printed}");
    printed
}

/// Frees the port at once. Closing is not enough while a child that another test has just forked
/// holds a copy of the socket.
fn release(listener: TcpListener) {
    rustix::net::shutdown(listener, rustix::net::Shutdown::Read).unwrap();
}

#[test]
fn a_wrong_clusterserver_conf_is_shown_at_its_place() {
    let cluster = start!(bare(1));
    cluster.edit_file("atm1", "clusterserver.conf", |text| {
        format!("{text}Nonsense 1\nHeartBeatDelay soon\n")
    });
    let lines = fs::read_to_string(cluster.file("atm1", "clusterserver.conf"))
        .unwrap()
        .lines()
        .count();
    let places = [
        format!("clusterserver.conf:{}:1", lines - 1),
        format!("clusterserver.conf:{lines}:"),
    ];
    run(&cluster, "atm1").is(CONFIG, &["Nonsense", "soon", &places[0], &places[1]]);
    assert_nothing_left(&cluster, "atm1");
    check(&cluster, "atm1").is(CONFIG, &["Nonsense", &places[0]]);

    fs::remove_file(cluster.file("atm1", "clusterserver.conf")).unwrap();
    run(&cluster, "atm1").is(
        CONFIG,
        &["clusterserver.conf cannot be read", "cluster_config"],
    );
    assert_nothing_left(&cluster, "atm1");
}

#[test]
fn a_wrong_atmd_toml_is_shown_at_its_place() {
    let cluster = start!(bare(1));
    let toml = fs::read_to_string(cluster.file("atm1", "atmd.toml")).unwrap();
    let write = |text: &str| fs::write(cluster.file("atm1", "atmd.toml"), text).unwrap();
    let added_line = format!("line {}", toml.lines().count() + 1);
    for (changed, words) in [
        (
            format!("{toml}colour = 1\n"),
            ["atmd.toml", "colour", added_line.as_str()],
        ),
        (
            toml.replace("\"ring\"", "\"dpdk\"")
                .replace("\"pnet\"", "\"dpdk\""),
            ["atmd.toml", "dpdk", "line 5"],
        ),
        (
            toml.replace("[\"eth0\"]", "[eth0]"),
            ["atmd.toml", "eth0", "line 2"],
        ),
        (
            toml.replace(":7410", ":0"),
            ["atmd.toml", "peer_listen", "port"],
        ),
    ] {
        assert_ne!(changed, toml);
        write(&changed);
        run(&cluster, "atm1").is(CONFIG, &words);
        check(&cluster, "atm1").is(CONFIG, &words);
    }
    fs::remove_file(cluster.file("atm1", "atmd.toml")).unwrap();
    run(&cluster, "atm1").is(CONFIG, &["atmd.toml cannot be read", "--config"]);
    assert_nothing_left(&cluster, "atm1");
}

#[test]
fn an_unresolvable_host_is_named() {
    let cluster = start!(bare(1));
    cluster.edit_file("atm1", "clusterserver.conf", |text| {
        text.replace("10.1.0.11", "nobody.example.invalid")
    });
    run(&cluster, "atm1").is(UNAVAILABLE, &["nobody.example.invalid", "/etc/hosts"]);
    assert_nothing_left(&cluster, "atm1");
}

#[test]
fn a_host_without_a_role_is_rejected() {
    let cluster = start!(bare(1));
    cluster.edit_file("atm1", "atmd.toml", |text| {
        text.replace("\"10.1.0.1\"", "\"10.1.0.77\"")
    });
    run(&cluster, "atm1").is(CONFIG, &["neither an ATM nor a server", "name"]);
    check(&cluster, "atm1").is(CONFIG, &["neither an ATM nor a server"]);
    assert_nothing_left(&cluster, "atm1");
}

/// systemd restarts the daemon after exit code 69, but not after 78.
#[test]
fn an_address_that_comes_late_allows_a_restart() {
    let cluster = start!(bare(1));
    cluster.edit_file("atm1", "atmd.toml", |text| {
        let lines = text.lines().filter(|line| !line.starts_with("name"));
        lines.map(|line| format!("{line}\n")).collect()
    });
    let host = cluster.host("atm1");
    let set_address = |address: &str| {
        let script = format!("ip -4 addr flush dev eth0 && ip addr add {address}/24 dev eth0");
        host.capture_stdout(["sh", "-c", &script]).unwrap();
    };
    set_address("192.0.2.5");
    run(&cluster, "atm1").is(UNAVAILABLE, &["its address yet"]);
    set_address("10.1.0.1");
    live_once(&cluster, "atm1");
    // The second address belongs to a server. Even so, the host must not start as a plain server.
    for other in ["192.0.2.5", "10.1.0.11"] {
        set_address(other);
        run(&cluster, "atm1").is(UNAVAILABLE, &["the ATM at 10.1.0.1,"]);
    }
    set_address("10.1.0.1");
    live_once(&cluster, "atm1");
}

#[test]
fn a_taken_port_is_named() {
    let cluster = start!(bare(1));
    let host = cluster.host("atm1");
    let address = (host.address(), PEER_PORT);
    let taken = host.in_netns(|| TcpListener::bind(address)).unwrap();
    let port = format!("{}:{PEER_PORT}", host.address());
    let way_out = "peer_listen or admin_socket";
    run(&cluster, "atm1").is(UNAVAILABLE, &[&port, "in use", way_out]);
    release(taken.unwrap());
    assert_nothing_left(&cluster, "atm1");
    let taken = UnixListener::bind(host.admin_socket()).unwrap();
    run(&cluster, "atm1").is(UNAVAILABLE, &["/run/atmd/admin.sock", "in use", way_out]);
    drop(taken);
    assert_nothing_left(&cluster, "atm1");
}

#[test]
fn a_missing_interface_is_named_with_those_that_are_there() {
    let cluster = start!(bare(1));
    for (host, way_out) in [("atm1", "eth0"), ("serv1", "`ip link`")] {
        cluster.edit_file(host, "atmd.toml", |text| {
            text.replace("\"eth0\"", "\"eth7\"")
        });
        // The interface may appear later, as a VLAN does, so the exit code must allow a restart.
        run(&cluster, host).is(UNAVAILABLE, &["eth7", way_out]);
        assert_nothing_left(&cluster, host);
    }
}

#[test]
fn a_missing_capability_is_named() {
    let cluster = start!(bare(1));
    let without = |what: &str| {
        vec![
            "setpriv".to_owned(),
            format!("--bounding-set=-{what}"),
            format!("--inh-caps=-{what}"),
        ]
    };
    for (host, capability, words) in [
        ("atm1", "net_raw", "CAP_NET_RAW"),
        ("serv1", "net_admin", "CAP_NET_ADMIN"),
    ] {
        let wrapper = without(capability);
        let wrapper: Vec<&str> = wrapper.iter().map(String::as_str).collect();
        cluster
            .run_atmd(host, &wrapper, &[])
            .is(NO_PERMISSION, &[words]);
        assert_nothing_left(&cluster, host);
    }
}

#[test]
fn a_data_directory_that_cannot_be_trusted_is_refused() {
    let cluster = start!(bare(1));
    let data = cluster.file("atm1", "data");
    let data_name = data.to_string_lossy().into_owned();
    // A killed daemon leaves its host firewall, which protects the VIPs until the next graceful
    // shutdown.
    let refused = |words: &[&str]| {
        let before = state(&cluster, "atm1");
        run(&cluster, "atm1").is(CONFIG, &[&[data_name.as_str()], words].concat());
        assert_eq!(state(&cluster, "atm1"), before);
        assert_ports_are_free(&cluster, "atm1");
        fs::remove_dir_all(&data).unwrap();
    };

    fs::create_dir(&data).unwrap();
    fs::write(data.join("identity.toml"), "format = \n").unwrap();
    refused(&["damaged", "identity.toml"]);

    live_once(&cluster, "atm1");
    let identity = fs::read_to_string(data.join("identity.toml")).unwrap();
    let (text, _checksum) = identity.split_once('#').unwrap();
    let text = text.replace("10.1.0.1", "10.1.0.9");
    let crc = crc32fast::hash(text.as_bytes());
    let foreign = format!("{text}# Do not edit. CRC-32: {crc:08x}\n");
    fs::write(data.join("identity.toml"), foreign).unwrap();
    refused(&["belongs to ATM 10.1.0.9", "data_dir"]);

    live_once(&cluster, "atm1");
    fs::remove_dir_all(data.join("log")).unwrap();
    refused(&["its log is gone"]);

    live_once(&cluster, "atm1");
    fs::remove_file(data.join("identity.toml")).unwrap();
    refused(&["identity.toml"]);

    live_once(&cluster, "atm1");
    overwrite(&data.join("log"));
    refused(&["log"]);
}

/// Overwrites every file below `dir` with junk of the same length.
fn overwrite(dir: &Path) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            overwrite(&path);
        } else {
            let length = fs::metadata(&path).unwrap().len();
            fs::write(&path, vec![0xa5; usize::try_from(length).unwrap()]).unwrap();
        }
    }
}

#[test]
fn a_data_directory_in_use_is_refused() {
    let cluster = start!(bare(1));
    cluster.spawn_atmd("atm1");
    wait_for_output("lease acquired", || cluster.log("atm1"));
    let elsewhere =
        |text: &str| text.replace(":7410", ":7510") + "admin_socket = \"/run/atmd/other\"\n";
    cluster.edit_file("atm1", "atmd.toml", elsewhere);
    run(&cluster, "atm1").is(UNAVAILABLE, &["in use by another atmd", "data_dir"]);
    assert_eq!(
        cluster.lab().condition("atm1", ATMD).unwrap(),
        Condition::Running
    );
}

/// Log index after startup: membership (0), the leader's blank entry (1), the configuration (2),
/// the first epoch (3), and three data directories.
const KNOWN_INDEX: u64 = 6;

#[test]
fn a_known_member_that_lost_its_data_directory_waits_and_says_why() {
    let cluster = start!(Spec::new(3, 3).patient());
    // Wait until every member's data directory is recorded in the log.
    let hosts = cluster.atms();
    cluster.wait_for_status("three directories known", &hosts, |s| {
        s.applied_index >= KNOWN_INDEX && s.all_caught_up()
    });
    let (active, status) = cluster.active();
    let lost = cluster.others(&active).remove(0);
    cluster.inject(Fault::KILL, &lost);
    let dir = cluster.host(&lost).dir();
    fs::remove_dir_all(dir.join("data")).unwrap();
    cluster.inject(Fault::RESTART, &lost);
    for words in [
        "another data directory",
        "move that back",
        "atmctl atm forget",
    ] {
        cluster.wait_for_log(&lost, words);
    }
    let after = cluster.status(&active);
    assert_eq!((after.active, after.epoch), (status.active, status.epoch));
}

#[test]
fn an_atm_with_another_configuration_waits_and_names_the_other() {
    let cluster = start!(bare(2));
    cluster.edit_file("atm2", "clusterserver.conf", |text| {
        text.replace("NumConnections 100000", "NumConnections 5000")
    });
    for atm in ["atm1", "atm2"] {
        cluster.spawn_atmd(atm);
    }
    for (atm, other) in [("atm1", "10.1.0.2"), ("atm2", "10.1.0.1")] {
        let warning = format!("{other} has a different clusterserver.conf");
        wait_for_output(&warning, || cluster.log(atm));
        assert_eq!(
            cluster.lab().condition(atm, ATMD).unwrap(),
            Condition::Running
        );
        let printed = failed_status(&cluster, atm);
        assert!(printed.contains("same configuration"), "{printed}");
    }
    fs::copy(
        cluster.file("atm1", "clusterserver.conf"),
        cluster.file("atm2", "clusterserver.conf"),
    )
    .unwrap();
    cluster.inject(Fault::RESTART, "atm2");
    wait_for_output("lease acquired", || {
        cluster.log("atm1") + &cluster.log("atm2")
    });
}

#[test]
fn checking_valid_files_prints_the_hosts_role_and_changes_nothing() {
    let cluster = start!(bare(1));
    for (host, part) in [
        ("atm1", "this host is ATM 10.1.0.1"),
        ("serv1", "this host is server serv1"),
    ] {
        check(&cluster, host).is(0, &["clusterserver.conf is valid", part]);
        assert_nothing_left(&cluster, host);
        assert!(!cluster.file(host, "data").exists());
    }
}

#[test]
fn atmctl_reports_that_atmd_is_not_running() {
    let cluster = start!(bare(1));
    let printed = failed_status(&cluster, "atm1");
    for word in [
        "/run/atmd/admin.sock",
        "is atmd running there?",
        "--endpoint",
    ] {
        assert!(printed.contains(word), "{printed}");
    }
}
