//! Combines the observations of all ATMs into one verdict for an endpoint. This module does no IO.

use std::time::Duration;

use model::Instant;
use proto::admin::v1::Evidence;
use proto::admin::v1::evidence::State;

use super::{Failure, Observation, ProbeError};
use crate::timing::millis;

/// Probes must fail for this long to prove an outage. By then the owner has looked for clients.
const PROOF: Duration = Duration::from_secs(6);

/// Returns the failure of the probes if it has lasted for [`PROOF`], and neither a probe nor a
/// client has got through since it began.
pub(super) fn lasting_failure<'a>(
    seen: &[(&str, &'a Observation)],
    now: Instant,
) -> Option<&'a Failure> {
    let success = seen
        .iter()
        .filter_map(|(_, it)| it.passed.max(it.handshake))
        .max();
    let failures = seen.iter().filter_map(|(_, it)| it.failure.as_ref());
    let first = failures
        .filter(|it| Some(it.since) > success)
        .min_by_key(|it| it.since);
    first.filter(|it| now >= it.since + PROOF)
}

/// Returns the time since which an endpoint is proven to be down: its probes passed until a
/// [`lasting_failure`] began. One that has never passed may be impossible in this network.
pub(super) fn down_since(
    seen: &[(&str, &Observation)],
    fresh_for: Duration,
    now: Instant,
) -> Option<Instant> {
    let passed = seen.iter().filter_map(|(_, it)| it.passed).max()?;
    let since = lasting_failure(seen, now)?.since;
    (since < passed + fresh_for).then_some(since)
}

/// Judges an endpoint from each ATM's name and observation. The latest news decides: a failure
/// counts only if no probe has passed since it began, so one ATM's own fault is no verdict.
///
/// A probe from a `translating` ATM outweighs only the failures of such ATMs. kube-proxy treats a
/// probe from its own host as internal, so it may pass where no client does.
pub(super) fn judge(
    seen: &[(&str, &Observation)],
    translating: &[String],
    fresh_for: Duration,
    now: Instant,
) -> Evidence {
    let translates = |atm: &str| translating.iter().any(|it| it == atm);
    let comparable = |failing: &str| {
        let all = seen.iter().copied();
        Vec::from_iter(all.filter(|(atm, _)| translates(failing) || !translates(atm)))
    };
    let latest = |time: fn(&Observation) -> Option<Instant>| {
        seen.iter()
            .filter_map(|(atm, it)| Some((time(it)?, *atm)))
            .max()
    };
    let evidence = |state: State, (at, atm): (Instant, &str)| Evidence {
        state: state.into(),
        atm: atm.to_owned(),
        age_ms: millis(now.saturating_since(at)),
        ..Evidence::default()
    };
    let (handshake, passed) = (latest(|it| it.handshake), latest(|it| it.passed));
    let is_fresh = |(at, _): &(Instant, &str)| now < *at + fresh_for;
    let success = handshake.max(passed).filter(is_fresh);
    let failures = seen
        .iter()
        .filter_map(|(atm, it)| Some((it.failure.as_ref()?, *atm)));
    let failures = failures.filter(|(failure, atm)| {
        let others = comparable(atm).into_iter();
        let passes = others.filter_map(|(atm, it)| Some((it.passed?, atm)));
        let mut successes = passes.chain(handshake).filter(is_fresh);
        successes.all(|(at, _)| at < failure.since)
    });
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
            let down = down_since(&comparable(atm), fresh_for, now);
            let state = down.map_or(State::ProbeFails, |_| State::Down);
            let mut verdict = evidence(state, (failure.since, atm));
            verdict.failure = failure.why.to_string();
            verdict.refused = failure.why == ProbeError::Refused;
            if let Some((arrival, forwarder)) = arrival {
                forwarder.clone_into(&mut verdict.forwarder);
                verdict.server.clone_from(&arrival.server);
                verdict.dropped.clone_from(&arrival.dropped);
            }
            verdict
        }
        (None, Some(success)) => match (find_unanswered(seen), handshake.filter(is_fresh)) {
            (Some(unanswered), _) => evidence(State::Pending, unanswered),
            (None, Some(handshake)) => evidence(State::Handshake, handshake),
            (None, None) => evidence(State::Probe, success),
        },
        (None, None) => evidence(State::Pending, (now, "")),
    };
    let mut stalls = seen.iter();
    let stall = stalls.find_map(|(atm, it)| Some((it.stalled.as_ref()?, *atm)));
    if let Some(((since, server), atm)) = stall.filter(|_| verdict.failure.is_empty()) {
        verdict = evidence(State::Stalled, (*since, atm));
        verdict.server.clone_from(server);
    }
    if let Some(clients) = clients.filter(|_| verdict.state() != State::Down) {
        // Keep the end of a failed probe, because it probably shows the cause.
        verdict.state = State::ClientsFail.into();
        if verdict.failure.is_empty() {
            verdict = evidence(State::ClientsFail, clients);
        }
    }
    verdict
}

