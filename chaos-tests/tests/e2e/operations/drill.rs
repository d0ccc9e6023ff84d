//! `atmctl drill` on real clusters.

use chaos_tests::lab::LINES_PORT;
use chaos_tests::nemesis::Fault;
use serde_json::{Value, json};
use trust::Role;

use crate::common::wait_for_output;
use crate::fixture::{Spec, TestCluster};

/// Starts a cluster whose atm1 is active, and has the key files `admin.key` and `operator.key`.
fn start(atms: usize, more: &str) -> Option<TestCluster> {
    let spec = Spec::healthy(atms, 2).map(|text| format!("{text}{more}"));
    let users = &[(Role::Admin, "admin"), (Role::Operator, "operator")];
    let cluster = spec.keys(users).try_start()?;
    cluster.switchover("atm1");
    cluster.wait_until_ok("atm1");
    Some(cluster)
}

/// Returns the command line of a drill with the key file `NAME.key`.
fn command(cluster: &TestCluster, key: &str) -> String {
    let key = cluster.file("atm1", &format!("{key}.key"));
    format!(
        "atmctl --endpoint 10.1.0.1 --key {} drill --silence 6s",
        key.display()
    )
}

/// Runs a drill on `host`, and returns its JSON.
fn drill(cluster: &TestCluster, host: &str) -> Value {
    let script = format!(
        "{} --yes --output json 2>drill.log",
        command(cluster, "admin")
    );
    let output = cluster.run_script(host, &script);
    let log = std::fs::read_to_string(cluster.file(host, "drill.log")).unwrap();
    println!("{log}{output}");
    serde_json::from_str(&output).unwrap()
}

#[test]
#[ignore = "slow: make test-full"]
fn a_drill_takes_each_atm_out_and_breaks_no_connection() {
    let Some(cluster) = start(3, "") else { return };
    let lines = cluster.flowing_lines(6);
    cluster.watch();
    let report = drill(&cluster, "client");
    assert_eq!(report["passed"], true);
    assert_eq!(report["untested"], json!([]));
    for round in 0..3 {
        assert_eq!(report["rounds"][round]["targets"][0]["connections_kept"], 4);
    }
    let events = cluster.events("atm1");
    assert_eq!(events.matches("falls silent for 6s, by admin").count(), 3);
    assert_eq!(cluster.active().0, "atm1");
    cluster.assert_survived(lines);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_drill_on_an_atm_of_a_pair_tests_the_other_one() {
    let floating = "VirtualHost 10.1.0.80/24\nEndVirtualHost\n";
    let Some(cluster) = start(2, floating) else {
        return;
    };
    let report = drill(&cluster, "atm1");
    assert_eq!(report["passed"], true);
    assert!(report["rounds"][0]["skipped"].is_string());
    assert_eq!(report["rounds"][1]["targets"][0]["address"], "10.1.0.80:9");
    // No backup can take over sooner, because it suspects the active ATM only after a second.
    let outage = report["rounds"][1]["targets"][0]["outages_ms"][0].as_u64();
    assert!(outage >= Some(600), "{outage:?}");
    assert_eq!(report["rounds"][1]["targets"][1]["connections_kept"], 4);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_drill_skips_an_atm_that_preempt_keeps_from_being_active() {
    let Some(cluster) = start(2, "") else { return };
    let text = Spec::healthy(2, 2).text;
    cluster.put_in_force(&text.replace("EndAtmPool", "Preempt 3\nEndAtmPool"));
    cluster.wait_until_ok("atm1");
    let report = drill(&cluster, "client");
    assert_eq!(report["passed"], true);
    assert!(report["rounds"][1]["skipped"].is_string());
}

/// The cluster cannot see this fault, and its status stays OK.
#[test]
#[ignore = "slow: make test-full"]
fn a_drill_finds_a_client_that_ignores_gratuitous_arp() {
    let Some(cluster) = start(2, "") else { return };
    let mac = cluster.exec("atm1", &["ip", "-brief", "link", "show", "eth0"]);
    let mac = mac.split_whitespace().nth(2).unwrap();
    let pin = format!(
        "ip neighbour replace {} lladdr {mac} dev eth0",
        cluster.vip()
    );
    let script = format!(
        "{pin}; {} --yes 2>&1; echo exit $?",
        command(&cluster, "admin")
    );
    let output = cluster.run_script("client", &script);
    let address = format!("{}:{LINES_PORT}", cluster.vip());
    assert!(
        output.contains(&format!("{address} was not served while")),
        "{output}"
    );
    assert_eq!(output.matches("lost with").count(), 4, "{output}");
    assert_eq!(output.matches("falls silent").count(), 1, "{output}");
    assert!(output.contains("exit 1"), "{output}");
}

/// The cluster cannot see this fault before the backup has the address.
#[test]
#[ignore = "slow: make test-full"]
fn a_drill_finds_a_backup_that_filters_the_address_and_switches_back() {
    let floating = "VirtualHost 10.1.0.80/24\nEndVirtualHost\n";
    let Some(cluster) = start(2, floating) else {
        return;
    };
    cluster.filter(&["atm2"], "input", "ip daddr 10.1.0.80 drop");
    let report = drill(&cluster, "client");
    assert_eq!(report["rounds"][0]["targets"][0]["served"], false);
    assert_eq!(cluster.active().0, "atm1");
    cluster.wait_until_ok("atm1");
}

#[test]
fn a_drill_needs_consent_and_an_admin_and_ends_by_itself() {
    let Some(cluster) = start(2, "") else { return };
    let (admin, operator) = (command(&cluster, "admin"), command(&cluster, "operator"));
    let expect = |script: String, text: &str| {
        let output = cluster.run_script("client", &format!("{script} 2>&1 </dev/null"));
        assert!(output.contains(text), "{output}");
    };
    expect(admin.clone(), "add --yes");
    expect(format!("{operator} --yes"), "may not do that");
    expect(
        format!("{admin} --yes --connect 10.1.0.100:1"),
        "cannot connect",
    );

    let interrupted = format!(
        "{admin} --yes 2>log >/dev/null & until grep -qs 'falls silent\\|error' log; \
         do sleep 0.1; done; kill -9 $!; cat log"
    );
    expect(interrupted, "falls silent");
    wait_for_output("\"drill\"", || cluster.events("atm2"));
    cluster.wait_for_log("atm1", "drill: this ATM is back");
    cluster.wait_for_successor("atm1");

    cluster.inject(Fault::KILL, "atm2");
    expect(
        format!("{admin} --yes"),
        "a drill needs a cluster that is OK",
    );
}
