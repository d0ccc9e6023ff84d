//! Each fault of hosts and processes is seen, and gone when it has ended; and the nemesis undoes everything whatever happens.
//! Without daemons: a process that does nothing stands in for atmd.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use crate::harness::lab::probing::{introduce, look, passes, passes_of, send};
use chaos_tests::clock::monotonic_ns;
use chaos_tests::cluster::wait_until;
use chaos_tests::lab::{ATMD, Condition, Lab, Link, ROGUE_NAME, format_mac, ready};
use chaos_tests::nemesis::{
    Edge, Fault, FaultId, HostFault, NetworkFault, ProcessFault, Report, Scene, Schedule, Stop,
    Target, What, run,
};

const SOON: Duration = Duration::from_secs(5);

/// Three ATMs whose daemon is a sleep.
fn lab() -> Option<Lab> {
    if !ready() {
        return None;
    }
    let lab = Lab::builder().atms(3).servers(1).client().rogue();
    let lab = lab.without_daemons().start().unwrap();
    for host in lab.hosts().iter().filter(|host| host.is_atm()) {
        host.spawn(ATMD, ["sleep", "3600"], &[]).unwrap();
    }
    introduce(&lab);
    Some(lab)
}

fn target(text: &str) -> Target {
    text.parse().unwrap()
}

/// Applies a fault, looks, undoes it.
fn during(scene: &Scene<'_>, on: &str, what: What, look: impl FnOnce()) {
    let fault = Fault::new(target(on), what);
    let (_, mut undo) = scene.strike(FaultId(1), &fault).unwrap();
    look();
    undo.run(scene).unwrap();
    assert!(undo.is_empty());
}

fn condition(lab: &Lab, host: &str) -> Condition {
    lab.condition(host, ATMD).unwrap()
}

fn pid(lab: &Lab, host: &str) -> u32 {
    lab.record().process(host, ATMD).unwrap().identity.pid
}

