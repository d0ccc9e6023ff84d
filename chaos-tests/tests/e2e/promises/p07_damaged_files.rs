//! An ATM with a damaged data directory does not vote, and rejoins by itself. No acknowledged
//! version is lost.

use chaos_tests::cluster::{Applied, steady_configuration};
use chaos_tests::nemesis::{Damage, DataFile, DiskFault, Fault, Harm, Target};

use crate::common::{assert_unbroken, has_notice, retry};
use crate::fixture::{Spec, start};

#[test]
fn a_hole_in_the_journal_does_not_lose_an_acknowledged_version() {
    let cluster = start!(Spec::new(3, 3));
    let lab = cluster.lab();
    cluster.wait_until_whole();
    let (active, _) = cluster.active();
    let [damaged, behind] = <[String; 2]>::try_from(cluster.others(&active)).unwrap();
    lab.inject(Fault::KILL, &behind).unwrap();
    let text = format!("# new\n{}", steady_configuration(3, 3).unwrap());
    let applied = retry("a new version", || {
        let response = cluster.apply(&active, &text, &[]);
        let applied = response.json::<Applied>();
        applied.map_err(|error| error.to_string())
    });
    let version = applied.version.unwrap();
    lab.inject(Fault::KILL, &damaged).unwrap();
    lab.inject(Fault::KILL, &active).unwrap();
    let data = lab.host(&damaged).unwrap().dir().join("data");
    let hole = Damage {
        file: DataFile::Journal,
        harm: Harm::ZeroedSector,
        at: 700,
    };
    hole.apply(&data).unwrap();

    // These two ATMs would form a majority that lacks the new version.
    lab.inject(Fault::RESTART, &damaged).unwrap();
    lab.inject(Fault::RESTART, &behind).unwrap();
    let waiting = cluster.wait_for_notice(&[&behind], "was damaged (log: 0.jnl");
    assert_eq!(waiting.active, None);
    assert!(data.join("former/log/0.jnl").exists());

    lab.inject(Fault::RESTART, &active).unwrap();
    let whole = cluster.wait_for_status("three voters", &[&damaged], |status| {
        let is_over = !has_notice(status, "damaged");
        is_over && status.active.is_some() && status.membership_change.is_empty()
    });
    assert_eq!(whole.config_version, version);
}

#[test]
fn damaged_atms_rejoin_in_turn_and_connections_survive() {
    let cluster = start!(Spec::new(3, 3));
    let lines = cluster.lines(10);
    for (target, file, harm) in [
        (Target::Backup(1), DataFile::Identity, Harm::FlippedBit),
        (Target::Active, DataFile::Journal, Harm::Deleted),
    ] {
        let damage = Damage {
            file,
            harm,
            at: 500,
        };
        let ongoing = cluster.begin(Fault::Disk(DiskFault::DamagedFile { damage }), target);
        let hosts = ongoing.hosts.clone();
        ongoing.end();
        let log = cluster.wait_for_log(&hosts[0], "was damaged");
        assert!(!log.contains("is not an ATM"), "{log}");
        cluster.wait_for_flow(&lines);
    }
    assert_unbroken(lines);
}
