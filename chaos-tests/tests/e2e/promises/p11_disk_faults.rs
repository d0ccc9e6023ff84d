//! Disk faults and power cuts in a running cluster. The other ATMs take over for a failed one, and
//! nothing that was acknowledged is lost.

use std::fs;
use std::io::Write as _;
use std::path::Path;

use chaos_tests::cluster::{SETTLE_MAX, steady_configuration};
use chaos_tests::injectors::{Class, Count, Disk, DiskKind, Injectors, disk_page};
use chaos_tests::lab::{ATMD, Condition, LINES_PORT};
use chaos_tests::nemesis::{DiskFault, Fault, PowerFault, Target};

use crate::common::{assert_unbroken, ensure, has_notice, require_lab, retry, wait};
use crate::fixture::{Spec, TestCluster, start};

/// Applies one more version of the configuration and returns its number.
fn apply(cluster: &TestCluster, note: &str) -> u64 {
    cluster.put_in_force(&format!("# {note}\n{}", cluster.text))
}

#[test]
fn an_active_atm_whose_disk_hangs_is_fenced_and_another_takes_over() {
    let cluster = start!(Spec::new(3, 3).faulty_disks());
    let lines = cluster.lines(20);
    let (active, before) = cluster.active();

    // A blocked log reader must not stall the daemon.
    let ongoing = cluster.begin(Fault::Disk(DiskFault::StuckLog), &active);
    apply(&cluster, "while the log is stuck");
    let injected = disk_page(cluster.lab(), &active).unwrap();
    let hangs = |count: Count| count.hanging > 0;
    injected
        .wait(Class::Log, "its log hangs", SETTLE_MAX, hangs)
        .unwrap();
    cluster.wait_for_flow(&lines);
    ongoing.end();

    // A moderately slow disk does not cause a failover.
    let slow = Fault::Disk(DiskFault::SlowSync {
        ms: 20,
        jitter_ms: 20,
    });
    let ongoing = cluster.begin(slow, Target::Active);
    let slowed = ongoing.hosts.clone();
    let version = apply(&cluster, "through a slow disk");
    let injected = disk_page(cluster.lab(), &slowed[0]).unwrap();
    injected
        .wait(Class::Sync, "a slow sync", SETTLE_MAX, |count| {
            count.injected > 0
        })
        .unwrap();
    ongoing.end();

    let (active, before) = match cluster.active() {
        (host, status) if host == active => (host, before.epoch.max(status.epoch)),
        (host, status) => (host, status.epoch),
    };
    let ongoing = cluster.begin(Fault::HUNG_DISK, Target::Active);
    let injected = ongoing.hosts.clone();
    assert_eq!(injected, std::slice::from_ref(&active));
    // New connections cause disk writes.
    let churn = cluster.churn(20, 3);
    let name = cluster.name_of(&active);
    let survivors = cluster.others(&active);
    cluster.wait_for_status("another active ATM", &survivors, |status| {
        status.epoch > before && status.active.as_ref().is_some_and(|now| *now != name)
    });
    let hanging = disk_page(cluster.lab(), &active)
        .unwrap()
        .count(Class::Sync)
        .unwrap();
    assert!(hanging.hanging > 0, "{hanging:?}");
    // The stalled ATM still responds as a backup, but the status must show that it cannot take
    // over.
    let notice = format!("{name} cannot vote: the disk of its data_dir hangs");
    cluster.wait_for_status(&notice, &survivors, |status| {
        status.notices.contains(&notice)
    });
    cluster.wait_for_flow(&lines);

    ongoing.end();
    let whole = cluster.wait_until_whole();
    assert_eq!(whole.config_version, version);
    cluster.wait_for_log(&active, "switchover begins");
    drop(churn);
    assert_unbroken(lines);
}

