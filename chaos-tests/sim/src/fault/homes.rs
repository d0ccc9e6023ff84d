//! Schedules that endanger connections without a record (ADR-0032).

use std::ops::Range;

use rand::prelude::*;
use rand_pcg::Pcg64;

use super::{Fault, Schedule, Step};
use crate::configuration::{SERVERS, Scheduler};

/// The length of a round.
const ROUND_MS: Range<u64> = 1500..3500;

impl Schedule {
    /// Generates rounds that start in `times_ms`. In each, clients open connections that stay idle,
    /// and servers come and go. In the later rounds, the active ATM crashes just after the
    /// connections were opened, and then its successor.
    ///
    /// No crash comes early, because homes do not change for hours after one.
    pub(crate) fn draw_for_homes(
        seed: u64,
        atms: usize,
        times_ms: &Range<u64>,
        scheduler: Scheduler,
    ) -> Self {
        let mut rng = Pcg64::seed_from_u64(seed ^ 0x40e5);
        let last_ms = times_ms.end.saturating_sub(ROUND_MS.end + 1000);
        let crashes_from = rng.random_range(last_ms / 2..=last_ms);
        let mut steps = Vec::new();
        let mut at_ms = times_ms.start + rng.random_range(50..500);
        while at_ms < times_ms.end {
            let faults = round(&mut rng, atms, scheduler, at_ms >= crashes_from);
            steps.extend(faults.into_iter().map(|(after_ms, fault)| Step {
                at_ms: at_ms + after_ms,
                fault,
            }));
            at_ms += rng.random_range(ROUND_MS);
        }
        steps.retain(|step| times_ms.contains(&step.at_ms));
        steps.sort_by_key(|step| step.at_ms);
        Self(steps)
    }
}

/// Returns the faults of one round, each with its delay.
fn round(rng: &mut Pcg64, atms: usize, scheduler: Scheduler, crashes: bool) -> Vec<(u64, Fault)> {
    let mut faults = Vec::new();
    let opened_ms = rng.random_range(0..800);
    if crashes || rng.random_ratio(2, 3) {
        // The default scheduler takes the first 64 in turn.
        let in_turn = if scheduler == Scheduler::Auto { 64 } else { 0 };
        let burst = Fault::Burst {
            count: in_turn + rng.random_range(1..=16),
            idle_ms: rng.random_range(500..10_000),
        };
        faults.push((opened_ms, burst));
    }
    for _ in 0..rng.random_range(1..=2) {
        let at_ms = rng.random_range(0..1500);
        faults.push((at_ms, change_of_server(rng)));
        // A second change may overtake the `Settle` for the first.
        if rng.random() {
            faults.push((at_ms + rng.random_range(0..12), change_of_server(rng)));
        }
    }
    if rng.random() {
        let one_in = rng.random_range(2..=6);
        faults.push((rng.random_range(0..1000), Fault::Reconnect { one_in }));
    }
    if crashes {
        let crashed_ms = opened_ms + rng.random_range(2..900);
        for at_ms in [crashed_ms, crashed_ms + rng.random_range(100..1500)] {
            let down_ms = rng.random_range(1..1000);
            faults.push((at_ms, Fault::CrashActive { down_ms }));
        }
    } else if rng.random_ratio(1, 4) {
        let to = rng.random_range(0..atms);
        faults.push((rng.random_range(0..1500), Fault::Switchover { to }));
    }
    faults
}

pub(super) fn change_of_server(rng: &mut Pcg64) -> Fault {
    let (server, for_ms) = (rng.random_range(1..SERVERS), rng.random_range(20..3000));
    match rng.random_range(0..5_u8) {
        0 | 1 => Fault::Drain { server, for_ms },
        2 => Fault::DeadServer { server, for_ms },
        3.. => Fault::Reconfigure { server, for_ms },
    }
}
