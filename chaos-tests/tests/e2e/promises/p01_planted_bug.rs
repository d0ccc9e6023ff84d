//! Tests the observer: it must detect split brain when the daemon's lease check or the kernel's
//! fence is disabled.

use std::net::IpAddr;
use std::time::Duration;

use chaos_tests::cluster::{Cluster, steady_configuration};
use chaos_tests::lab::{Lab, has_ipv6, with_floating};
use chaos_tests::nemesis::Fault;
use chaos_tests::observer::{Evidence, Kind, Observer, Prober, Sender, split_brains};
use checkers::{Checker, Outcome};

use crate::common::{ensure, flowing_lines, require_lab, retry, slow_tests};
use crate::planted;

const PROBE_INTERVAL: Duration = Duration::from_millis(2);

fn split_brain_under(fault: Fault) {
    require_lab!();
    let daemon = planted::daemon();
    let builder = Lab::builder().conf(steady_configuration(3, 3).unwrap());
    let cluster = Cluster::start_running(
        builder,
        &daemon,
        &[("ATM_PLANTED".into(), "lease-off".into())],
    )
    .unwrap();
    cluster.waive(Checker::SingleOwner);
    let observer = Observer::start(cluster.lab()).unwrap();
    let prober = Prober::start(cluster.lab(), cluster.vip(), PROBE_INTERVAL).unwrap();
    let _lines = flowing_lines(&cluster, 20);
    let injected = cluster.fail_over(fault.clone()).unwrap();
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
    let mac = |host: &str| cluster.lab().host(host).unwrap().mac();
    let pair = [mac(&injected.before), mac(&injected.after)];
    assert!(
        found
            .iter()
            .any(|two| pair.contains(&two.holder) && pair.contains(&two.other)),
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
    let (daemon, env) = (
        planted::daemon(),
        [("ATM_PLANTED".into(), "no-fence".into())],
    );
    let addresses = ["10.1.0.80", "fd00:10:1::80"].map(|it| it.parse::<IpAddr>().unwrap());
    for address in addresses
        .into_iter()
        .filter(|it| it.is_ipv4() || has_ipv6())
    {
        let text = with_floating(&steady_configuration(3, 3).unwrap(), &[address]);
        let cluster = Cluster::start_running(Lab::builder().conf(text), &daemon, &env).unwrap();
        cluster.waive(Checker::SingleOwner);
        let observer = Observer::start(cluster.lab()).unwrap();
        let _sender = Sender::start(cluster.lab(), address, PROBE_INTERVAL).unwrap();
        let injected = cluster.fail_over(Fault::STOP).unwrap();
        let stopped = cluster.lab().host(&injected.before).unwrap().mac();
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
