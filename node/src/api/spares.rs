//! Counts the servers of a virtual service that take no clients although nothing is wrong.

use model::health::{Mode, Rotation};
use model::ids::{ServerId, VirtualServiceId};
use model::state::State;

/// See the fields of the same names in `VirtualServiceStatus`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Spares {
    pub(super) resting: u32,
    pub(super) backups_waiting: u32,
    pub(super) fallbacks_up: u32,
}

impl Spares {
    pub(super) fn count(state: &State, id: VirtualServiceId, rotation: &Rotation) -> Self {
        let (availability, mut spares) = (state.availability(), Self::default());
        let Some(group) = state.catalog().server_group(id) else {
            return spares;
        };
        let is_up = |server: &ServerId| rotation.healthy_servers.binary_search(server).is_ok();
        let takes = |server: &ServerId| rotation.share.iter().any(|it| it.0 == *server && it.1 > 0);
        for (server, configured) in &group.weights {
            let (mode, weight) = availability.admin_state(*server, &group.name);
            if mode != Mode::Enabled
                || weight.unwrap_or(*configured) == 0
                || (!state.pending().is_empty() && availability.is_pending(*server, id))
            {
                spares.resting += 1;
            } else if group.backups.contains(server) && is_up(server) && !takes(server) {
                spares.backups_waiting += 1;
            } else if state.sticky_rules().group(id).len() > 1 && is_up(server) && !takes(server) {
                // Another service of the sticky group holds it back, and reports any fault.
                spares.resting += 1;
            }
        }
        for server in group.fallbacks.iter().filter(|it| is_up(it)) {
            spares.fallbacks_up += u32::from(group.weights.iter().all(|it| it.0 != *server));
        }
        spares
    }
}
