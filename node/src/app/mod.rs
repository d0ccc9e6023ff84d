//! The daemon's lifecycle: determines this host's roles, starts them and shuts them down.
//!
//! All resources are opened before anything on the host is changed. A port in use, a missing
//! interface, missing permissions or another ATM's data directory therefore leave no trace.

mod atm_role;
mod commands;
mod failure;
mod housekeeping;
mod init;
mod interfaces;
mod process;
mod recover;
mod server_role;
mod startup;
mod storage;
mod view;

use std::sync::Arc;

use tokio::signal::unix::Signal;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::cluster::peer::bootstrap::BootstrapError;
use crate::cluster::peer::identity;
use crate::cluster::rpc::channels;
use crate::cluster_file::{ClusterFile, ClusterFileError, Part, for_log, is_link_local, own_names};
use crate::host::{Host, clean_up, lock};
use crate::real_server::agent::{AgentView, ServerAgent};
use crate::real_server::role;
use crate::settings::Settings;
use atm_role::{AtmRole, Prepared};
use failure::ExitReason;
pub use failure::Failure;
pub use init::run_as_first_process;
pub use process::{drop_root, hangup, helper_failure, run_helper, run_process, stop_signals};
use server_role::AgentSupervisor;
pub use view::{AtmView, GroupMember, RaftRole};

/// The running daemon.
pub struct App {
    /// The task of the [`AgentSupervisor`]. Unless it fails, it runs until `stop_server` is
    /// cancelled.
    server: JoinHandle<Result<(), ExitReason>>,
    stop_server: CancellationToken,
    agent: watch::Receiver<Option<AgentView>>,
    atm: Option<AtmRole>,
    /// Serves the admin socket of a host that is only a server, until it is dropped.
    _local_status: JoinSet<()>,
}

impl App {
    /// Forms a new single-member cluster from this ATM's data after a permanent loss of quorum.
    /// Returns a report for the operator.
    pub async fn recover(
        settings: &Settings,
        name: &str,
        host: Arc<dyn Host>,
    ) -> Result<Vec<String>, Failure> {
        Ok(recover::recover(settings, name, host).await?)
    }

    /// Undoes all network changes that `atmd` has left on this host, and returns the lines of
    /// output.
    ///
    /// # Errors
    /// Fails if `atmd` is running, or if something cannot be removed.
    pub async fn clean_up(settings: &Settings) -> Result<Vec<String>, Failure> {
        if lock::is_in_use(&settings.data_dir.join("lock")) {
            let why = "atmd is running on this host: stop it first".to_owned();
            return Err(ExitReason::NotCleaned(why).into());
        }
        // The server role goes first, because its VIPs must not outlast the firewall (ADR-0017).
        let mut done = role::clean_up(&settings.data_dir).await?;
        let removed = clean_up::remove_leftovers().await;
        done.extend(removed.map_err(|error| ExitReason::NotCleaned(error.to_string()))?);
        if done.is_empty() {
            done.push("nothing to clean up".into());
        }
        Ok(done)
    }

