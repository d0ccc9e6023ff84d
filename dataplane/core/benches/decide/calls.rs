//! The longest calls of a forwarder with a million connections behind NAT. `make bench` reads them.

use super::*;

const SIZE: u32 = 1_000_000;

/// Prints a line for each kind of work: its name, a tab, and the microseconds of its longest call.
pub(crate) fn print() {
    let way = &WAYS[6];
    let mut bench = Bench::new(way, SIZE, 2048);
    let (full, forwarder) = (table(way, 2 * SIZE as usize), &mut bench.forwarder);
    let until = bench.now + Duration::from_hours(24);
    let mut measure = |name, after, work: &dyn Fn(&mut Forwarder, Instant)| {
        let now = bench.now + Duration::from_secs(after);
        let mut longest = time(|| work(forwarder, now));
        while forwarder.poll_timeout().is_some_and(|due| due <= now) {
            longest = longest.max(time(|| forwarder.handle_timeout(now, &mut Null)));
        }
        println!("{name}\t{}", longest.as_micros());
    };
    let open = |at| ConnectionChange::Open(key(way.client, at), ServerId(0).into());
    let records: Vec<_> = (SIZE..SIZE + 2048).map(open).collect();
    measure("a full entry of the log", 0, &|it, now| {
        it.commit(&records, now, &mut Null)
    });
    let lease = Some(Lease {
        epoch: Epoch(2),
        until,
    });
    measure("a takeover", 1, &|it, now| {
        it.set_lease(lease, now, &mut Null)
    });
    measure("all become idle", 3700, &|_, _| {});
    let mut table = full;
    table.services[0].offering.pop();
    measure("a server leaves", 3701, &|it, now| {
        it.install(table.clone(), now)
    });
    table.services[0].max_per_client = Some(10);
    measure("max-per-client is turned on", 3702, &|it, now| {
        it.install(table.clone(), now)
    });
}

fn time(work: impl FnOnce()) -> Duration {
    let begun = std::time::Instant::now();
    work();
    begun.elapsed()
}
