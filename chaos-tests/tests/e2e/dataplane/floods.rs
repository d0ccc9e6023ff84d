//! A flood of one port leaves room in the engine's queue for the others (ADR-0016).

use std::sync::mpsc;
use std::thread;

use super::traffic::open_channel;
use super::*;

#[test]
fn a_busy_engine_loses_only_frames_of_the_flooded_port() {
    let Some(lab) = start_lab() else { return };
    let router = lab.on("atm1", || {
        Router::start_here(PortKind::Ring, ForwardingMethod::Direct, OffloadMode::Auto)
    });
    if dataplane_bpf::testing::lacks_fast_path() {
        return;
    }
    assert_eq!(router.handle.offload_lack(), None);
    let (mut sender, _) = open_channel(&lab, "client");
    let (flood, mut other) = (vlan::frame(None), vlan::frame(None));
    // The low byte of the destination port.
    other[37] += 1;
    for round in 1..=2 {
        let (pause, paused) = mpsc::sync_channel(0);
        let received = router.snapshot().ifaces[0].received;
        thread::scope(|scope| {
            scope.spawn(|| block_on(router.handle.read(move |_, _| paused.iter().count())));
            pause.send(()).unwrap();
            for frame in [vec![&flood; 5000], vec![&other; 100]].concat() {
                sender.send_to(frame, None).unwrap().unwrap();
            }
            drop(pause);
        });
        router.wait_for("the queued frames", || {
            router.snapshot().ifaces[0].received >= received + 3172
        });
        let missed = router.snapshot().ifaces[0].missed;
        assert_eq!(missed.kernel_dropped, 0);
        assert!(
            (round * 1500..round * 2000).contains(&missed.shed),
            "{missed:?}"
        );
    }
}
