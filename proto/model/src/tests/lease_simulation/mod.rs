//! A seeded simulation of the lease rules (P1, P3; docs/adr/0001-lease.md).
//!
//! Runs inject clock drift of up to 5 %, pauses, restarts, leadership transfers, lost and late
//! messages, one-way partitions, hung disks, leaders that claim no lease, and membership changes.
//!
//! `LEASE_SEED=n` replays one run and prints a trace (use `--nocapture`). `LEASE_RUNS=n` sets the
//! number of runs.

mod chaos;
mod checker;
pub(super) mod clock;
mod event;
mod fault;
mod lease_driver;
mod ownership;
mod process;
mod raft;
mod transport;
mod world;

use rand::prelude::*;
use rand_pcg::Pcg64;

use checker::Violation;
use clock::MS;
use fault::Planted;
use world::{Group, Stats, World};

const FIXED: &[Group] = &[Group::Three, Group::Three, Group::Five];
const CHANGING: &[Group] = &[Group::Changing, Group::Changing, Group::One];
const MEMBERS: &[Group] = &[Group::Changing];
const ALL: &[Group] = &[Group::Three, Group::Changing, Group::Five];

#[test]
fn single_owner_in_fixed_groups() {
    check_fixed_groups(3_000);
}

#[test]
#[ignore = "slow: make test-full"]
fn single_owner_in_many_fixed_groups() {
    check_fixed_groups(15_000);
}

#[test]
fn single_owner_in_changing_groups_and_alone() {
    check_changing_groups(1_500);
}

#[test]
#[ignore = "slow: make test-full"]
fn single_owner_in_many_changing_groups() {
    check_changing_groups(7_500);
}

fn check_fixed_groups(runs: u64) {
    let stats = run_seeds("single_owner_in_fixed_groups", FIXED, runs);
    assert!(stats.switchovers > 0 && stats.restarts > 0);
}

fn check_changing_groups(runs: u64) {
    let stats = run_seeds("single_owner_in_changing_groups_and_alone", CHANGING, runs);
    assert!(stats.changes > 0);
}

/// Runs `runs` seeds, panics on any violation, and returns the summed statistics.
fn run_seeds(test: &str, groups: &[Group], runs: u64) -> Stats {
    let replayed = env_number("LEASE_SEED");
    let runs = env_number("LEASE_RUNS").unwrap_or(runs);
    let seeds = replayed.map_or(1..=runs, |seed| seed..=seed);
    let mut sum = Stats::default();
    let mut slowest = 0;
    for seed in seeds {
        match World::new(
            seed,
            group_of(seed, groups),
            Planted::Nothing,
            replayed.is_some(),
        )
        .run()
        {
            Ok(stats) => {
                slowest = slowest.max(stats.healed_in);
                sum.add(stats);
            }
            Err(violation) => {
                panic!("LEASE_SEED={seed} cargo test -p model {test} -- --nocapture: {violation}")
            }
        }
    }
    let mean = sum.waited as f64 / sum.ownerships.max(1) as f64 / MS as f64;
    println!(
        "{test}: {runs} runs, {} ownerships, {} switchovers, {} restarts, {} membership changes; \
         mean time from election to forwarding {mean:.1} ms, slowest recovery after the last fault {} ms",
        sum.ownerships,
        sum.switchovers,
        sum.restarts,
        sum.changes,
        slowest / MS
    );
    sum
}

/// Asserts that the simulation detects a planted bug within `runs` seeds, and for the right reason.
fn assert_detected(planted: Planted, groups: &[Group], runs: u64) {
    for seed in 1..=runs {
        let Err(violation) = World::new(seed, group_of(seed, groups), planted, false).run() else {
            continue;
        };
        println!("{planted:?}: seed {seed}: {violation}");
        let expected = match violation {
            Violation::SplitBrain { .. } | Violation::OldEpoch { .. } => {
                planted != Planted::NoCatchUpBarrier
            }
            Violation::CatchUpBarrier { .. } => planted == Planted::NoCatchUpBarrier,
            Violation::OtherResponse { .. }
            | Violation::OtherEntry { .. }
            | Violation::NoOwner(_) => false,
        };
        assert!(expected, "{planted:?}, seed {seed}: {violation}");
        return;
    }
    panic!("{planted:?} goes unnoticed in {runs} runs");
}

macro_rules! detected {
    ($($name:ident: $planted:ident, $groups:ident, $runs:expr;)*) => {
        $(#[test]
        fn $name() {
            assert_detected(Planted::$planted, $groups, $runs);
        })*
    };
}

// The last column is the largest number of seeds to try.
detected! {
    appends_left_out_of_the_age_are_found: NoAppendStamp, ALL, 20_000;
    own_lease_left_out_of_the_age_is_found: NoOwnLease, ALL, 20_000;
    start_left_out_of_the_age_is_found: NoStart, ALL, 20_000;
    a_vote_that_does_not_fence_is_found: NoFence, ALL, 20_000;
    a_late_stamp_is_found: LateStamp, ALL, 20_000;
    no_lease_wait_is_found: NoLeaseWait, ALL, 20_000;
    a_wait_without_the_clock_factor_is_found: NoClockFactor, ALL, 20_000;
    one_deadline_for_all_epochs_is_found: OneDeadline, ALL, 20_000;
    a_lease_from_receipt_is_found: CountsFromReceipt, ALL, 20_000;
    a_forgotten_older_lease_is_found: ForgetsOlderLease, ALL, 20_000;
    the_end_of_an_unbegun_ownership_is_found: EndsUnbegunOwnership, ALL, 20_000;
    voters_of_an_older_membership_are_found: OldVoters, MEMBERS, 20_000;
    a_missing_catch_up_barrier_is_found: NoCatchUpBarrier, ALL, 20_000;
    an_end_without_fencing_is_found: EndsWithoutFencing, ALL, 20_000;
    a_heartbeat_acknowledged_after_a_later_vote_is_found: AcknowledgesAfterVote, ALL, 20_000;
    a_vote_forgotten_in_a_restart_is_found: ForgetsStoredVote, ALL, 20_000;
}

impl Stats {
    fn add(&mut self, other: Self) {
        self.ownerships += other.ownerships;
        self.waited += other.waited;
        self.switchovers += other.switchovers;
        self.restarts += other.restarts;
        self.changes += other.changes;
    }
}

fn group_of(seed: u64, groups: &[Group]) -> Group {
    groups[usize::try_from(seed % groups.len() as u64).expect("less than a length")]
}

fn pick<T: Copy>(rng: &mut Pcg64, values: &[T]) -> T {
    *values.choose(rng).expect("at least one value")
}

pub(super) fn env_number(variable: &str) -> Option<u64> {
    #[expect(
        clippy::disallowed_methods,
        reason = "a test may be told which seed to replay"
    )]
    let text = std::env::var(variable).ok()?;
    Some(text.parse().expect("a number"))
}
