//! A seeded simulation of the rules for node leases and moves (P1, P3; ADR-0036).
//!
//! The state and the rules are the real ones. Raft is reduced to one log, and the active ATM's lease
//! to its promise: a successor is active the moment that no other ATM is. `lease_simulation` checks
//! that lease.
//!
//! `LEASE_SEED=n` replays one run and prints the log (use `--nocapture`). `LEASE_RUNS=n` sets the
//! number of runs.

mod faults;
mod process;
mod world;

use super::lease_simulation::env_number;
use faults::{Fault, Faults};
use world::{Stats, Violation, World};

/// A rule that a run leaves out, by giving the real rules a wrong input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Omitted {
    Nothing,
    /// A lease counts from the arrival of a grant.
    CountFromSending,
    /// A revoked lease is closed as soon as a majority knows of the revocation.
    Wait,
    /// The wait has no margin for clock drift.
    ClockFactor,
    /// A voter renews a lease that it knows as revoked.
    Refusal,
    /// A restarted voter grants by its old state.
    CatchUpFirst,
    /// A restarted voter assumes that it granted nothing before.
    AgeSinceStart,
    /// An ATM counts grants by the voters that it knows itself.
    ReportedVoters,
    /// The active ATM closes a lease right after the voters have changed.
    WaitAfterNewVoters,
    /// An ATM reports a move before its engine has followed.
    MoveBarrier,
    /// An ATM reports a version of the homes before its engine has it.
    VersionBarrier,
    /// The active ATM goes on using grants while it ends the leases.
    StopBeforeEnd,
}

#[test]
fn every_address_has_one_holder() {
    check_all_faults(40);
}

#[test]
#[ignore = "slow: make test-full"]
fn every_address_has_one_holder_in_many_runs() {
    check_all_faults(2_000);
}

#[test]
fn the_death_of_another_atm_interrupts_no_lease() {
    let stats = run_seeds(Faults::OneAtATime, 20);
    assert!(stats.dead_leaders > 0 && stats.voter_changes > 0);
    assert!(stats.crashes > stats.dead_leaders && stats.ends > 0);
}

macro_rules! needed {
    ($($name:ident: $rule:ident, [$($fault:ident),*];)*) => {
        $(#[test]
        #[ignore = "slow: make test-full"]
        fn $name() {
            assert_needed(Omitted::$rule, &[$(Fault::$fault),*]);
        })*
    };
}

// The last column has the faults that need the rule.
needed! {
    without_counting_from_the_sending: CountFromSending, [Unheard, SlowNetwork];
    without_the_wait: Wait, [Unheard];
    without_the_clock_factor: ClockFactor, [Unheard, Drift];
    without_refusing_a_revoked_lease: Refusal, [Unheard];
    without_catching_up_first: CatchUpFirst, [VoterRestarts];
    without_the_age_since_the_start: AgeSinceStart, [VoterRestarts];
    without_the_reported_voters: ReportedVoters, [AbandonVoters];
    without_the_wait_after_new_voters: WaitAfterNewVoters, [Unheard, ChangeVoters];
    without_the_barrier_of_a_move: MoveBarrier, [EngineHangs];
    without_the_barrier_of_a_version: VersionBarrier, [EngineHangs];
    without_stopping_before_the_end: StopBeforeEnd, [Configure, SwitchOver];
}

/// Asserts that some seed breaks a promise without `rule`, and keeps them all with it.
fn assert_needed(rule: Omitted, faults: &'static [Fault]) {
    for seed in 1..=env_number("LEASE_RUNS").unwrap_or(2_000) {
        let run = |omitted| World::new(seed, Faults::Only(faults), omitted, false).run();
        match run(rule) {
            Ok(_) | Err(Violation::NotRecovered | Violation::Interrupted(_)) => {}
            Err(violation) => {
                println!("without {rule:?}: seed {seed}: {violation}");
                run(Omitted::Nothing).unwrap();
                return;
            }
        }
    }
    panic!("nothing breaks without {rule:?}");
}

fn check_all_faults(runs: u64) {
    let stats = run_seeds(Faults::Only(&Fault::ALL), runs);
    assert!(stats.moves > 0 && stats.closes > 0 && stats.ends > 0 && stats.voter_changes > 0);
}

fn run_seeds(faults: Faults, runs: u64) -> Stats {
    let replayed = env_number("LEASE_SEED");
    let runs = env_number("LEASE_RUNS").unwrap_or(runs);
    let mut sum = Stats::default();
    for seed in replayed.map_or(1..=runs, |seed| seed..=seed) {
        let outcome = World::new(seed, faults, Omitted::Nothing, replayed.is_some()).run();
        let stats = outcome.unwrap_or_else(|violation| panic!("LEASE_SEED={seed}: {violation}"));
        sum.crashes += stats.crashes;
        sum.dead_leaders += stats.dead_leaders;
        sum.voter_changes += stats.voter_changes;
        sum.moves += stats.moves;
        sum.closes += stats.closes;
        sum.ends += stats.ends;
    }
    println!("{faults:?}: {sum:?}");
    sum
}
