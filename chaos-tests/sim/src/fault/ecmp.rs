//! Schedules for clusters in which several ATMs forward (ADR-0036 and ADR-0037).

use std::ops::Range;

use rand::prelude::*;
use rand_pcg::Pcg64;

use super::homes::change_of_server;
use super::{Fault, Schedule, Step};

/// The faults of ATMs that a schedule has.
#[derive(Clone, Copy)]
pub(crate) enum Failures {
    /// Only crashes, which must interrupt no other ATM's lease.
    Crashes,
    /// Only cuts between the active ATM and another, which keeps its lease for a while.
    Cuts,
    All,
}

impl Schedule {
    /// Generates rounds that start in `times_ms`. In each, an ATM fails or falls behind while
    /// servers come and go, the router rehashes, and clients open idle connections and reuse their
    /// ports.
    pub(crate) fn draw_for_node_leases(
        seed: u64,
        atms: usize,
        times_ms: &Range<u64>,
        failures: Failures,
    ) -> Self {
        let mut rng = Pcg64::seed_from_u64(seed ^ 0xec39);
        let mut steps = Vec::new();
        let mut at_ms = times_ms.start + rng.random_range(50..500);
        while at_ms < times_ms.end {
            let faults = round(&mut rng, atms, failures).into_iter();
            steps.extend(faults.map(|(after_ms, fault)| Step {
                at_ms: at_ms + after_ms,
                fault,
            }));
            at_ms += rng.random_range(1500..4000);
        }
        steps.retain(|step| times_ms.contains(&step.at_ms));
        steps.sort_by_key(|step| step.at_ms);
        Self(steps)
    }
}

/// Returns the faults of one round, each with its delay. The fault of the ATM comes after 500 ms.
fn round(rng: &mut Pcg64, atms: usize, failures: Failures) -> Vec<(u64, Fault)> {
    let mut faults = vec![(500, failure(rng, atms, failures))];
    for _ in 0..rng.random_range(1..=2) {
        let at_ms = rng.random_range(400..700);
        let change = change_of_server(rng);
        faults.push((at_ms, change));
        if let Fault::Drain { for_ms, .. } = change {
            faults.extend(handshakes_around(at_ms).chain(handshakes_around(at_ms + for_ms)));
        }
        // A second change may overtake the records that were proposed after the first.
        if rng.random() {
            faults.push((at_ms + rng.random_range(0..400), change_of_server(rng)));
        }
    }
    for _ in 0..3 {
        let burst = Fault::Burst {
            count: rng.random_range(1..=8),
            idle_ms: rng.random_range(0..=1) * rng.random_range(500..10_000),
        };
        faults.push((rng.random_range(0..1200), burst));
        faults.push((rng.random_range(0..1500), Fault::Rehash));
    }
    if rng.random() {
        let for_ms = rng.random_range(200..3000);
        faults.push((rng.random_range(0..600), Fault::Spray { for_ms }));
    }
    if rng.random() {
        let one_in = rng.random_range(2..=6);
        faults.push((rng.random_range(0..1000), Fault::Reconnect { one_in }));
    }
    faults
}

/// Opens connections while the ATMs apply a change that is requested at `at_ms`, and sends their
/// SYNs and ACKs to different ATMs.
fn handshakes_around(at_ms: u64) -> impl Iterator<Item = (u64, Fault)> {
    let (count, idle_ms) = (2, 3000);
    let bursts = (1..=12).map(move |step| (at_ms + 4 * step, Fault::Burst { count, idle_ms }));
    bursts.chain([(at_ms, Fault::Spray { for_ms: 100 })])
}

fn failure(rng: &mut Pcg64, atms: usize, failures: Failures) -> Fault {
    let atm = rng.random_range(0..atms);
    let other = (atm + rng.random_range(1..atms)) % atms;
    let for_ms = rng.random_range(100..2500);
    let down_ms = for_ms / 2;
    let kinds = match failures {
        Failures::Crashes => 0..3_u8,
        Failures::Cuts => 9..11,
        Failures::All => 0..11,
    };
    match rng.random_range(kinds) {
        0 => Fault::CrashActive { down_ms },
        1 => Fault::Crash { atm, down_ms },
        2 => Fault::Kill { atm, down_ms },
        3 => Fault::Stop { atm, down_ms },
        4 => Fault::Isolate { atm, for_ms },
        5 => Fault::Switchover { to: atm },
        6 => Fault::StalledEngine { atm, for_ms },
        // In the other cases, an ATM may keep a majority while it gets no entries.
        7 => Fault::HungDisks {
            atms: 1 << atm,
            for_ms,
        },
        8 => Fault::Hold {
            a: atm,
            b: other,
            for_ms,
        },
        9.. => Fault::CutFromActive {
            backup: atm,
            for_ms,
        },
    }
}
