//! An ATM with a damaged data directory does not vote, and rejoins by itself. No acknowledged
//! version is lost.

use chaos_tests::cluster::{Applied, Cluster, SETTLE_MAX, steady_configuration, wait_until};
use chaos_tests::lab::{Lab, ready};
use chaos_tests::nemesis::{Damage, DataFile, DiskFault, Fault, Harm, Nemesis, Target};

fn start() -> Cluster {
    Cluster::start_with(Lab::builder().conf(steady_configuration(3, 3).unwrap())).unwrap()
}

#[test]
fn a_hole_in_the_journal_does_not_lose_an_acknowledged_version() {
    if !ready() {
        return;
    }
    let cluster = start();
    let lab = cluster.lab();
    cluster.wait_until_whole(SETTLE_MAX).unwrap();
    let (active, _) = cluster.active().unwrap();
    let [damaged, behind] = <[String; 2]>::try_from(cluster.others(&active)).unwrap();
    lab.inject(Fault::KILL, &behind).unwrap();
    let text = format!("# new\n{}", steady_configuration(3, 3).unwrap());
    let version = wait_until("a new version", SETTLE_MAX, || {
        let response = cluster.apply(&active, &text, &[]).unwrap();
        let applied = response.json::<Applied>();
        applied.map_err(|error| error.to_string())
    });
    let version = version.unwrap().version.unwrap();
    lab.inject(Fault::KILL, &damaged).unwrap();
    lab.inject(Fault::KILL, &active).unwrap();
    let data = lab.host(&damaged).unwrap().dir().join("data");
    let hole = Damage {
        file: DataFile::Journal,
        harm: Harm::ZeroedSector,
        at: 700,
    };
    hole.apply(&data).unwrap();

    // These two would be a majority without the new version.
    lab.inject(Fault::RESTART, &damaged).unwrap();
    lab.inject(Fault::RESTART, &behind).unwrap();
    let waiting = cluster.wait_for("a notice", &[&behind], SETTLE_MAX, |status| {
        let mut notices = status.notices.iter();
        notices.any(|notice| notice.contains("was damaged (log: 0.jnl"))
    });
    assert_eq!(waiting.unwrap().active, None);
    assert!(data.join("former/log/0.jnl").exists());

    lab.inject(Fault::RESTART, &active).unwrap();
    let whole = cluster.wait_for("three voters", &[&damaged], SETTLE_MAX, |status| {
        let is_over = !status
            .notices
            .iter()
            .any(|notice| notice.contains("damaged"));
        is_over && status.active.is_some() && status.membership_change.is_empty()
    });
    assert_eq!(whole.unwrap().config_version, version);
}

#[test]
fn damaged_atms_rejoin_in_turn_and_connections_survive() {
    if !ready() {
        return;
    }
    let cluster = start();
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
        cluster.wait_until_all_flow(&lines, SETTLE_MAX).unwrap();
    }
    let report = lines.finish(SETTLE_MAX);
    assert!(report.is_unbroken(), "{report:#?}");
}
