//! Runs the simulator on fixed seeds.

use std::process::{Command, Output};

use serde_json::Value;

#[test]
fn the_same_seed_gives_the_same_run() {
    let run = |seed| summaries(&format!("run --shape tunnel --ms 2000 --seed {seed}"));
    let first = run(3);
    assert!(first[0]["fingerprint"].is_u64(), "{first:?}");
    assert_eq!(first, run(3));
    assert_ne!(first[0]["fingerprint"], run(4)[0]["fingerprint"]);
}

#[test]
fn promises_hold_for_a_pair() {
    let shape = "pair,faults=crash+silent+partition";
    check(shape, 1, 6000, &[("ownerships", 2), ("alone_ms", 1)]);
}

#[test]
fn a_pair_on_isolated_ports_has_one_owner() {
    let shape = "pair,pace=serial,faults=isolated-ports";
    check(shape, 1, 6000, &[("alone_ms", 1000)]);
}

/// Each ATM drops a fork, and one takes over with a lower epoch than the other had.
#[test]
fn a_pair_keeps_its_notes_while_the_atms_serve_alone_in_turn() {
    let (hidden, silent) = ("partition-and-silence", "silent+silent+partition");
    for (faults, seed) in [
        (hidden, 2),
        (hidden, 5),
        (hidden, 17),
        (hidden, 20),
        (silent, 2),
        (silent, 4),
        (silent, 23),
        ("split", 1),
    ] {
        let shape = format!("pair,programs=no,scheduler=wrr,pings=no,churn=no,faults={faults}");
        let all = summaries(&format!("run --shape={shape} --seed {seed}"));
        assert!(all[0]["ownerships"].as_u64() >= Some(3), "{all:?}");
    }
}

/// A port is reused for another server, and the log still has its former record.
#[test]
fn a_note_overrides_its_record_after_a_pair_has_regained_its_quorum() {
    let all = summaries("run --seed 60");
    assert!(all[0]["alone_ms"].as_u64() > Some(0), "{all:?}");
}

/// A full disk keeps an ATM of three from storing its successor's epoch. Then it goes alone.
#[test]
fn a_lone_atm_repeats_no_epoch_of_a_majority() {
    let all = summaries("run --seed 678 --ms 20000");
    assert!(all[0]["overlap_ms"].as_u64() > Some(0), "{all:?}");
}

/// The connection for the notes is still stuck when the quorum returns, with a new epoch.
#[test]
fn a_pair_forwards_without_a_gap_after_a_short_partition() {
    let shape =
        "pair,programs=no,scheduler=wrr,pings=no,churn=no,pace=serial,faults=isolated-ports";
    check(shape, 1, 20_000, &[("ownerships", 3)]);
}

/// Between the end of a stall and the merge of the fork, no ATM is missing.
#[test]
fn a_change_that_meets_a_slow_disk_is_never_refused_for_good() {
    let shape = "pair,busy=yes,programs=no,churn=no,faults=slow-disk";
    let log = log(&format!("--shape {shape} --ms 6000"));
    assert!(log.contains("is rejoining its majority"), "{log}");
    assert!(!log.contains("serves alone, so it accepts no"), "{log}");
}

#[test]
fn isolated_ports_are_not_taken_for_dead_links() {
    expect_no_silent_link("--shape pair --ms 9000 --schedule tests/isolated_ports.json");
}

/// A beacon passes between two partitions, but no probe of the link does.
#[test]
fn a_short_break_between_partitions_is_no_sign_of_a_dead_link() {
    let run = "--shape pair,churn=no,busy=no --ms 8000 --schedule tests/flapping_ports.json";
    expect_no_silent_link(run);
}

/// On the second interface of a pair, each ATM is the other's only neighbour.
fn expect_no_silent_link(arguments: &str) {
    let log = log(&format!("--seed 5 {arguments}"));
    assert!(log.contains("serving alone"), "{log}");
    assert!(!log.contains("link-silent"), "{log}");
}

#[test]
fn promises_hold_for_a_pair_with_node_leases() {
    let shape = "two-owners,faults=crash+partition+switchover";
    check(shape, 1, 6000, &[("holders", 2), ("alone_ms", 1)]);
}

#[test]
fn promises_hold_by_tunnel_with_programs() {
    let shape = "tunnel,udp=yes,faults=switchover+failing-checks";
    check(shape, 1, 6000, &[("ownerships", 2), ("promotions", 3)]);
}

#[test]
fn promises_hold_by_nat_with_sticky_clients() {
    let shape = "nat,sticky=yes,busy=yes,churn=no,faults=crash-active+transfer+slow-disk";
    check(shape, 1, 6000, &[("ownerships", 2), ("connections", 100)]);
}

#[test]
fn connections_and_leases_survive_crashes_behind_ecmp() {
    let shape = "ecmp,part=all,scheduler=maglev,churn=yes,onset=early,pace=serial,faults=crash";
    check(shape, 1, 6000, &[("at_home", 1), ("survived_crashes", 1)]);
}

#[test]
#[ignore = "slow: make test-full"]
fn stops_are_no_outage_while_other_atms_are_down() {
    for atms in 3..=5 {
        let shape =
            format!("atms={atms},busy=no,pace=overlapping,faults=crash+terminate+terminate");
        summaries(&format!("run --seeds 4 --ms 10000 --shape {shape}"));
    }
}

#[test]
fn promises_hold_while_the_mode_changes() {
    let shape = "atms=3,tie-breaker=no,hosts=1,part=no,redraw=yes,churn=no,faults=redraw+partition";
    check(shape, 1, 6000, &[("mode_changes", 2)]);
}

