//! Backups replace a dead leader at once, but wait for the heartbeat timeout if it is merely
//! unresponsive. With HeartBeatDelay 1 s the difference is ten seconds.

use std::thread::{scope, sleep};
use std::time::Duration;

use chaos_tests::cluster::with_heartbeats;
use chaos_tests::lab::Impairment;
use chaos_tests::nemesis::Fault;

use crate::common::{ensure, require_lab, retry, wait};
use crate::fixture::{Spec, start};

const HEARTBEAT: Duration = Duration::from_secs(1);
const LOST: u32 = 10;

/// The timeout expires 10.05 s after the last heartbeat. That heartbeat may precede the fault by up
/// to 1 s, or by more on a loaded machine.
const BY_SILENCE_MIN: Duration = Duration::from_secs(7);
const BY_SILENCE_MAX: Duration = Duration::from_secs(40);
const BY_REFUSAL_MAX: Duration = BY_SILENCE_MIN;

#[test]
fn a_killed_leader_is_replaced_at_once_and_a_stopped_one_after_the_timeout() {
    let cluster = start!(Spec::file(with_heartbeats(3, 1, HEARTBEAT, LOST).unwrap()));
    let elected_after = |fault| {
        let injected = cluster.fail_over(fault);
        let timeline = injected.status.last_failover.unwrap();
        let elected = timeline.unix_ns(timeline.elected_at_ns);
        cluster.heal(&injected);
        Duration::from_nanos(elected.saturating_sub(injected.injected_at))
    };
    let killed = elected_after(Fault::KILL);
    let stopped = elected_after(Fault::STOP);
    println!("elected after kill -9: {killed:?}, after SIGSTOP: {stopped:?}");
    assert!(killed < BY_REFUSAL_MAX, "{killed:?}");
    assert!(
        (BY_SILENCE_MIN..BY_SILENCE_MAX).contains(&stopped),
        "{stopped:?}"
    );
}

/// The heartbeat timeout is five seconds here, which leaves a margin of one second for a loaded
/// machine.
#[test]
fn a_pause_within_the_allowed_silence_is_no_failover() {
    require_lab!();
    let (heartbeat, lost) = (Duration::from_millis(200), 25);
    let cluster = Spec::file(with_heartbeats(3, 1, heartbeat, lost).unwrap()).start();
    let (active, before) = cluster.active();
    for paused in [vec![active.clone()], cluster.others(&active)] {
        for host in &paused {
            cluster.inject(Fault::STOP, host);
        }
        sleep(heartbeat * (lost * 3 / 4));
        for host in &paused {
            cluster.lab().resume(host).unwrap();
        }
        sleep(heartbeat * (lost + 5));
        assert_eq!(cluster.active().1.epoch, before.epoch, "{paused:?}");
    }
}

#[test]
fn a_switchover_that_is_repeated_while_the_lease_has_lapsed_moves_nothing() {
    let heartbeat = Duration::from_millis(200);
    let cluster = start!(Spec::file(with_heartbeats(3, 1, heartbeat, 25).unwrap()));
    let (first, before) = cluster.active();
    let switchover = ["switchover", "--epoch", &before.epoch.to_string()];
    cluster.retry_atmctl(&first, &switchover);
    let (active, _) = cluster.active();
    assert_ne!(active, first);

    let lapses = || cluster.log(&active).matches("lease expired").count();
    let (earlier, backups) = (lapses(), cluster.others(&active));
    for host in &backups {
        cluster.inject(Fault::STOP, host);
    }
    wait("the lease lapses", || lapses() > earlier);
    scope(|scope| {
        scope.spawn(|| cluster.retry_atmctl(&active, &switchover));
        // The request arrives meanwhile.
        sleep(heartbeat * 2);
        for host in &backups {
            cluster.lab().resume(host).unwrap();
        }
    });
    // The epoch proves nothing, because the backups may begin an election when they resume.
    let log = cluster.log(&active);
    assert!(!log.contains("switchover begins"), "{log}");
}

/// One backup is isolated, and another still receives heartbeats and never suspects the leader. The
/// remaining two are not a quorum (openraft issue 2080). The test keeps reading the configuration,
/// because each read triggers an extra heartbeat.
#[test]
fn a_leader_that_reaches_only_one_of_four_backups_makes_way() {
    let cluster = start!(Spec::new(5, 1));
    let (leader, before) = cluster.active();
    let backups = cluster.others(&leader);
    cluster.inject(Fault::CUT, &backups[3]);
    let cut = Impairment::cut(std::slice::from_ref(&leader), &backups[1..]);
    let cuts = [cut.reversed(), cut];
    cluster.lab().impair("bridge", &cuts).unwrap();
    // Search the logs, because `status` would block on the unreachable ATMs and interrupt the
    // configuration reads.
    let is_later = |rest: &str| {
        let epoch = rest.split(' ').next().and_then(|it| it.parse::<u64>().ok());
        epoch.is_some_and(|epoch| epoch > before.epoch)
    };
    retry("another one is active", || {
        let read = ["--timeout", "0.1", "config", "show"];
        cluster.atmctl(&leader, &read);
        let logs = backups.iter().map(|host| cluster.log(host));
        let logs: String = logs.collect();
        let has_begun = logs.split("lease acquired epoch=").skip(1).any(is_later);
        ensure(has_begun, logs)
    });
}
