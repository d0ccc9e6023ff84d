//! Two HAProxy hosts behind a floating address, which either ATM or keepalived holds.

use std::fs;
use std::net::{Ipv4Addr, TcpStream};

use chaos_tests::cluster::{Cluster, SETTLE_MAX, eventually, on_every_address};
use chaos_tests::lab::{Condition, Identity, LINES_PORT, Lab};
use chaos_tests::lines::{Server, ServerArgs};

use super::contender::Contender;
use crate::Result;

pub(super) const HAPROXY: &str = "haproxy";

/// The host of the server behind both proxies.
const BACKEND: &str = "serv1";

/// Two ATMs with the default gateway as their tie-breaker.
pub(super) struct AtmPair {
    /// Declared before the cluster, so that the server stops while its host exists.
    _server: Server,
    pub(super) cluster: Cluster,
}

impl AtmPair {
    pub(super) fn start(contender: &Contender) -> Result<Self> {
        let conf = format!(
            "AtmPool\n  AddAtm 10.1.0.1\n  AddAtm 10.1.0.2\n  HeartBeatDelay {}ms\n  \
             MaxLostHeartbeats {}\nEndAtmPool\nVirtualHost 10.1.0.100/24\nEndVirtualHost\n",
            contender.heartbeat_ms, contender.lost
        );
        let cluster =
            Cluster::start_with(Lab::builder().gateway().further_host(BACKEND).conf(conf))?;
        let args = ServerArgs {
            listen: on_every_address(LINES_PORT),
            name: BACKEND.to_owned(),
        };
        let _server = cluster.lab().in_netns(BACKEND, || Server::start(args))??;
        let pair = Self { _server, cluster };
        pair.wait_until_ready()?;
        Ok(pair)
    }

    /// Starts the proxies that do not run, and waits until either ATM could take over.
    pub(super) fn wait_until_ready(&self) -> Result<()> {
        let atms = self.cluster.atms();
        for atm in &atms {
            start_proxy(self.cluster.lab(), atm)?;
        }
        let limit = format!("{}s", SETTLE_MAX.as_secs());
        let waited = self
            .cluster
            .atmctl(&atms[0], &["wait", "whole", "--for", &limit])?;
        match waited.code {
            Some(0) => Ok(()),
            _ => Err(waited.stderr.into()),
        }
    }
}

/// Starts HAProxy on `router` unless it runs, and waits until it listens.
pub(super) fn start_proxy(lab: &Lab, router: &str) -> Result<()> {
    if lab
        .condition(router, HAPROXY)
        .is_ok_and(|condition| condition != Condition::Dead)
    {
        return Ok(());
    }
    let (host, backend) = (lab.host(router)?, lab.host(BACKEND)?.address());
    let conf = host.dir().join("haproxy.cfg");
    let text = format!(
        "global\n  maxconn 2000\nlisten lines\n  mode tcp\n  timeout connect 5s\n  \
         timeout client 2m\n  timeout server 2m\n  bind :{LINES_PORT}\n  \
         server {BACKEND} {backend}:{LINES_PORT}\n"
    );
    fs::write(&conf, text)?;
    host.spawn(
        HAPROXY,
        [HAPROXY, "-db", "-f", &conf.to_string_lossy()],
        &[],
    )?;
    let connect = || TcpStream::connect((Ipv4Addr::LOCALHOST, LINES_PORT));
    let is_listening = || lab.in_netns(router, connect).is_ok_and(|it| it.is_ok());
    Ok(eventually("HAProxy's port", SETTLE_MAX, is_listening)?)
}

pub(super) fn is_proxy(process: &Identity) -> bool {
    let name = fs::read_to_string(format!("/proc/{}/comm", process.pid));
    name.is_ok_and(|name| name.trim_end() == HAPROXY)
}
