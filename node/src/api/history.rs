//! Derives the past moves and outages from the event log, so that all clients count the same ones.

use std::collections::BTreeMap;

use model::health::{ClusterEvent, EventKind, Events, HOST};
use proto::admin::v1;

use super::events::event;

/// The kind of a move that no switchover has announced.
const FAILOVER: &str = "failover";

/// Adds the history of the cluster, and the outages of the servers that `status` lists.
pub(super) fn add(status: &mut v1::GetStatusResponse, events: &Events) {
    let outages = events.since(0).filter(|it| it.kind == EventKind::Outage);
    let mut times = events.since(0).map(|it| it.at_ms);
    status.history = Some(v1::History {
        since_unix_ms: times.find(|at| *at > 0).unwrap_or_default(),
        moves: moves(events.since(0)),
        outages: outages.map(event).collect(),
    });
    let checks = outages_by_check(events.since(0));
    for server in &mut status.servers {
        for own in &mut server.services {
            let past = [HOST, &own.name].map(|check| checks.get(&(server.name.as_str(), check)));
            // The events may lack the present failure, or the end of a removed server's.
            let past = past.into_iter().flatten().flatten();
            let past = past.filter(|it| it.until_unix_ms > 0).cloned();
            let present = server.down.iter().chain(&own.down).map(|it| v1::Outage {
                from_unix_ms: it.since_unix_ms,
                until_unix_ms: 0,
                reason: it.reason.clone(),
            });
            own.outages = join_overlapping(past.chain(present).collect());
        }
    }
}

/// Returns each change of the active ATM, and each move of addresses between ATMs.
///
/// The first active ATM is no move. Neither is one that begins a new epoch, as after serving alone.
fn moves<'e>(events: impl Iterator<Item = &'e ClusterEvent>) -> Vec<v1::Event> {
    let (mut moves, mut active, mut switchover) = (Vec::new(), None, None);
    for it in events {
        if it.kind == EventKind::Switchover {
            switchover = Some(it);
        } else if it.kind == EventKind::AddressesMoved {
            moves.push(event(it));
        } else if it.kind == EventKind::Active {
            let (to, why) = it.subject_and_detail();
            let (from, announced) = (active.replace(to), switchover.take());
            let Some(from) = from.filter(|from| *from != to) else {
                continue;
            };
            let (kind, text) = match (announced, why) {
                (Some(it), _) => (it.kind.as_str(), it.text.clone()),
                (None, "") => (FAILOVER, format!("{from} to {to}")),
                (None, why) => (FAILOVER, format!("{from} to {to}: {why}")),
            };
            moves.push(v1::Event {
                kind: kind.to_owned(),
                text,
                ..event(it)
            });
        }
    }
    moves
}

/// Returns the outages by server and service. A first verdict of "up" ends none.
fn outages_by_check<'e>(
    events: impl Iterator<Item = &'e ClusterEvent>,
) -> BTreeMap<(&'e str, &'e str), Vec<v1::Outage>> {
    let mut checks = BTreeMap::<_, Vec<v1::Outage>>::new();
    for it in events {
        let is_down = matches!(it.kind, EventKind::ServerDown | EventKind::ServiceDown);
        if !is_down && !matches!(it.kind, EventKind::ServerUp | EventKind::ServiceUp) {
            continue;
        }
        let outages = checks.entry((&*it.server, &*it.service)).or_default();
        match outages.last_mut().filter(|it| it.until_unix_ms == 0) {
            Some(open) if !is_down => open.until_unix_ms = it.at_ms,
            None if is_down => outages.push(v1::Outage {
                from_unix_ms: it.at_ms,
                until_unix_ms: 0,
                reason: it.text.clone(),
            }),
            Some(_) | None => {}
        }
    }
    checks
}

/// Counts a host that fails its ping and its check at once as one outage.
fn join_overlapping(mut outages: Vec<v1::Outage>) -> Vec<v1::Outage> {
    outages.sort_by_key(|it| it.from_unix_ms);
    // An outage that lasts has the end 0, which becomes the greatest.
    let end = |it: &v1::Outage| it.until_unix_ms.wrapping_sub(1);
    outages.dedup_by(|next, last| {
        let overlaps = next.from_unix_ms <= end(last);
        if overlaps && end(next) > end(last) {
            last.until_unix_ms = next.until_unix_ms;
        }
        overlaps
    });
    outages
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(all: &[(EventKind, &str, &str)]) -> Vec<ClusterEvent> {
        let events = (1..)
            .zip(all)
            .map(|(number, (kind, service, text))| ClusterEvent {
                number,
                at_ms: 1000 * number,
                kind: *kind,
                server: "serv1".into(),
                service: (*service).into(),
                text: (*text).into(),
            });
        events.collect()
    }

    #[test]
    fn each_change_of_the_active_atm_is_one_move() {
        use EventKind::{Active, Switchover};
        let events = log(&[
            (Active, "", "fd00::1: the first of this cluster"),
            (Switchover, "", "fd00::1 to fd00::2: by root"),
            (Active, "", "fd00::2: fd00::1 switched over"),
            (Switchover, "", "fd00::2 to fd00::1: it fails"),
            (Active, "", "fd00::2"),
            (Active, "", "fd00::1: no other ATM was heard"),
            (Active, "", "fd00::1: it served alone"),
        ]);
        let found = moves(events.iter()).into_iter();
        assert_eq!(
            Vec::from_iter(found.map(|it| format!("{} {} {}", it.number, it.kind, it.text))),
            [
                "3 switchover fd00::1 to fd00::2: by root",
                "6 failover fd00::2 to fd00::1: no other ATM was heard"
            ]
        );
    }

    #[test]
    fn a_first_verdict_is_no_outage_and_overlapping_ones_are_one() {
        use EventKind::{ServerDown, ServerUp, ServiceDown, ServiceUp};
        let events = log(&[
            (ServiceUp, "web", "passes"),
            (ServiceDown, "web", "refused"),
            (ServerDown, HOST, "no reply"),
            (ServiceUp, "web", "passes"),
            (ServerUp, HOST, "replies"),
            (ServiceDown, "web", "refused"),
            (ServerDown, HOST, "no reply"),
            (ServerUp, HOST, "replies"),
        ]);
        let spans = |events: &[ClusterEvent]| {
            let all = outages_by_check(events.iter()).into_values().flatten();
            let joined = join_overlapping(all.collect()).into_iter();
            Vec::from_iter(joined.map(|it| (it.from_unix_ms, it.until_unix_ms)))
        };
        assert_eq!(spans(&events[..1]), []);
        assert_eq!(spans(&events), [(2000, 5000), (6000, 0)]);
    }
}
