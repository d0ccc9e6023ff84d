//! For every startup error, atmd names the problem and the remedy, exits with the right code, and
//! leaves nothing behind.

use std::fs;
use std::net::TcpListener;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use chaos_tests::cluster::{Cluster, SETTLE_MAX, steady_configuration};
use chaos_tests::lab::{ATMD, Condition, Lab, PEER_PORT, program, ready};
use chaos_tests::nemesis::Fault;

use crate::common::{ensure, require_lab, retry, wait_for_output, wait_for_status};

/// Exit codes from sysexits.h.
const UNAVAILABLE: i32 = 69;
const NO_PERMISSION: i32 = 77;
const CONFIG: i32 = 78;

/// A lab in which the test starts each daemon itself.
struct Bench {
    lab: Lab,
    atmd: PathBuf,
}

/// The exit code and output of a daemon.
struct End {
    code: Option<i32>,
    printed: String,
}

impl Bench {
    /// Returns `None` if namespaces are unavailable.
    fn new(atms: usize) -> Option<Self> {
        if !ready() {
            return None;
        }
        let lab = Lab::builder()
            .conf(steady_configuration(atms, 1).unwrap())
            .client()
            .without_daemons();
        Some(Self {
            lab: lab.start().unwrap(),
            atmd: program(ATMD).unwrap(),
        })
    }

    /// Returns the path of a file in the directory of `host`.
    fn file(&self, host: &str, name: &str) -> PathBuf {
        self.lab.host(host).unwrap().dir().join(name)
    }

    /// Rewrites a file of `host`.
    fn change(&self, host: &str, name: &str, change: impl Fn(&str) -> String) {
        let path = self.file(host, name);
        let text = fs::read_to_string(&path).unwrap();
        let changed = change(&text);
        assert_ne!(changed, text, "nothing was changed in {name}");
        fs::write(path, changed).unwrap();
    }

    /// Runs atmd on `host` until it exits. `wrapper` is a command prefix such as `setpriv`.
    fn run_through(&self, host: &str, wrapper: &[&str], further: &[&str]) -> End {
        let atmd = self.atmd.to_string_lossy();
        let config = self.file(host, "atmd.toml");
        let own = [atmd.as_ref(), "--config", config.to_str().unwrap()];
        let argv = [wrapper, &own, further].concat();
        let output = self
            .lab
            .host(host)
            .unwrap()
            .exec_within(SETTLE_MAX, argv)
            .unwrap();
        let printed = [output.stdout, output.stderr].concat();
        End {
            code: output.status.code(),
            printed: String::from_utf8_lossy(&printed).into_owned(),
        }
    }

    fn run(&self, host: &str) -> End {
        self.run_through(host, &[], &[])
    }

    /// Starts atmd on `host` in the background.
    fn spawn(&self, host: &str) {
        let config = self.file(host, "atmd.toml");
        let argv = [
            self.atmd.to_str().unwrap(),
            "--config",
            config.to_str().unwrap(),
        ];
        self.lab.host(host).unwrap().spawn(ATMD, argv, &[]).unwrap();
    }

    fn log(&self, host: &str) -> String {
        fs::read_to_string(self.lab.host(host).unwrap().log(ATMD)).unwrap_or_default()
    }

    /// Starts a single-ATM cluster and kills it once it has acquired the lease.
    fn live_once(&self, host: &str) {
        // The log also contains earlier runs.
        let leases = || self.log(host).matches("lease acquired").count();
        let before = leases();
        self.spawn(host);
        retry("a lease", || ensure(leases() > before, self.log(host)));
        self.lab.inject(Fault::KILL, host).unwrap();
    }

    /// Dumps the addresses, links and packet filter rules of a host.
    fn state(&self, host: &str) -> String {
        let script = "ip -o addr | sed 's/valid_lft.*//'; ip -o link; nft --stateless list ruleset";
        let host = self.lab.host(host).unwrap();
        host.capture_stdout(["sh", "-c", script]).unwrap()
    }

    /// Asserts that no VIP, packet filter rule or listening socket remains.
    fn assert_nothing_left(&self, host: &str) {
        let state = self.state(host);
        for forbidden in ["10.1.0.100", "table", "tun"] {
            assert!(!state.contains(forbidden), "{host}: {state}");
        }
        self.assert_ports_are_free(host);
    }

