//! Tests that span several modules.

mod deployments;
mod hashing;
mod health;
mod node_leases;
mod scale;
mod service_checks;
mod state_properties;
mod sticky;
mod stored_bytes;
mod writers;

use std::net::IpAddr;

use crate::command::Control;
use crate::health::{AdminState, OverrideKey};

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
