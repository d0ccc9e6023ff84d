//! Once a configuration file is copied to all hosts, either it takes effect or a command reports an
//! error.

use std::{fs, thread};

use chaos_tests::cluster::patient_configuration;
use chaos_tests::lab::{ATMD, Lab, program};
use chaos_tests::nemesis::Fault;

use crate::common::{assert_success, has_notice, require_lab};
use crate::fixture::{Spec, start};

const ATMS: [&str; 3] = ["atm1", "atm2", "atm3"];

/// As in acassen/keepalived#1029, where a reload succeeded and changed nothing.
#[test]
fn reloads_and_restarts_apply_a_copied_file_and_never_an_outdated_one() {
    let cluster = start!(Spec::new(3, 3).patient());
    let copy_text = |hosts: &[&str], text: &str| {
        for host in hosts {
            let directory = cluster.host(host).dir();
            // Replace the file atomically. An ATM that read a partial file would discard the edit
            // that it found at startup.
            let new = directory.join("clusterserver.new");
            fs::write(&new, text).unwrap();
            fs::rename(new, directory.join("clusterserver.conf")).unwrap();
        }
    };
    let copy = |hosts: &[&str], number| copy_text(hosts, &file(number));
    let reload = |host: &str| atmd(cluster.lab(), host, "--reload");
    let wait_for = |version, is_noted| {
        let what = format!("version {version}, notice {is_noted}");
        cluster.wait_for_status(&what, &ATMS, |status| {
            status.config_version == version && has_notice(status, "clusterserver.conf") == is_noted
        });
    };
    let restart = |host| {
        cluster.inject(Fault::RESTART, host);
        cluster.wait_until_whole();
    };

    // A restart applies an edit only once all ATMs have it.
    copy(&["atm1"], 2);
    restart("atm1");
    wait_for(1, true);
    copy(&ATMS, 2);
    wait_for(2, false);

    // Ansible reloads all hosts at the same time.
    copy(&ATMS, 3);
    thread::scope(|scope| {
        ATMS.map(|host| scope.spawn(move || reload(host).unwrap()))
            .len()
    });
    wait_for(3, false);

    // `config apply` raises no notice, and neither a restart nor a reload reapplies an outdated
    // file.
    assert_success(cluster.apply("atm1", &file(4), &[]));
    restart("atm2");
    let refusal = reload("atm2").unwrap_err();
    assert!(refusal.contains("not based on the version"), "{refusal}");
    wait_for(4, false);

    // An edit on all ATMs is applied only if it keeps the change of the applied version.
    copy(&ATMS, 5);
    wait_for(4, true);
    let refusal = reload("atm3").unwrap_err();
    assert!(refusal.contains("not based on the version"), "{refusal}");
    copy_text(&ATMS, &file(4).replace("255.255.255.0", "255.255.0.0"));
    assert!(
        reload("atm3")
            .unwrap()
            .contains("now in force as version 5")
    );
    assert!(reload("atm1").unwrap().contains("already in force"));
    reload("serv1").unwrap();

    // `config apply` knows the base of an ATM's own file too, and has the same rule.
    wait_for(5, false);
    assert_success(cluster.apply("atm1", &file(6), &[]));
    wait_for(6, false);
    let stale = file(4).replace("255.255.255.0", "255.0.0.0");
    copy_text(&["atm1"], &stale);
    let refused = cluster.apply("atm1", &stale, &[]);
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(refused.stderr.contains("`ConnectionTimeout"), "{refused:?}");
    assert_success(cluster.apply("atm1", &stale, &["--force"]));
    wait_for(7, false);

    let settings = cluster.file("atm1", "atmd.toml");
    let changed = "lock_memory = true\n".to_owned() + &fs::read_to_string(&settings).unwrap();
    fs::write(settings, changed).unwrap();
    let refusal = reload("atm1").unwrap_err();
    assert!(refusal.contains("atmd.toml has changed"), "{refusal}");
}

/// Operators rely on `atmd --check` before a restart, as in acassen/keepalived#955.
#[test]
fn check_fails_where_the_daemon_would() {
    require_lab!();
    let lab = Lab::builder().conf(file(1)).without_daemons();
    let lab = lab.start().unwrap();
    let (toml, conf) = ("atmd.toml", "clusterserver.conf");
    let notify = "Notify /nonexistent/notify\nServers\n";
    let shell = "Notify /bin/sh\nServers\n";
    for (host, name, from, to, expected) in [
        ("atm1", toml, "eth0", "ens18", "no interface named ens18"),
        ("serv1", toml, "eth0", "ens18", "no interface named ens18"),
        ("atm1", conf, "Servers\n", notify, "/nonexistent/notify"),
        ("atm1", conf, "Servers\n", shell, "will not use /bin/sh"),
        ("serv1", toml, "\"root\"", "\"rot\"", "no user rot"),
    ] {
        let path = lab.host(host).unwrap().dir().join(name);
        let text = fs::read_to_string(&path).unwrap();
        atmd(&lab, host, "--check").unwrap();
        fs::write(&path, text.replacen(from, to, 1)).unwrap();
        let refusal = atmd(&lab, host, "--check").unwrap_err();
        assert!(refusal.contains(expected), "{host} {to}: {refusal}");
        fs::write(&path, text).unwrap();
    }

    for host in ["atm1", "serv1"] {
        let path = lab.host(host).unwrap().dir().join(toml);
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, text.replacen("interface", "#", 1)).unwrap();
        let report = atmd(&lab, host, "--check").unwrap();
        assert!(report.contains("it uses eth0"), "{host}: {report}");
    }

    let listen = || std::net::TcpListener::bind("0.0.0.0:7410").unwrap();
    let _taken = lab.in_netns("atm1", listen).unwrap();
    let refusal = atmd(&lab, "atm1", "--check").unwrap_err();
    assert!(refusal.contains("cannot listen on"), "{refusal}");

    let authority = trust::Authority::create().unwrap();
    let key = lab
        .key_of(&authority, trust::Role::Server, "serv2")
        .unwrap();
    fs::rename(key, lab.host("serv1").unwrap().dir().join("cluster.key")).unwrap();
    let refusal = atmd(&lab, "serv1", "--check").unwrap_err();
    assert!(refusal.contains("belongs to another server"), "{refusal}");
}

/// Returns a configuration that differs for each `number`.
fn file(number: u32) -> String {
    let text = patient_configuration(3, 3).unwrap();
    let timeout = format!("ConnectionTimeout {number}");
    text.replace("ConnectionTimeout ", &timeout)
}

/// Runs atmd with `option`. Returns its output on success, or its error message.
fn atmd(lab: &Lab, host: &str, option: &str) -> Result<String, String> {
    let host = lab.host(host).unwrap();
    let (atmd, settings) = (program(ATMD).unwrap(), host.dir().join("atmd.toml"));
    let (atmd, settings) = (atmd.to_str().unwrap(), settings.to_str().unwrap());
    let output = host.exec([atmd, "--config", settings, option]).unwrap();
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).into_owned())
    }
}
