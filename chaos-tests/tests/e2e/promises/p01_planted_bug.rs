//! Tests the observer: it must detect split brain when the daemon's lease check or the kernel's
//! fence is disabled.

use std::net::IpAddr;
use std::time::Duration;

use chaos_tests::lab::{has_ipv6, with_floating};
use chaos_tests::nemesis::Fault;
use chaos_tests::observer::{Evidence, Kind, Observer, Prober, Sender, split_brains};
use checkers::{Checker, Outcome};

use crate::common::{ensure, require_lab, retry, slow_tests};
use crate::fixture::Spec;
use crate::planted;

const PROBE_INTERVAL: Duration = Duration::from_millis(2);

fn with_bug(bug: &str) -> Spec {
    let spec = Spec::new(3, 3).daemon(Some(planted::daemon()));
    spec.env(("ATM_PLANTED".into(), bug.into()))
}

fn split_brain_under(fault: Fault) {
    require_lab!();
    let cluster = with_bug("lease-off").start();
    cluster.waive(Checker::SingleOwner);
    let observer = Observer::start(cluster.lab()).unwrap();
    let prober = Prober::start(cluster.lab(), cluster.vip(), PROBE_INTERVAL).unwrap();
    let _lines = cluster.flowing_lines(20);
    let injected = cluster.fail_over(fault.clone());
    if fault == Fault::STOP {
        cluster.end_fault(&injected).unwrap();
    }
    // Poll while the split brain lasts. On timeout the error shows how many frames were seen.
    retry("a split brain", || {
        let observed = observer.events_from(0);
        if split_brains(&observed).is_empty() {
            return Err(format!("a single owner in {} frames", observed.len()));
        }
        Ok(())
    });
    drop(prober);
    let observation = observer.stop();
    assert_eq!(observation.verdict().outcome, Outcome::Violated);
    let found = split_brains(&observation.events);
    let mac = |host: &str| cluster.host(host).mac();
    let pair = [mac(&injected.before), mac(&injected.after)];
    assert!(
        found
            .iter()
            .any(|two| pair.contains(&two.owner) && pair.contains(&two.other)),
        "{found:#?}"
    );
}

slow_tests! {
    without_the_lease_a_partition_causes_split_brain: split_brain_under(Fault::CUT_PEERS);
    without_the_lease_a_resumed_atm_causes_split_brain: split_brain_under(Fault::STOP);
}

#[test]
#[ignore = "slow: make test-full"]
fn without_the_fence_the_kernel_of_a_stopped_atm_causes_split_brain() {
    require_lab!();

    let addresses = ["10.1.0.80", "fd00:10:1::80"].map(|it| it.parse::<IpAddr>().unwrap());
    for address in addresses
        .into_iter()
        .filter(|it| it.is_ipv4() || has_ipv6())
    {
        let spec = with_bug("no-fence").map(|text| with_floating(text, &[address]));
        let cluster = spec.start();
        cluster.waive(Checker::SingleOwner);
        let observer = Observer::start(cluster.lab()).unwrap();
        let _sender = Sender::start(cluster.lab(), address, PROBE_INTERVAL).unwrap();
        let injected = cluster.fail_over(Fault::STOP);
        let stopped = cluster.host(&injected.before).mac();
        retry("a packet from the stopped ATM", || {
            let found = split_brains(&observer.events_from(0));
            let mut all = found.iter();
            ensure(
                all.any(|it| (it.other, it.kind) == (stopped, Evidence::Sent(Kind::Sourced))),
                format!("{found:?}"),
            )
        });
    }
}