    fn assert_ports_are_free(&self, host: &str) {
        let place = self.lab.host(host).unwrap();
        let own = place.address();
        let bind = || TcpListener::bind((own, PEER_PORT)).map(release);
        place.in_netns(bind).unwrap().unwrap();
    }

    fn check(&self, host: &str) -> End {
        self.run_through(host, &[], &["--check"])
    }

    /// Checks that `atmctl status` finds the daemon unavailable, and returns its error message.
    fn failed_status(&self, host: &str) -> String {
        let (atmctl, host) = (program("atmctl").unwrap(), self.lab.host(host).unwrap());
        let output = host.exec([atmctl.to_str().unwrap(), "status"]).unwrap();
        let printed = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(UNAVAILABLE), "{printed}");
        printed
    }
}

/// Frees the port at once. Closing is not enough while a child that another test has just forked
/// holds a copy of the socket.
fn release(listener: TcpListener) {
    rustix::net::shutdown(listener, rustix::net::Shutdown::Read).unwrap();
}

impl End {
    /// Asserts that the daemon exited with `code`, printed all of `words`, and did not panic.
    fn is(&self, code: i32, words: &[&str]) {
        assert_eq!(self.code, Some(code), "{}", self.printed);
        for word in words {
            assert!(
                self.printed.contains(word),
                "{word:?} is missing: {}",
                self.printed
            );
        }
        assert!(!self.printed.contains("panicked"), "{}", self.printed);
    }
}

#[test]
fn a_wrong_clusterserver_conf_is_shown_at_its_place() {
    let Some(bench) = Bench::new(1) else { return };
    bench.change("atm1", "clusterserver.conf", |text| {
        format!("{text}Nonsense 1\nHeartBeatDelay soon\n")
    });
    let lines = fs::read_to_string(bench.file("atm1", "clusterserver.conf"))
        .unwrap()
        .lines()
        .count();
    let places = [
        format!("clusterserver.conf:{}:1", lines - 1),
        format!("clusterserver.conf:{lines}:"),
    ];
    bench
        .run("atm1")
        .is(CONFIG, &["Nonsense", "soon", &places[0], &places[1]]);
    bench.assert_nothing_left("atm1");
    bench.check("atm1").is(CONFIG, &["Nonsense", &places[0]]);

    fs::remove_file(bench.file("atm1", "clusterserver.conf")).unwrap();
    bench.run("atm1").is(
        CONFIG,
        &["clusterserver.conf cannot be read", "cluster_config"],
    );
    bench.assert_nothing_left("atm1");
}

#[test]
fn a_wrong_atmd_toml_is_shown_at_its_place() {
    let Some(bench) = Bench::new(1) else { return };
    let toml = fs::read_to_string(bench.file("atm1", "atmd.toml")).unwrap();
    let write = |text: &str| fs::write(bench.file("atm1", "atmd.toml"), text).unwrap();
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
        bench.run("atm1").is(CONFIG, &words);
        bench.check("atm1").is(CONFIG, &words);
    }
    fs::remove_file(bench.file("atm1", "atmd.toml")).unwrap();
    bench
        .run("atm1")
        .is(CONFIG, &["atmd.toml cannot be read", "--config"]);
    bench.assert_nothing_left("atm1");
}

#[test]
fn an_unresolvable_host_is_named() {
    let Some(bench) = Bench::new(1) else { return };
    bench.change("atm1", "clusterserver.conf", |text| {
        text.replace("10.1.0.11", "nobody.example.invalid")
    });
    bench
        .run("atm1")
        .is(UNAVAILABLE, &["nobody.example.invalid", "/etc/hosts"]);
    bench.assert_nothing_left("atm1");
}

#[test]
fn a_host_without_a_role_is_rejected() {
    let Some(bench) = Bench::new(1) else { return };
    bench.change("atm1", "atmd.toml", |text| {
        text.replace("\"10.1.0.1\"", "\"10.1.0.77\"")
    });
    bench
        .run("atm1")
        .is(CONFIG, &["neither an ATM nor a server", "name"]);
    bench
        .check("atm1")
        .is(CONFIG, &["neither an ATM nor a server"]);
    bench.assert_nothing_left("atm1");
}

