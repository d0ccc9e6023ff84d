//! A block lasts until the last of its bans ends, also across the restart of a lone ATM.

use std::time::Duration;

use chaos_tests::nemesis::Fault;

use crate::common::{assert_success, require_lab};
use crate::fixture::{Spec, TestCluster};

fn client(cluster: &TestCluster, atm: &str, line: &str) {
    let words = Vec::from_iter(["client"].into_iter().chain(line.split(' ')));
    assert_success(cluster.atmctl(atm, &words));
}

fn wait_for_blocks(cluster: &TestCluster, atm: &str, expected: &[&str]) {
    cluster.wait_for_status("the blocks", &[atm], |status| {
        status.blocked.iter().map(|it| &it.clients).eq(expected)
    });
}

/// <https://github.com/fail2ban/fail2ban/issues/4044>
#[test]
fn a_block_ends_with_its_last_ban() {
    require_lab!();
    let cluster = Spec::healthy(1, 1).start();
    cluster.wait_for_status("an active ATM", &["atm1"], |it| it.active.is_some());
    let until = |line: &str| {
        client(&cluster, "atm1", line);
        let blocked = cluster.status("atm1").blocked;
        blocked.first().map(|it| it.until_unix_ms)
    };
    let manual = until("block 192.0.2.0/24 --for 1h");
    let long = until("block 192.0.2.0/24 --for 2h --ban long");
    assert!(long > manual);
    assert_eq!(until("block 192.0.2.0/24 --for 1m --ban short"), long);
    assert_eq!(until("unblock 192.0.2.0/24 --ban short"), long);
    let forever = until("block 192.0.2.0/24 --for forever --ban jail@web1");
    assert_eq!(forever, Some(model::access::bans::FOREVER_MS));
    assert_eq!(
        until("block 192.0.2.0/24 --for forever --ban jail@web2"),
        forever
    );
    assert_eq!(until("unblock 192.0.2.0/24 --ban jail@web1"), forever);
    assert_eq!(until("unblock 192.0.2.0/24 --ban jail@web2"), long);
    assert_eq!(until("unblock 192.0.2.0/24 --ban long"), manual);

    // A ban inside a wider block ends without an error.
    client(&cluster, "atm1", "block 192.0.2.7 --ban inner");
    client(&cluster, "atm1", "unblock 192.0.2.7 --ban inner");
    wait_for_blocks(&cluster, "atm1", &["192.0.2.0/24"]);
    client(&cluster, "atm1", "block 192.0.2.0/24 --ban last");
    assert_eq!(until("unblock 192.0.2.0/24"), None);
}

/// Returns a command of the packaged action with its tags filled in, as fail2ban does.
fn fail2ban(action: &str, jail: &str, seconds: i32) -> String {
    const ACTION: &str = include_str!("../../../../packaging/fail2ban/atm.conf");
    let value = |key: &str| {
        let (_, rest) = ACTION.split_once(&format!("\n{key} =")).unwrap();
        let lines = rest.lines().take_while(|it| it.starts_with(' '));
        Vec::from_iter(lines.map(str::trim)).join("\n")
    };
    let tags = ["owner", "atmctl", "options"].into_iter();
    tags.fold(value(action), |text, tag| {
        text.replace(&format!("<{tag}>"), &value(tag))
    })
    .replace("<name>", jail)
    .replace("<bantime>", &seconds.to_string())
    .replace("<ip>", "192.0.2.7")
}

#[test]
fn a_jail_of_fail2ban_lifts_only_its_own_ban() {
    require_lab!();
    let cluster = Spec::healthy(1, 1).start();
    cluster.wait_for_status("an active ATM", &["atm1"], |it| it.active.is_some());
    let is_permanent = |action, jail, seconds| {
        cluster.run_script("atm1", &fail2ban(action, jail, seconds));
        let blocked = cluster.status("atm1").blocked;
        blocked
            .first()
            .map(|it| it.until_unix_ms == model::access::bans::FOREVER_MS)
    };
    assert_eq!(is_permanent("actionban", "short one", 600), Some(false));
    assert_eq!(is_permanent("actionban", "recidive", -1), Some(true));
    assert_eq!(is_permanent("actionunban", "recidive", -1), Some(false));
    assert_eq!(is_permanent("actionunban", "short one", 600), None);

    // fail2ban's unban may be lost.
    assert_eq!(is_permanent("actionban", "short one", 600), Some(false));
    let until = Duration::from_millis(cluster.status("atm1").blocked[0].until_unix_ms);
    let left = until - std::time::UNIX_EPOCH.elapsed().unwrap();
    assert!((600..=1215).contains(&left.as_secs()), "{left:?}");
}

#[test]
#[ignore = "slow: make test-full"]
fn blocks_survive_the_restart_of_a_lone_atm() {
    require_lab!();
    let cluster = Spec::healthy(2, 1).start();
    cluster.wait_until_ok("atm1");
    let (active, backup) = cluster.active_and_backup();
    client(&cluster, &active, "block 192.0.2.0/24");
    cluster.inject(Fault::KILL, &backup);
    cluster.wait_until_alone(&active);
    client(&cluster, &active, "unblock 192.0.2.0/24");
    client(&cluster, &active, "block 198.51.100.0/24");
    cluster.inject(Fault::KILL, &active);
    cluster.inject(Fault::RESTART, &active);
    let blocked = cluster.wait_until_alone(&active).blocked;
    assert_eq!(
        Vec::from_iter(blocked.iter().map(|it| &it.clients)),
        ["198.51.100.0/24"]
    );

    // The killed ATM comes back as the backup, so it has no fork to merge.
    cluster.inject(Fault::KILL, &active);
    cluster.inject(Fault::RESTART, &backup);
    cluster.wait_until_alone(&backup);
    cluster.inject(Fault::RESTART, &active);
    wait_for_blocks(&cluster, &backup, &["198.51.100.0/24"]);
}
