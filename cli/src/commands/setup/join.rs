//! `atmctl join`: adds this host to a cluster.
//!
//! A dry run fetches the configuration first. The cluster is changed only if `atmd --check` accepts
//! that configuration.

use std::error::Error as _;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use conf::ForwardingMethod;
use hyper_util::rt::TokioIo;
use proto::admin::v1;
use proto::admin::v1::atm_status::Role;
use proto::join::v1::join_service_client::JoinServiceClient;
use proto::join::v1::{JoinRequest, JoinResponse};
use serde_json::json;
use tokio::net::{TcpSocket, lookup_host};
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use tonic::transport::{self, Uri};
use trust::Token;

use super::host::{self, Host};
use super::{JoinArgs, POLL_INTERVAL, WAIT_MAX, daemon, firewall, progress, report_not_started};
use crate::args::{Format, Global};
use crate::client::root_cause;
use crate::commands::status;
use crate::endpoint::Endpoint;
use crate::error::CliError;
use crate::offline;
use crate::output::{self, printable};

/// The time limit of one call. An ATM closes a connection without a certificate after 5 s.
const CALL_TIMEOUT: Duration = Duration::from_secs(6);

/// The time limit for first reaching an ATM. It is short, because the likely cause of a failure is
/// a wrong address or a firewall.
const FIRST_CONTACT_MAX: Duration = Duration::from_secs(10);

/// Clock skew above this limit is reported. Certificates tolerate a skew of one day.
const SKEW_MAX: Duration = Duration::from_mins(5);

/// The number of addresses that an ATM accepts in a request.
const ADDRESSES_MAX: usize = 256;

/// The file that keeps [`JoinRequest::attempt`] from a failed join until one succeeds. A token of
/// `init` admits a second try only with it.
const ATTEMPT: &str = "/var/lib/atmctl-join";

pub(crate) async fn run(global: &Global, arguments: &JoinArgs) -> Result<(), CliError> {
    let Endpoint::Host(atm) = &arguments.atm else {
        return Err(CliError::Usage("name an ATM, not a socket".to_owned()));
    };
    let token = read_token(arguments)?;
    let mut host = Host::open()?;
    if token.fits(&host.paths.key, &host.paths.saved_certificates()) {
        let _usually_absent = fs::remove_file(ATTEMPT);
        if arguments.host.no_start {
            return report_not_started(global);
        }
        let name = resume(&host.local_options(global), &mut host).await?;
        return report(global, &name, token.role(), 0);
    }
    host.require_new()?;
    let addresses = host::addresses(&[])?.into_iter().take(ADDRESSES_MAX);
    let mut cluster = Cluster {
        request: JoinRequest {
            token: token.reveal(),
            name: arguments.host.name.clone().unwrap_or_default(),
            host_name: rustix::system::uname().nodename().to_string_lossy().into(),
            addresses: addresses.map(|address| address.to_string()).collect(),
            dry_run: true,
            promotes_server: arguments.promote,
            attempt: read_attempt()?,
        },
        token,
        atms: vec![atm.clone()],
        from: None,
        patience: global.timeout_or(WAIT_MAX),
        added_version: 0,
    };
    let outcome = host::unless_interrupted(join(&mut cluster, &mut host, arguments)).await;
    let name = outcome.map_err(|error| {
        let error = host.undo_unless_member(&error);
        match cluster.added_version {
            0 => error,
            version => CliError::Setup(format!(
                "{error}; version {version} of the configuration still lists it: join again, or \
                 remove its line with `atmctl config edit`"
            )),
        }
    })?;
    let _never_written = fs::remove_file(ATTEMPT);
    if arguments.host.no_start {
        return report_not_started(global);
    }
    report(global, &name, cluster.token.role(), cluster.added_version)
}

/// Returns the mark of an earlier, failed join, or a new one.
fn read_attempt() -> Result<String, CliError> {
    fs::read_to_string(ATTEMPT).or_else(|_| {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).map_err(|error| CliError::Setup(error.to_string()))?;
        Ok(format!("{:032x}", u128::from_le_bytes(bytes)))
    })
}

fn report(global: &Global, name: &str, role: &str, added_version: u64) -> Result<(), CliError> {
    if global.output == Format::Json {
        let added = Some(added_version).filter(|version| *version > 0);
        return output::print_json(&json!({ "name": name, "role": role, "added_version": added }));
    }
    let (role, name) = (role.replace("atm", "ATM"), printable(name));
    output::print(&format!("This host has joined as the {role} {name}.\n"))
}

