//! A seeded simulation of failover (P1, P3; ADR-0001, ADR-0031, ADR-0036 and
//! docs/design/failover.md).
//!
//! The controller, the leases, the state and its fork are the real ones. Raft, the network, the
//! clocks, the disks and the engine are simulated, and suffer the faults of [`chaos::Fault`].
//!
//! `LEASE_SEED=n` replays one run and prints a trace (use `--nocapture`). `LEASE_RUNS=n` sets the
//! number of runs.

mod chaos;
mod checker;
mod clock;
mod driver;
mod fault;
mod process;
mod raft;
mod renewals;
mod transport;
mod world;

use rand::prelude::*;
use rand_pcg::Pcg64;

use chaos::Fault::{self, *};
use checker::Violation;
use fault::Planted;
use world::Group::{self, *};
use world::Pace::{self, *};
use world::{Scenario, Stats, World};

// A fault that is listed twice is twice as likely.
const ROLES: &[Fault] = &[Election, Election, Switchover, Switchover, Unfit, Disable];
const RISKY: &[Fault] = &[
    Election,
    ForgetfulElection,
    UninformedElection,
    ChangeVoters,
];
const HOSTS: &[Fault] = &[Restart, Pause, DisksHang, Drift];
const DISKS: &[Fault] = &[DisksFail, DisksFail, DisksFail];
const LINKS: &[Fault] = &[CutLinks, CutLinks, Split, Reconnect];
const SLOW: &[Fault] = &[Crash, Stop, ApplyHangs, EngineHangs, Jitter];
const MOVES: &[Fault] = &[Configure, Configure, Configure, Configure, Unfit];
const GRANTS: &[Fault] = &[Unheard, GrantorRestarts, AbandonVoters];
const ETHERNET: &[Fault] = &[Unplug, Unplug, TieBreakerDies];
const PARTIAL: &[Fault] = &[TieBreakerDies, TieBreakerDies, Unanswered, Mute, Unplug];
const HARMLESS: &[Fault] = &[Crash, Stop, Switchover, ChangeVoters, Configure];

const PLAIN: &[&[Fault]] = &[ROLES, RISKY, HOSTS, LINKS];
const PLACED: &[&[Fault]] = &[ROLES, RISKY, HOSTS, LINKS, SLOW, MOVES, GRANTS];
const PAIRED: &[&[Fault]] = &[ROLES, RISKY, HOSTS, LINKS, SLOW, ETHERNET];
const BOTH: &[&[Fault]] = &[ROLES, RISKY, HOSTS, LINKS, SLOW, ETHERNET, MOVES];

const QUORUMS: &[Group] = &[Three, Changing, Five];
const PAIRS: &[Group] = &[Pair, Pair, ChangingPair];

/// Defines tests from a seed count, a scenario, and the events that the runs must cover. The `many`
/// module repeats each test with more seeds.
macro_rules! promises {
    ($($name:ident: $runs:expr, $many:expr, $scenario:expr, $reached:expr;)*) => {
        $(#[test]
        fn $name() {
            run_seeds(stringify!($name), $scenario, $runs, &$reached);
        })*

        mod many {
            use super::*;
            $(#[test]
            #[ignore = "slow: make test-full"]
            fn $name() {
                run_seeds(stringify!($name), $scenario, $many, &$reached);
            })*
        }
    };
}

promises! {
    single_owner_in_fixed_groups: 1_000, 15_000, plain(&[Three, Three, Five], Rapid, PLAIN),
        ["switchovers", "dead leaders"];
    single_owner_in_changing_groups_and_alone: 500, 7_500,
        plain(&[Changing, Changing, One], Rapid, PLAIN), ["voter changes"];
    single_owner_while_the_voters_keep_changing: 100, 5_000,
        plain(&[Changing], Rapid, &[&[Split, ChangeVoters, Drift]]), ["voter changes"];
    single_owner_in_pairs: 200, 3_000, plain(PAIRS, Moderate, PAIRED),
        ["takeovers", "merges", "switchovers", "voter changes"];
    single_owner_in_pairs_that_agree_by_beacons: 60, 3_000,
        plain(&[Pair], Moderate, &[ROLES, HOSTS, LINKS, SLOW, PARTIAL, PARTIAL]),
        ["takeovers", "merges"];
    single_owner_in_partitioned_pairs: 10, 500, plain(&[Pair], OneAtATime, &[&[Partition]]),
        ["takeovers", "merges"];
    single_owner_while_disks_fail: 150, 3_000,
        plain(&[One, Three, Five], Moderate, &[ROLES, HOSTS, LINKS, DISKS]), ["stalls", "merges"];
    single_owner_in_pairs_whose_disks_fail: 100, 3_000,
        plain(PAIRS, Moderate, &[ROLES, HOSTS, LINKS, ETHERNET, DISKS, DISKS]), ["yields"];
    one_owner_while_disks_fail: 40, 2_000,
        placed(&[Pair, Three], Moderate, &[ROLES, HOSTS, MOVES, DISKS]), ["stalls", "merges"];
    single_owner_with_a_witness: 150, 3_000,
        plain(&[Witnessed], Moderate, &[ROLES, RISKY, HOSTS, LINKS, SLOW, DISKS]),
        ["stalls", "switchovers", "dead leaders"];
    one_owner_with_a_witness: 40, 2_000,
        placed(&[Witnessed], Moderate, &[ROLES, HOSTS, LINKS, SLOW, MOVES, GRANTS, DISKS]),
        ["moves", "closes"];
    lasting_faults_do_no_harm: 30, 500,
        plain(&[Three, Witnessed, Five], Lasting, &[&[StorageFails, Overload]]), ["lasting faults"];
    lasting_faults_do_no_harm_to_pairs: 30, 500,
        plain(&[Pair], Lasting, &[&[StorageAndOwnerFail, Overload]]), ["lasting faults", "yields"];
    congestion_moves_the_addresses_of_a_pair_at_most_twice: 30, 500,
        plain(&[Pair], Lasting, &[&[Congestion]]), ["lasting faults", "takeovers"];
    every_address_has_one_owner: 40, 2_000,
        placed(&[One, Three, Three, Five, Changing, Changing], Moderate, PLACED),
        ["moves", "closes", "ends", "voter changes"];
    every_address_of_a_pair_has_one_owner: 100, 3_000, placed(PAIRS, Moderate, BOTH),
        ["takeovers", "merges", "moves", "closes", "ends"];
    the_death_of_another_atm_interrupts_no_lease: 20, 200, placed(QUORUMS, OneAtATime, &[HARMLESS]),
        ["dead leaders", "dead followers", "voter changes", "ends"];
}

