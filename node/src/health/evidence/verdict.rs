//! Combines the observations of all ATMs into one verdict for an endpoint. This module does no IO.

use std::time::Duration;

use model::Instant;
use proto::admin::v1::Evidence;
use proto::admin::v1::evidence::State;

use super::Observation;

/// Judges an endpoint from each ATM's name and observation. The latest news decides: a failure
/// counts only if no probe has passed since it began, so one ATM's own fault is no verdict.
pub(super) fn judge(seen: &[(&str, &Observation)], fresh_for: Duration, now: Instant) -> Evidence {
    let latest = |time: fn(&Observation) -> Option<Instant>| {
        seen.iter()
            .filter_map(|(atm, it)| Some((time(it)?, *atm)))
            .max()
    };
    let evidence = |state: State, (at, atm): (Instant, &str)| Evidence {
        state: state.into(),
        atm: atm.to_owned(),
        age_ms: u64::try_from(now.saturating_since(at).as_millis()).unwrap_or(u64::MAX),
        ..Evidence::default()
    };
    let (handshake, passed) = (latest(|it| it.handshake), latest(|it| it.passed));
    let is_fresh = |(at, _): &(Instant, &str)| now < *at + fresh_for;
    let success = handshake.max(passed).filter(is_fresh);
    let failures = seen
        .iter()
        .filter_map(|(atm, it)| Some((it.failure.as_ref()?, *atm)));
    let failures = failures.filter(|(it, _)| success.is_none_or(|(at, _)| at < it.since));
    // An ATM has already weighed its own handshakes. A later one elsewhere follows a failover.
    let clients = latest(|it| it.clients_failing).filter(|(since, failing)| {
        seen.iter()
            .all(|(atm, it)| atm == failing || it.handshake < Some(*since))
    });
    let mut verdict = match (failures.min_by_key(|(it, _)| it.since), success) {
        (Some((failure, atm)), _) => {
            let arrivals = seen
                .iter()
                .filter_map(|(atm, it)| Some((it.arrival.as_ref()?, *atm)));
            let arrival = arrivals
                .filter(|(it, _)| it.at >= failure.since)
                .max_by_key(|(it, _)| it.at);
            let mut verdict = evidence(State::ProbeFails, (failure.since, atm));
            verdict.failure.clone_from(&failure.why);
            if let Some((arrival, forwarder)) = arrival {
                forwarder.clone_into(&mut verdict.forwarder);
                verdict.server.clone_from(&arrival.server);
                verdict.dropped.clone_from(&arrival.dropped);
            }
            verdict
        }
        (None, Some(success)) => match handshake.filter(is_fresh) {
            Some(handshake) => evidence(State::Handshake, handshake),
            None => evidence(State::Probe, success),
        },
        (None, None) => evidence(State::Pending, (now, "")),
    };
    if let Some(clients) = clients {
        // Keep the end of a failed probe, because it probably shows the cause.
        verdict.state = State::ClientsFail.into();
        if verdict.failure.is_empty() {
            verdict = evidence(State::ClientsFail, clients);
        }
    }
    verdict
}

#[cfg(test)]
mod tests {
    use super::super::{Arrival, Failure};
    use super::*;

    fn at(second: u64) -> Instant {
        Instant::BOOT + Duration::from_secs(second)
    }

    /// Judges at second 100. Each word is one ATM's observation: a letter and its time. `p` is a
    /// passed probe, `f` a failing one, `h` a handshake, `c` failing clients and `a` an arrival.
    fn verdict(words: &str) -> Evidence {
        let observations = Vec::from_iter(words.split_whitespace().map(|word| {
            let (time, mut seen) = (at(word[1..].parse().unwrap()), Observation::default());
            match &word[..1] {
                "p" => seen.passed = Some(time),
                "h" => seen.handshake = Some(time),
                "c" => seen.clients_failing = Some(time),
                "f" => {
                    seen.failure = Some(Failure {
                        since: time,
                        why: "no reply".into(),
                    })
                }
                _ => {
                    seen.arrival = Some(Arrival {
                        at: time,
                        server: "serv1".into(),
                        dropped: String::new(),
                    })
                }
            }
            (word, seen)
        }));
        let seen = Vec::from_iter(observations.iter().map(|(atm, it)| (*atm, it)));
        judge(&seen, Duration::from_secs(15), at(100))
    }

    #[test]
    fn the_latest_news_decides() {
        for (words, state, atm) in [
            ("", State::Pending, ""),
            ("p80 h80", State::Pending, ""),
            ("p96", State::Probe, "p96"),
            ("p96 h90", State::Handshake, "h90"),
            ("p96 f10", State::Probe, "p96"),
            ("p92 f10 f97", State::ProbeFails, "f97"),
            ("h99 f10", State::Handshake, "h99"),
            ("h80 f10", State::ProbeFails, "f10"),
            ("p99 c95", State::ClientsFail, "c95"),
            ("h96 c95", State::Handshake, "h96"),
            ("f90 c95", State::ClientsFail, "f90"),
        ] {
            let found = verdict(words);
            assert_eq!((found.state(), found.atm.as_str()), (state, atm), "{words}");
        }
    }

    #[test]
    fn only_an_arrival_during_the_failure_shows_where_the_probe_ends() {
        assert_eq!(verdict("f95 a94").forwarder, "");
        let found = verdict("f95 a98");
        assert_eq!(
            (found.forwarder.as_str(), found.server.as_str()),
            ("a98", "serv1")
        );
    }
}