/// A signal has its effect a moment after it was sent.
fn becomes(lab: &Lab, host: &str, wanted: Condition) {
    let what = format!("atmd on {host} {wanted:?}");
    wait_until(&what, SOON, || match condition(lab, host) {
        found if found == wanted => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .unwrap();
}

#[test]
fn daemons_are_killed_stopped_and_started_again() {
    let Some(lab) = lab() else { return };
    let scene = Scene::of_lab(&lab).with_active("atm2");
    for fault in [ProcessFault::Kill, ProcessFault::Terminate] {
        let before = pid(&lab, "atm2");
        during(&scene, "active", What::Process(fault), || {
            assert_eq!(condition(&lab, "atm2"), Condition::Dead);
            assert_eq!(condition(&lab, "atm1"), Condition::Running);
        });
        assert_eq!(condition(&lab, "atm2"), Condition::Running);
        assert_ne!(pid(&lab, "atm2"), before);
    }
    let before = pid(&lab, "atm2");
    during(&scene, "active", What::Process(ProcessFault::Stop), || {
        becomes(&lab, "atm2", Condition::Stopped);
    });
    becomes(&lab, "atm2", Condition::Running);
    assert_eq!(pid(&lab, "atm2"), before);

    let before = ["atm1", "atm2", "atm3"].map(|host| (host, pid(&lab, host)));
    let restart = What::Process(ProcessFault::Restart);
    during(&scene, "all-atms", restart, || {
        for (host, before) in before {
            assert_eq!(condition(&lab, host), Condition::Running);
            assert_ne!(pid(&lab, host), before);
        }
    });
}

#[test]
fn links_go_down_hosts_crash_and_large_packets_vanish() {
    let Some(lab) = lab() else { return };
    let scene = Scene::of_lab(&lab).with_active("atm1");
    let link = || lab.status().unwrap().hosts[0].link;
    let own = "client>atm1 atm1>atm2";
    during(&scene, "active", What::Host(HostFault::LinkDown), || {
        assert_eq!(link(), Link::Down);
        look(&lab, "link down", own, "atm2>client");
    });
    assert_eq!(link(), Link::Up);
    introduce(&lab);
    look(&lab, "link up", "", own);

    let of_server = "serv1>client atm2>serv1";
    let cut = What::Host(HostFault::SilentCut);
    during(&scene, "server(1)", cut, || {
        look(&lab, "silent cut", of_server, "atm2>client");
    });
    look(&lab, "after the silent cut", "", of_server);

    during(&scene, "active", What::Host(HostFault::Crash), || {
        assert_eq!(condition(&lab, "atm1"), Condition::Dead);
        look(&lab, "crash", own, "atm2>client");
    });
    assert_eq!(condition(&lab, "atm1"), Condition::Running);
    look(&lab, "after the crash", "", own);

    let large = || passes_of(&lab, "atm1", "client", 1_000);
    assert!(large());
    let mtu = What::Host(HostFault::SmallMtu { bytes: 576 });
    during(&scene, "active", mtu, || {
        assert!(!large(), "1000 bytes passed");
        assert!(passes(&lab, "atm1", "client"), "small ones pass");
    });
    assert!(large());
}

#[test]
fn a_rogue_and_a_false_memory_mislead_the_client_until_they_end() {
    let Some(lab) = lab() else { return };
    let scene = Scene::of_lab(&lab).with_active("atm1");
    let vip = lab.vips()[0].to_string();
    let client = lab.host("client").unwrap();
    // Where the client believes the first VIP to be.
    let neighbour = || client.said(["ip", "neigh", "show", &vip]).unwrap();
    let rogue = format_mac(lab.host(ROGUE_NAME).unwrap().mac());
    let believes_the_rogue = || match neighbour() {
        seen if seen.contains(&rogue) => Ok(()),
        other => Err(other),
    };
    // The client has an entry that an announcement may change: those who know nothing learn nothing.
    let know = format!("ip neigh replace {vip} lladdr 02:00:00:00:00:99 dev eth0 nud stale");
    client.said(know.split(' ')).unwrap();
    let announces = What::Host(HostFault::Rogue {
        announce_every_ms: 20,
        answers: false,
    });
    during(&scene, ROGUE_NAME, announces, || {
        // Linux takes no change within a second of the last one (locktime).
        wait_until("the rogue is believed", SOON, believes_the_rogue).unwrap();
    });
    assert!(!neighbour().contains(&rogue), "{}", neighbour());

    let answers = What::Host(HostFault::Rogue {
        announce_every_ms: 1_000,
        answers: true,
    });
    let ask =
        format!("ip neigh flush dev eth0; exec 3<>/dev/udp/{vip}/9; echo hello >&3; sleep 0.1");
    during(&scene, ROGUE_NAME, answers, || {
        wait_until("the rogue's answer", SOON, || {
            client.exec(["bash", "-c", &ask]).unwrap();
            believes_the_rogue()
        })
        .unwrap();
    });
    let of_rogue = lab.host(ROGUE_NAME).unwrap();
    let held = of_rogue.said(["ip", "-4", "addr", "show", "dev", "eth0"]);
    assert!(!held.unwrap().contains(&vip));
    assert!(!neighbour().contains(&rogue), "{}", neighbour());

    let wrong = format_mac(lab.host("atm2").unwrap().mac());
    let stale = What::Host(HostFault::StaleNeighbour {
        at: target("backup(1)"),
        stuck: true,
    });
    during(&scene, "client", stale, || {
        assert!(neighbour().contains(&wrong), "{}", neighbour());
    });
    assert!(!neighbour().contains(&wrong));
}

fn cut() -> Fault {
    let (to, both_ways) = (Target::OtherAtms, true);
    let cut = NetworkFault::Cut { to, both_ways };
    Fault::new(Target::Active, What::Network(cut))
}

fn kill(text: &str) -> Fault {
    Fault::new(target(text), What::Process(ProcessFault::Kill))
}

#[test]
fn a_schedule_happens_in_its_order_and_is_told_as_it_happened() {
    let Some(lab) = lab() else { return };
    let scene = Scene::of_lab(&lab).with_active("atm1");
    let mut schedule = Schedule::new(1, 1_500);
    schedule.add(100, 600, cut());
    schedule.add(300, 900, kill("backup(1)"));
    schedule.add(400, 500, kill("backup(9)"));
    // Two that keep the same daemon down: the end of one does not start it.
    schedule.add(500, 1_200, kill("atm2"));
    let reports = Mutex::new(Vec::<(Report, bool)>::new());
    let note = |report: Report| {
        let down = condition(&lab, "atm2") == Condition::Dead;
        reports.lock().unwrap().push((report, down));
    };
    let begun = monotonic_ns();
    let outcome = run(&schedule, &scene, &Stop::new(), &note);
    let counts = (outcome.struck, outcome.missed.len());
    assert_eq!(counts, (3, 1), "{outcome:?}");
    assert_eq!(outcome.unmended, []);
    assert_eq!(outcome.healed.restarted, Vec::<String>::new());
    use Edge::{Begin, End};
    let reports = reports.into_inner().unwrap();
    let order = reports
        .iter()
        .map(|(told, down)| (told.id.0, told.edge, *down));
    assert_eq!(
        order.collect::<Vec<_>>(),
        [
            (0, Begin, false),
            (1, Begin, true),
            (2, Begin, true),
            (2, End, true),
            (3, Begin, true),
            (0, End, true),
            (1, End, true),
            (3, End, false),
        ]
    );
    let (first, _) = &reports[0];
    assert_eq!(first.resolved[0].hosts, ["atm1"]);
    assert_eq!(first.resolved[1].hosts, ["atm2", "atm3"]);
    for (report, _) in &reports {
        if report.id.0 == 2 {
            let missed = report.edge == Begin;
            assert_eq!(report.error.is_some(), missed, "{report:?}");
            continue;
        }
        let planned = begun + report.planned_ms * 1_000_000;
        assert!(report.t_ns >= planned && report.done_ns >= report.t_ns);
        assert_eq!(report.error, None);
    }
    assert!(passes(&lab, "atm1", "atm2"));
    assert_eq!(send(&lab, "atm1", "atm2", 20, Duration::ZERO).len(), 20);
}

#[test]
fn a_run_that_is_stopped_or_panics_leaves_nothing_broken() {
    let Some(lab) = lab() else { return };
    let scene = Scene::of_lab(&lab).with_active("atm1");
    let mut schedule = Schedule::new(1, 60_000);
    schedule.add(0, 60_000, cut());
    schedule.add(10, 60_000, kill("atm3"));
    schedule.add(50_000, 60_000, kill("atm2"));

    let begun = Instant::now();
    let stop = Stop::new();
    let outcome = thread::scope(|scope| {
        scope.spawn(|| {
            becomes(&lab, "atm3", Condition::Dead);
            stop.stop();
        });
        run(&schedule, &scene, &stop, &|_| {})
    });
    assert_eq!((outcome.struck, outcome.unmended.len()), (2, 0));
    assert_eq!(condition(&lab, "atm3"), Condition::Running);
    assert!(passes(&lab, "atm1", "atm2"));

    let panics = |report: Report| {
        assert!(report.id.0 != 1, "planned");
    };
    let ran = catch_unwind(AssertUnwindSafe(|| {
        run(&schedule, &scene, &Stop::new(), &panics)
    }));
    assert!(ran.is_err());
    assert_eq!(condition(&lab, "atm3"), Condition::Running);
    assert!(passes(&lab, "atm1", "atm2"));
    let waited = begun.elapsed();
    assert!(waited < Duration::from_secs(30), "nobody waits for the end");
}
