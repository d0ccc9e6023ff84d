//! An address that a provider moves (docs/design/addresses.md). The provider is a file that names
//! the owner.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use chaos_tests::nemesis::Fault;

use crate::common::{require_lab, wait, wait_for_output};
use crate::fixture::{Spec, TestCluster};

const POOL: &str = "AtmPool ATMs\n AddAtm 10.1.0.1\n AddAtm 10.1.0.2\n AddAtm 10.1.0.3 witness\n\
                    EndAtmPool\nVirtualHost 10.1.0.100/24\nEndVirtualHost\n";

/// The files `down`, `refuse`, `expired-N` and `read-only-N` make calls fail. N is the ATM's
/// number. The file `slow` delays `take`.
const PROGRAM: &str = r#"#!/bin/sh
cd "$(dirname "$0")"
me=$(ip -o address | sed -n 's|.* 10.1.0.\([12]\)/.*|\1|p')
echo "$me $1" >>requests
test -e down || test -e "expired-$me" && exit 1
test "$1" = check && { test "$(cat route)" = "$me" && exit 0 || exit 7; }
test -e "read-only-$me" || rm refuse 2>/dev/null && exit 1
test -e slow && { echo $$ >pid; sleep "$(cat slow)"; }
echo "$me" >route
"#;

fn start() -> TestCluster {
    let cluster = Spec::file(POOL).start();
    let path = cluster.path("claim");
    fs::write(&path, PROGRAM).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    cluster.put_in_force(&with_claim(&cluster, ""));
    cluster
}

fn with_claim(cluster: &TestCluster, options: &str) -> String {
    let path = cluster.path("claim");
    let line = format!(
        " verify=none{options}\n Claim {}\nEndVirtualHost",
        path.display()
    );
    POOL.replace("\nEndVirtualHost", &line)
}

fn read(cluster: &TestCluster, name: &str) -> String {
    fs::read_to_string(cluster.path(name)).unwrap_or_default()
}

#[track_caller]
fn wait_for_route(cluster: &TestCluster, to: &str) {
    wait("the route", || read(cluster, "route").trim() == &to[3..]);
}

#[test]
fn the_route_follows_the_owner_despite_refused_and_late_calls() {
    require_lab!();
    let cluster = start();
    let (first, _) = cluster.active();
    wait_for_route(&cluster, &first);
    cluster.set("refuse", true);
    let pause = cluster.begin(Fault::STOP, &first);
    let second = cluster.wait_for_successor(&first);
    wait_for_route(&cluster, &second);
    assert!(!cluster.path("refuse").exists());
    pause.end();
    cluster.wait_until_ok(&second);

    fs::write(cluster.path("route"), &first[3..]).unwrap();
    wait_for_route(&cluster, &second);
    let takes = read(&cluster, "requests");
    assert_eq!(
        takes.matches(&format!("{} take", &first[3..])).count(),
        1,
        "{takes}"
    );
}

#[test]
fn a_switchover_to_an_atm_whose_program_fails_is_refused() {
    require_lab!();
    let cluster = start();
    let (first, _) = cluster.active();
    wait_for_route(&cluster, &first);
    cluster.wait_until_ok(&first);
    // The former owner checks its program at once, and a backup only after minutes.
    cluster.set(&format!("expired-{}", &first[3..]), true);
    let second = if first == "atm1" { "atm2" } else { "atm1" };
    cluster.switchover(second);
    cluster.wait_for_verdict(second, 1, "the Claim program for 10.1.0.100 fails");
    let refused = cluster.atmctl(second, &["switchover", "--to", &cluster.name_of(&first)]);
    assert!(refused.stderr.contains("the Claim program"), "{refused:?}");
    assert_eq!(cluster.active().0, second);
}

#[test]
fn an_outage_of_the_api_moves_nothing_and_a_bad_token_does() {
    require_lab!();
    let cluster = start();
    let (owner, status) = cluster.active();
    let other = if owner == "atm1" { "atm2" } else { "atm1" };
    wait_for_route(&cluster, &owner);
    cluster.wait_until_ok(&owner);
    cluster.set("down", true);
    cluster.wait_for_verdict(&owner, 1, "cannot tell whether the provider");
    cluster.set("down", false);
    cluster.wait_until_ok(&owner);
    assert_eq!(cluster.active().1.epoch, status.epoch);

    cluster.set(&format!("read-only-{}", &owner[3..]), true);
    fs::write(cluster.path("route"), "nobody").unwrap();
    wait_for_route(&cluster, other);
}

