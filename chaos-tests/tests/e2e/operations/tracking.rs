//! Tracked checks, `Preempt` and the order of `Notify` programs, with real programs (ADR-0030).

use std::thread::{self, sleep};
use std::time::Duration;

use chaos_tests::cluster::Status;
use chaos_tests::lab::{ATMD, write_program};
use chaos_tests::nemesis::Fault;
use proto::admin::v1::assessment::Level;

use crate::common::wait;
use crate::fixture::{Spec, TestCluster};

const ADDRESS: &str = "10.1.0.100";

/// Long enough for several self-checks, each of which could start a wrong switchover.
const QUIET: Duration = Duration::from_secs(3);

/// Serves as both the check and the notify script, and identifies its host by address. It fails
/// while the file `fail-HOST` exists, and blocks while `hold-STATE-HOST` exists.
const SCRIPT: &str = r#"#!/bin/sh
cd "$(dirname "$0")"
addresses=$(ip -brief address)
host=atm$(echo "$addresses" | sed -n 's|.* 10\.1\.0\.\([123]\)/.*|\1|p')
[ "$1" = check ] && exec test ! -e "fail-$host"
case $addresses in *10.1.0.100/*) with=with ;; *) with=without ;; esac
[ "$4" = EVENT ] && call=event || call=$1
echo "$host $call begins $with the address in epoch $ATM_EPOCH" >> calls
while [ -e "hold-$4-$host" ]; do sleep 0.05; done
echo "$host $call ends" >> calls
"#;

/// Returns a configuration with three ATMs and a floating address. `lines` go into its `AtmPool`.
fn configuration(before: &str, lines: &str) -> String {
    format!(
        "{before}\nAtmPool ATMs\n AddAtm 10.1.0.1\n AddAtm 10.1.0.2\n AddAtm 10.1.0.3\n \
         HeartBeatDelay 200ms\n MaxLostHeartbeats 5\n{lines}\nEndAtmPool\n\
         VirtualHost {ADDRESS}/24\nEndVirtualHost\n"
    )
}

const CHECK: &str = "Track program SCRIPT args=check user=root interval=300ms timeout=20";
const HOOKS: &str = "Notify SCRIPT on=master args=promote\n\
                     Notify SCRIPT on=backup,fault args=demote\n\
                     Notify SCRIPT on=stop args=stop events=all";

fn start() -> Option<TestCluster> {
    let cluster = Spec::file(configuration("", "")).try_start()?;
    write_program(&cluster.path("script"), SCRIPT.as_bytes()).unwrap();
    Some(cluster)
}

fn apply(cluster: &TestCluster, before: &str, lines: &str) {
    let script = cluster.path("script");
    let text = configuration(before, lines).replace("SCRIPT", script.to_str().unwrap());
    cluster.put_in_force(&text);
}

/// Waits until an ATM is active, the level is `level`, and the ATMs' first checks are in
/// `states`.
#[track_caller]
fn expect(cluster: &TestCluster, level: Level, states: [&str; 3]) -> Status {
    let what = format!("{level:?} with {states:?}");
    cluster.wait_for_status(&what, &cluster.atms(), |status| {
        let mut atms = status.atms.clone();
        atms.sort_by_key(|atm| atm.name.clone());
        let checks = atms.iter().filter_map(|atm| atm.tracked.first());
        status.active.is_some()
            && status.assessment.as_ref().unwrap().level() == level
            && checks.map(|check| check.state.as_str()).eq(states)
    })
}

fn owners(cluster: &TestCluster) -> Vec<String> {
    let mut hosts = cluster.atms();
    hosts.retain(|host| {
        cluster
            .exec_line(host, "ip -brief address")
            .contains(ADDRESS)
    });
    hosts
}

#[track_caller]
fn expect_owners(cluster: &TestCluster, hosts: &[&str]) {
    let what = format!("the address on {hosts:?}");
    wait(&what, || owners(cluster) == hosts);
}

/// Counts the switchovers. Unlike the epoch, this count ignores failovers caused by a busy
/// machine.
fn switchovers(cluster: &TestCluster) -> usize {
    cluster.events("atm1").matches("\"switchover\"").count()
}

/// Waits until atm1 is promoted and the others are demoted, then clears the recorded calls.
fn promote_first(cluster: &TestCluster, lines: &str) {
    cluster.switchover("atm1");
    apply(cluster, HOOKS, lines);
    for call in ["atm1 promote ends", "atm2 demote ends", "atm3 demote ends"] {
        cluster.expect_call(call);
    }
    cluster.set("calls", true);
}

/// Checks that another ATM takes over the address, but runs its promotion only after the file
/// `hold` is removed.
#[track_caller]
fn expect_promotion_after(cluster: &TestCluster, hold: &str, call: &str) {
    cluster.expect_call(&format!("atm1 {call} begins without the address"));
    let is_moved = || matches!(&owners(cluster, )[..], [host] if host != "atm1");
    wait("the address on another ATM", is_moved);
    sleep(Duration::from_secs(1));
    assert!(!cluster.calls().contains("promote"), "{}", cluster.calls());
    cluster.set(hold, false);
    cluster.expect_call("promote begins with the address in epoch");
    let calls = cluster.calls();
    let ended = calls.find(&format!("atm1 {call} ends"));
    assert!(ended.is_some() && ended < calls.find("promote"), "{calls}");
}

/// With `nopreempt`, keepalived leaves the address on a host whose weighted script fails:
/// <https://github.com/acassen/keepalived/issues/2379>
#[test]
fn the_role_leaves_a_failed_check_and_stays_if_all_fail() {
    let Some(cluster) = start() else { return };
    apply(&cluster, "", CHECK);
    expect(&cluster, Level::Ok, ["up"; 3]);
    for host in ["atm1", "atm2"] {
        cluster.set(&format!("fail-{host}"), true);
    }
    expect(&cluster, Level::Warning, ["down", "down", "up"]);
    expect_owners(&cluster, &["atm3"]);

    cluster.set("fail-atm3", true);
    expect(&cluster, Level::Critical, ["down"; 3]);
    wait("an owner", || owners(&cluster).len() == 1);

    // The active ATM samples the checks, and logs a recovery only after it has logged the failure.
    let has_failure = || cluster.events("atm1").contains("on 10.1.0.2 fails");
    wait("the event of atm2's failure", has_failure);
    cluster.set("fail-atm2", false);
    expect_owners(&cluster, &["atm2"]);
    let has_events = || {
        let events = cluster.events("atm1");
        events.contains("on 10.1.0.1 fails: exit status 1") && events.contains("on 10.1.0.2 passes")
    };
    wait("the events", has_events);
}

/// Reproduces the first case of <https://github.com/etcd-io/etcd/issues/15702>. Here, one possible
/// successor fails its check and must be skipped.
#[test]
#[ignore = "slow: make test-full"]
fn a_shutdown_passes_over_an_atm_whose_check_fails() {
    let Some(cluster) = start() else { return };
    cluster.switchover("atm3");
    cluster.set("fail-atm1", true);
    apply(&cluster, "", CHECK);
    expect(&cluster, Level::Warning, ["down", "up", "up"]);
    cluster.end("atm3");
    expect_owners(&cluster, &["atm2"]);
    let events = cluster.events("atm1");
    assert!(
        events.contains("to 10.1.0.2: its atmd is shutting down"),
        "{events}"
    );
}

#[test]
#[ignore = "slow: make test-full"]
fn a_failed_check_moves_a_preferred_address_although_no_server_answers() {
    let Some(cluster) = start() else { return };
    let farm = "Services\n Service web tcp:80 connect\nEndServices\n\
                Servers\n Server gone 10.1.0.99 tunnel\nEndServers\n\
                ServerPool p\n AddServer gone web\nEndServerPool\n\
                VirtualHost 10.1.0.101 prefer=10.1.0.2\n AddServerPool p\nEndVirtualHost";
    apply(&cluster, farm, CHECK);
    let owner = |status: &Status| {
        let summary = &status.assessment.as_ref()?.summary;
        let is_down = summary.contains("no server of web is up");
        let mut places = status.addresses.iter();
        let place = places.find(|it| it.address == "10.1.0.101" && it.moving_to.is_empty())?;
        (is_down && !place.holder.is_empty()).then(|| place.holder.clone())
    };
    let owner_other_than = |old: &str| {
        let has_moved = |status: &Status| owner(status).is_some_and(|it| it != old);
        let status = cluster.wait_for_status("an owner", &["atm1"], has_moved);
        owner(&status).unwrap()
    };
    let first = owner_other_than("");
    assert_eq!(first, "10.1.0.2");
    cluster.set(&first.replace("10.1.0.", "fail-atm"), true);
    owner_other_than(&first);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_new_check_moves_nothing_whether_all_pass_or_all_fail() {
    let Some(cluster) = start() else { return };
    // The metrics port is open only on loopback.
    let apply = |cluster: &TestCluster, before: &str, lines: &str| {
        let text = configuration(before, lines).replace("/24", "/24 verify=none");
        cluster.put_in_force(&text.replace("SCRIPT", cluster.path("script").to_str().unwrap()));
    };
    let before = switchovers(&cluster);
    for port in 1..=5 {
        apply(&cluster, "", &format!("Track port tcp:{port} fall=1"));
        expect(&cluster, Level::Critical, ["down"; 3]);
        apply(&cluster, "", &format!("{CHECK}\nTrack port tcp:9410"));
        expect(&cluster, Level::Ok, ["up"; 3]);
    }
    apply(&cluster, "", "Track url http://127.0.0.1:9410/no-such-page");
    expect(&cluster, Level::Critical, ["down"; 3]);
    sleep(QUIET);
    assert_eq!(switchovers(&cluster,), before, "{}", cluster.events("atm1"));
}

#[test]
#[ignore = "slow: make test-full"]
fn a_process_counts_only_on_its_own_host_and_the_address_is_dropped_without_one() {
    let Some(cluster) = start() else { return };
    let name = "a-daemon-with-a-long-name";
    std::os::unix::fs::symlink("/bin/sleep", cluster.path(name)).unwrap();
    let run = |host| {
        let (host, path) = (cluster.host(host), cluster.path(name));
        host.spawn("daemon", [path.to_str().unwrap(), "300"], &[])
            .unwrap();
    };
    apply(
        &cluster,
        HOOKS,
        &format!("Track process {name} on-fail=drop interval=200ms"),
    );
    expect(&cluster, Level::Critical, ["down"; 3]);
    expect_owners(&cluster, &[]);

    run("atm2");
    expect(&cluster, Level::Warning, ["down", "up", "down"]);
    expect_owners(&cluster, &["atm2"]);
    let refused = cluster.atmctl("atm2", &["switchover", "--to", "10.1.0.3"]);
    assert!(
        format!("{refused:?}").contains("it is not running"),
        "{refused:?}"
    );
    cluster.expect_call("atm2 promote ends");

    cluster.set("calls", true);
    cluster.lab().kill("atm2", "daemon").unwrap();
    expect_owners(&cluster, &[]);
    cluster.expect_call("atm2 demote begins without the address");
    run("atm2");
    cluster.expect_call("atm2 promote begins with the address");
}

/// A rebooted keepalived ignored `preempt_delay`:
/// <https://github.com/acassen/keepalived/issues/2231>
#[test]
#[ignore = "slow: make test-full"]
fn the_first_fit_atm_preempts_after_its_delay() {
    let Some(cluster) = start() else { return };
    cluster.switchover("atm3");
    cluster.set("fail-atm1", true);
    apply(&cluster, "", &format!("{CHECK}\nPreempt 1"));
    expect_owners(&cluster, &["atm2"]);
    cluster.set("fail-atm1", false);
    expect_owners(&cluster, &["atm1"]);
    expect(&cluster, Level::Ok, ["up"; 3]);

    let refused = cluster.atmctl("atm1", &["switchover"]);
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(
        format!("{refused:?}").contains("atm disable 10.1.0.1"),
        "{refused:?}"
    );
    cluster.atmctl("atm1", &["atm", "disable", "10.1.0.1"]);
    expect_owners(&cluster, &["atm2"]);
    sleep(QUIET);
    assert_eq!(owners(&cluster,), ["atm2"]);
    cluster.atmctl("atm1", &["atm", "enable", "10.1.0.1"]);
    expect_owners(&cluster, &["atm1"]);

    // The `Preempt` delay does not apply to a failover. A restarted ATM preempts only after the
    // delay.
    apply(&cluster, "", &format!("{CHECK}\nPreempt 1h"));
    cluster.end("atm1");
    cluster.lab().restart("atm1", ATMD).unwrap();
    expect(&cluster, Level::Ok, ["up"; 3]);
    sleep(QUIET);
    assert_ne!(owners(&cluster,), ["atm1"]);
    apply(&cluster, "", &format!("{CHECK}\nPreempt 1"));
    expect_owners(&cluster, &["atm1"]);
}

/// keepalived does not wait for its scripts: <https://github.com/acassen/keepalived/issues/996>
#[test]
#[ignore = "slow: make test-full"]
fn the_promotion_waits_for_the_demotion_after_a_failed_check() {
    let Some(cluster) = start() else { return };
    promote_first(&cluster, CHECK);
    cluster.set("hold-FAULT-atm1", true);
    cluster.set("fail-atm1", true);
    expect_promotion_after(&cluster, "hold-FAULT-atm1", "demote");
    let (host, status) = cluster.active();
    let epoch = status.epoch;
    cluster.expect_call(&format!(
        "{host} promote begins with the address in epoch {epoch}\n"
    ));
}

#[test]
#[ignore = "slow: make test-full"]
fn the_cluster_is_not_ok_until_the_owner_is_promoted() {
    let Some(cluster) = start() else { return };
    promote_first(&cluster, "");
    cluster.set("hold-BACKUP-atm1", true);
    cluster.set("hold-MASTER-atm2", true);
    cluster.switchover("atm2");
    for (hold, why) in [
        ("hold-BACKUP-atm1", "not promoted yet: it waits for"),
        ("hold-MASTER-atm2", "not promoted yet: its Notify programs"),
    ] {
        cluster.wait_for_verdict("atm3", 1, why);
        cluster.set(hold, false);
    }
    cluster.wait_until_ok("atm3");
}

/// keepalived exits without waiting for `notify_stop`:
/// <https://github.com/acassen/keepalived/issues/2389>
#[test]
#[ignore = "slow: make test-full"]
fn the_promotion_waits_for_the_stop_program_but_not_for_events() {
    let Some(cluster) = start() else { return };
    promote_first(&cluster, "");
    let epoch = cluster.active().1.epoch;
    for hold in ["STOP-atm1", "EVENT-atm1", "EVENT-atm2", "EVENT-atm3"] {
        cluster.set(&format!("hold-{hold}"), true);
    }
    thread::scope(|scope| {
        scope.spawn(|| cluster.end("atm1"));
        cluster.expect_call("atm1 demote ends");
        expect_promotion_after(&cluster, "hold-STOP-atm1", "stop");
    });
    cluster.expect_call(&format!(
        "atm1 stop begins without the address in epoch {epoch}\n"
    ));
}

#[test]
#[ignore = "slow: make test-full"]
fn an_atm_without_a_lease_is_demoted_and_delays_no_promotion() {
    let Some(cluster) = start() else { return };
    promote_first(&cluster, "");
    for state in ["BACKUP", "FAULT"] {
        cluster.set(&format!("hold-{state}-atm1"), true);
    }
    cluster.inject(Fault::LINK_DOWN, "atm1");
    cluster.expect_call("atm1 demote begins without the address");
    cluster.expect_call("promote begins with the address");
}

/// With one check of weight 20 and one of weight 5, as in OpenShift's keepalived.conf.
#[test]
fn weights_add_up_and_a_check_that_one_host_passes_is_no_alarm() {
    let Some(cluster) = start() else { return };
    for host in ["atm2", "atm3"] {
        cluster.exec_line(host, "ip link add uplink up type veth peer name other");
        cluster.exec_line(host, "ip link set other up");
    }
    for host in ["atm1", "atm3"] {
        cluster.set(&format!("fail-{host}"), true);
    }
    let lines = format!("{CHECK} weight=20\nTrack link uplink weight=5 interval=300ms");
    apply(&cluster, "Notify SCRIPT on=fault args=fault", &lines);
    expect(&cluster, Level::Ok, ["down", "up", "down"]);
    expect_owners(&cluster, &["atm2"]);
    let refused = cluster.atmctl("atm1", &["switchover", "--to", "10.1.0.1"]);
    assert!(refused.stderr.contains("weigh more"), "{refused:?}");

    cluster.set("fail-atm2", true);
    expect(&cluster, Level::Warning, ["down"; 3]);
    cluster.exec_line("atm2", "ip link set other down");
    expect_owners(&cluster, &["atm3"]);
    assert_eq!(cluster.calls(), "");
}

#[test]
fn the_exit_status_of_a_notify_program_counts_unless_it_is_ignored() {
    let Some(cluster) = start() else { return };
    // Lines with `on=` run in order.
    let lines = "Notify /bin/false on=backup user=nobody on-fail=ignore\n\
                 Notify /bin/grep on=backup user=nobody";
    apply(&cluster, lines, "");
    let line = cluster.wait_for_check("atm1", "the warning", |_, line| {
        line.contains("/bin/grep fails")
    });
    assert!(!line.contains("/bin/false"), "{line}");
}
