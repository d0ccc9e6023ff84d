//! The memory of `atmd` follows the size of its job. `make bench` has the figures of a package.

use std::thread::sleep;
use std::time::Duration;

use chaos_tests::lab::heavy_load_lock;
use chaos_tests::sizes::Growing;

use crate::common::require_lab;

/// Long enough for a snapshot, an assessment of the status and two rounds of checks.
const SETTLE: Duration = Duration::from_secs(6);

#[test]
#[ignore = "slow: make test-full"]
fn a_history_of_36_megabytes_is_kept_once() {
    require_lab!();
    let _lock = heavy_load_lock();
    let growing = Growing::start(1).unwrap();
    assert_growth(&growing, 65, || growing.apply_versions(40).unwrap());
}

#[test]
#[ignore = "slow: make test-full"]
fn a_thousand_checked_servers_take_little_memory() {
    require_lab!();
    let _lock = heavy_load_lock();
    let growing = Growing::start(1).unwrap();
    assert_growth(&growing, 40, || growing.add_checked_servers(1000).unwrap());
}

#[test]
#[ignore = "slow: make test-full"]
fn the_metrics_of_two_thousand_services_take_little_memory() {
    require_lab!();
    let _lock = heavy_load_lock();
    let growing = Growing::start(1).unwrap();
    growing.add_services(2000).unwrap();
    sleep(SETTLE);
    assert_growth(&growing, 35, || {
        for _ in 0..3 {
            let metrics = growing.scrape(&growing.active).unwrap();
            assert_eq!(metrics.matches("\natm_server_up{").count(), 20_001);
        }
    });
}

/// Asserts that `work` raises the peak of the resident memory by at most `megabytes`.
fn assert_growth(growing: &Growing, megabytes: u64, work: impl FnOnce()) {
    let peak = || growing.cluster.memory(&growing.active, "VmHWM").unwrap() / 1_000_000;
    let before = peak();
    work();
    sleep(SETTLE);
    let after = peak();
    println!("from {before} MB to {after} MB");
    assert!(
        after <= before + megabytes,
        "from {before} MB to {after} MB"
    );
}