#[test]
fn connections_without_a_record_survive_two_crashes_while_servers_change() {
    let shape = "simple,atms=3,method=mixed,scheduler=maglev,timeout=short,pings=yes,churn=yes,\
                 onset=late,faults=crash-twice";
    let counts = [
        ("orphans", 1),
        ("settles_after_crashes", 1),
        ("ownerships", 3),
    ];
    check(shape, 1, 10_000, &counts);
}

/// Both bursts are unrecorded exchanges at the switchover, and are silent until over 8 s after it.
/// The shape has a witness, because each backup relays a copy of a datagram, and five are a flow.
#[test]
fn udp_flows_survive_a_switchover_and_a_new_server() {
    let shape = "simple,atms=3,witness=yes,udp=yes,scheduler=maglev,pings=no,busy=no,churn=no";
    summaries(&format!(
        "run --shape {shape} --ms 14000 --schedule tests/young_udp_flows.json"
    ));
}

/// The schedule replaces a member and then crashes the leader. The leader restarts with the new
/// member in its log but not in its applied state, and the two need each other for a majority.
#[test]
fn a_restarted_atm_accepts_a_member_that_only_its_log_lists() {
    let shape = "simple,atms=3,scheduler=wrr,pings=no,busy=yes";
    summaries(&format!(
        "run --shape {shape} --seed 22 --schedule tests/unapplied_member.json"
    ));
}

/// One of three ATMs is removed, and another is killed while the first waits to be admitted again.
#[test]
#[ignore = "slow: make test-full"]
fn a_node_lease_may_lapse_once_one_of_two_members_is_gone() {
    let shape = "holders,atms=3,programs=no,churn=no,busy=no";
    let log = log(&format!(
        "--shape {shape} --ms 12000 --schedule tests/two_members.json"
    ));
    let (before, after) = log.split_once("ms: Kill").expect("it is scheduled");
    assert!(before.contains("10.0.0.3 has left"), "{log}");
    assert!(after.contains("node lease lapsed"), "{log}");
}

#[test]
#[ignore = "slow: make test-full"]
fn a_stalled_log_moves_no_connection_of_a_node_lease() {
    let shape = "holders,programs=no,scheduler=wrr,churn=no,busy=yes,pace=overlapping,\
                 faults=hung-disk";
    check(shape, 1, 20_000, &[("faults", 2), ("connections", 100)]);
}

#[test]
fn clients_are_served_while_a_fault_stays() {
    succeed("matrix --shape two-networks --stays silent-port");
}

#[test]
fn wrong_pins_are_refused_with_the_alternatives() {
    for (shape, advice) in [
        ("atms=6", "use 1, 2, 3, 4, 5"),
        ("colour=red", "colour is no feature"),
        ("trio", "nor one of simple, pair"),
        ("ecmp,method=nat", "allow no cluster"),
        ("nat,faults=uplink-session-lost", "no fault of this shape"),
    ] {
        let output = sim(&format!("run --shape {shape}"));
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(2) && error.contains(advice),
            "{output:?}"
        );
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn promises_hold_in_many_shapes() {
    let counts = [
        ("ownerships", 200),
        ("alone_ms", 1),
        ("holders", 100),
        ("mode_changes", 10),
    ];
    check("", 100, 10_000, &counts);
}

#[test]
#[ignore = "slow: make test-full"]
fn promises_hold_in_many_seeds_of_the_usual_shapes() {
    for shape in ["pair", "two-owners", "nat", "holders", "ecmp"] {
        check(
            shape,
            20,
            10_000,
            &[("ownerships", 30), ("connections", 600)],
        );
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn only_the_known_checks_fail_while_a_fault_stays() {
    succeed("matrix");
}

#[test]
fn an_atm_whose_netlink_hangs_gives_up_its_floating_address() {
    succeed("matrix --shape pair --shape two-owners --stays hung-netlink");
}

/// Runs the first `seeds` seeds of a shape, injecting faults for `ms` milliseconds. Every seed must
/// pass, and the summed counters must reach `counts` to prove that the faults had an effect.
fn check(shape: &str, seeds: usize, ms: u64, counts: &[(&str, u64)]) {
    let all = summaries(&format!("run --shape={shape} --seeds {seeds} --ms {ms}"));
    assert_eq!(all.len(), seeds);
    for (name, least) in counts {
        let sum: u64 = all.iter().filter_map(|it| it[name].as_u64()).sum();
        assert!(sum >= *least, "{name} is only {sum}: {all:?}");
    }
}

/// Runs one seed, asserts that it passes, and returns its faults and the ATMs' logs.
fn log(arguments: &str) -> String {
    let output = sim(&format!("run --verbose {arguments}"));
    let log = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{log}");
    log
}

fn summaries(arguments: &str) -> Vec<Value> {
    let parse = |line| serde_json::from_str(line).expect("a line of JSON");
    succeed(arguments).lines().map(parse).collect()
}

/// Runs the simulator, asserts that it succeeds, and returns its output.
fn succeed(arguments: &str) -> String {
    let output = sim(arguments);
    let [text, errors] = [output.stdout, output.stderr].map(String::from_utf8);
    let (text, errors) = (text.expect("it is text"), errors.expect("it is text"));
    assert!(output.status.success(), "sim {arguments}\n{text}{errors}");
    text
}

fn sim(arguments: &str) -> Output {
    let mut program = Command::new(env!("CARGO_BIN_EXE_sim"));
    program.current_dir(env!("CARGO_MANIFEST_DIR"));
    program
        .args(arguments.split(' '))
        .output()
        .expect("it is built")
}
