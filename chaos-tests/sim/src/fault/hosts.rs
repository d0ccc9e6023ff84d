//! Schedules with faults of whole hosts, of their links and of the tie-breaker.

use std::ops::Range;

use model::planted::Bug;
use rand::prelude::*;
use rand_pcg::Pcg64;

use super::{Fault, Schedule, Step};

/// The number of fault kinds that [`draw`] chooses from. Common faults have several numbers.
const KINDS: u64 = 23;

/// The longest fault, and the longest of those that end at about the time of a takeover.
const LONGEST_MS: [u64; 2] = [4000, 700];

impl Schedule {
    /// Generates faults that start in `times_ms`. With an odd seed, each has ended before the next
    /// begins. With an even seed, they overlap.
    pub(crate) fn draw_for_hosts(
        seed: u64,
        atms: usize,
        times_ms: Range<u64>,
        target: Option<Bug>,
    ) -> Self {
        let mut rng = Pcg64::seed_from_u64(seed ^ 0xfa17);
        let theme = target.and_then(theme_for);
        let mut steps = Vec::new();
        let mut at_ms = times_ms.start + rng.random_range(50..=1500);
        while at_ms < times_ms.end {
            let longest = LONGEST_MS[usize::from(rng.random_ratio(1, 3))];
            let for_ms = rng.random_range(20..=longest).min(times_ms.end - at_ms);
            let kind = theme.filter(|_| rng.random_ratio(2, 3));
            let kind = kind.unwrap_or_else(|| rng.random_range(0..KINDS));
            for (after_ms, fault) in draw(&mut rng, kind, atms, for_ms) {
                let at_ms = at_ms + after_ms;
                steps.push(Step { at_ms, fault });
            }
            at_ms += match seed.is_multiple_of(2) {
                true => rng.random_range(1..=2000),
                false => for_ms + rng.random_range(300..=2500),
            };
        }
        steps.sort_by_key(|step| step.at_ms);
        Self(steps)
    }
}

/// Returns the fault kind that exposes `bug`, if it needs a particular one.
fn theme_for(bug: Bug) -> Option<u64> {
    let themes = [
        (Bug::ForkWithoutTail, 18),
        (Bug::NoTieBreaker, 6),
        (Bug::RenewalAfterLapse, 6),
        (Bug::NoYield, 16),
        (Bug::NoAddressProbe, 19),
        (Bug::RenewalsIgnored, 20),
        (Bug::SoleVoterUnchecked, 21),
        (Bug::EpochReused, KINDS),
    ];
    let mut themes = themes.into_iter();
    themes.find_map(|(known, kind)| (known == bug).then_some(kind))
}

/// Returns the faults of one kind, each with its delay. All have ended after `for_ms`.
fn draw(rng: &mut Pcg64, kind: u64, atms: usize, for_ms: u64) -> Vec<(u64, Fault)> {
    let (atm, down_ms) = (rng.random_range(0..atms), for_ms);
    let next = (atm + 1) % atms;
    let others = (0..atms).filter(|other| *other != atm);
    let crashes = others.map(|atm| (0, Fault::Crash { atm, down_ms }));
    let fault = match kind {
        0 | 1 => Fault::Crash { atm, down_ms },
        2 | 3 => Fault::Kill { atm, down_ms },
        4..=7 => silence(kind, atm, for_ms),
        8 | 9 => Fault::Isolate { atm, for_ms },
        10 => Fault::OneWay {
            from: atm,
            to: next,
            for_ms,
        },
        11 | 12 => Fault::TieBreakerDown {
            atms: rng.random_range(1..1 << atms),
            for_ms,
        },
        // ADR-0031 assumes that a reply takes less than half a heartbeat.
        13 => Fault::SlowTieBreaker {
            delay_ms: rng.random_range(2..=40),
            for_ms,
        },
        14 | 15 => Fault::Stop { atm, down_ms },
        16 => Fault::Split { atm, for_ms },
        // One ATM is left.
        17 => return crashes.collect(),
        // After a power cut, one machine starts long before the others.
        18 => {
            let early = Fault::Crash { atm, down_ms: 20 };
            return crashes.chain([(0, early)]).collect();
        }
        19 => {
            let foreign = Fault::ForeignOwner { for_ms };
            return crashes.chain([(0, foreign)]).collect();
        }
        // An ATM falls silent while the Peer port is blocked.
        20 => {
            let silent_ms = rng.random_range(1..=(for_ms / 2).clamp(1, 700));
            let second = silence(rng.random_range(4..=7), atm, silent_ms);
            return vec![(0, Fault::Isolate { atm, for_ms }), (for_ms / 2, second)];
        }
        // An ATM returns from a planned stop, and finds the only voter silent.
        21 => {
            let (down_ms, second) = (for_ms / 4, silence(6, next, for_ms - for_ms / 4));
            return vec![(0, Fault::Stop { atm, down_ms }), (down_ms, second)];
        }
        // The ATM that is left restarts. Only a theme draws this.
        KINDS => {
            let restart = Fault::Kill { atm, down_ms: 1 };
            return crashes.chain([(for_ms / 4, restart)]).collect();
        }
        _ => Fault::Switchover { to: atm },
    };
    vec![(0, fault)]
}

/// Returns a fault of the kinds 4 to 7, which silence an ATM that keeps running.
fn silence(kind: u64, atm: usize, for_ms: u64) -> Fault {
    match kind {
        ..=5 => Fault::Pause { atm, for_ms },
        6.. => Fault::LinkDown {
            atm,
            silent: kind == 6,
            for_ms,
        },
    }
}
