//! Forwarding scenarios, and the checks that each must pass.
//!
//! [`SCENARIOS`] lists the combinations of forwarding method, IP version and topology. A [`Rig`]
//! runs one as a cluster with programs on its servers, and a check is a function of a rig.

mod checks;
mod configuration;
mod ftp;
mod life;
mod programs;
mod quic;
mod rig;
mod scenario;

pub(crate) use checks::{CONVERSATION, Check, DNS, HTTP, UDP, content_passes_path_mtu, none_lost};
pub(crate) use configuration::configuration;
pub(crate) use ftp::FTP;
pub(crate) use life::{FALL_SILENT, LIFE};
pub(crate) use rig::Rig;
pub(crate) use scenario::{Family, Method, Path, SCENARIOS, Scenario, Vips, run};
