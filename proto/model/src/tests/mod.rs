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

use std::net::IpAddr;
use std::time::Duration;

use crate::Instant;
use crate::command::Control;
use crate::health::{AdminState, OverrideKey};
use crate::ids::{Epoch, NodeId};

pub(crate) fn ms(ms: u64) -> Instant {
    Instant::from_nanos(ms * 1_000_000)
}

pub(crate) fn begin_epoch(node: u64, name: &str, term: u64, lease: Duration) -> Control {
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

pub(crate) fn addresses(texts: &[&str]) -> Vec<IpAddr> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}
