//! Reads never harm the cluster (P13), even with the largest supported configuration.

use std::thread;

use chaos_tests::cluster::{enlarged, steady_configuration};
use chaos_tests::lab::heavy_load_lock;

use crate::common::{assert_success, require_lab};
use crate::fixture::Spec;

/// Regression test: two concurrent reads could occupy both threads that send heartbeats, as in
/// etcd-io/etcd#5870.
#[test]
#[ignore = "slow: make test-full"]
fn concurrent_readers_of_a_large_cluster_cause_no_failover() {
    require_lab!();
    let _lock = heavy_load_lock();
    let cluster = Spec::new(3, 3).start();
    let (active, before) = cluster.active();
    let large = enlarged(&steady_configuration(3, 3).unwrap(), 997, 255);
    assert_success(cluster.apply(&active, &large, &[]));
    cluster.wait_until_whole();

    let host = cluster.host(&active);
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let status = cluster.atmctl(&active, &["--timeout", "15", "status"]);
                let status: serde_json::Value = status.json().unwrap();
                assert_eq!(status["servers"].as_array().unwrap().len(), 1000);
                assert_eq!(status["virtual_hosts"].as_array().unwrap().len(), 256);
            });
        }
        let metrics = host.capture_stdout(["curl", "-sf", "localhost:9410/metrics"]);
        assert!(metrics.unwrap().contains("server=\"app996\""));
    });
    assert_eq!(cluster.active().1.epoch, before.epoch);
}