#[test]
fn open_connections_go_on_while_all_disks_hang() {
    let cluster = start!(Spec::new(3, 3).faulty_disks());
    let lines = cluster.lines(20);
    let (active, _) = cluster.active();
    let ongoing = cluster.begin(Fault::HUNG_DISK, Target::AllAtms);
    // The switchover is the first write, and must fail before forwarding stops.
    let refused = cluster.atmctl(&active, &["switchover"]);
    assert_ne!(refused.code, Some(0));
    for host in cluster.atms() {
        let name = cluster.name_of(&host);
        let notice = format!("{name} cannot vote: the disk of its data_dir hangs");
        let asked = std::slice::from_ref(&active);
        cluster.wait_for_status(&notice, asked, |status| status.notices.contains(&notice));
    }
    cluster.wait_for_flow(&lines);

    ongoing.end();
    cluster.wait_until_whole();
    assert_unbroken(lines);
}

#[test]
fn new_connections_are_served_while_no_disk_works_and_are_recorded_afterwards() {
    let cluster = start!(
        Spec::healthy(3, 3)
            .scheduler(conf::Scheduler::Wrr)
            .faulty_disks()
    );
    let (active, _) = cluster.active();
    let faults = [
        Fault::slow_disk(700),
        Fault::HUNG_DISK,
        Fault::Disk(DiskFault::FailSync),
    ];
    let lines = faults.map(|fault| {
        let ongoing = cluster.begin(fault, Target::AllAtms);
        let lines = cluster.flowing_lines(6);
        let is_alone = |text: &str| text.contains("serves alone");
        let said = cluster.wait_for_check(&active, "the stall", |code, text| {
            code == 1 && is_alone(text)
        });
        assert!(!said.contains("would lose"), "{said}");
        ongoing.end();
        cluster.until("the merge", |it| !it.alone);
        lines
    });
    assert!(!cluster.log(&active).contains("switchover begins"));
    cluster.inject(Fault::KILL, &active);
    lines.into_iter().for_each(|it| cluster.assert_survived(it));
}

#[test]
fn a_follower_serves_its_address_and_avoids_a_dead_server_while_all_disks_hang() {
    for scheduler in [conf::Scheduler::Wrr, conf::Scheduler::Maglev] {
        let spec = Spec::healthy(3, 3).scheduler(scheduler).faulty_disks();
        let cluster =
            start!(spec.edit(|it| it.virtual_hosts[0].prefer = vec!["10.1.0.2".to_owned()]));
        cluster.switchover("atm1");
        cluster.until("the preferred owner", |it| {
            it.placed_addresses().any(|it| it.holder == "10.1.0.2")
        });
        let ongoing = cluster.begin(Fault::HUNG_DISK, Target::AllAtms);
        cluster.filter(
            &["serv1"],
            "input",
            &format!("tcp dport {LINES_PORT} reject with tcp reset"),
        );
        let connects = |_| {
            cluster
                .connect(
                    cluster.target(),
                    LINES_PORT,
                    std::time::Duration::from_secs(2),
                )
                .is_ok()
        };
        wait("thirty connections in a row", || (0..30).all(connects));
        cluster.wait_for_notice(&["atm1"], "the log of 10.1.0.2 is stalled");
        let lines = cluster.flowing_lines(6);
        ongoing.end();
        cluster.until("the end of the stall", |it| !has_notice(it, "is stalled"));
        cluster.inject(Fault::KILL, "atm2");
        cluster.assert_survived(lines);
    }
}

#[test]
fn a_former_leader_whose_disk_hangs_names_its_successor() {
    let cluster = start!(Spec::healthy(3, 3).faulty_disks());
    let (old, _) = cluster.active();
    let ongoing = cluster.begin(Fault::HUNG_DISK, Target::Host(old.clone()));
    let new = cluster.name_of(&cluster.wait_for_successor(&old));
    wait("the successor in its status", || {
        cluster
            .fallible()
            .status(&old)
            .is_ok_and(|it| it.active.as_ref() == Some(&new))
    });
    ongoing.end();
}

