//! Whole clusters on the pnet port. `make test-extra ONLY=pnet` runs the other forwarding tests on
//! it, too.

use chaos_tests::lab::PortKind;
use chaos_tests::nemesis::Fault;

use crate::fixture::TestCluster;
use crate::forwarding::scenarios::{
    Family, Method, Path, Scenario, Vips, bulk_down, bulk_up, http_and_udp_work, none_lost,
};

pub(super) const EVERY_METHOD: Scenario = Scenario {
    servers: &[
        Method::Tunnel,
        Method::Direct,
        Method::Nat,
        Method::NatSource,
    ],
    vips: Vips::V4,
    family: Family::V4,
    path: Path::Flat,
};

#[test]
fn every_method_forwards_bulk_data_and_survives_a_failover() {
    let Some(cluster) = start("off") else { return };
    http_and_udp_work(&cluster);
    none_lost(&cluster, Fault::KILL);
}

#[test]
fn the_fast_path_carries_most_packets() {
    let Some(cluster) = start("auto") else { return };
    if dataplane_bpf::testing::lacks_fast_path() {
        return;
    }
    bulk_up(&cluster);
    bulk_down(&cluster);
    let total = |name| cluster.counter_total(name);
    let (offloaded, all) = (total("offloaded"), total("transmit"));
    assert!(offloaded > all / 2, "{offloaded} of {all} were offloaded");
    assert_eq!(total("send-offload-lost"), 0);
}

fn start(offload: &str) -> Option<TestCluster> {
    let settings = format!("offload = {offload:?}\n");
    let spec = EVERY_METHOD
        .spec()
        .lab(|lab| lab.port(PortKind::Pnet).settings(settings));
    EVERY_METHOD.start_as(spec, |_| Ok(()))
}
