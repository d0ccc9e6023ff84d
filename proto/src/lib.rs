//! The gRPC APIs between processes, generated from the `.proto` files in `atm/`.
//!
//! No API imports another, so a change to an internal one cannot affect the public API. The `node`
//! crate converts these types to and from its own.

mod deployment;
mod json;
mod status;

use std::ops::RangeInclusive;
use std::time::Duration;

/// The `state` of a BGP session that can carry routes.
pub const BGP_ESTABLISHED: &str = "established";

/// Maximum value of `GetStatusRequest.members_max`. This many members take about 6 MB.
pub const MEMBERS_MAX: u32 = 200_000;

/// The bounds of `StartDrillRequest.silence_ms`. A shorter silence would not show that the takeover
/// has succeeded.
pub const DRILL_SILENCE: RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_mins(2);

/// The `ErrorInfo.reason` of a switchover to an ATM that may not be active, or would not stay so.
pub const NOT_ELIGIBLE: &str = "NOT_ELIGIBLE";

/// The values of `Connection.state` in the public API.
pub const CONNECTION_STATES: [&str; 10] = [
    "pending",
    "half-open",
    "exchange",
    "established",
    "inherited",
    "silent",
    "idle",
    "closing",
    "reset",
    "leaving",
];

/// The public API, for operators and their programs.
pub mod admin {
    /// The descriptor set of `admin.proto`, for gRPC server reflection.
    pub const FILE_DESCRIPTOR_SET: &[u8] = tonic::include_file_descriptor_set!("admin");

    /// The OpenAPI document of the API's JSON form.
    pub const OPENAPI: &str = include_str!(concat!(env!("OUT_DIR"), "/openapi.json"));

    pub use crate::json::JsonMethod;

    /// Every method of the Admin service, in the order of `admin.proto`.
    pub const JSON_METHODS: &[JsonMethod] = include!(concat!(env!("OUT_DIR"), "/json_methods.rs"));

    pub mod v1 {
        tonic::include_proto!("atm.admin.v1");
    }
}

/// The protocol with which hosts get and renew their certificates.
pub mod join {
    pub mod v1 {
        tonic::include_proto!("atm.join.v1");
    }
}

/// The protocol between ATMs. The Raft log on disk uses these messages too.
pub mod peer {
    pub mod v1 {
        tonic::include_proto!("atm.peer.v1");

        impl BgpSession {
            /// Returns true if the ATM could announce all addresses now.
            pub fn is_usable(&self) -> bool {
                self.state == crate::BGP_ESTABLISHED && self.error.is_empty()
            }
        }

        impl TrackedCheck {
            /// Returns true if the check is up, and its latest run has passed.
            pub fn passes(&self) -> bool {
                self.up == Some(true) && self.failure.is_empty()
            }

            /// Returns true if the check is in `AtmPool`, and therefore applies to every address.
            pub fn is_of_pool(&self) -> bool {
                self.virtual_hosts.is_empty()
            }

            /// Returns true if the check is down, and has no weight that makes it a preference.
            pub fn is_fault(&self) -> bool {
                self.is_down() && self.weight == 0
            }

            /// Returns true if the check has failed `fall` times, and has not recovered since.
            pub fn is_down(&self) -> bool {
                self.up == Some(false)
            }
        }
    }
}

/// The protocol between server agents and ATMs.
pub mod server {
    pub mod v1 {
        tonic::include_proto!("atm.server.v1");
    }
}
