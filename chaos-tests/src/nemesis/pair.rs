//! Generates random schedules for two ATMs with a tie-breaker.
//!
//! A pair survives one fault at a time. Unlike a larger cluster, it makes no promise if both ATMs
//! reach the tie-breaker but not each other. So no fault here drops ARP only between the ATMs.

use rand::prelude::*;
use rand_pcg::Pcg64;

use super::fault::{Family, Fault, TargetedFault};
use super::inject::Bounds;
use super::schedule::{STEPS_MAX, Schedule};
use super::target::Target;
use crate::lab::GATEWAY_NAME;

/// The fault-free period at the start, while the workloads start up.
const START_MS: u64 = 1_000;

/// The maximum duration of a fault.
const LASTS_MS_MAX: u64 = 4_000;

/// Time between two faults, in which the ATMs reconnect and merge their state.
const CALM_MS: (u64, u64) = (4_000, 6_000);

/// The faults that can be injected into a single ATM.
const FAULTS: [Fault; 10] = [
    Fault::KILL,
    Fault::STOP,
    Fault::TERMINATE,
    Fault::RESTART,
    Fault::CRASH,
    Fault::LINK_DOWN,
    Fault::CUT,
    Fault::BLOCK_PEER_PORT,
    Fault::CUT_GATEWAY,
    Fault::SWITCHOVER,
];

/// Like [`generate`](super::generate()), for a lab with two ATMs and the host `gateway`.
pub fn generate_for_pair(
    seed: u64,
    families: &[Family],
    bounds: &Bounds,
    length_ms: u64,
) -> Schedule {
    let mut rng = Pcg64::seed_from_u64(seed);
    let mut schedule = Schedule::new(seed, length_ms);
    let mut now = START_MS;
    while now + CALM_MS.0 < length_ms && schedule.steps.len() + 2 <= STEPS_MAX {
        let atm = bounds.some_atm(&mut rng);
        let of_atm = FAULTS.map(|fault| TargetedFault::new(atm.clone(), fault));
        let dead_tie_breaker = TargetedFault::new(Target::Host(GATEWAY_NAME.into()), Fault::CUT);
        let all = of_atm.into_iter().chain([dead_tie_breaker]);
        let all = all.filter(|fault| families.contains(&fault.family()));
        let Some(fault) = all.choose(&mut rng) else {
            break;
        };
        // Make a third of the faults end at about the time that the other ATM takes over.
        let longest = match rng.random_ratio(1, 3) {
            true => 3 * bounds.lease_ms,
            false => LASTS_MS_MAX,
        };
        let until = (now + rng.random_range(1..=longest)).min(length_ms - CALM_MS.0);
        schedule.add(now, until, fault);
        now = until + rng.random_range(CALM_MS.0..=CALM_MS.1);
    }
    schedule
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_pair_gets_each_of_its_faults_and_one_at_a_time() {
        let bounds = Bounds {
            atms: 2,
            servers: 3,
            lease_ms: 135,
            switch: false,
            rogue: false,
            keys: false,
            routed: false,
        };
        let schedule = generate_for_pair(1, &Family::ALL, &bounds, 1_800_000);
        schedule.check().unwrap();
        let faults = schedule.faults();
        assert!(faults.windows(2).all(|two| two[0].3 < two[1].2));
        let names: BTreeSet<_> = faults.iter().map(|fault| fault.1.name()).collect();
        assert_eq!(names.len(), FAULTS.len(), "{names:?}");
    }
}
