//! The cycles by which the kernel takes turns, and the loads that it compares for `wlc`.
//!
//! The core works a cycle out, so the kernel only counts. Each follows the other's picks.

use std::collections::BTreeMap;

use dataplane_maps::{CYCLES_MAX, LOADS_MAX, Maps, RULE_LOADS_MAX, TABLES_MAX, TURNS_MAX};
use model::ids::{ServerId, VirtualServiceId};

use crate::conntrack::Connections;
use crate::scheduler::Picker;
use crate::table::services::CompiledService;
use crate::tracker::context::Context;

#[derive(Debug, Default)]
pub(super) struct Turns {
    cycles: BTreeMap<VirtualServiceId, Cycle>,
    /// The service, server and weight of each of the kernel's loads.
    loads: Vec<(VirtualServiceId, ServerId, u16)>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Cycle {
    pub(super) table: u16,
    pub(super) len: u16,
    pub(super) first_load: u16,
    pub(super) loads: u16,
}

impl Turns {
    /// Returns a service's cycle, and writes it if the kernel lacks it and some are `left`.
    pub(super) fn of(
        &mut self,
        cx: &Context<'_>,
        service: &CompiledService,
        left: &mut u32,
        maps: &impl Maps,
    ) -> Option<Cycle> {
        if let Some(cycle) = self.cycles.get(&service.id) {
            return Some(*cycle);
        }
        *left = left.checked_sub(1)?;
        let is_wlc = matches!(service.own_picker(), Picker::Wlc(_));
        let weighted = service.share.iter().filter(|it| is_wlc && it.1 > 0);
        let at_most = |count: usize, most: u16| u16::try_from(count).ok().filter(|it| *it <= most);
        let loads = at_most(weighted.clone().count(), RULE_LOADS_MAX)?;
        let first_load = at_most(self.loads.len(), LOADS_MAX - loads)?;
        let table = TABLES_MAX + at_most(self.cycles.len(), CYCLES_MAX - 1)?;
        let turns = service.own_picker().cycle(TURNS_MAX.into())?;
        let turns = Vec::from_iter(turns.into_iter().map(|it| it.0));
        maps.set_slots(table, Some(&turns)).then_some(())?;
        let cycle = Cycle {
            table,
            len: at_most(turns.len(), TURNS_MAX)?,
            first_load,
            loads,
        };
        self.cycles.insert(service.id, cycle);
        self.loads
            .extend(weighted.map(|it| (service.id, it.0, it.1)));
        self.write_loads(first_load, &cx.flows.connections, maps);
        Some(cycle)
    }

    /// Follows a pick of the forwarder.
    pub(super) fn skip(&self, service: VirtualServiceId, maps: &impl Maps) {
        if let Some(cycle) = self.cycles.get(&service) {
            maps.skip_turn(cycle.table);
        }
    }

    pub(super) const fn has_loads(&self) -> bool {
        !self.loads.is_empty()
    }

    /// Corrects the kernel's loads from the one at `first` on. It counts only the opens and closes
    /// that it forwards itself, so its reports must have been replayed just before.
    pub(super) fn write_loads(&self, first: u16, connections: &Connections, maps: &impl Maps) {
        for (at, (service, server, weight)) in (0..).zip(&self.loads).skip(first.into()) {
            let live = connections.counts().loads.live(*service, *server);
            maps.set_load(at, server.0, *weight, live);
        }
    }
}