    /// Starts every role that the configuration assigns to `host`.
    pub async fn start(settings: Settings, host: Arc<dyn Host>) -> Result<Self, Failure> {
        let (given, mut settings) = (settings.clone(), settings);
        settings.name = given
            .name
            .clone()
            .or_else(|| name_of_moved_member(&given, &*host));
        let file = configuration(&settings, &*host).await;
        let (file, part) = find_roles(&settings, &*host, file)?;
        let last = atm_role::last_in_force(&settings.data_dir).filter(|_| part.atm.is_some());
        let files: Vec<&ClusterFile> = last.iter().chain(&file).collect();
        let settings = interfaces::complete(&settings, &*host, &files, &part)?;
        if settings.has_chosen_interfaces && !settings.interfaces.is_empty() {
            info!(
                interfaces = settings.interfaces.join(", "),
                "interfaces chosen"
            );
        }
        let prepared = match (&part.atm, &file) {
            (Some(name), Some(file)) => {
                Some(Prepared::open(&settings, name, file.clone(), Arc::clone(&host)).await?)
            }
            _ => None,
        };
        crate::host::realtime::apply(&settings).map_err(ExitReason::Realtime)?;
        let shared = prepared.as_ref().map(|atm| &atm.shared);
        if let Some(atm) = shared {
            crate::host::realtime::advise(&settings, atm.file.config.atm_pool.heartbeat_delay);
        }
        let mut server = AgentSupervisor::new(given, Arc::clone(&host), shared);
        match shared {
            Some(atm) if part.server.is_some() => server.resume(&atm.file).await?,
            // A server role that is not in the local file must not prevent the ATM from starting.
            // The supervisor retries and reports the failure.
            Some(atm) => drop(server.resume(&atm.file).await),
            None => server.start(file.as_ref(), part.server).await?,
        }
        let (agent, stop_server) = (server.view.subscribe(), CancellationToken::new());
        let atm = prepared.map(AtmRole::start);
        let mut local_status = JoinSet::new();
        if let (Some(view), None) = (agent.borrow().clone(), &atm) {
            let path = settings.admin_socket.clone();
            local_status.spawn(async move {
                let served = async {
                    let socket = host.listen_unix(&path).await?;
                    let router = channels::server().add_service(view);
                    socket.serve(router).await.map_err(std::io::Error::other)
                };
                // An error is not fatal, because the server role works without the admin socket.
                if let Err(error) = served.await {
                    warn!(path = %path.display(), %error, "this server cannot answer atmctl");
                }
            });
        }
        Ok(Self {
            server: tokio::spawn(server.run(stop_server.clone())),
            stop_server,
            agent,
            atm,
            _local_status: local_status,
        })
    }

    /// Returns a function that describes this host's current roles in one line.
    pub fn role_describer(&self) -> impl Fn() -> String + use<> {
        let atm = self.atm();
        let agent = self.agent.clone();
        move || {
            let server = agent.borrow().clone();
            let atm = atm.iter().map(AtmView::summary);
            let roles: Vec<String> = atm.chain(server.iter().map(AgentView::summary)).collect();
            roles.join("; ")
        }
    }

    /// Spawns a task that reloads clusterserver.conf on each SIGHUP.
    pub fn reload_at(&self, mut hangup: Signal) {
        let reloads = self.atm.as_ref().map(|atm| atm.reloads.clone());
        tokio::spawn(async move {
            while hangup.recv().await.is_some() {
                match &reloads {
                    // If a reload is already queued, it will read the latest file.
                    Some(reloads) => drop(reloads.try_send(())),
                    None => info!(
                        "this server follows the configuration of the ATMs; nothing to reload"
                    ),
                }
            }
        });
    }

    /// Returns a handle for inspecting the ATM role, or `None` if this host is not an ATM.
    pub fn atm(&self) -> Option<AtmView> {
        self.atm.as_ref().map(|atm| atm.view.clone())
    }

    /// Runs until `stop` completes or a role fails, then shuts down gracefully.
    pub async fn run(mut self, stop: impl Future<Output = ()>) -> Result<(), Failure> {
        let panicked = |error: JoinError| Err(ExitReason::ServerEnded(error.to_string()));
        let outcome = tokio::select! {
            () = stop => Ok(()),
            failure = ended(&mut self.atm, AtmRole::failure) => Err(failure),
            failed = &mut self.server => failed.unwrap_or_else(panicked),
        };
        match &outcome {
            Ok(()) => info!("shutting down"),
            Err(ExitReason::Bootstrap(BootstrapError::Left | BootstrapError::NeverStarted)) => {
                info!("beginning anew: this ATM is no longer a member of the group");
            }
            Err(failure @ ExitReason::Bootstrap(BootstrapError::AddressArrived)) => {
                info!("{failure}")
            }
            Err(failure) => error!(%failure, "fatal error"),
        }
        let guarded = match self.atm {
            Some(atm) => Some(atm.shutdown().await),
            None => None,
        };
        if !self.server.is_finished() {
            self.stop_server.cancel();
            self.server.await.unwrap_or_else(panicked)?;
        }
        // This comes last, because only then are the server role's VIPs final.
        if let Some(dataplane) = guarded {
            dataplane.remove_firewall().await;
        }
        outcome.map_err(Failure)
    }
}

