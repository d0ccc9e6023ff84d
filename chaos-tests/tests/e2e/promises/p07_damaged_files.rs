//! An ATM with a damaged data directory does not vote, and rejoins by itself. No acknowledged
//! version is lost.

use chaos_tests::cluster::{Applied, Cluster, SETTLE_MAX, steady_configuration};
use chaos_tests::nemesis::{Damage, DataFile, DiskFault, Fault, Harm, Nemesis, Target};

use crate::common::{
    assert_unbroken, has_notice, require_lab, retry, wait_for_flow, wait_for_notice,
};

#[test]
fn a_hole_in_the_journal_does_not_lose_an_acknowledged_version() {
    require_lab!();
    let cluster = Cluster::start().unwrap();
    let lab = cluster.lab();
    cluster.wait_until_whole(SETTLE_MAX).unwrap();
    let (active, _) = cluster.active().unwrap();
    let [damaged, behind] = <[String; 2]>::try_from(cluster.others(&active)).unwrap();
    lab.inject(Fault::KILL, &behind).unwrap();
    let text = format!("# new\n{}", steady_configuration(3, 3).unwrap());
    let applied = retry("a new version", || {
        let response = cluster.apply(&active, &text, &[]).unwrap();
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
    let waiting = wait_for_notice(&cluster, &[&behind], "was damaged (log: 0.jnl");
    assert_eq!(waiting.active, None);
    assert!(data.join("former/log/0.jnl").exists());

    lab.inject(Fault::RESTART, &active).unwrap();
    let whole = cluster.wait_for("three voters", &[&damaged], SETTLE_MAX, |status| {
        let is_over = !has_notice(status, "damaged");
        is_over && status.active.is_some() && status.membership_change.is_empty()
    });
    assert_eq!(whole.unwrap().config_version, version);
}

#[test]
fn damaged_atms_rejoin_in_turn_and_connections_survive() {
    require_lab!();
    let cluster = Cluster::start().unwrap();
    let nemesis = Nemesis::new(&cluster);
    let lines = cluster.lines(10).unwrap();
    for (target, file, harm) in [
        (Target::Backup(1), DataFile::Identity, Harm::FlippedBit),
        (Target::Active, DataFile::Journal, Harm::Deleted),
    ] {
        let damage = Damage {
            file,
            harm,
            at: 500,
        };
        let fault = Fault::Disk(DiskFault::DamagedFile { damage });
        let (hosts, mut undo) = nemesis.inject(target, fault).unwrap();
        undo.run(&nemesis).unwrap();
        let log = cluster.wait_for_log(&hosts[0], "was damaged").unwrap();
        assert!(!log.contains("is not an ATM"), "{log}");
        wait_for_flow(&cluster, &lines);
    }
    assert_unbroken(lines);
}