/// Defines tests from a planted bug and the clusters and faults that expose it.
macro_rules! detected {
    ($kind:ident, $pace:ident; $($name:ident: $bug:ident, $group:ident, $faults:expr;)*) => {
        $(#[test]
        fn $name() {
            assert_detected(Planted::$bug, $kind(&[$group], $pace, &[&$faults]));
        })*
    };
}

detected! {
    plain, Rapid;
    appends_left_out_of_the_age_are_found: NoAppendStamp, Three, [Split, Drift];
    a_forgetful_witness_is_found: WitnessForgetsAppends, Witnessed, [Split, Drift];
    an_unstored_entry_is_found: AcknowledgesUnstored, Three, [DisksHang, Election, Split];
    own_lease_left_out_of_the_age_is_found: NoOwnLease, Three, [UninformedElection, Drift];
    start_left_out_of_the_age_is_found: NoStart, Three, [ForgetfulElection, Reconnect, Drift];
    a_vote_that_does_not_fence_is_found: NoFence, Three, [UninformedElection, Reconnect, Drift];
    a_late_stamp_is_found: LateStamp, Three, [Split, Drift];
    no_lease_wait_is_found: NoLeaseWait, Three, [Election, Drift];
    a_wait_without_the_clock_factor_is_found: NoClockFactor, Three, [Split, Drift];
    one_deadline_for_all_epochs_is_found: OneDeadline, Three, [Election, Drift];
    a_lease_from_receipt_is_found: CountsFromReceipt, Three, [Split, Pause, Drift];
    a_forgotten_older_lease_is_found: ForgetsOlderLease, Three, [Election, Drift];
    the_end_of_an_unbegun_ownership_is_found: EndsUnbegunOwnership, Three, [Election, Drift];
    voters_of_an_older_membership_are_found: OldVoters, Changing, [Split, ChangeVoters, Drift];
    a_missing_catch_up_barrier_is_found: NoCatchUpBarrier, Three, [Election];
    an_end_without_fencing_is_found: EndsWithoutFencing, Three, [Switchover];
    a_heartbeat_acknowledged_after_a_later_vote_is_found: AcknowledgesAfterVote, Three,
        [Unheard, Election, DisksHang, Drift];
    a_vote_forgotten_in_a_restart_is_found: ForgetsStoredVote, Three,
        [Unheard, Election, DisksHang, Restart];
}

detected! {
    placed, Moderate;
    without_counting_from_the_sending: CountsFromGrant, Three, [Unheard, Jitter];
    without_the_wait: ClosesAtOnce, Three, [Unheard];
    without_the_clock_factor: ClosesWithoutMargin, Three, [Unheard, Drift];
    without_refusing_a_revoked_lease: GrantsRevoked, Three, [Unheard];
    without_catching_up_first: GrantsBeforeCatchUp, Three, [GrantorRestarts];
    without_the_age_since_the_start: ForgetsGrants, Three, [GrantorRestarts];
    without_the_reported_voters: IgnoresReportedVoters, Changing, [AbandonVoters, Drift];
    without_the_wait_after_new_voters: NoWaitAfterNewVoters, Changing, [Unheard, ChangeVoters];
    without_the_barrier_of_a_move: NoMoveBarrier, Three, [EngineHangs, Unfit];
    without_the_barrier_of_a_version: NoVersionBarrier, Three, [EngineHangs, Configure];
    with_the_old_roles_of_a_learner: KeepsOldRoles, ChangingPair,
        [ChangeVoters, Configure, Unplug, Unplug];
    with_a_fork_beside_node_leases: ForksWithNodeLeases, Three, [DisksFail];
    without_stopping_before_the_end: NoStopBeforeEnd, Three, [Configure, Drift];
}

