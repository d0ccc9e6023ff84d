//! Disk faults and power cuts in a running cluster. The other ATMs take over for a failed one, and
//! nothing that was acknowledged is lost.

use std::fs;
use std::io::Write as _;
use std::path::Path;

use chaos_tests::cluster::{Cluster, SETTLE_MAX, patient_configuration, steady_configuration};
use chaos_tests::injectors::{Class, Count, Disk, DiskKind, Injectors, disk_page};
use chaos_tests::lab::{ATMD, Condition, Lab, read_configuration};
use chaos_tests::nemesis::{DiskFault, Fault, Nemesis, PowerFault, Target, heal_all};

use crate::common::{
    assert_unbroken, ensure, require_lab, retry, start_injectable, wait_for_flow, wait_for_status,
};

/// Starts a cluster whose ATMs have disks that can fail.
fn cluster(injectors: &Injectors) -> Cluster {
    cluster_of(steady_configuration(3, 3).unwrap(), injectors)
}

fn cluster_of(text: String, injectors: &Injectors) -> Cluster {
    let builder = Lab::builder().conf(text);
    start_injectable(builder, injectors)
}

/// Applies one more version of the configuration and returns its number.
fn apply(cluster: &Cluster, host: &str, note: &str) -> u64 {
    let dir = cluster.lab().host(host).unwrap().dir();
    let first = fs::read_to_string(dir.join("clusterserver.conf")).unwrap();
    let text = format!("# {note}\n{first}");
    cluster.put_in_force(&text).unwrap()
}

#[test]
fn an_active_atm_whose_disk_hangs_is_fenced_and_another_takes_over() {
    require_lab!();
    let cluster = cluster(&Injectors::for_disk_faults());
    let nemesis = Nemesis::new(&cluster);
    let lines = cluster.lines(20).unwrap();
    let (active, before) = cluster.active().unwrap();

    // A blocked log reader must not stall the daemon.
    let (_, mut undo) = nemesis
        .inject(
            Target::Host(active.clone()),
            Fault::Disk(DiskFault::StuckLog),
        )
        .unwrap();
    apply(&cluster, &active, "while the log is stuck");
    let injected = disk_page(cluster.lab(), &active).unwrap();
    let hangs = |count: Count| count.hanging > 0;
    injected
        .wait(Class::Log, "its log hangs", SETTLE_MAX, hangs)
        .unwrap();
    wait_for_flow(&cluster, &lines);
    undo.run(&nemesis).unwrap();

    // A moderately slow disk does not cause a failover.
    let slow = Fault::Disk(DiskFault::SlowSync {
        ms: 20,
        jitter_ms: 20,
    });
    let (slowed, mut undo) = nemesis.inject(Target::Active, slow).unwrap();
    let version = apply(&cluster, &slowed[0], "through a slow disk");
    let injected = disk_page(cluster.lab(), &slowed[0]).unwrap();
    injected
        .wait(Class::Sync, "a slow sync", SETTLE_MAX, |count| {
            count.injected > 0
        })
        .unwrap();
    undo.run(&nemesis).unwrap();

    let (active, before) = match cluster.active().unwrap() {
        (host, status) if host == active => (host, before.epoch.max(status.epoch)),
        (host, status) => (host, status.epoch),
    };
    let (injected, mut undo) = nemesis
        .inject(Target::Active, Fault::Disk(DiskFault::HangSync))
        .unwrap();
    assert_eq!(injected, std::slice::from_ref(&active));
    // New connections cause disk writes.
    let churn = cluster.churn(20, 3).unwrap();
    let name = cluster.name_of(&active).unwrap();
    let survivors = cluster.others(&active);
    wait_for_status(&cluster, "another active ATM", &survivors, |status| {
        status.epoch > before && status.active.as_ref().is_some_and(|now| *now != name)
    });
    let hanging = disk_page(cluster.lab(), &active)
        .unwrap()
        .count(Class::Sync)
        .unwrap();
    assert!(hanging.hanging > 0, "{hanging:?}");
    // The stalled ATM still responds as a backup, but the status must show that it cannot take
    // over.
    let notice = format!("{name} cannot serve clients: the disk of its data_dir hangs");
    wait_for_status(&cluster, &notice, &survivors, |status| {
        status.notices.contains(&notice)
    });
    wait_for_flow(&cluster, &lines);

    undo.run(&nemesis).unwrap();
    let whole = cluster.wait_until_whole(SETTLE_MAX).unwrap();
    assert_eq!(whole.config_version, version);
    cluster.wait_for_log(&active, "disk stalled").unwrap();
    drop(churn);
    assert_unbroken(lines);
}

