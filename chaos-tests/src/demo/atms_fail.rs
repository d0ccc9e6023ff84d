//! Loses the active ATM in four ways: kill, pause, partition and switchover.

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

/// Limit from the fault to the first forwarded packet. It is generous because elections on a busy
/// machine wait for disk and CPU.
const FAILOVER_MAX_MS: f64 = 1500.0;

/// Limit on the outage of a switchover, which takes two commits and one election.
const SWITCHOVER_MAX_MS: f64 = 500.0;

/// Each fault with its label and the longest allowed outage in ms.
const FAULTS: [(Fault, &str, f64); 4] = [
    (Fault::KILL, "kill -9", FAILOVER_MAX_MS),
    (Fault::STOP, "SIGSTOP", FAILOVER_MAX_MS),
    (Fault::CUT_PEERS, "cut off", FAILOVER_MAX_MS),
    (Fault::SWITCHOVER, "switchover", SWITCHOVER_MAX_MS),
];

/// Longest allowed stall: the longest failover can lose a retransmission, and TCP sends the next
/// after 3.0 s.
const SILENCE_MAX: Duration = Duration::from_millis(3500);

/// Limit for notifying a session of new mail. Dovecot polls every 5 s at worst.
const ANNOUNCED_MAX: Duration = Duration::from_secs(15);

pub(super) fn run(
    checklist: &mut Checklist<'_>,
    traffic: Option<&Traffic>,
    mail: Option<&(Senders<'_>, Sessions<'_>)>,
) -> Result<(), ClusterError> {
    for (number, (fault, case, outage_max)) in (1..).zip(FAULTS) {
        checklist.begin("the active ATM fails", case);
        traffic.inspect(|traffic| traffic.begin_case());
        let injected = checklist.cluster.fail_over(fault)?;
        if traffic.is_some() {
            failover(checklist, &injected, case, outage_max)?;
        }
        if let Some((senders, _)) = mail {
            mail_flows(checklist, senders)?;
        }

        checklist.progress(&format!("{} comes back", injected.before));
        let begun = Instant::now();
        checklist.cluster.heal(&injected)?;
        checklist.within(
            "the old ATM is a backup again after",
            begun.elapsed(),
            SETTLE_MAX,
        );
        if let Some((_, sessions)) = mail {
            announced(checklist, sessions, number)?;
        }
        if let Some(traffic) = traffic {
            traffic.goes_on(checklist, SILENCE_MAX);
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
    outage_max: f64,
) -> Result<(), ClusterError> {
    let (cluster, since) = (checklist.cluster, injected.injected_at);
    let old = cluster.lab().host(&injected.before)?.mac();
    let observed = wait_until("a packet through the next ATM", SETTLE_MAX, || {
        WireTimes::among(&checklist.observed(), old, since).ok_or_else(|| "none".to_owned())
    })?;
    let timeline = cluster.failover_times(&injected.after)?;
    let first = ms(since, observed.first_new);
    checklist.row(
        "another ATM forwards after",
        format!("{first:.0} ms"),
        format!("<= {FAILOVER_MAX_MS} ms"),
        first <= FAILOVER_MAX_MS,
    );
    let outage = observed.outage_ms(since);
    checklist.row(
        "no packet was forwarded for",
        format!("{outage:.0} ms"),
        format!("<= {FAILOVER_MAX_MS}, switchover {SWITCHOVER_MAX_MS} ms"),
        outage <= outage_max,
    );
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
    let events = wait_until("the mail is announced", ANNOUNCED_MAX, || {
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
