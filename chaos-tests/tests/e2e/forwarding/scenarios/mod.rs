//! Forwarding scenarios, and the checks that each must pass.
//!
//! [`SCENARIOS`] lists the combinations of forwarding method, IP version and topology. Each runs as
//! a cluster with programs on its servers.

mod checks;
mod configuration;
mod ftp;
mod life;
mod programs;
mod quic;
mod scenario;

pub(crate) use checks::{
    all_servers_serve, bulk_down, bulk_up, content_passes_path_mtu, http_and_udp_work, none_lost,
    serves_every_client,
};
pub(crate) use configuration::configuration;
pub(crate) use scenario::{Family, Method, Path, SCENARIOS, Scenario, Vips, run};
