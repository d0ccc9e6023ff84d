//! Decides when each endpoint is probed, and keeps the results. This module does no IO.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::Instant;
use model::ids::Epoch;

use super::probe::{Egress, ProbeError};
use super::{Endpoint, Failure, Kind, Observation};

/// The interval between the probes of an endpoint that works, and of one that does not.
const INTERVAL: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_secs(1);

/// The number of failed probes in a row that are reported. At a loss of 1 % on each link, that
/// happens to about one probe in 5,000.
const FAILURES_MIN: u32 = 3;

/// The shortest time between two probes. It stretches [`INTERVAL`] above 50 endpoints.
const SPACING: Duration = Duration::from_millis(100);

/// Replaces [`SPACING`] before an endpoint's first probe, for which the status waits.
const FIRST_SPACING: Duration = Duration::from_millis(10);

/// Returns the time for which evidence counts in a cluster with `endpoints` endpoints.
pub(super) fn fresh_for(endpoints: usize) -> Duration {
    let round = SPACING.saturating_mul(u32::try_from(endpoints).unwrap_or(u32::MAX));
    round.max(INTERVAL).saturating_mul(3)
}

/// The ATM that serves an endpoint's address, as far as it matters for the probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProbedOwner {
    /// This ATM or none, so there is nothing to probe.
    NoOther,
    Other(Epoch),
    /// All ATMs, behind ECMP.
    All,
}

#[derive(Debug, Default)]
pub(super) struct Schedule {
    entries: BTreeMap<Endpoint, Entry>,
    /// The endpoints that wait for their next probe, each with its due time.
    queue: BTreeSet<(Instant, Endpoint)>,
    /// Like `queue`, for the endpoints whose failures are not reported yet. These go first, because
    /// `queue` is always overdue in a large cluster.
    retries: BTreeSet<(Instant, Endpoint)>,
    /// The endpoints at which this ATM forwards SYNs that lead to no handshake.
    unanswered: BTreeSet<Endpoint>,
    last_sent: Instant,
}

#[derive(Debug)]
struct Entry {
    owner: ProbedOwner,
    egress: Egress,
    passed: Option<Instant>,
    /// The failures since `passed`, and their number.
    failure: Option<(Failure, u32)>,
    /// The time at which its latest probe was sent.
    sent: Instant,
    /// True if clients seem to fail too, so that one failed probe is enough.
    is_doubted: bool,
    is_in_flight: bool,
}

impl Entry {
    /// Returns the failures if they are enough to be reported.
    fn reported_failure(&self) -> Option<&Failure> {
        let (failure, count) = self.failure.as_ref()?;
        (*count >= FAILURES_MIN || self.is_doubted).then_some(failure)
    }
}

/// A probe that is in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    pub(super) endpoint: Endpoint,
    pub(super) egress: Egress,
    owner: ProbedOwner,
    sent: Instant,
}

impl Schedule {
    /// Sets the endpoints. One that is new or has a new owner is probed at once. Its last success
    /// still counts, so that a failover alone causes no warning.
    pub(super) fn follow(&mut self, endpoints: &BTreeMap<Endpoint, ProbedOwner>, now: Instant) {
        self.entries.retain(|it, _| endpoints.contains_key(it));
        let is_unchanged =
            |it: &Endpoint| self.entries.get(it).map(|it| &it.owner) == endpoints.get(it);
        for queue in [&mut self.queue, &mut self.retries] {
            queue.retain(|(_, it)| endpoints.contains_key(it) && is_unchanged(it));
        }
        for (&endpoint, &owner) in endpoints {
            let before = self.entries.get(&endpoint);
            if before.is_some_and(|it| it.owner == owner) {
                continue;
            }
            let passed = before.and_then(|it| it.passed);
            let entry = Entry {
                owner,
                egress: if owner == ProbedOwner::All {
                    Egress::Bound
                } else {
                    Egress::Routed
                },
                passed,
                failure: None,
                sent: Instant::BOOT,
                is_doubted: false,
                is_in_flight: false,
            };
            self.entries.insert(endpoint, entry);
            if owner != ProbedOwner::NoOther {
                self.queue
                    .insert((passed.map_or(Instant::BOOT, |_| now), endpoint));
            }
        }
    }

    /// Probes `endpoint` now, because its clients seem to fail. Anybody can make them seem so, and
    /// this therefore does nothing within [`RETRY`] of the last probe.
    pub(super) fn doubt(&mut self, endpoint: Endpoint, now: Instant) {
        let Some(entry) = self
            .entries
            .get_mut(&endpoint)
            .filter(|it| now >= it.sent + RETRY)
        else {
            return;
        };
        if self.queue.remove(&(entry.sent + INTERVAL, endpoint)) {
            entry.is_doubted = true;
            self.retries.insert((now, endpoint));
        }
    }

    /// Sets the endpoints whose SYNs go unanswered here. Behind ECMP, these are probed through this
    /// ATM's own dataplane, because the router may send all other probes to other ATMs.
    pub(super) fn set_unanswered(&mut self, endpoints: BTreeSet<Endpoint>, now: Instant) {
        endpoints.iter().for_each(|at| self.doubt(*at, now));
        self.unanswered = endpoints;
    }

