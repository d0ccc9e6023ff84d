//! Tests that span several modules.

mod failover_rules;
mod health;
mod homes;
mod lease_simulation;
mod node_leases;
mod room;
mod state_properties;
mod stored_bytes;
mod writers;

use std::time::Duration;

use crate::command::Control;
use crate::health::{AdminState, OverrideKey};
use crate::ids::{Epoch, NodeId};

fn begin_epoch(node: u64, name: &str, term: u64, lease: Duration) -> Control {
    Control::BeginEpoch {
        node: NodeId(node),
        name: name.into(),
        term,
        lease,
        above: Epoch(0),
    }
}

fn set_admin_state(server: &str, service: &str, action: AdminState) -> Control {
    let (server, service) = (server.into(), service.into());
    Control::SetAdminState {
        key: OverrideKey { server, service },
        action,
        by: "root".into(),
        at_ms: 1,
    }
}
