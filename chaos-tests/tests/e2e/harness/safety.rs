//! The checks that every cluster gets can fail.

use std::panic::{AssertUnwindSafe, catch_unwind};

use chaos_tests::cluster::Cluster;

use crate::common::{ensure, exec, flowing_lines, require_lab, retry};

#[test]
fn a_lost_connection_fails_a_test_that_does_not_look() {
    require_lab!();
    let cluster = Cluster::start_patient().unwrap();
    let lines = flowing_lines(&cluster, 1);
    let reset = "type filter hook input priority 0; tcp flags psh reject with tcp reset";
    let table = format!("table ip reset_all {{ chain out {{ {reset}; }}; }}");
    exec(&cluster, "client", &["nft", &table]);
    retry("a reset", || {
        ensure(lines.snapshot().resets > 0, String::new())
    });
    drop(lines);
    assert_fails_with(cluster, "connections were lost");
}

#[test]
fn a_second_owner_fails_a_test_that_does_not_look() {
    require_lab!();
    let cluster = Cluster::start_patient().unwrap();
    let backup = cluster.others(&cluster.active().unwrap().0).remove(0);
    let vip = cluster.vip().octets();
    let mac = cluster.lab().host(&backup).unwrap().mac();
    // An ARP reply for the VIP, to a host that does not exist (RFC 826).
    let header = [8, 6, 0, 1, 8, 0, 6, 4, 0, 2];
    let reply = [&[2; 6][..], &mac, &header, &mac, &vip, &[2; 6], &[10; 4]].concat();
    let _before = flowing_lines(&cluster, 1);
    let host = cluster.lab().host(&backup).unwrap();
    let port = chaos_tests::observer::RawPort::open(host.namespace(), "eth0").unwrap();
    port.send(&reply).unwrap();
    let _after = flowing_lines(&cluster, 1);
    assert_fails_with(cluster, "split brain");
}

fn assert_fails_with(cluster: Cluster, text: &str) {
    let panic = catch_unwind(AssertUnwindSafe(|| drop(cluster))).unwrap_err();
    let message = panic.downcast::<String>().unwrap();
    assert!(message.contains(text), "{message}");
}