    /// Forgets the failures of `endpoint` and probes it now, because its host has come back.
    pub(super) fn restart(&mut self, endpoint: Endpoint, now: Instant) {
        let entry = self.entries.get_mut(&endpoint);
        if let Some(entry) = entry.filter(|it| it.failure.is_some()) {
            (entry.failure, entry.is_in_flight) = (None, false);
            for queue in [&mut self.queue, &mut self.retries] {
                queue.retain(|(_, it)| *it != endpoint);
            }
            self.retries.insert((now, endpoint));
        }
    }

    /// Returns the time of the next probe, if there is one.
    pub(super) fn due(&self) -> Option<Instant> {
        let (due, _) = *self
            .queue
            .first()
            .into_iter()
            .chain(self.retries.first())
            .min()?;
        let spacing = if due == Instant::BOOT {
            FIRST_SPACING
        } else {
            SPACING
        };
        Some(due.max(self.last_sent + spacing))
    }

    /// Returns the probe to send now, if one is due.
    pub(super) fn take(&mut self, now: Instant) -> Option<Attempt> {
        self.due().filter(|due| *due <= now)?;
        let (_, endpoint) = match self.retries.first() {
            Some((due, _)) if *due <= now => self.retries.pop_first(),
            Some(_) | None => self.queue.pop_first(),
        }?;
        let entry = self.entries.get_mut(&endpoint)?;
        (self.last_sent, entry.sent, entry.is_in_flight) = (now, now, true);
        let is_own = entry.owner == ProbedOwner::All && self.unanswered.contains(&endpoint);
        Some(Attempt {
            endpoint,
            egress: if is_own { Egress::Routed } else { entry.egress },
            owner: entry.owner,
            sent: now,
        })
    }

    /// Records the result of a probe. Returns true if the active ATM should learn of it at once.
    pub(super) fn record(&mut self, attempt: Attempt, result: Result<(), ProbeError>) -> bool {
        let entry = self.entries.get_mut(&attempt.endpoint);
        let Some(entry) = entry.filter(|it| it.owner == attempt.owner && it.is_in_flight) else {
            return false;
        };
        entry.is_in_flight = false;
        let was_reported = entry.reported_failure().is_some();
        let before = entry.failure.take();
        let count = before.as_ref().map_or(0, |(_, count)| *count);
        let Err(why) = result else {
            self.queue
                .insert((attempt.sent + INTERVAL, attempt.endpoint));
            let last = entry.passed.replace(attempt.sent);
            let was_doubted = std::mem::take(&mut entry.is_doubted);
            return last.is_none_or(|at| attempt.sent > at + 2 * INTERVAL)
                || was_reported
                || was_doubted;
        };
        if count < FAILURES_MIN - 1 {
            self.retries
                .insert((attempt.sent + RETRY, attempt.endpoint));
        } else {
            // A program may listen at the floating address alone, so its ATM refuses for good.
            let pause = if attempt.endpoint.kind == Kind::Atm {
                INTERVAL
            } else {
                RETRY
            };
            self.queue.insert((attempt.sent + pause, attempt.endpoint));
        }
        let has_reply = why == ProbeError::Refused;
        let failure = match before {
            // The alternative egress usually fails for the same cause, in other words.
            Some((before, _))
                if attempt.egress == Egress::Bound
                    && entry.owner != ProbedOwner::All
                    && !has_reply
                    && before.why != ProbeError::Refused =>
            {
                before
            }
            Some((Failure { since, .. }, _)) => Failure { since, why },
            None => Failure {
                since: attempt.sent,
                why,
            },
        };
        entry.failure = Some((failure, count.saturating_add(1)));
        entry.egress = match entry.egress {
            works if has_reply || attempt.endpoint.kind == Kind::Atm => works,
            Egress::Bound if entry.owner != ProbedOwner::All => Egress::Routed,
            Egress::Routed | Egress::Bound => Egress::Bound,
        };
        !was_reported && entry.reported_failure().is_some()
    }

