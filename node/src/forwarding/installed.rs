//! Adds the orphans of a new epoch (ADR-0032) to the forwarding table without compiling it.
//!
//! Compiling a table also updates the host firewall, and a failover must not wait for that.

use std::collections::BTreeMap;

use dataplane_core::ForwardingTable;
use model::homes::Homes;
use model::ids::VirtualServiceId;
use model::state::State;

/// The services that have homes, each with the part of them that a new epoch can change.
type Orphaned = BTreeMap<VirtualServiceId, Orphans>;

pub(super) struct Orphans {
    /// The version that a `Settle` must name to end the orphans, if there are any.
    version: Option<u32>,
    is_hashed: bool,
}

/// A copy of the table that the engine got last.
#[derive(Default)]
pub(super) struct InstalledTable {
    table: Option<ForwardingTable>,
    /// The orphans that the state behind the table may not show.
    orphaned: Orphaned,
}

impl InstalledTable {
    /// Records that the next table is compiled from a new state, which has all orphans itself.
    pub(super) fn state_changed(&mut self) {
        self.orphaned.clear();
    }

    /// Returns `table` with the orphans that were added since the state last changed.
    pub(super) fn replace(&mut self, mut table: ForwardingTable) -> ForwardingTable {
        mark(&mut table, &self.orphaned);
        self.table = Some(table.clone());
        table
    }

    /// Gives orphans to these services. Returns the table if the engine needs it again.
    pub(super) fn add_orphans(&mut self, orphaned: Orphaned) -> Option<ForwardingTable> {
        self.orphaned.extend(orphaned);
        let table = self.table.as_mut()?;
        mark(table, &self.orphaned).then(|| table.clone())
    }
}

/// Returns the orphans of all services that have homes.
pub(super) fn orphaned(state: &State) -> Orphaned {
    let services = state.services().keys().copied();
    let homes = services.filter_map(|id| Some((id, state.homes(id)?)));
    let orphans = |homes: &Homes| Orphans {
        version: homes.has_orphans.then_some(homes.version),
        is_hashed: homes.is_hashed,
    };
    homes.map(|(id, homes)| (id, orphans(homes))).collect()
}

/// Gives orphans to these services of `table`. Returns true if that changed it.
fn mark(table: &mut ForwardingTable, orphaned: &Orphaned) -> bool {
    let mut is_changed = false;
    for service in &mut table.services {
        let Some(orphans) = orphaned.get(&service.id) else {
            continue;
        };
        if let Some(version) = orphans.version
            && service.homes.version != version
        {
            (service.homes.has_orphans, service.homes.version) = (true, version);
            is_changed = true;
        }
        // The engine must not rely on a mark that the new epoch has cleared.
        if service.homes.is_hashed && !orphans.is_hashed {
            service.homes.is_hashed = false;
            is_changed = true;
        }
    }
    is_changed
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use dataplane_core::NextHop;
    use model::command::{Command, Control};
    use model::ids::{Epoch, NodeId};

    use super::*;

    const FILE: &str = "\
        Services\n Service web tcp:80 connect\nEndServices\n\
        Servers\n Server a 10.0.0.11 tunnel\nEndServers\n\
        ServerPool p\n AddServer a web/1\nEndServerPool\n\
        AtmPool atms\n AddAtm 10.0.0.1\nEndAtmPool\n\
        VirtualHost 10.0.0.100\n AddAtmPool atms\n AddServerPool p\nEndVirtualHost\n";

    fn begin_epoch(state: &mut State, term: u64) {
        state.apply(Command::Control(Control::BeginEpoch {
            node: NodeId(term),
            name: "10.0.0.1".into(),
            term,
            lease: Duration::from_secs(1),
            above: Epoch(0),
        }));
    }

    fn has_orphans(table: &ForwardingTable) -> bool {
        table.services.iter().any(|it| it.homes.has_orphans)
    }

    #[test]
    fn a_clean_switchover_clears_the_mark_of_a_hashed_service() {
        let mut state = State::default();
        let config = Control::apply_text(FILE, BTreeMap::new(), None, "root").unwrap();
        state.apply(Command::Control(config));
        begin_epoch(&mut state, 1);
        let (epoch, recorded) = (Epoch(1), Vec::from_iter(state.services().keys().copied()));
        let services = recorded.clone();
        state.apply(Command::Control(Control::MarkHashed { epoch, services }));
        let next_hop = NextHop::new(|address| Some(address.into()));
        let compiled = ForwardingTable::compile(&state, 1, None, next_hop, |_| false);
        let mut installed = InstalledTable::default();
        assert!(installed.replace(compiled).services[0].homes.is_hashed);

        state.apply(Command::Control(Control::EndEpoch { epoch, recorded }));
        begin_epoch(&mut state, 2);
        let table = installed.add_orphans(orphaned(&state)).unwrap();
        assert!(!table.services[0].homes.is_hashed && !has_orphans(&table));
    }

    #[test]
    fn the_orphans_of_a_failover_outlast_a_route_change() {
        let mut state = State::default();
        let config = Control::apply_text(FILE, BTreeMap::new(), None, "root").unwrap();
        state.apply(Command::Control(config));
        begin_epoch(&mut state, 1);
        let next_hop = NextHop::new(|address| Some(address.into()));
        let compiled = ForwardingTable::compile(&state, 1, None, next_hop, |_| false);
        let mut installed = InstalledTable::default();
        assert!(!has_orphans(&installed.replace(compiled.clone())));
        assert!(installed.add_orphans(orphaned(&state)).is_none());

        begin_epoch(&mut state, 2);
        assert!(has_orphans(
            &installed.add_orphans(orphaned(&state)).unwrap()
        ));
        assert!(installed.add_orphans(orphaned(&state)).is_none());
        // A route change compiles the state from before the failover again.
        assert!(has_orphans(&installed.replace(compiled.clone())));

        // Each epoch has another version, and `Settle` is ignored without it.
        begin_epoch(&mut state, 3);
        let table = installed.add_orphans(orphaned(&state)).unwrap();
        let service = &table.services[0];
        assert_eq!(Some(&service.homes), state.homes(service.id));

        installed.state_changed();
        assert!(!has_orphans(&installed.replace(compiled)));
    }
}
