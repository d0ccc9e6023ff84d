//! Tells the monitor when a counter of clients that this ATM has failed goes up.

use dataplane_core::{Counters, DropReason, Event, Verdict};

use super::dataplane::Dataplane;
use crate::cluster::monitor::{Kind, SharedMonitor};

const KINDS: usize = 5;

/// The last value of each counter.
#[derive(Debug, Default)]
pub(crate) struct Losses([u64; KINDS]);

impl Losses {
    pub(crate) async fn sample(&mut self, monitor: &SharedMonitor, dataplane: &Dataplane) {
        let engine = dataplane.engine();
        let counts = engine
            .read(|forwarder, _| count(forwarder.counters()))
            .await;
        for (last, (kind, count)) in self.0.iter_mut().zip(counts.into_iter().flatten()) {
            if std::mem::replace(last, count) < count {
                monitor.set_if(kind, true);
            }
        }
    }
}

fn count(counters: &Counters) -> [(Kind, u64); KINDS] {
    let dropped = |reason| counters.verdict(Verdict::Drop(reason));
    let unroutable = counters.event(Event::ClientUnroutable) + dropped(DropReason::NoRoute);
    [
        (Kind::ClientsUnroutable, unroutable),
        (Kind::TableFull, dropped(DropReason::TableFull)),
        (Kind::NoNatPort, dropped(DropReason::NatPortsExhausted)),
        (Kind::Evicted, counters.event(Event::ConnectionEvicted)),
        (Kind::RecordsBehind, dropped(DropReason::PendingFull)),
    ]
}
