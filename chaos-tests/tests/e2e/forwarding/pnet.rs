//! Whole clusters on the pnet port. `make test-extra ONLY=pnet` runs the other forwarding tests on
//! it, too.

use chaos_tests::lab::{Lab, PortKind, skipped};
use chaos_tests::nemesis::Fault;

use crate::common::{can_run, counter_total};
use crate::forwarding::scenarios::{
    Family, HTTP, Method, Path, Rig, Scenario, UDP, Vips, none_lost,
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
    let Some(rig) = start("off") else { return };
    for (name, check) in [&HTTP[..], &UDP].concat() {
        assert_eq!(check(&rig), Ok(None), "{name}");
    }
    assert_eq!(none_lost(&rig, Fault::KILL), Ok(None));
}

#[test]
fn the_fast_path_carries_most_packets() {
    let Some(rig) = start("auto") else { return };
    if let Err(error) = dataplane_bpf::Kernel::load(0, 0) {
        return skipped(format_args!("no fast path: {error}"));
    }
    for (name, check) in HTTP {
        assert_eq!(check(&rig), Ok(None), "{name}");
    }
    let cluster = rig.cluster();
    let total = |name| counter_total(cluster, name);
    let (offloaded, all) = (total("offloaded"), total("transmit"));
    assert!(offloaded > all / 2, "{offloaded} of {all} were offloaded");
    assert_eq!(total("send-offload-lost"), 0);
}

fn start(offload: &str) -> Option<Rig> {
    if !can_run(&EVERY_METHOD) {
        return None;
    }
    let builder = Lab::builder().port(PortKind::Pnet);
    let builder = builder.settings(format!("offload = {offload:?}\n"));
    Some(Rig::start_with(builder, &EVERY_METHOD).unwrap())
}
