//! Variants of the lab's `clusterserver.conf` with different heartbeat settings.

use std::time::Duration;

use conf::Scheduler;

use crate::lab::{LabError, default_configuration, read_configuration};

/// HeartBeatDelay and MaxLostHeartbeats that tolerate the pauses of a busy machine, so that several
/// clusters can run in parallel.
const STEADY: (Duration, u32) = (Duration::from_millis(200), 5);

/// Returns a configuration that fails over after a second of silence. Most tests use this one.
pub fn steady_configuration(atms: usize, servers: usize) -> Result<String, LabError> {
    steady_configuration_on(1, atms, servers)
}

/// Returns a configuration that fails over after five seconds of silence, for tests that an extra
/// failover would break.
pub fn patient_configuration(atms: usize, servers: usize) -> Result<String, LabError> {
    with_heartbeats(atms, servers, STEADY.0, 5 * STEADY.1)
}

/// Returns [`steady_configuration`] for a lab with `networks` networks.
pub fn steady_configuration_on(
    networks: usize,
    atms: usize,
    servers: usize,
) -> Result<String, LabError> {
    let text = default_configuration(atms, servers, networks)?;
    set_heartbeats(&text, STEADY.0, STEADY.1)
}

/// Returns a configuration that fails over after three missed heartbeats of 50 ms. Any pause of a
/// busy machine then causes a failover, so the test must tolerate extra failovers.
pub fn fast_configuration(atms: usize, servers: usize) -> Result<String, LabError> {
    with_heartbeats(atms, servers, Duration::from_millis(50), 3)
}

/// Returns a configuration with the given HeartBeatDelay and MaxLostHeartbeats.
pub fn with_heartbeats(
    atms: usize,
    servers: usize,
    delay: Duration,
    lost_max: u32,
) -> Result<String, LabError> {
    set_heartbeats(&default_configuration(atms, servers, 1)?, delay, lost_max)
}

/// Removes every service except `lines`. Lab servers run no other service, so the cluster cannot
/// report OK otherwise.
pub fn only_lines(text: &str) -> Result<String, LabError> {
    let mut config = read_configuration("generated", text)?;
    config.services.retain(|service| service.name == "lines");
    for pool in &mut config.server_pools {
        for server in &mut pool.servers {
            server.offers.retain(|offer| offer.service == "lines");
        }
    }
    Ok(conf::print(&config))
}

/// Gives every service the scheduler `scheduler`.
pub fn with_scheduler(text: &str, scheduler: Scheduler) -> Result<String, LabError> {
    let mut config = read_configuration("generated", text)?;
    for service in &mut config.services {
        service.scheduler = scheduler;
    }
    Ok(conf::print(&config))
}

fn set_heartbeats(text: &str, delay: Duration, lost_max: u32) -> Result<String, LabError> {
    let mut config = read_configuration("generated", text)?;
    config.atm_pool.heartbeat_delay = delay;
    config.atm_pool.max_lost_heartbeats = lost_max;
    Ok(conf::print(&config))
}

/// Adds `servers` servers and `vips` virtual hosts (at most 256) to a lab's configuration. The
/// servers do not exist and have no health checks. Each offers two services in one virtual host.
pub fn enlarged(text: &str, servers: usize, vips: usize) -> String {
    let lines = (0..servers).map(|n| {
        let (high, low) = (100 + n / 200, 1 + n % 200);
        format!("  Server app{n} 10.1.{high}.{low} tunnel noping\n")
    });
    let services = "  Service app tcp:8080 none\n  Service cache tcp:6379 none\nEndServices";
    let mut text = text
        .replace(
            "EndServers\n",
            &(lines.collect::<String>() + "EndServers\n"),
        )
        .replace("EndServices", services);
    let atm_pool = text.lines().find_map(|line| line.strip_prefix("AtmPool "));
    let atm_pool = atm_pool.unwrap_or_default().to_owned();
    for vip in 0..vips {
        let members = (vip..servers).step_by(vips);
        let members = members.map(|n| format!("  AddServer app{n} app/1 cache/1\n"));
        text += &format!(
            "ServerPool app{vip}\n{}EndServerPool\nVirtualHost 10.1.{}.{}\n  \
             AddAtmPool {atm_pool}\n  AddServerPool app{vip}\nEndVirtualHost\n",
            members.collect::<String>(),
            200 + vip / 200,
            1 + vip % 200,
        );
    }
    text
}
