//! Texts of `clusterserver.conf` with other heartbeats than the default.

use std::time::Duration;

use crate::lab::{LabError, default_configuration, read_configuration};

/// Text of a configuration with `atms` ATMs and `servers` servers that takes over in a fraction of a second:
/// HeartBeatDelay 50 ms, MaxLostHeartbeats 3.
pub fn fast_configuration(atms: usize, servers: usize) -> Result<String, LabError> {
    with_heartbeats(atms, servers, Duration::from_millis(50), 3)
}

/// The same for a lab with so many networks.
pub fn fast_configuration_on(
    networks: usize,
    atms: usize,
    servers: usize,
) -> Result<String, LabError> {
    let text = default_configuration(atms, servers, networks)?;
    quickened(&text, Duration::from_millis(50), 3)
}

/// Like [`fast_configuration`], but it takes over after a second, for tests in which the active ATM
/// has to stay. A busy virtual machine stands still for 100 ms now and then.
pub fn steady_configuration(atms: usize, servers: usize) -> Result<String, LabError> {
    with_heartbeats(atms, servers, Duration::from_millis(200), 5)
}

/// The same with this HeartBeatDelay and MaxLostHeartbeats.
pub fn with_heartbeats(
    atms: usize,
    servers: usize,
    delay: Duration,
    lost_max: u32,
) -> Result<String, LabError> {
    quickened(&default_configuration(atms, servers, 1)?, delay, lost_max)
}

fn quickened(text: &str, delay: Duration, lost_max: u32) -> Result<String, LabError> {
    let mut config = read_configuration("generated", text)?;
    config.atm_pool.heartbeat_delay = delay;
    config.atm_pool.max_lost_heartbeats = lost_max;
    Ok(conf::print(&config))
}
