//! A rolling replacement of all servers under load loses no connection (P2, P8).

use std::time::Duration;

use chaos_tests::cluster::{Cluster, SETTLE_MAX, eventually, only_lines, steady_configuration};
use chaos_tests::lab::RoutingDaemon::Bird;
use chaos_tests::lab::{Lab, read_configuration, ready, skipped, with_all_active, with_routing};
use chaos_tests::nemesis::{Fault, Nemesis, Target};

use crate::common::{lacks_ipv6, retry_atmctl, slow_tests, wait_for_check, wait_for_status};

#[derive(Clone, Copy, PartialEq, Eq)]
enum After {
    Switchover,
    /// The VIP has its own owner, and leaves it.
    Move,
    Crash,
}

fn start(is_ecmp: bool, after: After) -> Option<Cluster> {
    if !ready() || (is_ecmp && (Bird.require().map_err(skipped).is_err() || lacks_ipv6())) {
        return None;
    }
    let text = only_lines(&steady_configuration(3, 4).unwrap()).unwrap();
    let mut config = read_configuration("generated", &text).unwrap();
    // After a crash, a drain waits this long for connections that may be idle.
    config.atm_pool.connection_timeout = Duration::from_secs(10);
    let mut text = conf::print(&config);
    if after == After::Move {
        let line = text
            .lines()
            .find(|it| it.starts_with("VirtualHost"))
            .unwrap();
        text = text.replace(line, &format!("{line} prefer=10.1.0.2"));
    }
    let builder = match is_ecmp {
        true => {
            let text = with_all_active(&with_routing(&text).unwrap());
            Lab::builder().routed(Some(Bird)).conf(text)
        }
        false => Lab::builder().conf(text),
    };
    let cluster = Cluster::start_with(builder).unwrap();
    wait_for_check(&cluster, "atm1", "OK", |code, _| code == 0);
    Some(cluster)
}

/// Replaces `serv1` and `serv2` with `serv3` and `serv4`, and cuts each off once it is drained.
fn replace_all(is_ecmp: bool, after: After) {
    let Some(cluster) = start(is_ecmp, after) else {
        return;
    };
    retry_atmctl(&cluster, "atm1", &["server", "disable", "serv3", "serv4"]);
    // The rate makes the service go by hash, and most connections end before they are recorded.
    let loads = [(80, 5), (8, 100)].map(|(rate, lines)| cluster.churn(rate, lines).unwrap());
    let go_on = || {
        let before = loads[0].snapshot().talks_ok;
        let has_talked = || loads[0].snapshot().talks_ok > before + 160;
        eventually("further connections", SETTLE_MAX, has_talked).unwrap();
    };
    go_on();
    let (old, _) = cluster.active().unwrap();
    let atm = cluster.others(&old).remove(0);
    match after {
        After::Switchover => cluster.switchover(&atm).unwrap(),
        After::Move => {
            let owner = &cluster.status(&atm).unwrap().addresses[0].holder;
            retry_atmctl(&cluster, &atm, &["atm", "disable", owner]);
        }
        After::Crash => drop(cluster.fail_over(Fault::KILL).unwrap()),
    }
    let nemesis = Nemesis::new(&cluster);
    let mut cuts = Vec::new();
    for (old, new) in [("serv1", "serv3"), ("serv2", "serv4")] {
        retry_atmctl(&cluster, &atm, &["server", "enable", new]);
        retry_atmctl(&cluster, &atm, &["server", "drain", old, "--wait"]);
        let target = Target::Host(old.to_owned());
        cuts.push(nemesis.inject(target, Fault::CUT).unwrap());
        go_on();
    }
    let status = wait_for_status(&cluster, "connections at the new servers", &[&atm], |it| {
        let new = it
            .servers
            .iter()
            .skip(2)
            .flat_map(|server| &server.services);
        new.filter(|service| service.connections > 0).count() == 2
    });
    let homes = status.virtual_hosts[0].services[0].homes.as_ref().unwrap();
    assert_eq!(homes.orphans, after == After::Crash, "{homes:?}");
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
