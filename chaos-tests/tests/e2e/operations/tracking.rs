//! Tracked checks, `Preempt` and the order of `Notify` programs, with real programs (ADR-0030).

use std::fs;
use std::path::PathBuf;
use std::thread::{self, sleep};
use std::time::Duration;

use chaos_tests::cluster::{Cluster, SETTLE_MAX, Status, eventually, wait_for_text};
use chaos_tests::lab::{ATMD, Lab, ready, write_program};
use chaos_tests::nemesis::Fault;
use proto::admin::v1::assessment::Level;

use crate::common::{ensure, exec_line, retry, wait_for_check, wait_for_status};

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

struct Rig(Cluster);

impl Rig {
    fn start() -> Option<Self> {
        if !ready() {
            return None;
        }
        let rig = Self(Cluster::start_with(Lab::builder().conf(configuration("", ""))).unwrap());
        write_program(&rig.path("script"), SCRIPT.as_bytes()).unwrap();
        Some(rig)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.lab().dir().join(name)
    }

    fn set(&self, file: &str, exists: bool) {
        match exists {
            true => fs::write(self.path(file), "").unwrap(),
            false => fs::remove_file(self.path(file)).unwrap(),
        }
    }

    fn apply(&self, before: &str, lines: &str) {
        let script = self.path("script");
        let text = configuration(before, lines).replace("SCRIPT", script.to_str().unwrap());
        retry("the new version", || {
            let applied = self.0.apply("atm1", &text, &[]).unwrap();
            ensure(applied.code == Some(0), format!("{applied:?}"))
        });
    }

    /// Waits until an ATM is active, the level is `level`, and the ATMs' first checks are in
    /// `states`.
    #[track_caller]
    fn expect(&self, level: Level, states: [&str; 3]) -> Status {
        let what = format!("{level:?} with {states:?}");
        wait_for_status(&self.0, &what, &self.0.atms(), |status| {
            let mut atms = status.atms.clone();
            atms.sort_by_key(|atm| atm.name.clone());
            let checks = atms.iter().filter_map(|atm| atm.tracked.first());
            status.active.is_some()
                && status.assessment.as_ref().unwrap().level() == level
                && checks.map(|check| check.state.as_str()).eq(states)
        })
    }

    fn holders(&self) -> Vec<String> {
        let mut hosts = self.0.atms();
        hosts.retain(|host| exec_line(&self.0, host, "ip -brief address").contains(ADDRESS));
        hosts
    }

    #[track_caller]
    fn expect_holders(&self, hosts: &[&str]) {
        let what = format!("the address on {hosts:?}");
        eventually(&what, SETTLE_MAX, || self.holders() == hosts).unwrap();
    }

    fn events(&self) -> String {
        self.0.atmctl("atm1", &["events"]).unwrap().stdout
    }

    /// Counts the switchovers. Unlike the epoch, this count ignores failovers caused by a busy
    /// machine.
    fn switchovers(&self) -> usize {
        self.events().matches("\"switchover\"").count()
    }

    fn calls(&self) -> String {
        fs::read_to_string(self.path("calls")).unwrap_or_default()
    }

    #[track_caller]
    fn expect_call(&self, text: &str) {
        wait_for_text(&self.path("calls"), text, SETTLE_MAX).unwrap();
    }

    /// Waits until atm1 is promoted and the others are demoted, then clears the recorded calls.
    fn promote_first(&self, lines: &str) {
        self.0.switchover("atm1").unwrap();
        self.apply(HOOKS, lines);
        for call in ["atm1 promote ends", "atm2 demote ends", "atm3 demote ends"] {
            self.expect_call(call);
        }
        self.set("calls", true);
    }

    /// Checks that another ATM takes over the address, but runs its promotion only after the file
    /// `hold` is removed.
    #[track_caller]
    fn expect_promotion_after(&self, hold: &str, call: &str) {
        self.expect_call(&format!("atm1 {call} begins without the address"));
        let is_moved = || matches!(&self.holders()[..], [host] if host != "atm1");
        eventually("the address on another ATM", SETTLE_MAX, is_moved).unwrap();
        sleep(Duration::from_secs(1));
        assert!(!self.calls().contains("promote"), "{}", self.calls());
        self.set(hold, false);
        self.expect_call("promote begins with the address in epoch");
        let calls = self.calls();
        let ended = calls.find(&format!("atm1 {call} ends"));
        assert!(ended.is_some() && ended < calls.find("promote"), "{calls}");
    }
}