/// systemd restarts the daemon after exit code 69, but not after 78.
#[test]
fn an_address_that_comes_late_allows_a_restart() {
    let Some(bench) = Bench::new(1) else { return };
    bench.change("atm1", "atmd.toml", |text| {
        let lines = text.lines().filter(|line| !line.starts_with("name"));
        lines.map(|line| format!("{line}\n")).collect()
    });
    let host = bench.lab.host("atm1").unwrap();
    let set_address = |address: &str| {
        let script = format!("ip -4 addr flush dev eth0 && ip addr add {address}/24 dev eth0");
        host.capture_stdout(["sh", "-c", &script]).unwrap();
    };
    set_address("192.0.2.5");
    bench.run("atm1").is(UNAVAILABLE, &["its address yet"]);
    set_address("10.1.0.1");
    bench.live_once("atm1");
    // The second address belongs to a server. Even so, the host must not start as a plain server.
    for other in ["192.0.2.5", "10.1.0.11"] {
        set_address(other);
        bench.run("atm1").is(UNAVAILABLE, &["the ATM at 10.1.0.1,"]);
    }
    set_address("10.1.0.1");
    bench.live_once("atm1");
}

#[test]
fn a_taken_port_is_named() {
    let Some(bench) = Bench::new(1) else { return };
    let host = bench.lab.host("atm1").unwrap();
    let address = (host.address(), PEER_PORT);
    let taken = host.in_netns(|| TcpListener::bind(address)).unwrap();
    let port = format!("{}:{PEER_PORT}", host.address());
    let way_out = "peer_listen or admin_socket";
    bench
        .run("atm1")
        .is(UNAVAILABLE, &[&port, "in use", way_out]);
    release(taken.unwrap());
    bench.assert_nothing_left("atm1");
    let taken = UnixListener::bind(host.admin_socket()).unwrap();
    bench
        .run("atm1")
        .is(UNAVAILABLE, &["/run/atmd/admin.sock", "in use", way_out]);
    drop(taken);
    bench.assert_nothing_left("atm1");
}

#[test]
fn a_missing_interface_is_named_with_those_that_are_there() {
    let Some(bench) = Bench::new(1) else { return };
    for (host, way_out) in [("atm1", "eth0"), ("serv1", "`ip link`")] {
        bench.change(host, "atmd.toml", |text| {
            text.replace("\"eth0\"", "\"eth7\"")
        });
        // The interface may appear later, as a VLAN does, so the exit code must allow a restart.
        bench.run(host).is(UNAVAILABLE, &["eth7", way_out]);
        bench.assert_nothing_left(host);
    }
}

#[test]
fn a_missing_capability_is_named() {
    let Some(bench) = Bench::new(1) else { return };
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
        bench
            .run_through(host, &wrapper, &[])
            .is(NO_PERMISSION, &[words]);
        bench.assert_nothing_left(host);
    }
}

#[test]
fn a_data_directory_that_cannot_be_trusted_is_refused() {
    let Some(bench) = Bench::new(1) else { return };
    let data = bench.file("atm1", "data");
    let data_name = data.to_string_lossy().into_owned();
    // A killed daemon leaves its host firewall, which protects the VIPs until the next graceful
    // shutdown.
    let refused = |words: &[&str]| {
        let before = bench.state("atm1");
        bench
            .run("atm1")
            .is(CONFIG, &[&[data_name.as_str()], words].concat());
        assert_eq!(bench.state("atm1"), before);
        bench.assert_ports_are_free("atm1");
        fs::remove_dir_all(&data).unwrap();
    };

    fs::create_dir(&data).unwrap();
    fs::write(data.join("identity.toml"), "format = \n").unwrap();
    refused(&["damaged", "identity.toml"]);

    bench.live_once("atm1");
    let identity = fs::read_to_string(data.join("identity.toml")).unwrap();
    let (text, _checksum) = identity.split_once('#').unwrap();
    let text = text.replace("10.1.0.1", "10.1.0.9");
    let crc = crc32fast::hash(text.as_bytes());
    let foreign = format!("{text}# Do not edit. CRC-32: {crc:08x}\n");
    fs::write(data.join("identity.toml"), foreign).unwrap();
    refused(&["belongs to ATM 10.1.0.9", "data_dir"]);

    bench.live_once("atm1");
    fs::remove_dir_all(data.join("log")).unwrap();
    refused(&["its log is gone"]);

    bench.live_once("atm1");
    fs::remove_file(data.join("identity.toml")).unwrap();
    refused(&["identity.toml"]);

    bench.live_once("atm1");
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
    let Some(bench) = Bench::new(1) else { return };
    bench.spawn("atm1");
    wait_for_output("lease acquired", || bench.log("atm1"));
    let elsewhere =
        |text: &str| text.replace(":7410", ":7510") + "admin_socket = \"/run/atmd/other\"\n";
    bench.change("atm1", "atmd.toml", elsewhere);
    bench
        .run("atm1")
        .is(UNAVAILABLE, &["in use by another atmd", "data_dir"]);
    assert_eq!(
        bench.lab.condition("atm1", ATMD).unwrap(),
        Condition::Running
    );
}

