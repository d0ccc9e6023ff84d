//! `atmctl drill` on real clusters.

use chaos_tests::cluster::{Cluster, only_lines, pair_configuration, steady_configuration};
use chaos_tests::lab::{LINES_PORT, Lab, ready};
use chaos_tests::nemesis::Fault;
use chaos_tests::observer::Observer;
use serde_json::{Value, json};
use trust::{Authority, Role};

use crate::common::{
    assert_survived, exec, flowing_lines, host_file, issue_key, run_script, wait_for_check,
    wait_for_output, wait_for_successor,
};

/// Starts a cluster whose atm1 is active, and has the keys `admin.key` and `operator.key`.
fn start(atms: usize, more: &str) -> Option<Cluster> {
    let authority = ready().then(Authority::create)?.unwrap();
    let (text, lab) = match atms {
        2 => (pair_configuration(2).unwrap(), Lab::builder().gateway()),
        _ => (steady_configuration(atms, 2).unwrap(), Lab::builder()),
    };
    let lab = lab.conf(only_lines(&text).unwrap() + more);
    let cluster = Cluster::start_prepared(lab, |lab| lab.give_keys(&authority)).unwrap();
    issue_key(&cluster, &authority, Role::Admin, "admin");
    issue_key(&cluster, &authority, Role::Operator, "operator");
    cluster.switchover("atm1").unwrap();
    wait_until_ok(&cluster);
    Some(cluster)
}

fn wait_until_ok(cluster: &Cluster) {
    wait_for_check(cluster, "atm1", "OK", |code, _| code == 0);
}

/// Returns the command line of a drill with the key `NAME.key`.
fn command(cluster: &Cluster, key: &str) -> String {
    let key = host_file(cluster.lab(), "atm1", &format!("{key}.key"));
    format!(
        "atmctl --endpoint 10.1.0.1 --key {} drill --silence 6s",
        key.display()
    )
}

/// Runs a drill on `host`, and returns its JSON.
fn drill(cluster: &Cluster, host: &str) -> Value {
    let script = format!(
        "{} --yes --output json 2>drill.log",
        command(cluster, "admin")
    );
    let output = run_script(cluster, host, &script);
    let log = std::fs::read_to_string(host_file(cluster.lab(), host, "drill.log")).unwrap();
    println!("{log}{output}");
    serde_json::from_str(&output).unwrap()
}

#[test]
#[ignore = "slow: make test-full"]
fn a_drill_takes_each_atm_out_and_breaks_no_connection() {
    let Some(cluster) = start(3, "") else { return };
    let (lines, observer) = (
        flowing_lines(&cluster, 6),
        Observer::start(cluster.lab()).unwrap(),
    );
    let report = drill(&cluster, "client");
    assert_eq!(report["passed"], true);
    assert_eq!(report["untested"], json!([]));
    for round in 0..3 {
        assert_eq!(report["rounds"][round]["targets"][0]["connections_kept"], 4);
    }
    let events = cluster.atmctl("atm1", &["events"]).unwrap().stdout;
    assert_eq!(events.matches("falls silent for 6s, by admin").count(), 3);
    assert_eq!(cluster.active().unwrap().0, "atm1");
    assert_survived(&cluster, lines);
    observer.stop().assert_single_owner();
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
    assert_eq!(report["rounds"][1]["targets"][1]["connections_kept"], 4);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_drill_skips_an_atm_that_preempt_keeps_from_being_active() {
    let Some(cluster) = start(2, "") else { return };
    let text = only_lines(&pair_configuration(2).unwrap()).unwrap();
    cluster
        .put_in_force(&text.replace("EndAtmPool", "Preempt 3\nEndAtmPool"))
        .unwrap();
    wait_until_ok(&cluster);
    let report = drill(&cluster, "client");
    assert_eq!(report["passed"], true);
    assert!(report["rounds"][1]["skipped"].is_string());
}

/// The cluster cannot see this fault, and its status stays OK.
#[test]
#[ignore = "slow: make test-full"]
fn a_drill_finds_a_client_that_ignores_gratuitous_arp() {
    let Some(cluster) = start(2, "") else { return };
    let mac = exec(&cluster, "atm1", &["ip", "-brief", "link", "show", "eth0"]);
    let mac = mac.split_whitespace().nth(2).unwrap();
    let pin = format!(
        "ip neighbour replace {} lladdr {mac} dev eth0",
        cluster.vip()
    );
    let script = format!(
        "{pin}; {} --yes 2>&1; echo exit $?",
        command(&cluster, "admin")
    );
    let output = run_script(&cluster, "client", &script);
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
    let filter =
        "table ip fw { chain c { type filter hook input priority 0; ip daddr 10.1.0.80 drop; }; }";
    exec(&cluster, "atm2", &["nft", filter]);
    let report = drill(&cluster, "client");
    assert_eq!(report["rounds"][0]["targets"][0]["served"], false);
    assert_eq!(cluster.active().unwrap().0, "atm1");
    wait_until_ok(&cluster);
}

#[test]
fn a_drill_needs_consent_and_an_admin_and_ends_by_itself() {
    let Some(cluster) = start(2, "") else { return };
    let (admin, operator) = (command(&cluster, "admin"), command(&cluster, "operator"));
    let expect = |script: String, text: &str| {
        let output = run_script(&cluster, "client", &format!("{script} 2>&1 </dev/null"));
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
    wait_for_output("\"drill\"", || {
        cluster.atmctl("atm2", &["events"]).unwrap().stdout
    });
    cluster
        .wait_for_log("atm1", "drill: this ATM is back")
        .unwrap();
    wait_for_successor(&cluster, "atm1");

    cluster.lab().inject(Fault::KILL, "atm2").unwrap();
    expect(
        format!("{admin} --yes"),
        "a drill needs a cluster that is OK",
    );
}