/// Returns an ATM whose new connections go unanswered and whose own probes fail too, and the time
/// since which they do. Behind ECMP, the probes of the others may all take other ways.
fn find_unanswered<'a>(seen: &[(&'a str, &Observation)]) -> Option<(Instant, &'a str)> {
    let mut failing = seen.iter().filter(|(_, it)| it.failure.is_some());
    failing.find_map(|(atm, it)| Some((it.unanswered?, *atm)))
}

#[cfg(test)]
mod tests {
    use super::super::{Arrival, Failure};
    use super::*;

    fn at(second: u64) -> Instant {
        Instant::BOOT + Duration::from_secs(second)
    }

    /// Judges at second 100. Each word is one ATM's observation: a letter and its time. `p` is a
    /// passed probe, `f` a failing one, `h` a handshake, `c` failing clients, `s` stalled ones,
    /// `u` unanswered SYNs and `a` an arrival. An ATM with a capital letter translates the VIP.
    fn verdict(words: &str) -> Evidence {
        let observations = Vec::from_iter(words.split_whitespace().map(|word| {
            let (time, mut seen) = (at(word[1..].parse().unwrap()), Observation::default());
            match word[..1].to_lowercase().as_str() {
                "p" => seen.passed = Some(time),
                "h" => seen.handshake = Some(time),
                "u" => seen.unanswered = Some(time),
                "c" => seen.clients_failing = Some(time),
                "s" => seen.stalled = Some((time, "serv1".into())),
                "f" => {
                    seen.failure = Some(Failure {
                        since: time,
                        why: ProbeError::NoReply,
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
        let capitals = words
            .split_whitespace()
            .filter(|it| it.starts_with(char::is_uppercase));
        let translating = Vec::from_iter(capitals.map(str::to_owned));
        judge(&seen, &translating, Duration::from_secs(15), at(100))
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
            ("p99 h99 s90", State::Stalled, "s90"),
            ("f95 s90", State::ProbeFails, "f95"),
            ("p99 c95", State::ClientsFail, "c95"),
            ("h96 c95", State::Handshake, "h96"),
            ("f90 c95", State::ClientsFail, "f90"),
            ("p88 f92", State::Down, "f92"),
            ("p88 f92 c95", State::Down, "f92"),
            ("p10 f92", State::ProbeFails, "f92"),
            ("p85 h89 f90", State::Down, "f90"),
            ("p50 f55 h60", State::ProbeFails, "f55"),
            ("p96 u97", State::Probe, "p96"),
            ("P96", State::Probe, "P96"),
            ("P96 f10", State::ProbeFails, "f10"),
            ("P96 p88 f92", State::Down, "f92"),
            ("P96 p95 f10", State::Probe, "P96"),
            ("P96 H95 f10", State::Handshake, "H95"),
            ("P96 F10", State::Probe, "P96"),
            ("P88 F92", State::Down, "F92"),
        ] {
            let found = verdict(words);
            assert_eq!((found.state(), found.atm.as_str()), (state, atm), "{words}");
        }
    }

    #[test]
    fn unanswered_syns_at_one_atm_count_only_if_its_own_probes_fail() {
        let other = Observation {
            passed: Some(at(99)),
            handshake: Some(at(99)),
            ..Observation::default()
        };
        let failure = Failure {
            since: at(98),
            why: ProbeError::NoReply,
        };
        for (failure, state) in [(None, State::Handshake), (Some(failure), State::Pending)] {
            let own = Observation {
                unanswered: Some(at(96)),
                failure,
                ..Observation::default()
            };
            let seen = [("atm1", &own), ("atm2", &other)];
            assert_eq!(
                judge(&seen, &[], Duration::from_secs(15), at(100)).state(),
                state
            );
        }
    }

    #[test]
    fn only_an_arrival_during_the_failure_shows_where_the_probe_ends() {
        assert_eq!(verdict("f95 a94").forwarder, "");
        assert_eq!(verdict("f95 P99 A98").forwarder, "A98");
        let found = verdict("f95 a98");
        assert_eq!(
            (found.forwarder.as_str(), found.server.as_str()),
            ("a98", "serv1")
        );
    }
}
