//! P5: each received frame ends in exactly one verdict and one counter.

use std::net::UdpSocket;

use chaos_tests::cluster::{Cluster, SETTLE_MAX, wait_until};
use chaos_tests::lab::ready;
use dataplane_core::Verdict;
use proto::admin::v1::GetCountersResponse;

/// Datagrams to a port on which the VIP has no service.
const STRAYS: u64 = 50;

#[test]
fn the_verdicts_of_each_atm_add_up_to_its_received_frames() {
    if !ready() {
        return;
    }
    let cluster = Cluster::start_patient().unwrap();
    let lines = cluster.lines(10).unwrap();
    cluster.wait_until_all_flow(&lines, SETTLE_MAX).unwrap();
    let send = || {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        for _ in 0..STRAYS {
            socket.send_to(b"stray", (cluster.vip(), 9)).unwrap();
        }
    };
    cluster.lab().in_netns("client", send).unwrap();
    assert!(lines.finish(SETTLE_MAX).is_unbroken());

    // The kernel's counters are read a moment apart, so the sums agree once the traffic has ended.
    wait_until("one verdict for each frame", SETTLE_MAX, || {
        let mut strays = 0;
        for host in cluster.atms() {
            let response = cluster.atmctl(&host, &["counters", "--local"]).unwrap();
            let all: GetCountersResponse = response.json().unwrap();
            let received: u64 = all.by_interface.iter().map(|iface| iface.received).sum();
            let verdicts = Verdict::ALL.map(|verdict| all.counters[verdict.name()]);
            if verdicts.iter().sum::<u64>() != received {
                return Err(format!("{host}: {all:?}"));
            }
            strays += all.counters["no-service"] + all.counters["stale"];
        }
        (strays >= STRAYS)
            .then_some(())
            .ok_or(format!("{strays} strays"))
    })
    .unwrap();
}