/// Log index after startup: membership (0), the leader's blank entry (1), the configuration (2),
/// the first epoch (3), and three data directories.
const KNOWN_INDEX: u64 = 6;

#[test]
fn a_known_member_that_lost_its_data_directory_waits_and_says_why() {
    require_lab!();
    let cluster = Cluster::start_patient().unwrap();
    // Wait until every member's data directory is recorded in the log.
    let hosts = cluster.atms();
    wait_for_status(&cluster, "three directories known", &hosts, |s| {
        s.applied_index >= KNOWN_INDEX && s.all_caught_up()
    });
    let (active, status) = cluster.active().unwrap();
    let lost = cluster.others(&active).remove(0);
    cluster.lab().inject(Fault::KILL, &lost).unwrap();
    let dir = cluster.lab().host(&lost).unwrap().dir();
    fs::remove_dir_all(dir.join("data")).unwrap();
    cluster.lab().inject(Fault::RESTART, &lost).unwrap();
    for words in [
        "another data directory",
        "move that back",
        "atmctl atm forget",
    ] {
        cluster.wait_for_log(&lost, words).unwrap();
    }
    let after = cluster.status(&active).unwrap();
    assert_eq!((after.active, after.epoch), (status.active, status.epoch));
}

#[test]
fn an_atm_with_another_configuration_waits_and_names_the_other() {
    let Some(bench) = Bench::new(2) else { return };
    bench.change("atm2", "clusterserver.conf", |text| {
        text.replace("NumConnections 100000", "NumConnections 5000")
    });
    for atm in ["atm1", "atm2"] {
        bench.spawn(atm);
    }
    for (atm, other) in [("atm1", "10.1.0.2"), ("atm2", "10.1.0.1")] {
        let warning = format!("{other} has a different clusterserver.conf");
        wait_for_output(&warning, || bench.log(atm));
        assert_eq!(bench.lab.condition(atm, ATMD).unwrap(), Condition::Running);
        let printed = bench.failed_status(atm);
        assert!(printed.contains("same configuration"), "{printed}");
    }
    fs::copy(
        bench.file("atm1", "clusterserver.conf"),
        bench.file("atm2", "clusterserver.conf"),
    )
    .unwrap();
    bench.lab.inject(Fault::RESTART, "atm2").unwrap();
    wait_for_output("lease acquired", || bench.log("atm1") + &bench.log("atm2"));
}

#[test]
fn checking_valid_files_prints_the_hosts_role_and_changes_nothing() {
    let Some(bench) = Bench::new(1) else { return };
    for (host, part) in [
        ("atm1", "this host is ATM 10.1.0.1"),
        ("serv1", "this host is server serv1"),
    ] {
        bench
            .check(host)
            .is(0, &["clusterserver.conf is valid", part]);
        bench.assert_nothing_left(host);
        assert!(!bench.file(host, "data").exists());
    }
}

#[test]
fn atmctl_reports_that_atmd_is_not_running() {
    let Some(bench) = Bench::new(1) else { return };
    let printed = bench.failed_status("atm1");
    for word in [
        "/run/atmd/admin.sock",
        "is atmd running there?",
        "--endpoint",
    ] {
        assert!(printed.contains(word), "{printed}");
    }
}
