//! Starts and stops this host's server agent.
//!
//! On an ATM, the agent runs while the current configuration has a `Server` line for the host, and
//! then until that server's connections have drained. On any other host it always runs, because
//! only the agent receives new versions there.

use std::sync::Arc;
use std::time::Duration;

use model::server::{Names, draining};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::atm_role::{self, Resources};
use super::failure::ExitReason;
use super::{AtmView, ended, interfaces};
use crate::cluster::Node;
use crate::cluster::monitor::Kind;
use crate::cluster::replica::StateWatch;
use crate::cluster_file::{ClusterFile, Part, own_names};
use crate::forwarding::dataplane::Dataplane;
use crate::host::workers::may_block;
use crate::host::{Host, clean_up};
use crate::real_server::agent::{AgentView, ServerAgent};
use crate::real_server::role;
use crate::settings::Settings;
use model::ids::ConfigNumber;

/// The interval between checks for the first version that is current. It is well below TCP's
/// initial retransmission timeout.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The interval between attempts after a failure, and between checks for the end of a drain.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Waits for a version other than the one that was reached or, without one, for `pause`.
async fn until_due(reached: Option<(watch::Receiver<StateWatch>, ConfigNumber)>, pause: Duration) {
    let has_changed = match reached {
        Some((mut states, number)) if states.borrow().config == number => {
            states.wait_for(|it| it.config != number).await.is_ok()
        }
        Some(_) | None => false,
    };
    if !has_changed {
        sleep(pause).await;
    }
}

/// Owns the server agent, if this host has one.
pub(super) struct AgentSupervisor {
    /// The settings before interfaces are chosen, because that choice depends on the `Server` line.
    settings: Settings,
    host: Arc<dyn Host>,
    /// The host's names at startup, so that briefly losing an address does not end a role.
    names: Names,
    atm: Option<AtmView>,
    /// The dataplane whose firewall must cover the server's VIPs.
    dataplane: Option<Arc<Dataplane>>,
    agent: Option<ServerAgent>,
    /// The name under which the agent was last started. Cleared once the host is restored.
    name: Option<String>,
    pub(super) view: watch::Sender<Option<AgentView>>,
}

impl AgentSupervisor {
    pub(super) fn new(settings: Settings, host: Arc<dyn Host>, atm: Option<&Resources>) -> Self {
        // A witness has no firewall for the VIPs, so its host is an ordinary server.
        let forwarder = atm.filter(|atm| !atm.file.has_witness(&atm.name));
        Self {
            names: own_names(&*host, settings.name.as_deref()),
            settings,
            host,
            atm: atm.map(|atm| atm.view.clone()),
            dataplane: forwarder.map(|atm| Arc::clone(&atm.dataplane)),
            agent: None,
            name: None,
            view: watch::Sender::default(),
        }
    }

    /// Starts the agent at ATM startup if `file` lists the host or the server was still draining.
    pub(super) async fn resume(&mut self, file: &ClusterFile) -> Result<(), ExitReason> {
        if self.is_migrating() {
            return self.restore_host().await;
        }
        match file
            .server_of_atm(&self.names)
            .or_else(|| self.cached_name())
        {
            Some(name) => {
                // Set the name first: even if the start fails, the role of an earlier process must
                // be undone once the server is removed.
                self.name = Some(name.clone());
                self.start(Some(file), Some(name)).await
            }
            None => self.restore_host().await,
        }
    }

    /// Starts the agent as the server `name` in `file`, replacing any running agent.
    pub(super) async fn start(
        &mut self,
        file: Option<&ClusterFile>,
        name: Option<String>,
    ) -> Result<(), ExitReason> {
        let called = name.clone().unwrap_or_else(|| self.host.name());
        let keyring = atm_role::keyring(&self.settings, trust::Role::Server, &called)?;
        let part = Part {
            atm: None,
            server: name,
        };
        let settings = interfaces::complete(&self.settings, &*self.host, file.as_slice(), &part)?;
        self.stop_agent().await?;
        // A host that has stopped being an ATM may still have the guard, which drops `direct`
        // traffic. Only an ATM creates this lock.
        if self.dataplane.is_none()
            && self.settings.data_dir.join("lock").exists()
            && let Err(error) = clean_up::remove_leftovers().await
        {
            warn!(%error, "cannot remove what this host has left as an ATM");
        }
        // Discard a plan that was cached under another server name. It could be used instead of the
        // correct plan with the same version number.
        if self.atm.is_some() && self.cached_name() != part.server {
            ServerAgent::forget_plan(&self.settings, &*self.host).await;
        }
        self.name = part.server;
        let (name, dataplane) = (self.name.as_deref(), self.dataplane.clone());
        let host = Arc::clone(&self.host);
        let agent = ServerAgent::start(&settings, file, name, dataplane, host, keyring).await?;
        self.view.send_replace(Some(agent.view.clone()));
        self.agent = Some(agent);
        Ok(())
    }