/// Completes the join of a host that has its certificate, and returns its name. The token is not
/// used, so it may have expired.
async fn resume(local: &Global, host: &mut Host) -> Result<String, CliError> {
    progress("This host already has its certificate");
    if !daemon::is_running() {
        host.start()?;
    }
    let time = local.timeout_or(WAIT_MAX);
    let deadline = Instant::now() + time;
    loop {
        let why = match status::fetch_any(local).await {
            Ok(status) if has_joined(&status) => return Ok(status.answered_by),
            Ok(status) => status.assessment.unwrap_or_default().summary,
            Err(error) => error.to_string(),
        };
        host.check_running()?;
        if Instant::now() > deadline {
            let why = format!("{why}; to begin anew, run `atmctl leave`");
            return Err(CliError::NotYet { time, why });
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns true if the host that has answered is a connected server, or an ATM with a vote.
fn has_joined(status: &v1::GetStatusResponse) -> bool {
    if let Some(agent) = &status.agent {
        return !agent.connected_atms.is_empty();
    }
    let own = status.atm(&status.answered_by);
    status.active.is_some() && own.is_some_and(|it| it.role() != Role::Joining && !it.without_vote)
}

/// Joins the cluster, and returns this host's name once the join is complete.
async fn join(
    cluster: &mut Cluster,
    host: &mut Host,
    arguments: &JoinArgs,
) -> Result<String, CliError> {
    let offer = cluster.call(true).await?;
    let (name, is_server) = (&offer.name, cluster.token.role() == "server");
    progress(format_args!("{} has accepted the token", cluster.atms[0]));
    if offer.has_joined {
        let remedy = match is_server {
            true => "stop its atmd".to_owned(),
            false => format!("stop it and run `atmctl atm forget {name}` on another ATM"),
        };
        return Err(CliError::Refused(format!(
            "{name} has already joined; to replace that host with this one, {remedy}"
        )));
    }
    report_skew(offer.unix_ms);
    cluster.from = offer.address.parse().ok();
    cluster.atms.extend(offer.atms.iter().cloned());
    // An ATM gets the configuration only if it calls from its listed address, which is known now.
    let source = cluster.call(true).await?.source;
    host.write_settings(&arguments.host)?;
    host.write_configuration(&source)?;
    progress(format_args!(
        "Checked the configuration: {}",
        daemon::check()?
    ));

    // A container may have no place for it, and then needs a new token for a retry.
    let _read_only = atomic_file::write(
        Path::new(ATTEMPT),
        0o600,
        cluster.request.attempt.as_bytes(),
    );
    let admitted = cluster.call(false).await?;
    cluster.added_version = admitted.added_version;
    if admitted.added_version > 0 {
        let version = admitted.added_version;
        progress(format_args!(
            "Added {name} to the configuration, as version {version}"
        ));
    }
    host.write_configuration(&admitted.source)?;
    host.write_key(&admitted.key)?;
    progress(format_args!(
        "Saved the certificate in {}",
        host.paths.key.display()
    ));
    let config = conf::check("", &admitted.source).config;
    let mut servers = config.iter().flat_map(|config| &config.servers);
    if !is_server {
        firewall::check_atm(host.paths.peer_listen.port());
    }
    if servers.any(|it| it.name == *name && it.method == ForwardingMethod::Tunnel) {
        let atms = offer.atms.iter().filter_map(|atm| atm.parse().ok());
        firewall::check_tunnel(atms.map(|atm: SocketAddr| atm.ip()));
    }
    if arguments.host.no_start {
        return Ok(admitted.name);
    }
    host.start()?;

    let time = cluster.patience;
    let deadline = Instant::now() + time;
    loop {
        let now = cluster.call(true).await?;
        if !now.error.is_empty() {
            return Err(CliError::Setup(now.error));
        }
        if now.has_joined {
            break;
        }
        host.check_running()?;
        if Instant::now() > deadline {
            let why = format!(
                "{name} is not in the cluster; a firewall must let all hosts reach the Peer port \
                 of each ATM"
            );
            return Err(CliError::NotYet { time, why });
        }
        sleep(2 * POLL_INTERVAL).await;
    }
    if admitted.lacks_pool {
        progress(format_args!(
            "note: {name} gets no connections until a pool has an `AddServer {name}` line"
        ));
    }
    Ok(admitted.name)
}

fn read_token(arguments: &JoinArgs) -> Result<Token, CliError> {
    let text = match &arguments.token_file {
        None => arguments.token.clone().unwrap_or_default(),
        Some(path) => {
            let text = offline::read(path).map(|bytes| conf::decode(&bytes).into_owned());
            let path = path.clone();
            text.map_err(|source| CliError::File { path, source })?
        }
    };
    let token = text.parse::<Token>();
    token.map_err(|error| CliError::Usage(error.to_string()))
}

fn report_skew(atm_unix_ms: u64) {
    let own = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let skew = own.abs_diff(Duration::from_millis(atm_unix_ms));
    if skew > SKEW_MAX {
        let skew = humantime::format_duration(Duration::from_secs(skew.as_secs()));
        progress(format_args!(
            "warning: this host's clock differs from the ATM's by {skew}: set up NTP"
        ));
    }
}

/// The Join service of a cluster.
struct Cluster {
    token: Token,
    request: JoinRequest,
    /// The ATMs to try, as `HOST:PORT`. The first is the one that responded last.
    atms: Vec<String>,
    /// The address under which the configuration lists this host, once that is known.
    from: Option<IpAddr>,
    /// The time limit for retrying a call.
    patience: Duration,
    /// The version that added this host, or 0.
    added_version: u64,
}

enum CallError {
    /// Another attempt would fail in the same way.
    Final(CliError),
    Unreachable(String),
    /// The ATM responded, but the cluster has no leader, or a concurrent change was committed
    /// first.
    Busy(String),
}

impl Cluster {
    /// Calls the ATMs in turn, until one gives a final response.
    async fn call(&mut self, dry_run: bool) -> Result<JoinResponse, CliError> {
        let (start, mut reported) = (Instant::now(), Vec::new());
        let mut patience = match self.from {
            Some(_) => self.patience,
            None => self.patience.min(FIRST_CONTACT_MAX),
        };
        loop {
            let atm = self.atms[0].clone();
            let why = match timeout(CALL_TIMEOUT, self.call_once(&atm, dry_run)).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(CallError::Final(error))) => return Err(error),
                Ok(Err(CallError::Unreachable(why))) => format!("cannot reach {atm}: {why}"),
                Ok(Err(CallError::Busy(why))) => {
                    patience = self.patience;
                    format!("{atm} is not ready: {why}")
                }
                Err(_) => format!("{atm} does not respond; a firewall may block that port"),
            };
            if start.elapsed() > patience {
                return Err(CliError::Setup(why));
            }
            if !reported.contains(&why) {
                progress(format_args!("{why}; trying again"));
                reported.push(why);
            }
            self.atms.rotate_left(1);
            sleep(2 * POLL_INTERVAL).await;
        }
    }

    async fn call_once(&self, atm: &str, dry_run: bool) -> Result<JoinResponse, CallError> {
        let unreachable = |error: io::Error| CallError::Unreachable(error.to_string());
        let stream = self.connect(atm).await.map_err(unreachable)?;
        let stream = self.token.connect(stream).await.map_err(|error| {
            if error.kind() != io::ErrorKind::InvalidData {
                let why = "it has no certificates, or `access` in its atmd.toml denies this host";
                return CallError::Unreachable(why.to_owned());
            }
            CallError::Final(CliError::Setup(format!(
                "{atm} is not an ATM of the token's cluster, or somebody is intercepting the \
                 connection ({error}); the token was not sent"
            )))
        })?;
        let mut stream = Some(TokioIo::new(stream));
        let connector = tower::service_fn(move |_: Uri| {
            std::future::ready(
                stream
                    .take()
                    .ok_or(io::Error::from(io::ErrorKind::BrokenPipe)),
            )
        });
        let endpoint = transport::Endpoint::from_static("http://atm");
        let channel = endpoint.connect_with_connector(connector).await;
        let channel = channel.map_err(|error| CallError::Unreachable(root_cause(&error)))?;
        let request = JoinRequest {
            dry_run,
            ..self.request.clone()
        };
        let status = match JoinServiceClient::new(channel).join(request).await {
            Ok(response) => return Ok(response.into_inner()),
            Err(status) => status,
        };
        let why = status.message().to_owned();
        let transient = [
            Code::Unavailable,
            Code::Aborted,
            Code::DeadlineExceeded,
            Code::Cancelled,
            Code::ResourceExhausted,
        ];
        // Only locally generated statuses, such as transport errors, have a source.
        Err(if status.source().is_some() {
            CallError::Busy(root_cause(&status))
        } else if transient.contains(&status.code()) {
            CallError::Busy(why)
        } else {
            CallError::Final(CliError::Refused(why))
        })
    }

    /// Connects from this host's configured address if possible, to prove the host's identity.
    async fn connect(&self, atm: &str) -> io::Result<tokio::net::TcpStream> {
        let mut targets: Vec<SocketAddr> = lookup_host(atm).await?.collect();
        let source = |to: &SocketAddr| self.from.filter(|from| from.is_ipv4() == to.is_ipv4());
        targets.sort_by_key(|to| (source(to).is_none(), to.is_ipv6()));
        let mut failure = io::Error::from(io::ErrorKind::NotFound);
        for to in targets {
            let socket = match to {
                SocketAddr::V4(_) => TcpSocket::new_v4()?,
                SocketAddr::V6(_) => TcpSocket::new_v6()?,
            };
            if let Some(from) = source(&to) {
                // Ignore bind errors: behind NAT, the address that the ATM sees is not a local
                // address.
                let _not_local = socket.bind((from, 0).into());
            }
            match socket.connect(to).await {
                Ok(stream) => return Ok(stream),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}
