//! `atmctl init`: starts a new cluster on this host.

use std::net::{IpAddr, UdpSocket};

use model::access::init_token;
use model::access::joining::HostRole;
use proto::admin::v1;
use serde_json::json;
use tokio::time::{Instant, sleep};
use trust::Authority;

use super::host::{self, Host};
use super::token::{self, NewToken};
use super::{InitArgs, POLL_INTERVAL, WAIT_MAX, daemon, firewall, progress, report_not_started};
use crate::args::{Format, Global};
use crate::commands::status;
use crate::error::CliError;
use crate::offline;
use crate::output::{self, printable};

pub(crate) async fn run(global: &Global, arguments: &InitArgs) -> Result<(), CliError> {
    let mut host = Host::open()?;
    host.require_new()?;
    let own = host.paths.cluster_config.clone();
    let file = arguments.config.as_ref().or(own.exists().then_some(&own));
    let is_made_up = file.is_none();
    let source = match file.map(|path| offline::check(path)).transpose()? {
        Some(file) => {
            output::log_verbatim(&file.render(global.color.on_stderr()));
            if file.has_errors() {
                return Err(CliError::Invalid { file: file.name });
            }
            file.source
        }
        None => {
            let name = arguments.host.name.clone();
            let name = name.map_or_else(|| own_address(&arguments.host.interfaces), Ok)?;
            format!("AtmPool ATMs\n  AddAtm {name}\nEndAtmPool\n")
        }
    };
    let local = host.local_options(global);
    let found = async {
        write_files(&mut host, arguments, &source, is_made_up)?;
        match arguments.host.no_start {
            true => Ok(None),
            false => start(&local, &mut host, &source).await.map(Some),
        }
    };
    let outcome = host::unless_interrupted(found).await;
    // Rolling back is safe: no join token has been printed yet, so no other host depends on this
    // one.
    let Some((status, tokens)) = outcome.map_err(|error| host.undo(&error))? else {
        return report_not_started(global);
    };
    let name = &status.answered_by;
    if global.output == Format::Json {
        return output::print_json(&json!({ "name": name, "tokens": tokens }));
    }
    let mut problems = status.assessment.iter().flat_map(|it| &it.problems);
    let mut text = match problems.find(|it| it.subject == "standby") {
        Some(migration) => format!("This ATM is running, but {}\n", printable(&migration.text)),
        None => format!(
            "The cluster is running, and {} is active.\n",
            printable(name)
        ),
    };
    for new in &tokens {
        let role = new.details.role.replace("atm", "ATM");
        let command = printable(&new.command);
        text += &format!("\nRun this as root on each further {role}:\n\n    {command}\n");
    }
    text += match tokens.is_empty() {
        true => "\n`atmctl token create` makes tokens for further hosts.\n",
        false => "\nThe tokens are valid for 24 hours. `atmctl token create` makes new ones.\n",
    };
    output::print(&text)
}

fn write_files(
    host: &mut Host,
    arguments: &InitArgs,
    source: &str,
    is_made_up: bool,
) -> Result<(), CliError> {
    host.write_settings(&arguments.host)?;
    host.write_configuration(source)?;
    if is_made_up {
        progress(format_args!(
            "Found no configuration, and created {} with only this ATM and no VIP; `atmctl config \
             edit` adds one",
            host.paths.cluster_config.display()
        ));
    }
    progress(format_args!(
        "Checked the configuration: {}",
        daemon::check()?
    ));
    daemon::run_once("--found")?;
    let authority = Authority::create().map_err(|error| CliError::Setup(error.to_string()))?;
    host.write_key(&authority.to_pem())?;
    progress(format_args!(
        "Created the certificate authority in {}",
        host.paths.key.display()
    ));
    firewall::check_atm(host.paths.peer_listen.port());
    Ok(())
}

/// Starts the daemon, waits until it is active, and creates a token for each role in which the
/// file lists further hosts.
async fn start(
    local: &Global,
    host: &mut Host,
    source: &str,
) -> Result<(v1::GetStatusResponse, Vec<NewToken>), CliError> {
    host.start()?;
    let time = local.timeout_or(WAIT_MAX);
    let deadline = Instant::now() + time;
    let status = loop {
        let why = match status::fetch(local).await {
            Ok(status) if status.active.is_some() => break status,
            Ok(status) => status.assessment.unwrap_or_default().summary,
            Err(error) => error.to_string(),
        };
        host.check_running()?;
        if Instant::now() > deadline {
            return Err(CliError::NotYet { time, why });
        }
        sleep(POLL_INTERVAL).await;
    };
    let config = conf::check("", source).config;
    let atms = || config.iter().flat_map(|it| &it.atm_pool.atms);
    let roles = [
        (HostRole::Atm, atms().filter(|atm| !atm.witness).count() > 1),
        (HostRole::Witness, atms().any(|atm| atm.witness)),
        (
            HostRole::Server,
            config.iter().any(|it| !it.servers.is_empty()),
        ),
    ];
    let mut tokens = Vec::new();
    for (role, is_awaited) in roles {
        if is_awaited {
            let request = v1::CreateTokenRequest {
                role: role.to_string(),
                comment: init_token::COMMENT.to_owned(),
                ..Default::default()
            };
            tokens.push(token::create(local, request).await?);
        }
    }
    Ok((status, tokens))
}

/// Chooses this host's address for a new cluster's configuration. IPv4 is preferred. If there are
/// several candidates, the default route selects one.
fn own_address(interfaces: &[String]) -> Result<String, CliError> {
    let mut addresses = host::addresses(interfaces)?;
    if addresses.iter().any(IpAddr::is_ipv4) {
        addresses.retain(IpAddr::is_ipv4);
    }
    // Connecting a UDP socket sends nothing. These are documentation addresses (RFC 5737, 3849).
    let routed = [("0.0.0.0:0", "192.0.2.1:9"), ("[::]:0", "[2001:db8::1]:9")].map(|(any, to)| {
        let socket = UdpSocket::bind(any).ok()?;
        socket.connect(to).ok()?;
        Some(socket.local_addr().ok()?.ip())
    });
    let routed = addresses.iter().find(|it| routed.contains(&Some(**it)));
    let is_clear = addresses.len() == 1 || !interfaces.is_empty();
    let chosen = routed.or(addresses.first().filter(|_| is_clear));
    let why = "cannot tell this host's address: give --interface, --name or --config";
    let chosen = chosen.map(ToString::to_string);
    chosen.ok_or_else(|| CliError::Usage(why.to_owned()))
}
