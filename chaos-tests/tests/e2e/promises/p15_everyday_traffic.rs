//! P15: without any fault, everyday clients get from ATM what they get from nftables.

use std::time::Duration;

use chaos_tests::lab::skipped;
use chaos_tests::trial::{Deployment, Product, Setup, Shape, run_without_fault};
use checkers::Checker;

use crate::common::{require_lab, slow_tests};

/// Twice the default `ConnectionTimeout`. The variable `QUIET` replaces it, in seconds.
const TIME: Duration = Duration::from_secs(60);

slow_tests! {
    through_atm: carries_everyday_traffic(Product::Atm);
    through_nftables: carries_everyday_traffic(Product::Keepalived);
}

fn carries_everyday_traffic(product: Product) {
    let shape = Shape::read("site", include_str!("p15_everyday_traffic.conf")).unwrap();
    if let Some(package) = product.missing_package(&shape) {
        return skipped(format_args!("the package {package} is not installed"));
    }
    require_lab!();
    // The directory is kept if the test fails.
    let dir = tempfile::tempdir().unwrap().keep();
    let deployment = Deployment::start(&shape, &Setup::new(product), &dir).unwrap();
    let time = std::env::var("QUIET").map_or(TIME, |it| Duration::from_secs(it.parse().unwrap()));
    let verdicts = run_without_fault(&deployment, time, &dir).unwrap().verdicts;
    println!("{verdicts}logs and history: {}", dir.display());
    for checker in [Checker::OpenKept, Checker::NewServed, Checker::Bursts] {
        assert!(verdicts.by_checker(checker).is_some(), "no {checker}");
    }
    assert_eq!(Vec::from_iter(verdicts.violated()), []);
    drop(deployment);
    std::fs::remove_dir_all(dir).unwrap();
}
