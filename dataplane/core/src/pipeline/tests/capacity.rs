//! Tests that thousands of services share their server lists, even across updates (ADR-0041).

use dataplane_maps::COUNTERS_MAX;
use model::SharedList;
use model::hashing::{HashedServer, Hashing};

use super::*;
use crate::Event;
use crate::flow::Direction;

/// Returns [`table`] with more VIPs, whose services have the same servers and hash table. As in the
/// daemon, each table allocates its own lists.
fn large_table(vips: u16) -> ForwardingTable {
    let mut table = table();
    let servers: SharedList<_> = [1, 0].map(ServerId).into_iter().collect();
    let set = [0, 1].map(|id| HashedServer {
        server: ServerId(id),
        weight: 1,
        is_hashable: true,
        rule: Default::default(),
    });
    let set: SharedList<_> = set.into_iter().collect();
    let shared = VirtualService {
        scheduler: Scheduler::Auto,
        share: servers.iter().map(|id| (*id, 1)).collect(),
        offering: servers.clone(),
        serving: servers,
        hashing: Hashing {
            current: set.clone(),
            next: set,
            ..Hashing::default()
        },
        ..table.services[0].clone()
    };
    for number in 0..vips {
        let [high, low] = number.to_be_bytes();
        let (id, vip) = (VirtualServiceId(1000 + number), [10, 64, high, low].into());
        table.vips.push(vip);
        table.services.push(VirtualService {
            id,
            vip,
            ..shared.clone()
        });
    }
    table
}

#[test]
fn services_share_their_lists_with_each_other_and_with_the_previous_table() {
    let mut rig = Rig::active();
    let mut lists = Vec::new();
    for vips in [2000, 2001] {
        rig.install(large_table(vips));
        let services = rig.forwarder.pipeline.routing.table.services().iter();
        lists.extend(
            services
                .filter(|it| it.id.0 >= 1000)
                .map(|it| it.offering.clone()),
        );
    }
    assert_eq!(SharedList::distinct(lists.iter()).count(), 1);
    assert_eq!(lists[0], [ServerId(0), ServerId(1)]);
}

#[test]
fn one_more_vip_costs_one_burst_and_one_less_costs_none() {
    let mut rig = Rig::active();
    let mut announcements = |vips| {
        let before = rig.counters().event(Event::GratuitousArp);
        rig.install(large_table(vips));
        rig.sleep(Duration::from_millis(600));
        rig.counters().event(Event::GratuitousArp) - before
    };
    assert_eq!([2000, 2001, 2000].map(&mut announcements), [16_000, 8, 0]);
}

#[test]
fn paths_beyond_the_counters_of_their_own_are_counted_by_service() {
    let mut paths = crate::offload::Paths::default();
    let mut counter = |service, server| {
        paths.counter(
            VirtualServiceId(service),
            ServerId(server),
            Direction::ToServer,
        )
    };
    let own = (0..100).flat_map(|server| (0..200).map(move |service| (service, server)));
    let last = own.map(|(service, server)| counter(service, server)).max();
    assert_eq!(last, Some(COUNTERS_MAX / 2 + 199));
    assert_eq!((counter(7, 0), counter(7, 99)), (7, counter(7, 98)));
    let last = (0..u16::MAX).map(|service| counter(service, 100)).max();
    assert_eq!(last, Some(COUNTERS_MAX - 2));
}
