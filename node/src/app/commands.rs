//! The options of `atmd` that do not start the daemon: `--check`, `--found` and `--reload`.

use std::io;
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use model::server::{Names, ServerSpec};
use proto::admin::v1;
use tonic::transport::Endpoint;
use trust::{KeyError, Role};

use super::failure::ExitReason;
use super::{App, Failure, atm_role, find_roles, interfaces};
use crate::cluster::peer::identity::{self, DataDir};
use crate::cluster::peer::service::missing_programs;
use crate::cluster::rpc::channels::admin_client;
use crate::cluster_file::ClusterFile;
use crate::host::{Host, KeyringError, Programs, listener, realtime, user};
use crate::real_server::role;
use crate::settings::Settings;

/// The time limit of `--reload`. The daemon retries for 5 s, and a commit may take 10 s.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(30);

impl App {
    /// Checks both configuration files against this host, without changing anything. Returns a
    /// description of this host's roles for the operator.
    ///
    /// # Errors
    /// Fails where [`start`](Self::start) would. It also fails on an invalid clusterserver.conf or
    /// a missing or forbidden program, with which a running cluster's hosts start nevertheless.
    pub async fn check(settings: &Settings, host: &dyn Host) -> Result<Vec<String>, Failure> {
        user::configured_user(settings)?;
        let last = atm_role::last_in_force(&settings.data_dir);
        let parsed = ClusterFile::read(&settings.cluster_config, last.as_ref()).await?;
        let file = parsed.file;
        let (_, part) = find_roles(settings, host, Ok(file.clone()))?;
        let settings = &interfaces::complete(settings, host, &[&file], &part)?;
        let mut roles = Vec::new();
        if let Some(name) = &part.atm {
            check_atm(settings, &file, name, &host.addresses()).await?;
            roles.push(format!("ATM {name}"));
        }
        if let Some(name) = &part.server {
            check_server(settings, &file, name).await?;
            roles.push(format!("server {name}"));
        }
        if roles.is_empty() {
            return Err(ExitReason::NoPart.into());
        }
        // Applying these settings affects only the `--check` process.
        realtime::apply(settings)?;
        let (path, roles) = (settings.cluster_config.display(), roles.join(" and "));
        let mut report = vec![format!("{path} is valid; this host is {roles}")];
        if settings.has_chosen_interfaces && !settings.interfaces.is_empty() {
            report.push(format!("it uses {}", settings.interfaces.join(", ")));
        }
        report.extend(parsed.kept_addresses);
        Ok(report)
    }

    /// Lets this ATM found a group by itself at its next start. The other ATMs then join it.
    ///
    /// # Errors
    /// Fails if this host is not an ATM that can be active, is running, or is a member already.
    pub async fn found(settings: &Settings, host: &dyn Host) -> Result<Vec<String>, Failure> {
        let refuse = |why: &str| Err(ExitReason::NotFounded(why.to_owned()).into());
        let file = ClusterFile::load(&settings.cluster_config).await?;
        let (_, part) = find_roles(settings, host, Ok(file.clone()))?;
        let Some(name) = part.atm.filter(|name| !file.has_witness(name)) else {
            return refuse("this host is a server or a witness; begin on an ATM");
        };
        let mut data = DataDir::open(&settings.data_dir, &name, || host.random())?;
        if data.member().is_some() {
            return refuse("this ATM belongs to a group; if the others are lost, see --recover");
        }
        data.set_founds_alone()?;
        Ok(vec![format!("{name} founds a group at its next start")])
    }

