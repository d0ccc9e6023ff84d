//! Every later build opens the data directories that a release has left in a crash.

use std::fs;
use std::path::Path;
use std::process::Command;

use chaos_tests::cluster::{only_lines, steady_configuration};
use chaos_tests::lab::{
    ATMD, Builder, Lab, RoutingDaemon, program, read_configuration, skipped, with_all_active,
    with_floating, with_note, with_routing,
};
use chaos_tests::nemesis::Fault;
use proto::admin::v1::{Event, GetConfigResponse};
use sha2::{Digest as _, Sha256};

use super::{missing, recordings};
use crate::common::{assert_success, ensure, host_file, require_lab, retry};
use crate::fixture::{Spec, TestCluster};

/// The files of a recording beside the data directories: the first configuration, and [`facts`].
const FILES: [&str; 2] = ["recorded.conf", "facts.txt"];

#[test]
fn a_pair_of_which_one_served_alone() {
    let text = Spec::healthy(2, 2).text;
    let text = with_floating(&text, &[[10, 1, 0, 80].into()]);
    opens("pair", &text, || Lab::builder().gateway());
}

#[test]
fn three_atms_by_tunnel() {
    let text = only_lines(&steady_configuration(3, 2).unwrap()).unwrap();
    opens("three", &text, Lab::builder);
}

#[test]
fn two_atms_and_a_witness_by_nat() {
    let text = only_lines(&steady_configuration(3, 2).unwrap()).unwrap();
    let mut config = read_configuration("generated", &text).unwrap();
    config.atm_pool.atms[2].witness = true;
    let text = conf::print(&config).replace(" tunnel", " nat source=10.1.0.99");
    opens("witness", &text, Lab::builder);
}

#[test]
fn three_atms_behind_ecmp() {
    if RoutingDaemon::Bird.require().map_err(skipped).is_ok() {
        let text = only_lines(&steady_configuration(3, 2).unwrap()).unwrap();
        let text = with_all_active(&with_routing(&text).unwrap());
        opens("ecmp", &text, || {
            Lab::builder().routed(Some(RoutingDaemon::Bird))
        });
    }
}

/// Starts a cluster from each recording of `shape`, which must then know all that it knew.
fn opens(shape: &str, text: &str, builder: fn() -> Builder) {
    require_lab!();
    let record = |archive: &Path| record(builder(), text, archive);
    for archive in recordings(&format!("{shape}.tar.gz"), record) {
        let [text, recorded] = FILES.map(|name| tar(&archive, Path::new("/"), &["-xO", name]));
        let cluster = Spec::file(text).lab(|_| builder()).daemon(None).start();
        tar(&archive, &cluster.lab().dir(), &["-x"]);
        let expect_facts = |host: &str| {
            retry("the recorded facts", || {
                let lost = missing(&recorded, &facts(&cluster, host));
                ensure(lost.is_empty(), format!("{}: {lost:#?}", archive.display()))
            });
        };
        // An ATM reads what it changed alone only if it serves alone again.
        let has = |host: &str, file| cluster.file(host, "data").join(file).exists();
        let mut hosts = cluster.lab().hosts();
        hosts.retain(|host| host.is_atm() || host.is_server());
        hosts.sort_by_key(|host| !has(host.name(), "alone"));
        for host in hosts {
            let is_alone = has(host.name(), "alone");
            let argv = [
                program(ATMD).unwrap(),
                "--config".into(),
                host.dir().join("atmd.toml"),
            ];
            host.spawn(ATMD, argv.iter().map(|it| it.to_string_lossy()), &[])
                .unwrap();
            if is_alone {
                expect_facts(&cluster.active().0);
            }
        }
        cluster.wait_until_whole();
        expect_facts(&cluster.active().0);
        // An ATM that cannot read its files would have got the same facts from the others.
        for atm in cluster.atms() {
            assert!(!has(&atm, "former"), "{}", cluster.log(&atm));
        }
        // These releases gave `fall=1` to a pool that sets a time, and a rollback keeps that.
        if shape == "three"
            && ["0.1.0", "0.2.0"]
                .iter()
                .any(|it| archive.iter().any(|at| at == *it))
        {
            let active = cluster.active().0;
            cluster.retry_atmctl(&active, &["config", "rollback"]);
            let shown: GetConfigResponse = cluster.atmctl_json(&active, &["config", "show"]);
            let config = read_configuration("shown", &shown.source).unwrap();
            assert_eq!(config.server_pools[0].fall, 1);
        }
    }
}