/// Returns the configuration and the roles in which this host starts. Only a server with a cached
/// plan may have no configuration.
fn find_roles(
    settings: &Settings,
    host: &dyn Host,
    file: Result<ClusterFile, ClusterFileError>,
) -> Result<(Option<ClusterFile>, Part), ExitReason> {
    let own = own_names(host, settings.name.as_deref());
    let has_address = own.addresses.iter().any(|at| !is_link_local(*at));
    let part = file
        .as_ref()
        .map_or(Part::default(), |file| file.part(&own));
    let is_named = part.atm.is_some() || part.server.is_some();
    let follows = !is_named && ServerAgent::cached_plan(settings, host).is_some();
    let file = match file {
        Err(error) if follows => {
            warn!("the file cannot be used, and this server needs none: {error}");
            None
        }
        file => Some(file?),
    };
    if !is_named && !follows && settings.name.is_some() {
        return Err(ExitReason::NoPart);
    }
    // Fail if the ATM's address is missing. Otherwise a host with both roles would start
    // without its ATM role.
    if part.atm.is_none()
        && let Some(address) = identity::member_address(&settings.data_dir)
        && !own.addresses.contains(&address)
    {
        return Err(ExitReason::NoAtmAddress(address));
    }
    // At boot, the configured address may be missing even if others are already assigned.
    if !(is_named || (follows && has_address)) {
        return Err(ExitReason::NoAddress);
    }
    Ok((file, part))
}

/// Loads the configuration file. Falls back to the last applied version if the file is unusable.
async fn configuration(
    settings: &Settings,
    host: &dyn Host,
) -> Result<ClusterFile, ClusterFileError> {
    let own = &own_names(host, settings.name.as_deref());
    let last = atm_role::last_in_force(&settings.data_dir);
    let loaded = ClusterFile::load_for_log(&settings.cluster_config, last.as_ref()).await;
    let file = loaded.map(|(file, warnings)| {
        // A server's file need not describe a whole cluster.
        if !warnings.is_empty() && file.part(own).atm.is_some() {
            warn!("{}", for_log(&warnings, &file.source));
        }
        file
    });
    let Some(last) = last else {
        return file;
    };
    match file {
        Ok(file) => {
            // A member keeps the name under which it joined, even if the file has changed.
            let atm = last.part(own).atm;
            let is_member = atm.is_some() && identity::is_member(&settings.data_dir);
            if !is_member || file.part(own).atm == atm {
                return Ok(file);
            }
            warn!("starting with the last version in force, as the file does not name this ATM so");
        }
        Err(error) => {
            warn!("starting with the last version in force, as the file cannot be used: {error}");
        }
    }
    Ok(last)
}

/// Returns the name in the data directory, if this host's addresses no longer identify that ATM.
fn name_of_moved_member(settings: &Settings, host: &dyn Host) -> Option<String> {
    let name = identity::member_name(&settings.data_dir)?;
    let last = atm_role::last_in_force(&settings.data_dir)?;
    // The only ATM would not wait for an address that comes late.
    let is_listed = last.atms().len() > 1 && last.atm_address(&name).is_some();
    (is_listed && last.part(&own_names(host, None)).atm.as_ref() != Some(&name)).then_some(name)
}

/// Waits for a role to fail. Never returns if the host does not have the role.
async fn ended<R>(
    role: &mut Option<R>,
    failure: impl AsyncFnOnce(&mut R) -> ExitReason,
) -> ExitReason {
    match role {
        Some(role) => failure(role).await,
        None => std::future::pending().await,
    }
}
