//! A rolling replacement of all servers under load loses no connection (P2, P8).

use std::time::Duration;

use chaos_tests::lab::RoutingDaemon::Bird;
use chaos_tests::lab::with_all_active;
use chaos_tests::nemesis::Fault;

use crate::common::{slow_tests, wait, with_host_option};
use crate::fixture::{Spec, TestCluster};

#[derive(Clone, Copy, PartialEq, Eq)]
enum After {
    Switchover,
    /// The VIP has its own owner, and leaves it.
    Move,
    Crash,
}

fn start(is_ecmp: bool, after: After) -> Option<TestCluster> {
    // After a crash, a drain waits this long for connections that may be idle.
    let timeout = Duration::from_secs(10);
    let mut spec = Spec::healthy(3, 4).edit(|it| it.atm_pool.connection_timeout = timeout);
    if after == After::Move {
        spec = spec.map(|text| with_host_option(text, "prefer=10.1.0.2"));
    }
    if is_ecmp {
        spec = spec.routed(Bird).map(with_all_active);
    }
    let cluster = spec.try_start()?;
    cluster.wait_until_ok("atm1");
    Some(cluster)
}

/// Replaces `serv1` and `serv2` with `serv3` and `serv4`, and cuts each off once it is drained.
fn replace_all(is_ecmp: bool, after: After) {
    let Some(cluster) = start(is_ecmp, after) else {
        return;
    };
    cluster.retry_atmctl("atm1", &["server", "disable", "serv3", "serv4"]);
    // The rate makes the service go by hash, and most connections end before they are recorded.
    let loads = [(80, 5), (8, 100)].map(|(rate, lines)| cluster.churn(rate, lines));
    let go_on = || {
        let before = loads[0].snapshot().talks_ok;
        let has_talked = || loads[0].snapshot().talks_ok > before + 160;
        wait("further connections", has_talked);
    };
    go_on();
    let (_, atm) = cluster.active_and_backup();
    match after {
        After::Switchover => cluster.switchover(&atm),
        After::Move => {
            let owner = &cluster.status(&atm).addresses[0].holder;
            cluster.retry_atmctl(&atm, &["atm", "disable", owner]);
        }
        After::Crash => drop(cluster.fail_over(Fault::KILL)),
    }

    for (old, new) in [("serv1", "serv3"), ("serv2", "serv4")] {
        cluster.retry_atmctl(&atm, &["server", "enable", new]);
        cluster.retry_atmctl(&atm, &["server", "drain", old, "--wait"]);
        cluster.begin(Fault::CUT, old);
        go_on();
    }
    let status = cluster.wait_for_status("connections at the new servers", &[&atm], |it| {
        let new = it
            .servers
            .iter()
            .skip(2)
            .flat_map(|server| &server.services);
        new.filter(|service| service.connections > 0).count() == 2
    });
    let hashing = status.virtual_hosts[0].services[0].homes.as_ref().unwrap();
    assert_eq!(hashing.orphans, after == After::Crash, "{hashing:?}");
    for load in loads {
        let report = load.finish();
        let lost = [report.refused, report.talks_broken, report.talks_unanswered];
        assert_eq!((lost, report.unanswered), ([0; 3], 0), "{report:?}");
    }
}

slow_tests! {
    after_a_switchover: replace_all(false, After::Switchover);
    after_a_move: replace_all(false, After::Move);
    after_a_crash: replace_all(false, After::Crash);
    with_ecmp_after_a_switchover: replace_all(true, After::Switchover);
    with_ecmp_after_a_crash: replace_all(true, After::Crash);
}
