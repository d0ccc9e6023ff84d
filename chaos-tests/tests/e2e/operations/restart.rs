//! Recovery after kill -9 of all ATMs at once, of one ATM, and of a server's daemon.

use std::fs;

use chaos_tests::cluster::{Applied, patient_configuration, steady_configuration};
use chaos_tests::lab::{ATMD, OBSERVER_INTERFACE, Signal};
use chaos_tests::nemesis::Fault;
use rustix::fs::{Mode, OFlags};

use crate::common::{assert_unbroken, ensure, retry, wait};
use crate::fixture::{Spec, TestCluster, start};

#[test]
fn nothing_committed_is_lost_when_all_atms_are_killed_at_once() {
    let cluster = start!(Spec::new(3, 3).patient());
    let lines = cluster.lines(40);
    let (active, status) = cluster.active();
    let second = patient_configuration(3, 3).unwrap();
    let second = format!("# the second version\n{second}");
    let response = cluster.apply(&active, &second, &[]);
    let applied: Applied = response.json().unwrap();
    assert_eq!(applied.version, Some(status.config_version + 1));
    let before = cluster.wait_for_records(&active, 40);

    let atms = cluster.atms();
    for atm in &atms {
        cluster.lab().signal(atm, ATMD, Signal::KILL).unwrap();
    }
    // A member uses the replicated configuration even if its local file is damaged.
    let first = cluster.host(&atms[0]);
    fs::write(first.dir().join("clusterserver.conf"), "Services\n").unwrap();
    let second = cluster.host(&atms[1]);
    let file = second.dir().join("clusterserver.conf");
    let line = format!("AddAtm {}\n", cluster.name_of(&atms[1]));
    let text = fs::read_to_string(&file).unwrap();
    assert!(text.contains(&line), "{text}");
    fs::write(&file, text.replace(&line, "")).unwrap();
    for atm in &atms {
        cluster.inject(Fault::RESTART, atm);
    }
    let after = cluster.wait_until_whole();
    assert_eq!(Some(after.config_version), applied.version);
    assert!(after.epoch > status.epoch, "{after:?}");
    assert!(after.applied_index > status.applied_index, "{after:?}");
    for atm in &atms {
        assert_eq!(cluster.wait_for_records(atm, 40), before, "{atm}");
    }
    cluster.assert_survived(lines);
}

#[test]
fn a_restarted_atm_catches_up_without_preempting() {
    let cluster = start!(Spec::new(3, 3).patient());
    let (active, status) = cluster.active();
    let absent = cluster.others(&active).remove(0);
    cluster.inject(Fault::KILL, &absent);
    let lines = cluster.lines(40);
    let known = cluster.wait_for_records(&active, 40);
    cluster.inject(Fault::RESTART, &absent);
    let after = cluster.wait_for_status("the absent ATM is back", &[&active], |status| {
        status.all_caught_up()
    });
    assert_eq!(
        (after.active, after.epoch),
        (status.active, status.epoch),
        "preempted"
    );
    assert_eq!(cluster.connections(&absent).unwrap(), known);

    // The restarted ATM can take over connections that were opened while it was down.
    let name = cluster.name_of(&absent);
    // A switchover is refused while the successor is not ready, or is slow to answer.
    let response = cluster.retry_atmctl(&active, &["switchover", "--to", &name]);
    let printed: serde_json::Value = response.json().unwrap();
    cluster.wait_for_flow(&lines);
    let (active, status) = cluster.active();
    assert_eq!(active, absent);
    assert_eq!(printed["to"], name, "{response:?}");
    assert_eq!(printed["epoch"], status.epoch, "{response:?}");
    assert_unbroken(lines);
}

/// Prints the addresses, links and sysctls of a host.
const SETTINGS: &str = "ip -o -4 addr show | sed 's/^[0-9]*: //; s/ valid_lft.*//'; \
                        ip -o link show | cut -d: -f2 | cut -d@ -f1; \
                        cd /proc/sys/net/ipv4/conf && grep . */arp_ignore */arp_announce */rp_filter */accept_local";

/// Prints the packet filter rules of a host.
const RULES: &str = "nft list ruleset";

/// Waits until `serv1` has these settings and rules.
fn wait_for_state(cluster: &TestCluster, what: &str, [settings, rules]: [&str; 2]) {
    retry(what, || {
        let now = [SETTINGS, RULES].map(|script| cluster.shell("serv1", script));
        ensure(
            now == [settings, rules],
            format!("{now:#?}\ninstead of\n{settings}\n{rules}"),
        )
    });
}