/// Fills a cluster with a snapshot and later entries, kills all daemons, and archives their data.
fn record(builder: Builder, text: &str, archive: &Path) {
    let cluster = Spec::file(text).lab(|_| builder).start();
    cluster.wait_until_whole();
    let (lab, (mut active, _)) = (cluster.lab(), cluster.active());
    let data = |host: &str| host_file(lab, host, "data");
    let _lines = cluster.lines(4);
    cluster.retry_atmctl(&active, &["client", "block", "192.0.2.0/24"]);
    // Large versions fill the log, and compress well.
    let padding = format!("#{}\n", "-".repeat(200)).repeat(2500);
    for number in 0.. {
        let has_snapshot = |atm: &String| data(atm).join("snapshot").exists();
        let padding = Some(&padding[..]).filter(|_| !cluster.atms().iter().all(has_snapshot));
        let text = with_note(text, "number", &number.to_string()) + padding.unwrap_or("");
        assert_success(cluster.apply(&active, &text, &[]));
        if padding.is_none() {
            break;
        }
    }
    if cluster.atms().len() == 2 {
        lab.inject(Fault::KILL, &active).unwrap();
        active = cluster.wait_for_successor(&active);
    }
    let server = &cluster.status(&active).servers[0].name;
    cluster.retry_atmctl(&active, &["server", "drain", server]);
    let facts = retry("recorded connections", || {
        let facts = facts(&cluster, &active);
        let has_connection = facts.iter().any(|it| it.starts_with("connection"));
        ensure(has_connection, format!("{facts:?}")).map(|()| facts)
    });
    let is_alone = cluster.atms().len() == 2;
    retry("the state of an ATM that is alone", || {
        ensure(
            !is_alone || data(&active).join("alone").exists(),
            String::new(),
        )
    });
    let mut arguments = vec!["-c".to_owned(), "--sparse".to_owned()];
    for host in lab.hosts().iter().filter(|it| data(it.name()).exists()) {
        let _dead_already = lab.inject(Fault::KILL, host.name());
        arguments.push(format!("{}/data", host.name()));
    }
    for (name, text) in FILES.into_iter().zip([text, &facts.join("\n")]) {
        fs::write(lab.dir().join(name), text).unwrap();
        arguments.push(name.to_owned());
    }
    tar(archive, &lab.dir(), &arguments);
}

/// Describes the replicated state in lines that a restart does not change.
fn facts(cluster: &TestCluster, host: &str) -> Vec<String> {
    let config: GetConfigResponse = cluster.atmctl_json(host, &["config", "show"]);
    let events = cluster.events(host);
    let events = events
        .lines()
        .map(|line| serde_json::from_str::<Event>(line).unwrap());
    let status = cluster.status(host);
    // ATMs of different versions compare their files by this hash.
    let canonical = conf::print(&read_configuration("shown", &config.source).unwrap());
    let mut facts = vec![format!(
        "version {} {:x}",
        config.version,
        Sha256::digest(canonical)
    )];
    let is_lasting = |kind: &str| kind.starts_with("config") || kind.contains("block");
    let events = events.filter(|it| is_lasting(&it.kind));
    facts.extend(events.map(|it| format!("event {} {} {}", it.at_unix_ms, it.kind, it.text)));
    let drained = status.servers.iter().filter(|it| it.admin_state.is_some());
    facts.extend(drained.map(|it| format!("drained {}", it.name)));
    let connections = cluster.connections(host).unwrap().into_iter();
    facts.extend(connections.map(|(client, server)| format!("connection {client} {server}")));
    facts
}

fn tar(archive: &Path, directory: &Path, arguments: &[impl AsRef<str>]) -> String {
    let mut command = Command::new("tar");
    command
        .args(["--gzip", "--no-same-owner", "--file"])
        .arg(archive);
    command
        .arg("-C")
        .arg(directory)
        .args(arguments.iter().map(AsRef::as_ref));
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}