    /// Applies configuration changes until `stop` is cancelled. The role then stays in place.
    pub(super) async fn run(mut self, stop: CancellationToken) -> Result<(), ExitReason> {
        let (mut reached, mut pause) = (None, POLL_INTERVAL);
        loop {
            let node = self.atm.as_ref().and_then(AtmView::node);
            let states = node.map(|it| it.state_machine.watch());
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                why = ended(&mut self.agent, async |it| it.ended().await.into()) => return Err(why),
                () = until_due(states.zip(reached), pause), if self.atm.is_some() => {}
            }
            // Ignore the outdated versions that an ATM applies while it catches up.
            let node = self.atm.as_ref().and_then(AtmView::node);
            let Some(node) = node.filter(|node| node.has_caught_up() && !self.is_migrating())
            else {
                continue;
            };
            let version = Some(node.read(|state| state.config_number()));
            if version == reached {
                continue;
            }
            let outcome = may_block(self.reconcile(&node)).await;
            (reached, pause) = match outcome {
                Ok(true) => (version, POLL_INTERVAL),
                Ok(false) | Err(_) => (None, RETRY_INTERVAL),
            };
            node.local
                .monitor
                .set(Kind::ServerRoleFailed, outcome.err());
        }
        self.stop_agent().await
    }

    /// Starts, renames or ends the server role. Returns false while it waits for a drain.
    async fn reconcile(&mut self, node: &Node) -> Result<bool, ExitReason> {
        let (state, _) = node.state_machine.state();
        let Some(current) = state.current() else {
            return Ok(true);
        };
        // Only the operator's file assigns roles. A part must not be able to reconfigure an ATM.
        let file = ClusterFile {
            source: String::new(),
            config: (*current.file).clone(),
            hosts: (*current.hosts).clone(),
        };
        let mut names = self.names.clone();
        names.addresses.extend(self.host.addresses());
        if let Some(name) = file.server_of_atm(&names) {
            if self.agent.is_none() || self.name.as_ref() != Some(&name) {
                self.start(Some(&file), Some(name)).await?;
                info!(server = self.name, "this ATM is now also a server");
            }
        } else if self.name.is_some() {
            if draining(&state)
                .keys()
                .any(|it| names.addresses.contains(it))
            {
                return Ok(false);
            }
            self.restore_host().await?;
            ServerAgent::forget_plan(&self.settings, &*self.host).await;
            self.name = None;
            info!("this ATM is no longer a server");
        }
        Ok(true)
    }

    /// Returns true while the role has to wait. It would hide the VIPs from ARP, although another
    /// program on this host may have them.
    fn is_migrating(&self) -> bool {
        self.dataplane.as_ref().is_some_and(|it| it.is_migrating())
    }

    fn cached_name(&self) -> Option<String> {
        let plan = ServerAgent::cached_plan(&self.settings, &*self.host)?;
        Some(plan.part?.name)
    }

    async fn stop_agent(&mut self) -> Result<(), ExitReason> {
        self.view.send_replace(None);
        if let Some(agent) = self.agent.take() {
            agent.stop().await?;
        }
        Ok(())
    }

    /// Stops the agent, and undoes its role or that of an earlier process.
    async fn restore_host(&mut self) -> Result<(), ExitReason> {
        self.stop_agent().await?;
        role::clean_up(&self.settings.data_dir).await?;
        if let Some(dataplane) = &self.dataplane {
            dataplane.firewall().set_served_vips(&[]).await;
        }
        Ok(())
    }
}
