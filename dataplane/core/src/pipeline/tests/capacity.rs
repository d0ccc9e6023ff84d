//! Tests that thousands of services share their server lists, even across updates (ADR-0042).

use model::SharedList;
use model::hashing::{HashedServer, Hashing};

use super::*;
use crate::flow::Direction;
use crate::offload::fast_path::FlowSpec;
use crate::{Event, FastPath, FiveTuple, FlowLabels};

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
fn a_flow_without_a_counter_of_its_own_is_invalidated_only_with_its_service() {
    let mut rig = Rig::active();
    rig.install(large_table(200));
    rig.forwarder.fast_path().enable();
    let flow = crate::flow::Flow::new(CLIENT.into(), 1, VirtualServiceId(1000), QUORUM);
    let egress = rig
        .forwarder
        .pipeline
        .routing
        .path(flow, ServerId(0).into())
        .unwrap()
        .egress;
    for (service, server) in (0..100).flat_map(|server| (1000..1200).map(move |it| (it, server))) {
        let spec = FlowSpec {
            epoch: Epoch(1),
            labels: FlowLabels {
                service: Some(VirtualServiceId(service)),
                server: Some(ServerId(server)),
            },
            tuple: FiveTuple {
                protocol: Protocol::Tcp,
                source: (CLIENT, 1).into(),
                destination: (VIP, QUORUM).into(),
            },
            iface: IfaceId::FIRST,
            ours: ATM,
            is_on_link: false,
            no_offload: false,
            egress,
            translation: None,
        };
        let owner = (flow, ServerId(server).into());
        rig.forwarder
            .fast_path()
            .add(0, owner, Direction::ToServer, &spec);
    }
    let counters = rig.forwarder.fast_path().between_ifaces().count();
    assert_eq!(counters, FastPath::COUNTERS_MAX as usize / 2 + 200);

    let mut invalidated = |table| {
        rig.install(table);
        let offsets = rig.forwarder.fast_path().take_offsets();
        offsets
            .filter(|(counter, _)| *counter >= FastPath::COUNTERS_MAX / 2)
            .count()
    };
    let mut table = large_table(201);
    assert_eq!(invalidated(table.clone()), 0);
    let first = table.services.len() - 201;
    table.services[first].reset = vec![ServerId(0)].into();
    assert_eq!(invalidated(table.clone()), 1);
    table.servers[1].port = Some(1);
    assert_eq!(invalidated(table), 200);
}
