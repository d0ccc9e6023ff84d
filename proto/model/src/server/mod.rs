//! The pure logic of the server role: what a configuration requires of a server, which ATM's plan
//! it follows, and the constants and rule sets that `atmd` and `atmctl server setup` share.

mod following;
pub mod nft;
mod numbers;
mod plan;
mod ports;
mod presence;
mod script;

use serde::{Deserialize, Serialize};

pub use crate::config::names::{Names, Resolved};
pub use following::{NodePlan, PlanSelector};
pub use numbers::*;
pub use plan::{Draining, ServerSpec, draining, same_version, senders};
pub use ports::ServicePorts;
pub use presence::{AWAY_MAX, Presence};
pub use script::{SetupScript, SetupScriptError};

/// The forwarding method that a server must be set up for.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Method {
    /// Packets arrive encapsulated in IP (RFC 2003, RFC 4213, RFC 2473), sent to the host's own
    /// address.
    Tunnel,
    /// Packets arrive unchanged at the host's MAC address (DSR). The host only needs the VIPs, with
    /// ARP suppressed.
    Direct,
    /// Packets arrive with the host's own address as their destination. The host needs no VIPs and
    /// no setup.
    Nat,
}
