//! A change does what its author saw: it undoes no later one, and its effects can be listed.

use std::fs;

use chaos_tests::cluster::patient_configuration;
use chaos_tests::lab::{ATMD, program};

use crate::common::assert_success;
use crate::fixture::{Spec, start};

#[test]
fn only_force_lets_a_file_or_a_rollback_undo_an_edit() {
    let cluster = start!(Spec::new(1, 3).patient());
    let run = |script: &str| cluster.run_script("atm1", &format!("{script} 2>&1; echo rc=$?"));
    let first = patient_configuration(1, 3).unwrap();
    let second = first.replace("ConnectionTimeout ", "ConnectionTimeout 1");
    // A pipeline may repeat its file, and revert its own changes.
    for text in [&second, &second, &first, &second] {
        assert_success(cluster.apply("atm1", text, &[]));
    }
    let version = cluster.active().1.config_version;
    for n in [1, 2] {
        let added = run(&format!(
            "atmctl server add new{n} 10.1.0.20{n} --like serv1"
        ));
        assert!(added.ends_with("rc=0\n"), "{added}");
    }
    for options in [&[][..], &["--dry-run"]] {
        let refused = cluster.apply("atm1", &second, options);
        assert_eq!(refused.code, Some(1), "{refused:?}");
        assert!(refused.stderr.contains("`Server new1`"), "{refused:?}");
    }
    let refused = run(&format!("atmctl config rollback {version}"));
    assert!(refused.contains("`Server new2`"), "{refused}");
    assert!(!refused.contains("`Server new1`"), "{refused}");
    assert_eq!(cluster.active().1.config_version, version + 2);
    assert_success(cluster.apply("atm1", &second, &["--force"]));
    assert_success(cluster.apply("atm1", &first, &[]));
}

#[test]
fn a_file_that_has_caught_up_is_the_base_and_a_text_that_names_a_version_is_not() {
    let cluster = start!(Spec::new(1, 3).patient());
    let expect = |script: &str, text: &str| {
        let output = cluster.run_script("atm1", &format!("{script} 2>&1"));
        assert!(output.contains(text), "{script}: {output}");
    };
    let (apply, refused) = ("atmctl config apply git.conf", "would undo later changes");
    let add = "atmctl server add new 10.1.0.201 --like serv1";
    expect(
        &format!("atmctl config show > old.conf; {add}"),
        "version 2",
    );
    expect("atmctl config apply old.conf", refused);
    let catch_up = format!("atmctl config show > git.conf; {apply}");
    expect(&format!("{catch_up} --dry-run"), "unchanged: version 2");
    expect(&catch_up, "unchanged: version 3");
    expect(apply, "unchanged: version 3");
    expect("atmctl config rollback --dry-run", "server new (10.1.0.201");
    expect("atmctl config apply old.conf", "version 4 committed");

    expect(
        &format!("{apply} --expect-version 4"),
        "version 5 committed",
    );
    expect("atmctl config apply old.conf", refused);
    expect("atmctl server remove serv3", "version 6 committed");
    expect(&catch_up, "unchanged: version 7");
    expect("atmctl config rollback 4", refused);
}

#[test]
fn a_rename_ends_a_drain_only_by_force() {
    let cluster = start!(Spec::new(1, 3).patient());
    cluster.admin("server drain serv1 --service lines --force");
    let text = patient_configuration(1, 3).unwrap();
    let renamed = text.replace(" lines", " talk");
    let refused = cluster.apply("atm1", &renamed, &[]);
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(refused.stderr.contains("serv1 is drained"), "{refused:?}");
    let forced = cluster.apply("atm1", &renamed, &["--force"]);
    assert!(forced.stderr.contains("serv1 is drained"), "{forced:?}");
    assert_success(forced);
}

#[test]
fn a_dry_run_and_a_diff_count_the_connections_of_what_goes() {
    let cluster = start!(Spec::new(1, 3).patient());
    let run = |script: &str| cluster.run_script("atm1", &format!("{script} 2>&1"));
    let lines = cluster.flowing_lines(6);
    let diff = run("atmctl config show | sed 's/tcp:7000/tcp:7001/' | atmctl config diff -");
    let mut gone = diff.lines().filter(|it| it.contains("lines (tcp:7000)"));
    let expected = "is removed (open connections: 6)";
    assert!(gone.any(|it| it.ends_with(expected)), "{diff}");
    let plan = run("atmctl server add new 10.1.0.201 --like serv1 --dry-run");
    assert!(plan.contains("effect: server new (10.1.0.201 "), "{plan}");
    assert_eq!(cluster.active().1.config_version, 1);
    drop(lines);
}

/// As in opnsense/plugins#1787, where one name without an address stopped everything.
#[test]
fn only_a_file_follows_dns_and_a_retired_name_keeps_its_address() {
    let cluster = start!(Spec::new(1, 3).patient());
    let run = |script: &str| cluster.run_script("atm1", &format!("{script} 2>&1"));
    let expect = |script: &str, text: &str| {
        let output = run(script);
        assert!(output.contains(text), "{script}: {output}");
    };
    let hosts = cluster.lab().dir().join("hosts");
    let others = fs::read_to_string(&hosts).unwrap();
    let publish = |line: &str| fs::write(&hosts, format!("{others}{line}\n")).unwrap();
    let resolved = "atmctl config show --resolved";
    publish("10.1.0.12 app.invalid");
    run("atmctl config show | sed 's/ 10.1.0.12 / app.invalid /' > named.conf");
    expect("atmctl config apply named.conf", "version 2 committed");

    publish("10.1.0.77 app.invalid");
    let moves = "app.invalid changes from 10.1.0.12 to 10.1.0.77";
    expect("atmctl config diff named.conf", moves);
    expect("atmctl config apply named.conf", moves);
    expect("atmctl config diff", moves);
    expect("atmctl config rollback", "now resolves to 10.1.0.77");
    expect(
        "atmctl config apply named.conf",
        "the address of app.invalid",
    );
    expect(resolved, "app.invalid 10.1.0.12");

    publish("");
    let kept = "app.invalid no longer resolves, and keeps 10.1.0.12";
    expect("atmctl server add new 10.1.0.201 --like serv1", kept);
    expect("atmctl config apply named.conf --force", kept);
    expect(resolved, "app.invalid 10.1.0.12");
    let unknown = "sed s/app.invalid/new.invalid/ named.conf | atmctl config apply -";
    expect(unknown, "have no address: new.invalid");
}

#[test]
fn a_service_that_cannot_work_founds_no_cluster() {
    let broken = "Service broken udp:99 http\nEndServices";
    let text = patient_configuration(1, 1).unwrap();
    let cluster = start!(Spec::file(text.replace("EndServices", broken)).daemon(None));
    let checked = cluster.run_script("atm1", "atmctl config check clusterserver.conf 2>&1");
    assert!(checked.contains("error[tcp-only-agent]"), "{checked}");
    let settings = cluster.file("atm1", "atmd.toml");
    let argv = [program(ATMD).unwrap(), "--config".into(), settings];
    let argv = argv.iter().map(|it| it.to_string_lossy());
    cluster.host("atm1").spawn(ATMD, argv, &[]).unwrap();
    cluster.wait_for_log("atm1", "has a service that cannot work");
}
