//! Measures the slowest calls of a forwarder with a million NAT connections, for `make bench`.

use std::cell::RefCell;

use dataplane_core::Replacement;
use model::command::{Command, Control};
use model::connections::sticky::StickyRules;
use model::state::State;

use super::*;

const SIZE: u32 = 1_000_000;

/// Prints one line for each kind of work: its name, a tab, and its longest call in microseconds.
///
/// The OS always preempts a few of the thousands of calls, so each call's time is the best of three
/// identical runs.
pub(crate) fn print() {
    let [first, second, third] = [(); 3].map(|()| run());
    for ((name, one), ((_, two), (_, three))) in first.iter().zip(second.iter().zip(&third)) {
        assert_eq!([one.len(); 2], [two.len(), three.len()], "{name}");
        let least = (0..one.len()).map(|at| one[at].min(two[at]).min(three[at]));
        println!("{name}\t{}", least.max().unwrap().as_micros());
    }
}

/// Returns the time of every call, by kind of work.
fn run() -> Vec<(&'static str, Vec<Duration>)> {
    let all = RefCell::new(Vec::new());
    let scenario = &SCENARIOS[6];
    let mut bench = Bench::new(scenario, SIZE, 2048);
    let (full, forwarder) = (table(scenario, 2 * SIZE as usize), &mut bench.forwarder);
    let until = bench.now + Duration::from_hours(24);
    let measure =
        |forwarder: &mut Forwarder, name, after, work: &dyn Fn(&mut Forwarder, Instant)| {
            let now = bench.now + Duration::from_secs(after);
            let mut times = vec![time(|| work(forwarder, now))];
            while forwarder.poll_timeout().is_some_and(|due| due <= now) {
                times.push(time(|| forwarder.handle_timeout(now, &mut Null)));
            }
            all.borrow_mut().push((name, times));
        };
    let open = |at| ConnectionChange::Open(key(scenario.client, at), ServerId(0).into());
    let records: Vec<_> = (SIZE..)
        .take(Forwarder::RECORDS_AT_ONCE)
        .map(open)
        .collect();
    measure(forwarder, "the records of one batch", 0, &|it, now| {
        it.commit(&records, now, &mut Null)
    });
    let lease = Some(Lease {
        epoch: Epoch(2),
        until,
    });
    measure(forwarder, "a failover", 1, &|it, now| {
        it.set_lease(lease, now, &mut Null)
    });
    measure(forwarder, "all become idle", 3700, &|_, _| {});
    let mut table = full;
    table.services[0].offering.pop();
    measure(forwarder, "a server leaves", 3701, &|it, now| {
        it.install(table.clone(), now)
    });
    table.services[0].max_per_client = Some(10);
    measure(
        forwarder,
        "max-per-client is turned on",
        3702,
        &|it, now| it.install(table.clone(), now),
    );
    table.services[0].max_per_client = None;
    measure(
        forwarder,
        "max-per-client is turned off",
        3703,
        &|it, now| it.install(table.clone(), now),
    );
    table.sticky = sticky_rules(60);
    measure(forwarder, "sticky is turned on", 3704, &|it, now| {
        it.install(table.clone(), now)
    });
    let client = move |at| StickyKey {
        service: SERVICE,
        client: key(scenario.client, 4 * at).client,
    };
    let (address, now) = (scenario.client, bench.now + Duration::from_secs(3704));
    forwarder.set_lease(None, now, &mut Null);
    // Half of the connections are new.
    let connections =
        (SIZE / 2..SIZE + SIZE / 2).map(move |at| (key(address, at), ServerId(1).into()));
    let clients = (0..SIZE).map(move |at| (client(at), ServerId(1)));
    let mut snapshot = Replacement::new(connections.collect(), clients);
    let (mut times, mut is_done) = (Vec::new(), false);
    while !is_done {
        times.push(time(|| {
            is_done = forwarder.replace_some(&mut snapshot, now)
        }));
    }
    all.borrow_mut().push(("a snapshot arrives", times));
    for (name, rules) in [
        ("persist changes for a million clients", sticky_rules(30)),
        ("they are all forgotten", StickyRules::default()),
    ] {
        table.sticky = rules;
        measure(forwarder, name, 3705, &|it, now| {
            it.install(table.clone(), now)
        });
    }
    all.into_inner()
}

fn sticky_rules(persist: u32) -> StickyRules {
    let text = format!(
        "Services\nService web tcp:80 none sticky persist={persist}\nEndServices
        Servers\nServer one 10.1.0.1 tunnel\nEndServers
        ServerPool P\nAddServer one web/1\nEndServerPool
        AtmPool A\nAddAtm 10.1.0.10\nEndAtmPool
        VirtualHost 10.1.0.100\nAddAtmPool A\nAddServerPool P\nEndVirtualHost"
    );
    let mut state = State::default();
    state.apply(Command::Control(
        Control::apply_text(&text, [].into(), None, "bench").unwrap(),
    ));
    assert!(state.sticky_rules().get(SERVICE).is_some());
    state.sticky_rules().clone()
}

fn time(work: impl FnOnce()) -> Duration {
    let begun = std::time::Instant::now();
    work();
    begun.elapsed()
}
