//! The daemon drops root privileges, and the cluster configuration can do only what atmd.toml
//! allows.

use std::fs::{self, Permissions};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::thread;

use chaos_tests::cluster::SETTLE_MAX;
use chaos_tests::lab::{ready, skipped, write_program};
use trust::Authority;

use crate::common::{assert_unbroken, ensure, retry, wait_for_output};
use crate::fixture::{Spec, TestCluster};

/// A user that every Debian host has, and that is not `nobody`.
const USER: &str = "daemon";

/// The server is `direct`, because /dev/net/tun may be accessible only to root on this machine.
const CONF: &str = "
Services
  Service lines tcp:7000 none
EndServices
Servers
  Server serv1 10.1.0.11 direct
EndServers
ServerPool pool fall=1
  AddServer serv1 lines/1
  CheckPortFrequency 1
  CheckPortTimeout 10
  CheckServerFrequency 30
  CheckServerTimeout 10
EndServerPool
AtmPool ATMs
  AddAtm 10.1.0.1
  HeartBeatDelay 200ms
  MaxLostHeartbeats 5
EndAtmPool
VirtualHost vip
  Address 10.1.0.100
  AddAtmPool ATMs
  AddServerPool pool
EndVirtualHost
";

/// Starts a cluster whose daemons run as [`USER`], and whose files only root can read.
fn start() -> Option<TestCluster> {
    if !ready() {
        return None;
    }
    if fs::metadata("/").unwrap().uid() != 0 {
        skipped("a user namespace has no other users");
        return None;
    }
    let spec = Spec::file(CONF).lab(|lab| lab.settings(format!("user = {USER:?}\n")));
    let cluster = spec.start_after(|lab| {
        fs::set_permissions(lab.dir(), Permissions::from_mode(0o755)).unwrap();
        for file in ["atmd.toml", "clusterserver.conf"] {
            let path = lab.host("atm1")?.dir().join(file);
            fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap();
        }
        Ok(())
    });
    Some(cluster)
}

/// Waits until the output of a shell command on the ATM contains `text`, and returns the output.
fn expect(cluster: &TestCluster, command: &str, text: &str) -> String {
    let atm = cluster.host("atm1");
    wait_for_output(text, || {
        let output = atm.exec(["sh", "-c", command]).unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned()
    })
}

#[test]
fn an_unprivileged_daemon_serves_and_runs_only_listed_programs_as_root() {
    let Some(cluster) = start() else { return };
    let lines = cluster.flowing_lines(5);
    let daemon = "for p in $(pgrep --exact --ns $$ --nslist net atmd); do \
                  echo $(ps -o user= $p; grep -E '^(CapPrm|NoNewPrivs)' /proc/$p/status); done";
    // The capabilities are NET_BIND_SERVICE, NET_ADMIN, NET_RAW and BPF.
    let rights = format!("{USER} CapPrm: 0000008000003400 NoNewPrivs: 1\n");
    // Retry, because a child process has the daemon's name between fork and exec.
    retry("one daemon with these rights", || {
        let found = expect(&cluster, daemon, USER);
        ensure(found == rights, found)
    });

    // Programs are allowed in the lab's directory, but not in its hosts' directories.
    let dir = cluster.lab().dir().display().to_string();
    let programs = ["listed", "atm1/other", "atm1/harmless"].map(|name| format!("{dir}/{name}"));
    for path in &programs {
        write_program(
            path.as_ref(),
            b"#!/bin/sh\necho \"$0 by $(id -un)\"; exit 1\n",
        )
        .unwrap();
    }
    let [listed, other, harmless] = &programs;
    let conf = format!("Notify {listed}\nNotify {other}\nNotify {harmless} user=nobody\n{CONF}");
    let applied = cluster.apply("atm1", &conf, &[]);
    let refusal = format!("will not use {other}: it may run only with user=nobody");
    assert!(format!("{applied:?}").contains(&refusal), "{applied:?}");
    cluster.wait_for_notice(&["atm1"], &refusal);
    let log = format!("cat {dir}/atm1/atmd.log");
    expect(&cluster, &log, &format!("{listed} by root"));
    expect(&cluster, &log, &format!("{harmless} by nobody"));
    let seen = expect(&cluster, &log, "cannot be started: it may run only");
    assert!(!seen.contains(&format!("{other} by")), "{seen}");

    // The key file belongs to root, and appears while the daemon runs.
    cluster
        .lab()
        .give_keys(&Authority::create().unwrap())
        .unwrap();
    expect(&cluster, &log, "this process has new certificates");
    assert_unbroken(lines);

    cluster.end("atm1");
    let helpers = "echo helpers: $(pgrep --count --runstates R,S --ns $$ --nslist net atmd-helper)";
    expect(&cluster, helpers, "helpers: 0");
}

#[test]
fn a_password_goes_only_to_the_server_and_only_from_a_listed_file() {
    let Some(cluster) = start() else { return };
    let dir = cluster.lab().dir();
    let apply = |name: &str, login: &str| {
        let path = dir.join(name);
        fs::write(&path, login).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
        let check = format!(
            "tcp:21 ftpAgent check=server agent-login={}",
            path.display()
        );
        let applied = cluster
            .fallible()
            .apply("atm1", &CONF.replace("tcp:7000 none", &check), &[]);
        assert_eq!(applied.as_ref().unwrap().code, Some(0), "{applied:?}");
    };
    let server = cluster.host("serv1");
    let listener = server
        .in_netns(|| TcpListener::bind("0.0.0.0:21"))
        .unwrap()
        .unwrap();
    // This fake FTP server echoes unknown commands in its error replies.
    let (sender, commands) = std::sync::mpsc::channel();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let _ = write!(&stream, "220 ready\r\n");
            for line in BufReader::new(&stream).lines().map_while(Result::ok) {
                let code = if line.starts_with("USER") { 331 } else { 500 };
                let _ = write!(&stream, "{code} '{line}'\r\n");
                if sender.send(line).is_err() {
                    return;
                }
            }
        }
    });

    apply("atm1/pgpass", "database:rose-0815\n");
    cluster.wait_for_notice(&["atm1"], "pgpass: it may not be sent to servers");
    cluster.wait_for_notice(&["atm1"], "cannot check lines on serv1");
    apply("login", "monitor:tulip-4711\n");
    let atmctl = chaos_tests::lab::program("atmctl").unwrap();
    let atmctl = atmctl.display();
    let events = expect(&cluster, &format!("{atmctl} events"), "the answer was 500");
    let report = dir.join("report.tar");
    let report = format!("{atmctl} report {0}; cat {0}", report.display());
    let report = expect(&cluster, &report, "the answer was 500");
    assert!(!(events + &report + &cluster.log("atm1")).contains("tulip"));
    let commands = [(); 2].map(|()| commands.recv_timeout(SETTLE_MAX).unwrap());
    assert_eq!(commands, ["USER monitor", "PASS tulip-4711"]);
}