detected! {
    plain, Moderate;
    without_beacons: IgnoresBeacons, Pair, [CutLinks];
    without_the_lone_report: NoStandaloneReport, Pair, [Unplug, Pause, Election];
    without_the_saved_epoch: ForgetsSavedEpoch, Pair, [Crash, Unplug, Drift];
    with_an_unheard_renewal_acknowledged: AcknowledgesUnheard, Pair, [Mute];
    with_lost_replies_ignored: IgnoresLostReplies, Pair, [Unplug];
}

detected! {
    plain, OneAtATime;
    with_a_substitute_accepted_at_once: SubstitutesAtOnce, Pair, [Partition];
}

detected! {
    plain, Lasting;
    with_heartbeats_that_need_a_disk: HeartbeatsNeedDisk, Witnessed, [StorageFails];
    without_noticing_a_stall: WaitsForLog, Witnessed, [StorageFails];
    without_make_before_break: BreaksBeforeMake, Witnessed, [StorageFails];
    without_yielding: NeverYields, Pair, [StorageAndOwnerFail];
    without_damping: NoDamping, Pair, [Overload];
}

#[test]
fn a_sole_voter_and_its_learner_never_use_the_same_epoch() {
    let scenario = plain(PAIRS, Moderate, PAIRED);
    World::new(1198, scenario, Planted::Nothing).run().unwrap();
}

#[test]
fn a_deposed_leader_gets_no_lease_from_the_voters_of_its_successor() {
    let scenario = plain(&[Changing], Rapid, &[&[Split, ChangeVoters, Drift]]);
    World::new(1195, scenario, Planted::Nothing).run().unwrap();
}

fn plain(groups: &'static [Group], pace: Pace, faults: &'static [&[Fault]]) -> Scenario {
    Scenario {
        groups,
        has_node_leases: false,
        pace,
        faults,
    }
}

fn placed(groups: &'static [Group], pace: Pace, faults: &'static [&[Fault]]) -> Scenario {
    Scenario {
        has_node_leases: true,
        ..plain(groups, pace, faults)
    }
}

/// Runs the seeds up to `runs`, and panics if any of them breaks a promise.
fn run_seeds(test: &str, scenario: Scenario, runs: u64, reached: &[&str]) {
    let replayed = env_number("LEASE_SEED");
    let runs = env_number("LEASE_RUNS").unwrap_or(runs);
    let (mut sum, mut failures) = (Stats::new(), String::new());
    for seed in replayed.map_or(1..=runs, |seed| seed..=seed) {
        let mut world = World::new(seed, scenario, Planted::Nothing);
        world.verbose = replayed.is_some();
        let group = world.group;
        let stats = world.run().inspect_err(|violation| {
            failures += &format!("{group:?}: {violation}: ");
            failures +=
                &format!("LEASE_SEED={seed} cargo test -p failover {test} -- --nocapture\n");
        });
        for (what, count) in stats.unwrap_or_default() {
            *sum.entry(what).or_default() += count;
        }
    }
    println!("{test}: {sum:?}");
    assert!(failures.is_empty(), "{failures}");
    assert!(replayed.is_some() || reached.iter().all(|it| sum.contains_key(it)));
}

/// Asserts that the planted bug causes the expected violation for some seed, and that the same seed
/// passes without the bug.
fn assert_detected(planted: Planted, scenario: Scenario) {
    use Violation::*;
    for seed in 1..=env_number("LEASE_RUNS").unwrap_or(20_000) {
        let Err(violation) = World::new(seed, scenario, planted).run() else {
            continue;
        };
        println!("{planted:?}: seed {seed}: {violation}");
        assert!(match violation {
            SplitBrain(..) | OldEpoch(..) =>
                !scenario.has_node_leases && planted != Planted::NoCatchUpBarrier,
            TwoAddressOwners(..) | TwoOwners(..) | ClosedLease(..) => scenario.has_node_leases,
            OldTable(..) => planted == Planted::NoCatchUpBarrier,
            OldHashing(_) => matches!(planted, Planted::NoVersionBarrier | Planted::KeepsOldRoles),
            Harm(_) => scenario.pace == Lasting,
            Diverged(_) => planted == Planted::AcknowledgesUnstored,
            OldToken(_) | ActiveWitness | Interrupted(_) | Superseded(_) | NotRecovered
            | Livelock => false,
        });
        World::new(seed, scenario, Planted::Nothing).run().unwrap();
        return;
    }
    panic!("{planted:?} goes unnoticed");
}

fn pick<T: Copy>(rng: &mut Pcg64, values: &[T]) -> T {
    *values.choose(rng).expect("at least one value")
}

fn env_number(variable: &str) -> Option<u64> {
    #[expect(
        clippy::disallowed_methods,
        reason = "a test may be told which seed to replay"
    )]
    let text = std::env::var(variable).ok()?;
    Some(text.parse().expect("a number"))
}
