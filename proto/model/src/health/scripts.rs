//! Tracks `Up` and `Down` scripts. Each change of a service's health causes one run on the active
//! ATM.
//!
//! A run is created with its verdict, updated when an ATM starts it, and removed when it ends.
//! After a failover, finished runs are therefore not repeated and pending ones are not lost. Only
//! the ATM that started a run knows whether it completed. If that ATM is unreachable, the script
//! runs again and an event records this.

use std::net::IpAddr;

use conf::{Agent, Program, Protocol};

use super::{Availability, EventKind, HOST, Health};
use crate::config::catalog::Catalog;
use crate::ids::{Epoch, NodeId, ServerId};
use crate::lease::LeaderEpoch;

/// The maximum number of pending and running scripts. Each may be a process that restarts a
/// service.
pub const RUNS_MAX: usize = 256;

/// One run of a script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScriptRun {
    pub program: Program,
    /// True for the `Up` script, false for `Down`.
    pub up: bool,
    pub server: String,
    pub service: String,
    /// The server's address, passed as the script's first argument.
    pub address: IpAddr,
    /// The checked port, passed as the second argument.
    pub port: u16,
    /// The transport protocol, passed as the third argument: 1 for TCP, 2 for UDP.
    pub protocol: Protocol,
    /// The ATM and epoch that last started this run, or `None` while it is pending.
    pub begun: Option<Begun>,
}

/// The ATM that started a run, and the epoch in which it did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Begun {
    pub epoch: Epoch,
    pub node: NodeId,
}

/// The progress of a run, as committed by the active ATM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScriptStep {
    /// The ATM is about to start the script.
    Begin,
    /// The script has ended. Holds a description of the outcome.
    End(String),
}

impl Availability<'_> {
    /// Returns true if the service's health has changed back since the run was created. For
    /// example, a `Down` script must not restart a service that has recovered.
    #[must_use]
    pub fn is_obsolete(self, run: &ScriptRun) -> bool {
        let servers = &mut self.catalog.servers.iter();
        let server = servers.find(|(_, server)| server.configured && server.name == run.server);
        server.is_some_and(|(id, _)| self.fails(*id, &run.service) == run.up)
    }
}

impl Health {
    /// Records the start or end of a script run. Returns false for a duplicate.
    pub(crate) fn script(
        &mut self,
        owner: &LeaderEpoch,
        number: u64,
        step: ScriptStep,
        at_ms: u64,
    ) -> bool {
        let (epoch, node, name) = (owner.epoch, owner.node, &owner.name);
        let Some(run) = self.runs.get_mut(&number) else {
            return false;
        };
        let direction = if run.up { "Up" } else { "Down" };
        let what = format!("{direction} {}", run.program.path);
        let (kind, text) = match step {
            ScriptStep::Begin => {
                let before = run.begun.replace(Begun { epoch, node });
                match before {
                    None => (EventKind::ScriptStarted, format!("{what} on {name}")),
                    Some(before) if before.epoch == epoch => return false,
                    Some(before) => (
                        EventKind::ScriptRestarted,
                        format!(
                            "{what} on {name}: nobody can know whether it ran in epoch {}",
                            before.epoch
                        ),
                    ),
                }
            }
            ScriptStep::End(how) => (EventKind::ScriptEnded, format!("{what}: {how}")),
        };
        let target = (run.server.as_str(), run.service.as_str());
        self.events.add(at_ms, kind, target, text);
        if kind == EventKind::ScriptEnded {
            self.runs.remove(&number);
        }
        true
    }

    /// Queues the service's `Up` or `Down` script, if its `UserCheck` block defines one.
    pub(crate) fn want_script(
        &mut self,
        catalog: &Catalog,
        server: ServerId,
        service: &str,
        up: bool,
        at_ms: u64,
    ) {
        debug_assert_ne!(service, HOST);
        let Some(run) = catalog.script_for(server, service, up) else {
            return;
        };
        if self.runs.len() >= RUNS_MAX {
            let target = (run.server.as_str(), service);
            let text = format!("{}: {RUNS_MAX} others wait", run.program.path);
            self.events
                .add(at_ms, EventKind::ScriptRefused, target, text);
            return;
        }
        self.next_run += 1;
        self.runs.insert(self.next_run, run);
    }
}

impl Catalog {
    fn script_for(&self, server: ServerId, service: &str, up: bool) -> Option<ScriptRun> {
        let config = &self.current.as_ref()?.config;
        let known = self.servers.get(&server)?;
        let service = config.services.iter().find(|s| s.name == service)?;
        let Agent::User(agent) = &service.agent else {
            return None;
        };
        let agent = config.user_checks.iter().find(|user| user.name == *agent)?;
        let program = if up { &agent.up } else { &agent.down };
        Some(ScriptRun {
            program: program.clone()?,
            up,
            server: known.name.clone(),
            service: service.name.clone(),
            address: known.address,
            port: service.checked_port(known.port),
            protocol: service.protocol,
            begun: None,
        })
    }
}
