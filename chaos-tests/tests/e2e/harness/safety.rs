//! The checks that every cluster gets can fail.

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::common::{ensure, retry};
use crate::fixture::{Spec, TestCluster, start};

#[test]
fn a_lost_connection_fails_a_test_that_does_not_look() {
    let cluster = start!(Spec::new(3, 3).patient());
    let lines = cluster.flowing_lines(1);
    let reset = "type filter hook input priority 0; tcp flags psh reject with tcp reset";
    let table = format!("table ip reset_all {{ chain out {{ {reset}; }}; }}");
    cluster.exec("client", &["nft", &table]);
    retry("a reset", || {
        ensure(lines.snapshot().resets > 0, String::new())
    });
    drop(lines);
    assert_fails_with(cluster, "connections were lost");
}

#[test]
fn a_second_owner_fails_a_test_that_does_not_look() {
    let cluster = start!(Spec::new(3, 3).patient());
    let backup = cluster.others(&cluster.active().0).remove(0);
    let vip = cluster.vip().octets();
    let mac = cluster.host(&backup).mac();
    // An ARP reply for the VIP, to a host that does not exist (RFC 826).
    let header = [8, 6, 0, 1, 8, 0, 6, 4, 0, 2];
    let reply = [&[2; 6][..], &mac, &header, &mac, &vip, &[2; 6], &[10; 4]].concat();
    let _before = cluster.flowing_lines(1);
    let host = cluster.host(&backup);
    let port = chaos_tests::observer::RawPort::open(host.namespace(), "eth0").unwrap();
    port.send(&reply).unwrap();
    let _after = cluster.flowing_lines(1);
    assert_fails_with(cluster, "split brain");
}

fn assert_fails_with(cluster: TestCluster, text: &str) {
    let panic = catch_unwind(AssertUnwindSafe(|| drop(cluster))).unwrap_err();
    let message = panic.downcast::<String>().unwrap();
    assert!(message.contains(text), "{message}");
}