#[test]
fn a_switchover_and_its_outage_last_until_the_provider_has_moved_the_address() {
    require_lab!();
    let cluster = start();
    let (first, _) = cluster.active();
    let second = if first == "atm1" { "atm2" } else { "atm1" };
    wait_for_route(&cluster, &first);
    cluster.wait_until_ok(&first);
    // This is longer than one call of the API waits.
    fs::write(cluster.path("slow"), "7").unwrap();
    cluster.switchover(second);
    assert_eq!(read(&cluster, "route").trim(), &second[3..]);
    wait_for_output("because the provider", || cluster.events(second));
}

#[test]
fn the_wait_for_the_provider_is_an_outage_also_if_a_backup_owns_the_address() {
    require_lab!();
    let cluster = start();
    let (active, _) = cluster.active();
    let backup = if active == "atm1" { "atm2" } else { "atm1" };
    wait_for_route(&cluster, &active);
    cluster.wait_until_ok(&active);
    fs::write(cluster.path("slow"), "4").unwrap();
    let prefer = format!(" prefer=10.1.0.{}", &backup[3..]);
    cluster.put_in_force(&with_claim(&cluster, &prefer));
    wait_for_route(&cluster, backup);
    wait_for_output("because the provider", || cluster.events(&active));
}

#[test]
fn a_switchover_that_a_failing_take_undoes_is_an_error_and_an_outage() {
    require_lab!();
    let cluster = start();
    let (first, _) = cluster.active();
    wait_for_route(&cluster, &first);
    cluster.wait_until_ok(&first);
    let second = if first == "atm1" { "atm2" } else { "atm1" };
    cluster.set(&format!("read-only-{}", &second[3..]), true);
    let undone = cluster.atmctl(&first, &["switchover"]);
    wait_for_output("because the provider", || cluster.events(&first));
    assert_eq!(undone.code, Some(1), "{undone:?}");
    assert!(undone.stderr.contains("lost that role"), "{undone:?}");
}

#[test]
fn the_timeout_of_a_switchover_covers_the_wait_for_the_provider() {
    require_lab!();
    let cluster = start();
    let (first, _) = cluster.active();
    wait_for_route(&cluster, &first);
    cluster.wait_until_ok(&first);
    fs::write(cluster.path("slow"), "20").unwrap();
    // This is shorter than one call of the API waits.
    let late = cluster.atmctl(&first, &["switchover", "--timeout", "4"]);
    assert_eq!(late.code, Some(1), "{late:?}");
    assert!(late.stderr.contains("timed out after 4s"), "{late:?}");
}

#[test]
fn a_changed_claim_line_is_no_outage() {
    require_lab!();
    let cluster = start();
    let (active, _) = cluster.active();
    let backup = if active == "atm1" { "atm2" } else { "atm1" };
    let text = with_claim(&cluster, &format!(" prefer=10.1.0.{}", &backup[3..]));
    cluster.put_in_force(&text);
    wait_for_route(&cluster, backup);
    cluster.wait_until_ok(&active);
    let outages = || cluster.events(&active).matches("not served").count();
    let before = outages();

    fs::write(cluster.path("slow"), "4").unwrap();
    fs::copy(cluster.path("claim"), cluster.path("claim2")).unwrap();
    cluster.put_in_force(&text.replace("claim\n", "claim2\n"));
    wait("the take", || cluster.path("pid").exists());
    // The next check follows the take at once, and the one after it only after a pause.
    let checks = || {
        let request = format!("{} check", &backup[3..]);
        read(&cluster, "requests").matches(&request).count()
    };
    let checked = checks();
    wait("two more checks", || checks() >= checked + 2);
    assert_eq!(outages(), before, "{}", cluster.events(&active));
}

#[test]
fn a_take_does_not_outlive_a_killed_daemon() {
    require_lab!();
    let cluster = start();
    let (owner, _) = cluster.active();
    wait_for_route(&cluster, &owner);
    fs::write(cluster.path("slow"), "600").unwrap();
    fs::write(cluster.path("route"), "nobody").unwrap();
    wait("the take", || read(&cluster, "pid").ends_with('\n'));
    let command = format!("/proc/{}/cmdline", read(&cluster, "pid").trim());
    let runs = || fs::read(&command).is_ok_and(|it| !it.is_empty());
    assert!(runs());
    cluster.inject(Fault::KILL, &owner);
    wait("the end of the take", || !runs());
}