#[test]
fn a_service_with_on_stall_wait_waits_for_a_majority_and_for_no_disk() {
    let spec = Spec::healthy(3, 3)
        .scheduler(conf::Scheduler::Wrr)
        .faulty_disks();
    let cluster = start!(spec.edit(|it| {
        it.services
            .iter_mut()
            .for_each(|it| it.waits_for_log = true)
    }));
    let (lines, (active, _)) = (cluster.flowing_lines(3), cluster.active());
    let ongoing = cluster.begin(Fault::HUNG_DISK, Target::AllAtms);
    cluster.wait_until_alone(&active);
    let meanwhile = cluster.flowing_lines(3);
    ongoing.end();
    cluster.until("the merge", |it| !it.alone);
    cluster.fail_over(Fault::KILL);
    cluster.assert_survived(lines);
    cluster.assert_survived(meanwhile);
}

/// Each sync takes four times the lease duration.
#[test]
fn slow_disks_at_all_backups_cause_no_failover() {
    let cluster = start!(Spec::new(3, 3).faulty_disks().small_disks());
    let slow = Fault::slow_disk(600);
    // A busy machine can also cause a failover, so retry until one attempt has none.
    let mut numbers = 1..;
    retry("a slow commit within one ownership", || {
        let before = cluster.wait_until_whole();
        let active = cluster.active().0;
        let number = numbers.next().unwrap();
        let ongoing = cluster.begin(slow.clone(), Target::BackupMajority);
        let text = format!("# {number}\n{}", steady_configuration(3, 3).unwrap());
        let response = cluster.apply(&active, &text, &[]);
        ongoing.end();
        let after = cluster.wait_until_whole();
        let has_stayed = response.code == Some(0) && after.epoch == before.epoch;
        ensure(has_stayed, format!("epoch {}", after.epoch))
    });
}

#[test]
fn a_backup_whose_disk_is_full_says_so_and_comes_back() {
    let cluster = start!(Spec::new(3, 3).patient().small_disks());
    let lines = cluster.lines(20);
    let (_, before) = cluster.active();
    for (number, fault, output) in [
        (
            1,
            DiskFault::Full { left_kib: 0 },
            "No space left on device",
        ),
        (2, DiskFault::FailSync, "Input/output error"),
        (3, DiskFault::ReadOnly, "Read-only file system"),
    ] {
        let ongoing = cluster.begin(Fault::Disk(fault), Target::Backup(1));
        let injected = ongoing.hosts.clone();
        let injected = &injected[0];
        // The other ATMs form a majority, so the change is still committed.
        let version = apply(&cluster, &format!("version of fault {number}"));
        cluster.wait_for_log(injected, output);
        cluster.wait_for_flow(&lines);
        ongoing.end();
        let whole = cluster.wait_until_whole();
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
    let cluster = Spec::new(3, 3).injectors(injectors).start();
    let lines = cluster.lines(30);
    let (mut epoch, mut takeovers) = (0, 1);
    for (number, on, fault) in [
        (1, Target::Active, PowerFault::Cut),
        (2, Target::Active, PowerFault::Torn { keep: 500 }),
        (3, Target::AllAtms, PowerFault::Cut),
    ] {
        let (active, _) = cluster.active();
        let version = apply(&cluster, &format!("before cut {number}"));
        let known = cluster.connections(&active).unwrap();
        // Keep the disks busy with writes.
        let churn = cluster.churn(50, 2);
        let ongoing = cluster.begin(Fault::Power(fault), on);
        let injected = ongoing.hosts.clone();
        for host in &injected {
            let condition = cluster.lab().condition(host, ATMD).unwrap();
            assert_eq!(condition, Condition::Dead, "{host}");
        }
        drop(churn);
        ongoing.end();
        let whole = cluster.wait_until_whole();
        assert_eq!(whole.config_version, version);
        assert!(whole.epoch > epoch, "{whole:?}");
        epoch = whole.epoch;
        // A restarted ATM is elected before it has replayed its log.
        let events = retry("the event of the takeover", || {
            let events = cluster.events(&active);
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
        cluster.wait_for_flow(&lines);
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
        let cluster = Spec::new(3, 3).injectors(injectors).start();
        let host = cluster.others(&cluster.active().0).remove(0);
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
        cluster.wait_until_whole();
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