/// With `nopreempt`, keepalived leaves the address on a host whose weighted script fails:
/// <https://github.com/acassen/keepalived/issues/2379>
#[test]
fn the_role_leaves_a_failed_check_and_stays_if_all_fail() {
    let Some(rig) = Rig::start() else { return };
    rig.apply("", CHECK);
    rig.expect(Level::Ok, ["up"; 3]);
    for host in ["atm1", "atm2"] {
        rig.set(&format!("fail-{host}"), true);
    }
    rig.expect(Level::Warning, ["down", "down", "up"]);
    rig.expect_holders(&["atm3"]);

    rig.set("fail-atm3", true);
    rig.expect(Level::Critical, ["down"; 3]);
    eventually("a holder", SETTLE_MAX, || rig.holders().len() == 1).unwrap();

    // The active ATM samples the checks, and logs a recovery only after it has logged the failure.
    let has_failure = || rig.events().contains("on 10.1.0.2 fails");
    eventually("the event of atm2's failure", SETTLE_MAX, has_failure).unwrap();
    rig.set("fail-atm2", false);
    rig.expect_holders(&["atm2"]);
    let has_events = || {
        let events = rig.events();
        events.contains("on 10.1.0.1 fails: exit status 1") && events.contains("on 10.1.0.2 passes")
    };
    eventually("the events", SETTLE_MAX, has_events).unwrap();
}

/// Reproduces the first case of <https://github.com/etcd-io/etcd/issues/15702>. Here, one possible
/// successor fails its check and must be skipped.
#[test]
#[ignore = "slow: make test-full"]
fn a_shutdown_passes_over_an_atm_whose_check_fails() {
    let Some(rig) = Rig::start() else { return };
    rig.0.switchover("atm3").unwrap();
    rig.set("fail-atm1", true);
    rig.apply("", CHECK);
    rig.expect(Level::Warning, ["down", "up", "up"]);
    rig.0.end("atm3").unwrap();
    rig.expect_holders(&["atm2"]);
    let events = rig.events();
    assert!(
        events.contains("to 10.1.0.2: its atmd is shutting down"),
        "{events}"
    );
}