/// Waits for the new process to take the server role, because the killed process's leftovers can
/// look like a running role.
fn kill_and_restart(cluster: &TestCluster, host: &str) {
    let starts = || cluster.log(host).matches("in the server role").count();
    cluster.inject(Fault::KILL, host);
    let before = starts();
    cluster.inject(Fault::RESTART, host);
    wait("the server role", || starts() > before);
}

#[test]
fn a_server_role_outlasts_kills_and_a_stop_until_it_is_cleaned_up() {
    let cluster = start!(Spec::new(3, 3).patient());
    let vip = cluster.vip().to_string();
    // The cluster can be ready before its servers have applied their plans.
    let applied = "configuration applied on this server version=1";
    cluster.wait_for_log("serv1", applied);
    let running = [SETTINGS, RULES].map(|script| cluster.shell("serv1", script));
    let running = running.each_ref().map(String::as_str);
    assert!(running[0].contains(&format!("{vip}/32")), "{running:#?}");

    kill_and_restart(&cluster, "serv1");
    wait_for_state(&cluster, "the server role as it was", running);
    // The ATMs may have taken the server out of rotation while its daemon was gone.
    let lines = retry("a third of the connections on serv1", || {
        let lines = cluster.lines(30);
        let servers = lines.snapshot().servers;
        let has_share = servers.get("serv1") == Some(&10);
        has_share.then_some(lines).ok_or(format!("{servers:?}"))
    });
    cluster.wait_for_flow(&lines);
    drop(lines);

    // Kill the daemon again, so that the clean-up must undo an earlier process's changes.
    kill_and_restart(&cluster, "serv1");
    wait_for_state(&cluster, "the server role once more", running);
    cluster.end("serv1");
    assert!(
        cluster
            .shell("serv1", SETTINGS)
            .contains(&format!("{vip}/32"))
    );
    cluster
        .run_atmd("serv1", &[], &["--clean-up"])
        .is(0, &["taken off lo"]);
    // Compare with the client host, which never had the server role. It differs only in its address
    // and the observer's interface.
    let client = cluster.host("client").address().to_string();
    let server = cluster.host("serv1").address().to_string();
    let fresh = cluster.shell("client", SETTINGS);
    let fresh = fresh
        .lines()
        .filter(|line| !line.contains(OBSERVER_INTERFACE));
    let fresh: String = fresh
        .map(|line| format!("{}\n", line.replace(&client, &server)))
        .collect();
    wait_for_state(&cluster, "a clean host", [&fresh, ""]);
}

#[test]
fn a_restarted_atm_installs_only_the_last_version() {
    let text = steady_configuration(1, 1).unwrap();
    let cluster = start!(Spec::file(&text));
    for version in 2..=5 {
        cluster.put_in_force(&format!("{text}# {version}\n"));
    }
    cluster.inject(Fault::KILL, "atm1");
    let before = cluster.log("atm1").len();
    cluster.inject(Fault::RESTART, "atm1");
    cluster.wait_until_whole();
    assert_unbroken(cluster.lines(2));
    let log = cluster.log("atm1");
    let was_compiled = |it: &u8| log[before..].contains(&format!("table compiled version={it} "));
    assert_eq!(Vec::from_iter((1..=5).filter(was_compiled)), [5], "{log}");
}

#[test]
fn a_daemon_exits_although_a_read_of_its_configuration_hangs() {
    let cluster = start!(Spec::new(1, 1).patient());
    let file = cluster.file("atm1", "clusterserver.conf");
    let pid = cluster.process_status("atm1", "Pid").unwrap();
    fs::remove_file(&file).unwrap();
    cluster.exec("atm1", &["mkfifo", file.to_str().unwrap()]);
    // The daemon's read hangs while this end is open.
    let _writer = retry("a reader of the pipe", || {
        let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        rustix::fs::open(&file, flags, Mode::empty()).map_err(|it| it.to_string())
    });
    cluster.lab().signal("atm1", ATMD, Signal::TERM).unwrap();
    retry("the end of the daemon", || {
        let threads = fs::read_dir(format!("/proc/{}/task", pid.trim()));
        let count = threads.map_or(0, Iterator::count);
        ensure(count <= 1, format!("{count} threads"))
    });
}