#[test]
fn open_connections_go_on_while_all_disks_hang() {
    require_lab!();
    let cluster = cluster(&Injectors::for_disk_faults());
    let nemesis = Nemesis::new(&cluster);
    let lines = cluster.lines(20).unwrap();
    let (active, _) = cluster.active().unwrap();
    let (_, mut undo) = nemesis
        .inject(Target::AllAtms, Fault::Disk(DiskFault::HangSync))
        .unwrap();
    // The switchover is the first write, and must fail before forwarding stops.
    let refused = cluster.atmctl(&active, &["switchover"]).unwrap();
    assert_ne!(refused.code, Some(0));
    for host in cluster.atms() {
        let name = cluster.name_of(&host).unwrap();
        let notice = format!("{name} cannot serve clients: the disk of its data_dir hangs");
        let asked = std::slice::from_ref(&active);
        wait_for_status(&cluster, &notice, asked, |status| {
            status.notices.contains(&notice)
        });
    }
    wait_for_flow(&cluster, &lines);

    undo.run(&nemesis).unwrap();
    cluster.wait_until_whole(SETTLE_MAX).unwrap();
    assert_unbroken(lines);
}

/// Each sync takes four times the lease duration.
#[test]
fn slow_disks_at_all_backups_cause_no_failover() {
    require_lab!();
    let cluster = cluster(&Injectors {
        disk: DiskKind::Memory { mib: 80 },
        ..Injectors::for_disk_faults()
    });
    let nemesis = Nemesis::new(&cluster);
    let slow = Fault::Disk(DiskFault::SlowSync {
        ms: 600,
        jitter_ms: 0,
    });
    // A busy machine can also cause a failover, so retry until one attempt has none.
    let mut numbers = 1..;
    retry("a slow commit within one ownership", || {
        let before = cluster.wait_until_whole(SETTLE_MAX).unwrap();
        let active = cluster.active().unwrap().0;
        let number = numbers.next().unwrap();
        let (_, mut undo) = nemesis
            .inject(Target::BackupMajority, slow.clone())
            .unwrap();
        let text = format!("# {number}\n{}", steady_configuration(3, 3).unwrap());
        let response = cluster.apply(&active, &text, &[]).unwrap();
        undo.run(&nemesis).unwrap();
        let after = cluster.wait_until_whole(SETTLE_MAX).unwrap();
        let has_stayed = response.code == Some(0) && after.epoch == before.epoch;
        ensure(has_stayed, format!("epoch {}", after.epoch))
    });
}

/// Each sync takes longer than the first timeouts of the election and of the claim.
#[test]
fn a_witness_with_a_slow_disk_elects_a_successor() {
    require_lab!();
    let mut config = read_configuration("generated", &steady_configuration(3, 3).unwrap()).unwrap();
    config.atm_pool.atms[2].witness = true;
    let cluster = cluster_of(conf::print(&config), &Injectors::for_disk_faults());
    let lines = cluster.lines(20).unwrap();
    let slow = Fault::Disk(DiskFault::SlowSync {
        ms: 1200,
        jitter_ms: 0,
    });
    let nemesis = Nemesis::new(&cluster);
    nemesis.inject(Target::Atm(3), slow).unwrap();
    cluster.fail_over(Fault::KILL).unwrap();
    wait_for_flow(&cluster, &lines);
    assert_unbroken(lines);
}

/// Each sync takes longer than the election timeout.
#[test]
#[ignore = "slow: make test-full"]
fn backups_with_slow_disks_elect_a_successor() {
    require_lab!();
    let cluster = cluster(&Injectors::for_disk_faults());
    let lines = cluster.lines(20).unwrap();
    let slow = Fault::Disk(DiskFault::SlowSync {
        ms: 800,
        jitter_ms: 0,
    });
    let nemesis = Nemesis::new(&cluster);
    nemesis.inject(Target::BackupMajority, slow).unwrap();
    cluster.fail_over(Fault::KILL).unwrap();
    wait_for_flow(&cluster, &lines);
    assert_unbroken(lines);
}

