//! P5: each received frame ends in exactly one verdict and one counter.

use std::net::UdpSocket;

use dataplane_core::Verdict;
use proto::admin::v1::GetCountersResponse;

use crate::common::{assert_unbroken, ensure, retry};
use crate::fixture::{Spec, start};

/// The number of datagrams sent to a port on which the VIP has no service.
const STRAYS: u64 = 50;

#[test]
fn the_verdicts_of_each_atm_add_up_to_its_received_frames() {
    let cluster = start!(Spec::new(3, 3).patient());
    let lines = cluster.flowing_lines(10);
    let send = || {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        for _ in 0..STRAYS {
            socket.send_to(b"stray", (cluster.vip(), 9)).unwrap();
        }
    };
    cluster.inside("client", send);
    assert_unbroken(lines);

    // Retry: the kernel's counters are not read atomically, so the sums agree only once traffic
    // stops.
    retry("one verdict for each frame", || {
        let mut strays = 0;
        for host in cluster.atms() {
            let all: GetCountersResponse = cluster.atmctl_json(&host, &["counters", "--local"]);
            let received: u64 = all.by_interface.iter().map(|iface| iface.received).sum();
            let verdicts = Verdict::ALL.map(|verdict| all.counters[verdict.name()]);
            if verdicts.iter().sum::<u64>() != received {
                return Err(format!("{host}: {all:?}"));
            }
            strays += all.counters["no-service"] + all.counters["stale"];
        }
        ensure(strays >= STRAYS, format!("{strays} strays"))
    });
}
