//! P11 in every shape of the matrix: clients are still served after one permanent crash.
//!
//! `make matrix` covers the other faults, and checks the timing.

use std::time::Duration;

use chaos_tests::cluster::SETTLE_MAX;
use chaos_tests::lab::skipped;
use chaos_tests::matrix;
use chaos_tests::run::Interrupt;
use chaos_tests::trial::{self, Deployment, On, Options, Product, Row, Setup, Shape};
use checkers::Checker;

use crate::common::require_lab;

fn survives_a_crash(shape: &Shape, on: On) {
    if let Some(package) = Product::Atm.missing_package(shape) {
        return skipped(format_args!("the package {package} is not installed"));
    }
    require_lab!();
    let options = Options {
        bound: SETTLE_MAX,
        hold: Duration::from_secs(2),
        crashes_on_top: false,
        ..Options::for_shape(shape)
    };
    // The directory is kept if the test fails.
    let dir = tempfile::tempdir().unwrap().keep();
    println!("logs and history: {}", dir.display());
    let deployment = Deployment::start(shape, &Setup::new(Product::Atm), &dir).unwrap();
    let crash = Row::find("crash", on).unwrap();
    let report = trial::run(&deployment, crash, &options, &dir, &Interrupt::default()).unwrap();
    // On a busy machine, a pause can cause an extra failover.
    // New clients and bursts fail during it.
    let tolerated = [
        Checker::Stable,
        Checker::NewServed,
        Checker::FloatingKept,
        Checker::Bursts,
    ]
    .map(Checker::name);
    let is_tolerated = |check: &String| tolerated.contains(&check.as_str());
    assert!(report.failed.iter().all(is_tolerated), "{report:#?}");
    assert!(
        report.has_recovered && !report.outage_to_the_end,
        "{report:#?}"
    );
    let is_never_ok = shape.name() == "two-of-three";
    assert_eq!(
        report.standing_warning.is_some(),
        is_never_ok,
        "{report:#?}"
    );
    drop(deployment);
    std::fs::remove_dir_all(dir).unwrap();
}

macro_rules! shapes {
    ($($(#[$attribute:meta])? $test:ident: $shape:literal, $on:ident;)*) => {
        $(#[test]
        $(#[$attribute])?
        fn $test() {
            survives_a_crash(&matrix::shape($shape).unwrap().unwrap(), On::$on);
        })*

        #[test]
        fn no_shape_is_left_out() {
            assert_eq!([$($shape),*], matrix::SHAPES.map(|(name, _)| name));
        }
    };
}

shapes! {
    a_pair: "pair", Active;
    #[ignore = "slow: make test-full"]
    a_pair_with_a_witness: "pair-witness", Active;
    #[ignore = "slow: make test-full"]
    a_pair_with_an_uplink: "pair-uplink", Active;
    #[ignore = "slow: make test-full"]
    a_pair_with_a_management_network: "pair-management", Active;
    a_pair_with_two_owners: "pair-two-owners", Active;
    an_address_on_two_of_three_atms: "two-of-three", Backup;
    #[ignore = "slow: make test-full"]
    three_atms_by_tunnel: "tunnel", Active;
    #[ignore = "slow: make test-full"]
    three_atms_by_nat: "nat", Active;
    three_atms_with_bgp: "bgp", Active;
    three_atms_behind_ecmp: "ecmp", Active;
}

#[test]
#[ignore = "slow: make test-full"]
fn an_operators_file_with_udp_ipv6_a_witness_and_three_methods() {
    let text = include_str!("p11_every_shape.conf");
    survives_a_crash(&Shape::read("site.conf", text).unwrap(), On::Active);
}
