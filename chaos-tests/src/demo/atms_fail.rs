//! Takes the active ATM out of service in four ways: kill, pause, partition and switchover.

use std::time::{Duration, Instant};

use super::checklist::Checklist;
use super::clients::swaks;
use super::failover::{Failover, WireTimes, ms};
use super::idle::{SESSIONS, Sessions};
use super::senders::Senders;
use super::servers_fail::mail_flows;
use super::traffic::Traffic;
use crate::cluster::{ClusterError, InjectedFault, SETTLE_MAX, wait_until};
use crate::nemesis::Fault;

/// Each fault with its label.
const FAULTS: [(Fault, &str); 4] = [
    (Fault::KILL, "kill -9"),
    (Fault::STOP, "SIGSTOP"),
    (Fault::CUT_PEERS, "cut off"),
    (Fault::SWITCHOVER, "switchover"),
];

pub(super) fn run(
    checklist: &mut Checklist<'_>,
    traffic: Option<&Traffic>,
    mail: Option<&(Senders<'_>, Sessions<'_>)>,
) -> Result<(), ClusterError> {
    for (number, (fault, case)) in (1..).zip(FAULTS) {
        checklist.begin("the active ATM fails", case);
        traffic.inspect(|traffic| traffic.begin_case());
        let injected = checklist.cluster.fail_over(fault)?;
        if traffic.is_some() {
            failover(checklist, &injected, case)?;
        }
        if let Some((senders, _)) = mail {
            mail_flows(checklist, senders)?;
        }

        checklist.progress(&format!("{} comes back", injected.before));
        let begun = Instant::now();
        checklist.cluster.heal(&injected)?;
        checklist.time("the old ATM is a backup again after", begun.elapsed());
        if let Some((_, sessions)) = mail {
            announced(checklist, sessions, number)?;
        }
        if let Some(traffic) = traffic {
            traffic.goes_on(checklist);
        }
        let (active, status) = checklist.cluster.active()?;
        checklist.row(
            "active ATM afterwards",
            active,
            "no second failover",
            status.epoch == injected.status.epoch,
        );
        checklist.single_owner();
        checklist.done(&format!(
            "{} took over from {}",
            injected.after, injected.before
        ));
    }
    Ok(())
}

/// Measures a failover from the capture and from the new active ATM's status.
fn failover(
    checklist: &mut Checklist<'_>,
    injected: &InjectedFault,
    case: &str,
) -> Result<(), ClusterError> {
    let (cluster, since) = (checklist.cluster, injected.injected_at);
    let old = cluster.lab().host(&injected.before)?.mac();
    let observed = wait_until("a packet through the next ATM", SETTLE_MAX, || {
        WireTimes::among(&checklist.observed(), old, since).ok_or_else(|| "none".to_owned())
    })?;
    let timeline = cluster.failover_times(&injected.after)?;
    for (what, time_ms) in [
        ("another ATM forwards after", ms(since, observed.first_new)),
        ("no packet was forwarded for", observed.outage_ms(since)),
    ] {
        checklist.time(what, Duration::from_secs_f64(time_ms.max(0.0) / 1e3));
    }
    checklist.outcome.failovers.push(Failover {
        cause: case.to_owned(),
        from: injected.before.clone(),
        to: injected.after.clone(),
        milestones: observed.milestones(Some(&timeline), since),
    });
    Ok(())
}

/// Sends mail number `count` and checks that every idle session is notified.
fn announced(
    checklist: &mut Checklist<'_>,
    sessions: &Sessions<'_>,
    count: usize,
) -> Result<(), ClusterError> {
    swaks(checklist.cluster.lab(), "idle@mail.my.org", "announced")?;
    let events = wait_until("the mail is announced", SETTLE_MAX, || {
        match sessions.notified(count) {
            Ok(SESSIONS) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    checklist.row(
        "idle IMAP sessions notified of new mail",
        format!("{} of {SESSIONS}", sessions.notified(count)?),
        "all",
        events.is_ok(),
    );
    Ok(())
}
