//! P15: without any fault, everyday clients get from ATM what they get from nftables.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use chaos_tests::cluster::SETTLE_MAX;
use chaos_tests::lab::skipped;
use chaos_tests::services::{ECHO_PORT, towards};
use chaos_tests::trial::{Deployment, Product, Setup, Shape, run_without_fault};
use checkers::Checker;
use conf::Scheduler;

use crate::common::{assert_success, require_lab, slow_tests};
use crate::fixture::{Spec, start};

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

/// Each datagram begins a flow, so some are waiting for their records when the lease ends.
#[test]
#[ignore = "slow: make test-full"]
fn switchovers_lose_no_datagram() {
    let cluster = start!(
        Spec::healthy(3, 2)
            .echo()
            .patient()
            .scheduler(Scheduler::Wrr)
    );
    cluster.assert_serves();
    let (to, is_over) = ((cluster.vip(), ECHO_PORT).into(), AtomicBool::new(false));
    let send = || {
        let mut sockets = Vec::new();
        while !is_over.load(Ordering::Relaxed) && sockets.len() < 900 {
            let socket = towards(to).unwrap();
            socket.send(b"?").unwrap();
            sockets.push(socket);
            thread::sleep(Duration::from_millis(2));
        }
        sockets
    };
    for _ in 0..4 {
        is_over.store(false, Ordering::Relaxed);
        let (active, _) = cluster.active();
        let sockets = thread::scope(|scope| {
            let lab = cluster.lab();
            let sender = scope.spawn(|| lab.in_netns("client", send));
            assert_success(cluster.atmctl(&active, &["switchover"]));
            is_over.store(true, Ordering::Relaxed);
            sender.join().unwrap().unwrap()
        });
        for (number, socket) in sockets.iter().enumerate() {
            socket.set_read_timeout(Some(SETTLE_MAX / 10)).unwrap();
            let reply = socket.recv(&mut [0; 64]);
            assert!(reply.is_ok(), "{number} of {}: {reply:?}", sockets.len());
        }
        cluster.wait_until_whole();
    }
}
