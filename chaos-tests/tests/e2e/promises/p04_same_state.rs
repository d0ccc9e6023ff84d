//! P4: ATMs at the same log index have the same state, also during a rolling upgrade.

use std::fs;

use chaos_tests::cluster::steady_configuration;
use chaos_tests::lab::{ATMD, Signal, program};
use chaos_tests::nemesis::Fault;
use serde_json::Value;

use crate::common::{assert_unbroken, require_lab, retry};
use crate::fixture::{Spec, TestCluster, start};
use crate::planted;

/// Starts `daemon` on `host` as soon as the previous daemon has exited.
fn start(cluster: &TestCluster, host: &str, daemon: &str, env: &[(String, String)]) {
    let host = cluster.host(host);
    let config = host.dir().join("atmd.toml");
    let argv = [daemon, "--config", config.to_str().unwrap()];
    retry("the daemon before has ended", || {
        host.spawn("atmd", argv, env)
            .map_err(|error| error.to_string())
    });
}

/// Stops the running daemon on `host` and starts `daemon` in its place.
fn replace(cluster: &TestCluster, host: &str, daemon: &str, env: &[(String, String)]) {
    cluster.lab().signal(host, ATMD, Signal::TERM).unwrap();
    start(cluster, host, daemon, env);
}

/// Waits until the JSON output of `atmctl` on `host` satisfies `holds`.
fn wait_for_json(
    cluster: &TestCluster,
    host: &str,
    args: &[&str],
    holds: impl Fn(&Value) -> bool,
) -> Value {
    retry(&format!("{args:?} on {host}"), || {
        let response = cluster
            .fallible()
            .atmctl(host, args)
            .map_err(|error| error.to_string())?;
        match response.json::<Value>() {
            Ok(value) if holds(&value) => Ok(value),
            Ok(value) => Err(value.to_string()),
            Err(error) => Err(error.to_string()),
        }
    })
}

/// Checks that all ATMs have the same state digest at the same index (P4).
fn digests_agree(cluster: &TestCluster) {
    retry("one digest", || {
        let digest = |host: &String| {
            let response = cluster
                .fallible()
                .atmctl(host, &["digest"])
                .map_err(|error| error.to_string())?;
            let value: Value = response.json().map_err(|error| error.to_string())?;
            Ok::<_, String>((value["applied_index"].clone(), value["sha256"].clone()))
        };
        let all = cluster
            .atms()
            .iter()
            .map(digest)
            .collect::<Result<Vec<_>, _>>()?;
        let same_index = all.iter().all(|one| one.0 == all[0].0);
        if same_index {
            assert!(all.iter().all(|one| one.1 == all[0].1), "{all:?}");
            return Ok(());
        }
        Err(format!("{all:?}"))
    });
}

#[test]
fn all_atms_have_the_same_state_after_traffic_a_failover_and_a_new_version() {
    let cluster = start!(Spec::new(3, 3));
    let lines = cluster.lines(20);
    let churn = cluster.churn(50, 2);
    let injected = cluster.fail_over(Fault::KILL);
    let second = format!("# second\n{}", steady_configuration(3, 3).unwrap());
    assert_eq!(cluster.put_in_force(&second), 2);
    cluster.heal(&injected);
    drop(churn);
    cluster.wait_for_flow(&lines);
    digests_agree(&cluster);
}

/// The newer of the two atmd versions supports one additional format level.
#[test]
#[ignore = "slow: make test-full"]
fn the_group_writes_a_new_format_once_its_last_atm_reads_it() {
    require_lab!();
    let next = planted::daemon();
    let next = next.to_str().unwrap();
    let env = [("ATM_PLANTED".to_owned(), "next-version".to_owned())];
    let cluster = Spec::new(3, 3).start();
    let (active, _) = cluster.active();
    let lines = cluster.flowing_lines(20);

    let backups = cluster.others(&active);
    for backup in &backups {
        replace(&cluster, backup, next, &env);
        wait_for_json(&cluster, backup, &["status"], |status| {
            let upgraded = status["atms"].as_array().unwrap().iter();
            let upgraded = upgraded.filter(|atm| atm["format_level"] == 4).count();
            upgraded == backups.iter().position(|host| host == backup).unwrap() + 1
        });
    }
    let held_back = cluster.name_of(&active);
    wait_for_json(&cluster, &backups[0], &["status"], |status| {
        let notices = status["notices"].to_string();
        status["format_level"] == 3 && notices.contains(&format!("{held_back} (atmd "))
    });
    digests_agree(&cluster);

    replace(&cluster, &active, next, &env);
    for host in cluster.atms() {
        wait_for_json(&cluster, &host, &["status"], |status| {
            status["format_level"] == 4 && !status["notices"].to_string().contains("format level")
        });
    }
    // Commit an entry at the new format level, which every ATM must read.
    let file = cluster.lab().dir().join("second.conf");
    let second = format!("# second\n{}", steady_configuration(3, 3).unwrap());
    fs::write(&file, second).unwrap();
    let args = ["config", "apply", file.to_str().unwrap()];
    wait_for_json(&cluster, &backups[0], &args, |applied| {
        applied["version"] == 2
    });
    digests_agree(&cluster);
    assert_unbroken(lines);

    // The old version refuses a data directory that it cannot read.
    let sound = program("atmd").unwrap();
    replace(&cluster, &backups[0], sound.to_str().unwrap(), &[]);
    let refusal = "it has format level 4, and this version of atmd reads up to level 3";
    cluster.wait_for_log(&backups[0], refusal);
    start(&cluster, &backups[0], next, &env);
    wait_for_json(&cluster, &backups[0], &["status"], |status| {
        status["config_version"] == 2
    });
    digests_agree(&cluster);
}