    /// Returns the results. An endpoint that is no longer probed is included while its last success
    /// is recent enough to show that a failure is new.
    pub(super) fn results(&self, now: Instant) -> impl Iterator<Item = (Endpoint, Observation)> {
        let kept_for = 4 * fresh_for(self.entries.len());
        let entries = self.entries.iter().filter(move |(_, it)| {
            it.owner != ProbedOwner::NoOther || it.passed.is_some_and(|at| now < at + kept_for)
        });
        entries.map(|(endpoint, entry)| {
            let observation = Observation {
                passed: entry.passed,
                failure: entry.reported_failure().cloned(),
                ..Observation::default()
            };
            (*endpoint, observation)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OTHER: ProbedOwner = ProbedOwner::Other(Epoch(1));

    fn at(ms: u64) -> Instant {
        Instant::BOOT + Duration::from_millis(1_000_000 + ms)
    }

    fn endpoints(count: u16, owner: ProbedOwner) -> BTreeMap<Endpoint, ProbedOwner> {
        let (address, kind) = ([10, 0, 0, 1].into(), Kind::Tcp);
        (0..count)
            .map(|port| {
                (
                    Endpoint {
                        address,
                        kind,
                        port,
                    },
                    owner,
                )
            })
            .collect()
    }

    /// Runs from `from` to `to`, in milliseconds. Returns the egress of each probe.
    fn run(
        schedule: &mut Schedule,
        (from, to): (u64, u64),
        passes: impl Fn(Egress) -> bool,
    ) -> Vec<Egress> {
        let mut sent = Vec::new();
        for ms in (from..to).step_by(10) {
            if let Some(attempt) = schedule.take(at(ms)) {
                sent.push(attempt.egress);
                schedule.record(
                    attempt,
                    passes(attempt.egress)
                        .then_some(())
                        .ok_or(ProbeError::NoReply),
                );
            }
        }
        sent
    }

    fn failing_since(schedule: &Schedule) -> Option<Instant> {
        let (_, result) = schedule.results(at(0)).next()?;
        Some(result.failure?.since)
    }

    #[test]
    fn only_three_failures_in_a_row_count_and_a_new_owner_clears_them() {
        let mut schedule = Schedule::default();
        schedule.follow(&endpoints(1, OTHER), at(0));
        assert_eq!(run(&mut schedule, (0, 10_000), |_| true).len(), 2);
        run(&mut schedule, (10_000, 12_000), |_| false);
        assert_eq!(failing_since(&schedule), None);
        run(&mut schedule, (12_000, 13_000), |_| false);
        assert_eq!(failing_since(&schedule), Some(at(10_000)));
        schedule.follow(&endpoints(1, ProbedOwner::NoOther), at(13_000));
        assert_eq!((failing_since(&schedule), schedule.due()), (None, None));
    }

    #[test]
    fn doubts_start_at_most_one_probe_a_second_and_one_failure_confirms_them() {
        let (mut schedule, all) = (Schedule::default(), endpoints(1, OTHER));
        let endpoint = *all.keys().next().unwrap();
        schedule.follow(&all, at(0));
        let mut sent = 0;
        for ms in (0..3000).step_by(100) {
            schedule.doubt(endpoint, at(ms));
            sent += run(&mut schedule, (ms, ms + 100), |_| true).len();
        }
        assert_eq!(sent, 3);
        schedule.doubt(endpoint, at(3000));
        run(&mut schedule, (3000, 3100), |_| false);
        assert_eq!(failing_since(&schedule), Some(at(3000)));
    }

    #[test]
    fn the_egress_that_works_is_kept_and_ecmp_has_only_one() {
        use Egress::{Bound, Routed};
        for (owner, works, expected) in [
            (OTHER, Bound, [Routed, Bound, Bound]),
            (ProbedOwner::All, Routed, [Bound; 3]),
        ] {
            let mut schedule = Schedule::default();
            schedule.follow(&endpoints(1, owner), at(0));
            assert_eq!(
                run(&mut schedule, (0, 7000), |it| it == works)[..3],
                expected
            );
        }
    }

    #[test]
    fn behind_ecmp_unanswered_syns_are_checked_through_this_atm() {
        let (mut schedule, all) = (Schedule::default(), endpoints(1, ProbedOwner::All));
        schedule.follow(&all, at(0));
        assert_eq!(run(&mut schedule, (0, 2000), |_| true), [Egress::Bound]);
        schedule.set_unanswered(all.into_keys().collect(), at(2000));
        assert_eq!(
            run(&mut schedule, (2000, 2500), |_| false),
            [Egress::Routed]
        );
        assert_eq!(failing_since(&schedule), Some(at(2000)));
        schedule.set_unanswered(BTreeSet::new(), at(2500));
        assert_eq!(run(&mut schedule, (2500, 4000), |_| true), [Egress::Bound]);
    }

    #[test]
    fn a_retry_does_not_wait_for_a_whole_round() {
        let mut schedule = Schedule::default();
        schedule.follow(&endpoints(1000, OTHER), at(0));
        run(&mut schedule, (0, 20_000), |_| true);
        let failed = schedule.take(at(21_000)).unwrap();
        schedule.record(failed, Err(ProbeError::NoReply));
        assert_eq!(schedule.take(at(22_000)).unwrap().endpoint, failed.endpoint);
    }

    #[test]
    fn many_endpoints_are_probed_at_a_bounded_rate_and_stay_fresh() {
        let mut schedule = Schedule::default();
        schedule.follow(&endpoints(1000, OTHER), at(0));
        assert_eq!(run(&mut schedule, (0, 10_000), |_| true).len(), 1000);
        assert!(run(&mut schedule, (10_000, 400_000), |_| true).len() <= 3900);
        let oldest = schedule.results(at(400_000)).map(|(_, it)| it.passed).min();
        assert!(oldest.flatten().unwrap() + fresh_for(1000) > at(400_000));
    }
}