#[test]
fn a_backup_whose_disk_is_full_says_so_and_comes_back() {
    require_lab!();
    let injectors = Injectors {
        disk: DiskKind::Memory { mib: 80 },
        faulty_disk: true,
        ..Injectors::default()
    };
    let cluster = cluster_of(patient_configuration(3, 3).unwrap(), &injectors);
    let nemesis = Nemesis::new(&cluster);
    let lines = cluster.lines(20).unwrap();
    let (active, before) = cluster.active().unwrap();
    for (number, fault, output) in [
        (
            1,
            DiskFault::Full { left_kib: 0 },
            "No space left on device",
        ),
        (2, DiskFault::FailSync, "Input/output error"),
        (3, DiskFault::ReadOnly, "Read-only file system"),
    ] {
        let (injected, mut undo) = nemesis
            .inject(Target::Backup(1), Fault::Disk(fault))
            .unwrap();
        let injected = &injected[0];
        // The other ATMs form a majority, so the change is still committed.
        let version = apply(&cluster, &active, &format!("version of fault {number}"));
        cluster.wait_for_log(injected, output).unwrap();
        wait_for_flow(&cluster, &lines);
        undo.run(&nemesis).unwrap();
        let whole = cluster.wait_until_whole(SETTLE_MAX).or_else(|_| {
            // The daemon may have exited just as its disk was healed. Restart it.
            let _tried = heal_all(&nemesis);
            cluster.wait_until_whole(SETTLE_MAX)
        });
        let whole = whole.unwrap();
        assert_eq!(whole.config_version, version);
        assert_eq!(
            (whole.active, whole.epoch),
            (before.active.clone(), before.epoch),
            "a backup's disk deposed nobody"
        );
    }
    assert_unbroken(lines);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_power_cut_of_one_or_of_all_loses_nothing_that_was_acknowledged() {
    require_lab!();
    let injectors = Injectors::for_disk_faults();
    let _ = writeln!(std::io::stderr(), "power cuts of {:?}", injectors.disk);
    let cluster = cluster(&injectors);
    let nemesis = Nemesis::new(&cluster);
    let lines = cluster.lines(30).unwrap();
    let (mut epoch, mut takeovers) = (0, 1);
    for (number, on, fault) in [
        (1, Target::Active, PowerFault::Cut),
        (2, Target::Active, PowerFault::Torn { keep: 500 }),
        (3, Target::AllAtms, PowerFault::Cut),
    ] {
        let (active, _) = cluster.active().unwrap();
        let version = apply(&cluster, &active, &format!("before cut {number}"));
        let known = cluster.connections(&active).unwrap();
        // Keep the disks busy with writes.
        let churn = cluster.churn(50, 2).unwrap();
        let (injected, mut undo) = nemesis.inject(on, Fault::Power(fault)).unwrap();
        for host in &injected {
            let condition = cluster.lab().condition(host, ATMD).unwrap();
            assert_eq!(condition, Condition::Dead, "{host}");
        }
        drop(churn);
        undo.run(&nemesis).unwrap();
        let whole = cluster.wait_until_whole(SETTLE_MAX).unwrap();
        assert_eq!(whole.config_version, version);
        assert!(whole.epoch > epoch, "{whole:?}");
        epoch = whole.epoch;
        // A restarted ATM is elected before it has replayed its log.
        let events = retry("the event of the takeover", || {
            let events = cluster.atmctl(&active, &["events"]).unwrap().stdout;
            let is_new = events.matches(r#""kind":"active""#).count() > takeovers;
            ensure(is_new, events.clone()).map(|()| events)
        });
        takeovers = events.matches(r#""kind":"active""#).count();
        let firsts = events.matches("the first of this cluster").count();
        assert!(firsts <= 1, "{events}");
        for atm in cluster.atms() {
            let now = cluster.connections(&atm).unwrap();
            for (client, server) in &known {
                // Short connections may have ended. The long-lived ones remain.
                if let Some(present) = now.get(client) {
                    assert_eq!(present, server, "{client} on {atm}");
                }
            }
        }
        wait_for_flow(&cluster, &lines);
    }
    assert_unbroken(lines);
}

#[test]
fn what_was_not_synced_is_gone_after_a_power_cut_and_what_was_is_there() {
    require_lab!();
    for injectors in [
        Injectors::for_disk_faults(),
        Injectors {
            disk: DiskKind::Directory,
            faulty_disk: true,
            keep_unsynced: true,
            faulty_clock: false,
        },
    ] {
        let cluster = cluster(&injectors);
        let host = cluster.others(&cluster.active().unwrap().0).remove(0);
        let disk = Disk::at(cluster.lab(), &host).unwrap();
        cluster.lab().kill(&host, ATMD).unwrap();
        if injectors.disk != DiskKind::Directory {
            let data = disk.data().unwrap();
            write(&data.join("synced"), "here", true);
            write(&data.join("unsynced"), "gone", false);
        }
        disk.cut_power(chaos_tests::injectors::Tail::Lost).unwrap();
        if injectors.disk != DiskKind::Directory {
            let data = disk.data().unwrap();
            assert_eq!(fs::read_to_string(data.join("synced")).unwrap(), "here");
            let gone = fs::read_to_string(data.join("unsynced")).unwrap_or_default();
            assert_eq!(gone, "");
        }
        cluster.lab().restart(&host, ATMD).unwrap();
        cluster.wait_until_whole(SETTLE_MAX).unwrap();
    }
}

fn write(path: &Path, text: &str, sync: bool) {
    let mut file = fs::File::create(path).unwrap();
    file.write_all(text.as_bytes()).unwrap();
    if sync {
        file.sync_all().unwrap();
        fs::File::open(path.parent().unwrap())
            .unwrap()
            .sync_all()
            .unwrap();
    }
}
