//! A part with 2,000 VIPs on 100 nodes (ADR-0041).

use std::thread::sleep;
use std::time::Duration;

use chaos_tests::cluster::{OPEN_MAX, SETTLE_MAX};
use chaos_tests::lab::heavy_load_lock;
use chaos_tests::nemesis::Fault;
use chaos_tests::scale::{NODES, OWN_CHECK_EVERY, Scale};
use proto::admin::v1::ListConnectionsResponse;

use crate::common::{ensure, require_lab, retry};

const VIPS: u16 = 2000;
/// This is longer than any pause within a burst of announcements.
const BURST_PAUSE_MAX: Duration = Duration::from_secs(5);

#[test]
#[ignore = "slow: make test-full"]
fn two_thousand_vips_change_and_fail_over_beside_open_connections() {
    require_lab!();
    let _lock = heavy_load_lock();
    let mut scale = Scale::start().unwrap();
    scale.grow_to(VIPS).unwrap();
    scale.wait_for_nodes(NODES).unwrap();
    let cluster = &scale.cluster;
    // These connections must survive, because their nodes are just addresses on a host that stays
    // up.
    let clients = [0, VIPS - 1].map(|vip| cluster.lines_to(Scale::vip(vip), 10).unwrap());
    // Connections to two VIPs may share a client port, so count the rows, not the clients.
    retry("20 records", || {
        let listed = cluster.atmctl(&scale.active, &["connections", "--local"]);
        let list: ListConnectionsResponse = listed.unwrap().json().unwrap();
        ensure(list.connections.len() == 20, format!("{list:?}"))
    });

    let names = ["offloaded", "transmit", "gratuitous-arp"];
    let read = || cluster.counters(&scale.active, names).unwrap();
    // The announcements of the first 2,000 VIPs take seconds, and must not be counted.
    let before = retry("the end of the announcements", || {
        let [.., earlier] = read();
        sleep(BURST_PAUSE_MAX);
        let now = read();
        ensure(now[2] == earlier, format!("{now:?}")).map(|()| now)
    });
    for step in 0..20 {
        scale.add_or_delete(step).unwrap();
    }
    scale.drain(2, true).unwrap();
    scale.wait_for_nodes(NODES - 1).unwrap();
    scale.drain(2, false).unwrap();
    let after = read();
    let [offloaded, sent, announced] = [0, 1, 2].map(|at| after[at] - before[at]);
    let has_fast_path = before[0] > 0;
    assert!(
        !has_fast_path || offloaded * 100 >= sent * 99,
        "{offloaded} of {sent}"
    );
    // An announcement burst for all VIPs would send 16,000 frames. A periodic announcement sends
    // 4,000.
    assert!(announced < 16_000, "{announced} announcements");

    let added = scale.add_or_delete(0).unwrap();
    drop(cluster.lines_to(added, 10).unwrap());

    let before = scale.wait_for_nodes(NODES).unwrap();
    let checks = usize::from(1 + VIPS / OWN_CHECK_EVERY);
    let mut nodes = before
        .servers
        .iter()
        .filter(|it| it.name.starts_with("k8s/"));
    assert!(nodes.all(|node| node.services.len() == checks));
    scale.set_last_node(false).unwrap();
    let after = scale.wait_for_nodes(NODES - 1).unwrap();
    // Expect one verdict for the ping and one per health check. A busy machine may cause a few
    // more.
    assert!(after.revision - before.revision < 100, "{after:?}");
    scale.set_last_node(true).unwrap();

    let injected = cluster.fail_over(Fault::KILL).unwrap();
    cluster.heal(&injected).unwrap();
    for client in clients {
        cluster.wait_until_all_flow(&client, SETTLE_MAX).unwrap();
        let report = client.finish(OPEN_MAX);
        assert!(report.is_unbroken(), "{report:?}");
    }
}