#[test]
#[ignore = "slow: make test-full"]
fn a_failed_check_moves_a_preferred_address_although_no_server_answers() {
    let Some(rig) = Rig::start() else { return };
    let farm = "Services\n Service web tcp:80 connect\nEndServices\n\
                Servers\n Server gone 10.1.0.99 tunnel\nEndServers\n\
                ServerPool p\n AddServer gone web\nEndServerPool\n\
                VirtualHost 10.1.0.101 prefer=10.1.0.2\n AddServerPool p\nEndVirtualHost";
    rig.apply(farm, CHECK);
    let owner = |status: &Status| {
        let all_fail = status.atms.iter().all(|atm| !atm.fault.is_empty());
        let mut places = status.addresses.iter();
        let place = places.find(|it| it.address == "10.1.0.101" && it.moving_to.is_empty())?;
        (all_fail && !place.holder.is_empty()).then(|| place.holder.clone())
    };
    let owner_other_than = |old: &str| {
        let has_moved = |status: &Status| owner(status).is_some_and(|it| it != old);
        let status = rig.0.wait_for("an owner", &["atm1"], SETTLE_MAX, has_moved);
        owner(&status.unwrap()).unwrap()
    };
    // The ATMs notice the dead server seconds apart, so any of them may have the address by now.
    let first = owner_other_than("");
    rig.set(&first.replace("10.1.0.", "fail-atm"), true);
    owner_other_than(&first);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_new_check_moves_nothing_whether_all_pass_or_all_fail() {
    let Some(rig) = Rig::start() else { return };
    let before = rig.switchovers();
    for port in 1..=5 {
        rig.apply("", &format!("Track port tcp:{port} fall=1"));
        rig.expect(Level::Critical, ["down"; 3]);
        rig.apply("", &format!("{CHECK}\nTrack port tcp:9410"));
        rig.expect(Level::Ok, ["up"; 3]);
    }
    rig.apply("", "Track url http://127.0.0.1:9410/no-such-page");
    rig.expect(Level::Critical, ["down"; 3]);
    sleep(QUIET);
    assert_eq!(rig.switchovers(), before, "{}", rig.events());
}

#[test]
#[ignore = "slow: make test-full"]
fn a_process_counts_only_on_its_own_host_and_the_address_is_dropped_without_one() {
    let Some(rig) = Rig::start() else { return };
    let name = "a-daemon-with-a-long-name";
    std::os::unix::fs::symlink("/bin/sleep", rig.path(name)).unwrap();
    let run = |host| {
        let (host, path) = (rig.0.lab().host(host).unwrap(), rig.path(name));
        host.spawn("daemon", [path.to_str().unwrap(), "300"], &[])
            .unwrap();
    };
    rig.apply(
        HOOKS,
        &format!("Track process {name} on-fail=drop interval=200ms"),
    );
    rig.expect(Level::Critical, ["down"; 3]);
    rig.expect_holders(&[]);

    run("atm2");
    rig.expect(Level::Warning, ["down", "up", "down"]);
    rig.expect_holders(&["atm2"]);
    let refused = rig
        .0
        .atmctl("atm2", &["switchover", "--to", "10.1.0.3"])
        .unwrap();
    assert!(
        format!("{refused:?}").contains("it is not running"),
        "{refused:?}"
    );
    rig.expect_call("atm2 promote ends");

    rig.set("calls", true);
    rig.0.lab().kill("atm2", "daemon").unwrap();
    rig.expect_holders(&[]);
    rig.expect_call("atm2 demote begins without the address");
    run("atm2");
    rig.expect_call("atm2 promote begins with the address");
}

/// A rebooted keepalived ignored `preempt_delay`:
/// <https://github.com/acassen/keepalived/issues/2231>
#[test]
#[ignore = "slow: make test-full"]
fn the_first_fit_atm_preempts_after_its_delay() {
    let Some(rig) = Rig::start() else { return };
    rig.0.switchover("atm3").unwrap();
    rig.set("fail-atm1", true);
    rig.apply("", &format!("{CHECK}\nPreempt 1"));
    rig.expect_holders(&["atm2"]);
    rig.set("fail-atm1", false);
    rig.expect_holders(&["atm1"]);
    rig.expect(Level::Ok, ["up"; 3]);

    let refused = rig.0.atmctl("atm1", &["switchover"]).unwrap();
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(
        format!("{refused:?}").contains("atm disable 10.1.0.1"),
        "{refused:?}"
    );
    rig.0
        .atmctl("atm1", &["atm", "disable", "10.1.0.1"])
        .unwrap();
    rig.expect_holders(&["atm2"]);
    sleep(QUIET);
    assert_eq!(rig.holders(), ["atm2"]);
    rig.0
        .atmctl("atm1", &["atm", "enable", "10.1.0.1"])
        .unwrap();
    rig.expect_holders(&["atm1"]);

    // The `Preempt` delay does not apply to a failover. A restarted ATM preempts only after the
    // delay.
    rig.apply("", &format!("{CHECK}\nPreempt 1h"));
    rig.0.end("atm1").unwrap();
    rig.0.lab().restart("atm1", ATMD).unwrap();
    rig.expect(Level::Ok, ["up"; 3]);
    sleep(QUIET);
    assert_ne!(rig.holders(), ["atm1"]);
    rig.apply("", &format!("{CHECK}\nPreempt 1"));
    rig.expect_holders(&["atm1"]);
}

/// keepalived does not wait for its scripts: <https://github.com/acassen/keepalived/issues/996>
#[test]
#[ignore = "slow: make test-full"]
fn the_promotion_waits_for_the_demotion_after_a_failed_check() {
    let Some(rig) = Rig::start() else { return };
    rig.promote_first(CHECK);
    rig.set("hold-FAULT-atm1", true);
    rig.set("fail-atm1", true);
    rig.expect_promotion_after("hold-FAULT-atm1", "demote");
    let (host, status) = rig.0.active().unwrap();
    let epoch = status.epoch;
    rig.expect_call(&format!(
        "{host} promote begins with the address in epoch {epoch}\n"
    ));
}

#[test]
#[ignore = "slow: make test-full"]
fn the_cluster_is_not_ok_until_the_holder_is_promoted() {
    let Some(rig) = Rig::start() else { return };
    rig.promote_first("");
    rig.set("hold-BACKUP-atm1", true);
    rig.set("hold-MASTER-atm2", true);
    rig.0.switchover("atm2").unwrap();
    for (hold, why) in [
        ("hold-BACKUP-atm1", "not promoted yet: it waits for"),
        ("hold-MASTER-atm2", "not promoted yet: its Notify programs"),
    ] {
        wait_for_check(&rig.0, "atm3", why, |code, line| {
            code == 1 && line.contains(why)
        });
        rig.set(hold, false);
    }
    wait_for_check(&rig.0, "atm3", "OK", |code, _| code == 0);
}

/// keepalived exits without waiting for `notify_stop`:
/// <https://github.com/acassen/keepalived/issues/2389>
#[test]
#[ignore = "slow: make test-full"]
fn the_promotion_waits_for_the_stop_program_but_not_for_events() {
    let Some(rig) = Rig::start() else { return };
    rig.promote_first("");
    let epoch = rig.0.active().unwrap().1.epoch;
    for hold in ["STOP-atm1", "EVENT-atm1", "EVENT-atm2", "EVENT-atm3"] {
        rig.set(&format!("hold-{hold}"), true);
    }
    thread::scope(|scope| {
        scope.spawn(|| rig.0.end("atm1").unwrap());
        rig.expect_call("atm1 demote ends");
        rig.expect_promotion_after("hold-STOP-atm1", "stop");
    });
    rig.expect_call(&format!(
        "atm1 stop begins without the address in epoch {epoch}\n"
    ));
}

#[test]
#[ignore = "slow: make test-full"]
fn an_atm_without_a_lease_is_demoted_and_delays_no_promotion() {
    let Some(rig) = Rig::start() else { return };
    rig.promote_first("");
    for state in ["BACKUP", "FAULT"] {
        rig.set(&format!("hold-{state}-atm1"), true);
    }
    rig.0.lab().inject(Fault::LINK_DOWN, "atm1").unwrap();
    rig.expect_call("atm1 demote begins without the address");
    rig.expect_call("promote begins with the address");
}

/// With one check of weight 20 and one of weight 5, as in OpenShift's keepalived.conf.
#[test]
fn weights_add_up_and_a_check_that_one_host_passes_is_no_alarm() {
    let Some(rig) = Rig::start() else { return };
    for host in ["atm2", "atm3"] {
        exec_line(
            &rig.0,
            host,
            "ip link add uplink up type veth peer name other",
        );
        exec_line(&rig.0, host, "ip link set other up");
    }
    for host in ["atm1", "atm3"] {
        rig.set(&format!("fail-{host}"), true);
    }
    let lines = format!("{CHECK} weight=20\nTrack link uplink weight=5 interval=300ms");
    rig.apply("Notify SCRIPT on=fault args=fault", &lines);
    rig.expect(Level::Ok, ["down", "up", "down"]);
    rig.expect_holders(&["atm2"]);
    let refused = rig.0.atmctl("atm1", &["switchover", "--to", "10.1.0.1"]);
    let refused = refused.unwrap();
    assert!(refused.stderr.contains("weigh more"), "{refused:?}");

    rig.set("fail-atm2", true);
    rig.expect(Level::Warning, ["down"; 3]);
    exec_line(&rig.0, "atm2", "ip link set other down");
    rig.expect_holders(&["atm3"]);
    assert_eq!(rig.calls(), "");
}

#[test]
fn the_exit_status_of_a_notify_program_counts_unless_it_is_ignored() {
    let Some(rig) = Rig::start() else { return };
    // Lines with `on=` run in order.
    let lines = "Notify /bin/false on=backup user=nobody on-fail=ignore\n\
                 Notify /bin/grep on=backup user=nobody";
    rig.apply(lines, "");
    let line = wait_for_check(&rig.0, "atm1", "the warning", |_, line| {
        line.contains("/bin/grep fails")
    });
    assert!(!line.contains("/bin/false"), "{line}");
}