    /// Asks the running daemon to apply its clusterserver.conf, and waits for the result.
    ///
    /// # Errors
    /// Fails unless the file is in force afterwards. On a host that is only a server, fails if the
    /// file is invalid.
    pub async fn reload(settings: &Settings, host: &dyn Host) -> Result<Vec<String>, Failure> {
        let socket = settings.admin_socket.display();
        let failed = |error| ExitReason::NotReloaded(format!("cannot use {socket}: {error}"));
        let mut client = None;
        if is_running(settings) {
            let endpoint = Endpoint::from_shared(format!("unix:{socket}")).map_err(failed)?;
            let channel = endpoint.timeout(RELOAD_TIMEOUT).connect().await;
            let mut connected = admin_client(channel.map_err(failed)?);
            // Check the daemon's role, because a daemon that runs only as a server also listens on
            // this socket.
            let is_server = !identity::is_member(&settings.data_dir)
                && (connected.get_status(v1::GetStatusRequest::default()).await)
                    .is_ok_and(|status| status.get_ref().agent.is_some());
            client = (!is_server).then_some(connected);
        }
        let Some(mut client) = client else {
            let file = ClusterFile::load(&settings.cluster_config).await?;
            let (_, part) = find_roles(settings, host, Ok(file))?;
            if part.atm.is_some() || identity::is_member(&settings.data_dir) {
                let why = match is_running(settings) {
                    true => "atmd runs only as a server; restart it instead".to_owned(),
                    false => format!("no atmd listens on {socket}; start it instead"),
                };
                return Err(ExitReason::NotReloaded(why).into());
            }
            return Ok(vec![
                "this server follows the ATMs; a change of atmd.toml needs a restart".to_owned(),
            ]);
        };
        let done = client.reload_config(v1::ReloadConfigRequest {}).await;
        let done = done.map_err(|status| ExitReason::NotReloaded(status.message().to_owned()))?;
        let done = done.into_inner();
        let warnings = done.warnings.iter();
        let warnings = warnings.map(|it| format!("warning[{}]: {}", it.code, it.message));
        let path = settings.cluster_config.display();
        let result = match (done.version, done.unchanged) {
            (0, _) => format!("{path} is unchanged, and atmd still waits for the other ATMs"),
            (version, true) => format!("{path} is already in force as version {version}"),
            (version, false) => format!("{path} is now in force as version {version}"),
        };
        Ok(warnings.chain([result]).collect())
    }
}

async fn check_atm(
    settings: &Settings,
    file: &ClusterFile,
    name: &str,
    own: &[IpAddr],
) -> Result<(), ExitReason> {
    atm_role::atm_keyring(settings, name, file).await?;
    identity::check_owner(&settings.data_dir, name)?;
    let address = atm_role::peer_listen(settings, file, name)?;
    match listener::bind(address) {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse || !is_running(settings) => {
            return Err(ExitReason::Listen(address.to_string(), error));
        }
        Err(_) | Ok(_) => {}
    }
    if file.has_witness(name) {
        return Ok(());
    }
    let mut found = Vec::new();
    let address = atm_role::own_address(file, name, own);
    for interface in &settings.interfaces {
        let checked = dataplane::check_interface(interface, address, found.is_empty());
        found.push(checked.map_err(dataplane::StartError::from)?);
    }
    atm_role::check_ipv4(file, &found)?;
    let programs = file.config.programs().into_iter().map(str::to_owned);
    let missing = missing_programs(programs.collect());
    if !missing.is_empty() {
        return Err(ExitReason::MissingPrograms(missing));
    }
    let refusal = Programs::new(settings).refusals(&file.config).pop_first();
    refusal.map_or(Ok(()), |why| Err(ExitReason::NotAllowed(why)))
}

async fn check_server(
    settings: &Settings,
    file: &ClusterFile,
    name: &str,
) -> Result<(), ExitReason> {
    let keyring = atm_role::keyring(settings, Role::Server, name)?;
    let version = file.resolved();
    let part = ServerSpec::from_config(&version, name).ok_or(ExitReason::NoPart)?;
    if let Some(who) = keyring.now().and_then(|keys| keys.own.identity.clone()) {
        // The ATMs accept a certificate whose name matches any `Server` line with this host's
        // address.
        let certified = Names {
            given: Some(who.name().to_owned()),
            ..Names::default()
        };
        let line = certified.server(&version);
        if line.and_then(|line| version.address(&line.host)) != Some(part.address) {
            let why = "the certificate belongs to another server: its name must match this host's Server line";
            let path = settings.key.clone();
            return Err(KeyringError::Invalid(path, KeyError::Kind(why)).into());
        }
    }
    let interface = settings.interfaces.first().map_or("", String::as_str);
    Ok(role::check(interface, &part.vips).await?)
}

/// Returns true if a daemon listens on the admin socket, or if this user cannot check.
fn is_running(settings: &Settings) -> bool {
    match UnixStream::connect(&settings.admin_socket) {
        Ok(_) => true,
        Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
    }
}
