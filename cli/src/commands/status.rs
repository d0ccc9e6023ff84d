//! `atmctl status`: prints the verdict on the cluster, its problems, the tree of VIPs, services and
//! servers, and a series of tables.

mod agent;
mod evidence;
mod problems;
mod tree;
mod watch;

use std::net::SocketAddr;

use proto::admin::v1;
use proto::admin::v1::atm_status::Role;
use proto::admin::v1::conflict::Claimant;
use proto::admin::v1::health::{Severity, State};

use super::events::format_time;
use super::{clients, parts, shares};
use crate::args::{Format, Global, StatusArgs};
use crate::client;
use crate::error::CliError;
use crate::output;
use crate::table::{Cell, Column, Table, Tone};

/// The maximum number of members requested for a folded tree, which shows only a few dozen.
const FOLDED_MEMBERS_MAX: u32 = 10_000;

/// Tables are truncated to this many rows, unless the user asked for everything.
const ROWS_MAX: usize = 10;

/// Returns the status of the cluster. Fails on a host that is only a server.
pub(super) async fn fetch(global: &Global) -> Result<v1::GetStatusResponse, CliError> {
    let status = fetch_any(global).await?;
    require_atm(&status)?;
    Ok(status)
}

/// Returns the status of the cluster, or that of the contacted server.
pub(super) async fn fetch_any(global: &Global) -> Result<v1::GetStatusResponse, CliError> {
    request(global, &v1::GetStatusRequest::default()).await
}

pub(super) async fn request(
    global: &Global,
    request: &v1::GetStatusRequest,
) -> Result<v1::GetStatusResponse, CliError> {
    let reply = client::read(global, async |mut admin| {
        Ok(admin.get_status(request.clone()).await?.into_inner())
    });
    reply.await
}

pub(super) fn require_atm(status: &v1::GetStatusResponse) -> Result<(), CliError> {
    if status.agent.is_none() {
        return Ok(());
    }
    let why = "this host is a server and no ATM: run the command on an ATM, or use --endpoint";
    Err(CliError::Refused(why.to_owned()))
}

/// Runs `atmctl atm list`.
pub(super) async fn list_atms(global: &Global) -> Result<(), CliError> {
    let status = fetch(global).await?;
    match global.output {
        Format::Json => output::print_json(&status.atms),
        Format::Table => output::print(&atms(&status, true).render(global.color.on_stdout())),
    }
}

/// Runs `atmctl server list`.
pub(super) async fn list_servers(global: &Global) -> Result<(), CliError> {
    let status = fetch(global).await?;
    match global.output {
        Format::Json => output::print_json(&status.servers),
        Format::Table => output::print(&servers(&status).render(global.color.on_stdout())),
    }
}

pub(super) async fn run(global: &Global, arguments: &StatusArgs) -> Result<(), CliError> {
    if arguments.watch {
        return watch::run(global, arguments).await;
    }
    output::print(&render(global, arguments).await?)
}

/// Fetches the status, and returns its text or its line of JSON.
async fn render(global: &Global, arguments: &StatusArgs) -> Result<String, CliError> {
    let is_json = global.output == Format::Json;
    let wanted = v1::GetStatusRequest {
        select: arguments.select.clone().unwrap_or_default(),
        members_max: match is_unfolded(arguments) {
            true => proto::MEMBERS_MAX,
            false if is_json => 0,
            false => FOLDED_MEMBERS_MAX,
        },
        history: arguments.select.is_none() && (!is_json || arguments.all),
    };
    if is_json {
        return Ok(output::json(&request(global, &wanted).await?)? + "\n");
    }
    let reply = client::read(global, async |mut admin| {
        let status = admin.get_status(wanted.clone()).await?.into_inner();
        let latest = v1::GetTrafficRequest {
            after_unix_ms: u64::MAX,
        };
        // Show the status even if the rates are unavailable.
        let traffic = admin.get_traffic(latest).await.ok();
        Ok((status, traffic.map(|it| it.into_inner().paths)))
    });
    let (status, paths) = reply.await?;
    let color = global.color.on_stdout();
    Ok(match &status.agent {
        Some(own) => agent::render(&status, own, color),
        None => sections(&status, paths.as_deref(), arguments, color) + &moves(&status, color),
    })
}

/// Renders the latest moves and outages of floating addresses, if any, after an empty line.
fn moves(status: &v1::GetStatusResponse, color: bool) -> String {
    const SHOWN_MAX: usize = 5;
    let has_floating = (status.virtual_hosts.iter()).any(|it| !it.floating.is_empty());
    let history = status.history.iter().filter(|_| has_floating);
    let mut all = Vec::from_iter(history.flat_map(|it| it.moves.iter().chain(&it.outages)));
    all.sort_by_key(|it| it.number);
    let mut table = Table::new(["PAST MOVES", "EVENT", "DETAILS"].map(Column::Left));
    for event in &all[all.len().saturating_sub(SHOWN_MAX)..] {
        let (at, text) = (
            format_time(event.at_unix_ms),
            output::printable(&event.text),
        );
        table.push([at.into(), (&event.kind).into(), text.to_string().into()]);
    }
    match table.is_empty() {
        true => String::new(),
        false => format!("\n{}", table.render(color)),
    }
}

fn is_unfolded(arguments: &StatusArgs) -> bool {
    arguments.all || arguments.select.is_some()
}

fn sections(
    status: &v1::GetStatusResponse,
    paths: Option<&[v1::TrafficPath]>,
    arguments: &StatusArgs,
    color: bool,
) -> String {
    let (verbose, unfolded) = (arguments.verbose, is_unfolded(arguments));
    let mut page = Page {
        text: problems::render(status, arguments.all, color) + "\n",
        rows_max: if unfolded { usize::MAX } else { ROWS_MAX },
        color,
    };
    page.text.push_str(&summary(status, verbose, color));
    page.text
        .push_str(&tree::render(status, paths, unfolded, color));
    page.append(floating(status, paths));
    if arguments.select.is_none() {
        page.append(shares::addresses(status, unfolded));
        page.append(shares::table(&status.shares));
        page.append(atms(status, verbose));
        page.append(parts::table(&status.parts));
        page.append(tracked(status));
        page.append(bgp_sessions(status));
        page.append(interfaces(status, unfolded));
        page.append(clients::table(&status.blocked));
    } else if status.virtual_hosts.is_empty() {
        page.append(servers(status));
    }
    page.append(admin_states(status));
    page.append(conflicts(status));
    if verbose {
        page.append(rehashing(status, unfolded));
        page.append(virtual_hosts(status));
    }
    if verbose || arguments.select.is_some() {
        page.append(evidence::table(status));
        page.append(down(status));
        page.append(reports(status));
    }
    page.text
}

/// The status text under construction.
struct Page {
    text: String,
    rows_max: usize,
    color: bool,
}

impl Page {
    fn append<const COLUMNS: usize>(&mut self, mut table: Table<COLUMNS>) {
        if table.is_empty() {
            return;
        }
        let dropped = table.truncate(self.rows_max);
        self.text.push('\n');
        self.text.push_str(&table.render(self.color));
        if dropped > 0 {
            self.text += &format!("and {dropped} more, which --all shows\n");
        }
    }
}

fn summary(status: &v1::GetStatusResponse, verbose: bool, color: bool) -> String {
    let unknown = || Cell::new("unknown", Tone::Warning);
    let active = match &status.active {
        Some(name) if status.alone => Cell::new(format!("{name} (alone)"), Tone::Warning),
        Some(name) => Cell::new(name, Tone::Good),
        None if !status.heard_active.is_empty() => {
            let name = &status.heard_active;
            Cell::new(format!("{name} (heard, but not reachable)"), Tone::Warning)
        }
        None if status.is_cut_off() => unknown(),
        None => Cell::new("none", Tone::Bad),
    };
    let lease_left = match status.lease_left_ms {
        0 => Cell::new("none", Tone::Warning),
        left => format!("{left} ms").into(),
    };
    let full = status.connections >= status.connections_max;
    let connections = Cell::new(
        match status.idle_connections {
            0 => format!("{} of {}", status.connections, status.connections_max),
            idle => format!(
                "{} of {}, and {idle} idle",
                status.connections, status.connections_max
            ),
        },
        if full { Tone::Bad } else { Tone::Plain },
    );
    let version = format!("version {}", status.config_version);
    let mut lines = vec![("Active:", active), ("Configuration:", version.into())];
    // The host's own kernel serves a floating address, so the ATM counts none of its connections.
    let hosts = &status.virtual_hosts;
    let is_floating =
        |it: &v1::VirtualHostStatus| it.services.is_empty() && !it.floating.is_empty();
    if hosts.is_empty() || !hosts.iter().all(is_floating) {
        let known = (!status.is_cut_off()).then_some(connections);
        lines.push(("Connections:", known.unwrap_or_else(unknown)));
    }
    if verbose {
        lines.extend([
            ("Epoch:", status.epoch.into()),
            ("Lease left:", lease_left),
            ("Unreplicated:", status.unreplicated_connections.into()),
        ]);
    }
    // Without an active ATM, the status reflects only the responding ATM's view.
    if verbose || status.active.is_none() {
        lines.push(("Answered by:", (&status.answered_by).into()));
    }
    let tie_breaker = status.tie_breaker.as_ref().map(|tie_breaker| {
        let text = match tie_breaker.address.as_str() {
            "" => "none is usable".to_owned(),
            address => format!("{address}; {}", tie_breaker.promise),
        };
        ("Tie-breaker:", Cell::from(text))
    });
    lines.extend(tie_breaker);
    fields(&lines, color)
}

/// Renders one title and its value per line.
fn fields(lines: &[(&str, Cell)], color: bool) -> String {
    lines
        .iter()
        .map(|(title, value)| format!("{title:<18}{}\n", value.paint(color)))
        .collect()
}

fn atms(status: &v1::GetStatusResponse, verbose: bool) -> Table<7> {
    let has_problems = status.atms.iter().any(|atm| problem(atm).is_some());
    let mut table = Table::new([
        Column::Left("ATM"),
        Column::Left("ROLE"),
        Column::Right("APPLIED"),
        Column::Right("LAG"),
        Column::Left("REACHABLE"),
        Column::Left("ADDRESS"),
        Column::Left(if has_problems { "PROBLEM" } else { "" }),
    ]);
    if !verbose {
        table.hide(&["APPLIED", "LAG"]);
    }
    for atm in &status.atms {
        let (role, tone) = match atm.role() {
            Role::Backup if !atm.disabled_by.is_empty() => ("disabled", Tone::Warning),
            Role::Active => ("active", Tone::Good),
            Role::Backup => ("backup", Tone::Plain),
            Role::Claiming => ("claiming", Tone::Warning),
            Role::Witness => ("witness", Tone::Plain),
            Role::Joining => ("joining", Tone::Warning),
            Role::Unspecified => ("unknown", Tone::Warning),
        };
        let if_known = |number: u64| match atm.reachable {
            true => Cell::from(number),
            false => "-".into(),
        };
        table.push([
            (&atm.name).into(),
            Cell::new(role, tone),
            if_known(atm.applied_index),
            if_known(atm.lag),
            yes_or_no(atm.reachable),
            (&atm.address).into(),
            problem(atm).unwrap_or_else(|| "".into()),
        ]);
    }
    table
}

/// Returns an ATM's state if no other column shows it. The verdict has the details.
fn problem(atm: &v1::AtmStatus) -> Option<Cell> {
    let health = atm.health.as_ref();
    let is_shown = matches!(
        health?.state(),
        State::Fault | State::Suspected | State::NoLease
    );
    is_shown.then(|| state(health))
}

/// Lists the tracked checks of each ATM.
fn tracked(status: &v1::GetStatusResponse) -> Table<4> {
    let mut table = Table::new([
        Column::Left("ATM"),
        Column::Left("TRACKED CHECK"),
        Column::Left("STATE"),
        Column::Left("REASON"),
    ]);
    for atm in &status.atms {
        for check in &atm.tracked {
            let tone = match check.state.as_str() {
                _ if check.is_fault() => Tone::Bad,
                "up" if check.reason.is_empty() => Tone::Plain,
                _ => Tone::Warning,
            };
            let name = match check.weight {
                0 => check.name.clone(),
                weight => format!("{} weight={weight}", check.name),
            };
            table.push([
                (&atm.name).into(),
                name.into(),
                Cell::new(&check.state, tone),
                output::or_dash(&check.reason).into(),
            ]);
        }
    }
    table
}

/// Lists each ATM's BGP session, with one row for each route.
fn bgp_sessions(status: &v1::GetStatusResponse) -> Table<4> {
    let mut table = Table::new([
        Column::Left("ATM"),
        Column::Left("BGP PEER"),
        Column::Left("SESSION"),
        Column::Left("ROUTE"),
    ]);
    for atm in &status.atms {
        let Some(session) = &atm.bgp else { continue };
        let tone = if session.is_usable() {
            Tone::Plain
        } else {
            Tone::Bad
        };
        let routes = session.routes.iter().map(String::as_str);
        for route in routes.chain(session.routes.is_empty().then_some(ABSENT)) {
            let state = Cell::new(&session.state, tone);
            table.push([
                (&atm.name).into(),
                (&session.peer).into(),
                state,
                route.into(),
            ]);
        }
    }
    table
}

/// Builds the interface table. ATMs with only one interface are omitted.
fn interfaces(status: &v1::GetStatusResponse, unfolded: bool) -> Table<4> {
    let mut table = Table::new([
        Column::Left("ATM"),
        Column::Left("INTERFACE"),
        Column::Left("ADDRESSES"),
        Column::Left("ANNOUNCES"),
    ]);
    let several = status.atms.iter().filter(|atm| atm.interfaces.len() > 1);
    for (atm, iface) in several.flat_map(|atm| atm.interfaces.iter().map(move |iface| (atm, iface)))
    {
        table.push([
            (&atm.name).into(),
            (&iface.interface).into(),
            list(&iface.addresses, unfolded),
            list(&iface.virtual_addresses, unfolded),
        ]);
    }
    table
}

/// Joins names without spaces. A long list is shortened to its first name and a count of the rest.
fn list(names: &[String], unfolded: bool) -> Cell {
    match names {
        [] => ABSENT.into(),
        [first, more @ ..] if !unfolded && more.len() > 3 => {
            format!("{first},+{}", more.len()).into()
        }
        _ => names.join(",").into(),
    }
}

fn floating(status: &v1::GetStatusResponse, paths: Option<&[v1::TrafficPath]>) -> Table<8> {
    let states = status.address_states();
    let mut table = Table::new([
        Column::Left("FLOATING ADDRESS"),
        Column::Left("OWNER"),
        Column::Left("VIRTUAL HOST"),
        Column::Right("NEW/S"),
        Column::Right("BIT/S-IN"),
        Column::Right("OUT"),
        Column::Left("STATE"),
        Column::Left("PORTS"),
    ]);
    if paths.is_none() {
        table.hide(&["NEW/S", "BIT/S-IN", "OUT"]);
    }
    for host in &status.virtual_hosts {
        for floating in &host.floating {
            let owner = match floating.holder.as_str() {
                "" if status.is_cut_off() => Cell::new("unknown", Tone::Warning),
                "" => Cell::new("none", Tone::Bad),
                name => Cell::new(name, Tone::Good),
            };
            let address = format!("{}/{}", floating.address, floating.prefix_length);
            let ports = evidence::ports(floating);
            let is_own = |it: &&v1::TrafficPath| {
                let vip = it.vip.parse().map(|it: SocketAddr| it.ip().to_string());
                it.server.is_empty() && vip.is_ok_and(|it| it == floating.address)
            };
            let path = paths.unwrap_or_default().iter().find(is_own);
            let path = path.cloned().unwrap_or_default();
            let [opened, bits_in, bits_out] = [
                path.opened_per_second,
                8.0 * path.bytes_in_per_second,
                8.0 * path.bytes_out_per_second,
            ]
            .map(|rate| shares::format_rate(rate).into());
            let name = (&host.name).into();
            table.push([
                address.into(),
                owner,
                name,
                opened,
                bits_in,
                bits_out,
                state(states.get(&floating.address).copied()),
                ports,
            ]);
        }
    }
    table
}

fn virtual_hosts(status: &v1::GetStatusResponse) -> Table<8> {
    let mut table = Table::new([
        Column::Left("VIRTUAL HOST"),
        Column::Left("ADDRESS"),
        Column::Left("SERVICE"),
        Column::Left("PORT"),
        Column::Left("SCHEDULER"),
        Column::Left("REPLICATION"),
        Column::Right("CONNECTIONS"),
        Column::Right("IDLE"),
    ]);
    for host in &status.virtual_hosts {
        let addresses = host.addresses.join(",");
        for service in &host.services {
            table.push([
                (&host.name).into(),
                (&service.vip).into(),
                (&service.name).into(),
                format!("{}:{}", service.protocol, service.ports).into(),
                match service.auto_mode.as_str() {
                    "" => (&service.scheduler).into(),
                    mode => format!("{}:{mode}", service.scheduler).into(),
                },
                (&service.replication).into(),
                service.connections.into(),
                service.idle_connections.into(),
            ]);
        }
        if host.services.is_empty() && host.floating.is_empty() {
            let [a, b, c, d, e, f] = [ABSENT; 6].map(Cell::from);
            table.push([(&host.name).into(), (&addresses).into(), a, b, c, d, e, f]);
        }
    }
    table
}

fn servers(status: &v1::GetStatusResponse) -> Table<13> {
    let mut table = Table::new([
        Column::Left("SERVER"),
        Column::Left("ADDRESS"),
        Column::Left("METHOD"),
        Column::Left("SERVICE"),
        Column::Left("STATE"),
        Column::Right("WEIGHT"),
        Column::Right("CONNECTIONS"),
        Column::Right("IDLE"),
        Column::Right("TOTAL"),
        Column::Right("RETRIES"),
        Column::Right("DROPS"),
        Column::Right("CHECK"),
        Column::Right("FAILED"),
    ]);
    for server in &status.servers {
        let address = address(server);
        for service in &server.services {
            let (traffic, checks) = (service.traffic.unwrap_or_default(), service.checks);
            let took = checks.map(|it| format!("{}ms", it.last_us.div_ceil(1000)));
            table.push([
                (&server.name).into(),
                (&address).into(),
                (&server.method).into(),
                (&service.name).into(),
                state(service.health.as_ref()),
                weight(service.weight, service),
                service.connections.into(),
                service.idle_connections.into(),
                traffic.opened.into(),
                traffic.retries.into(),
                traffic.dropped.into(),
                took.as_deref().unwrap_or(ABSENT).into(),
                checks.map_or_else(|| ABSENT.into(), |it| it.failed.into()),
            ]);
        }
        if server.services.is_empty() {
            let known = [&server.name, &address, &server.method];
            let mut row: [Cell; 13] =
                std::array::from_fn(|at| known.get(at).map_or(ABSENT, |it| it.as_str()).into());
            row[4] = state(server.health.as_ref());
            table.push(row);
        }
    }
    table
}

/// Returns a server's address, with its `port=` if it has one.
fn address(server: &v1::ServerStatus) -> String {
    match server.port {
        0 => server.address.clone(),
        port if server.address.contains(':') => format!("[{}]:{port}", server.address),
        port => format!("{}:{port}", server.address),
    }
}

/// Draws a state that the ATM has decided, such as `up` or `draining`.
fn state(health: Option<&v1::Health>) -> Cell {
    let unknown = v1::Health::default();
    let health = health.unwrap_or(&unknown);
    let tone = match health.severity() {
        Severity::Failed => Tone::Bad,
        Severity::Limited | Severity::Unspecified => Tone::Warning,
        Severity::Good | Severity::Spare => Tone::Plain,
    };
    Cell::new(health.word(), tone)
}

/// Shows the present weight of a server whose full weight is `full`.
fn weight(full: u32, service: &v1::ServerServiceStatus) -> Cell {
    let unit = if service.canary { "%" } else { "" };
    match service.slow_start_percent {
        0 => format!("{full}{unit}").into(),
        percent => format!("{}/{full}{unit}", f64::from(full * percent) / 100.0).into(),
    }
}

/// Lists the virtual services whose hash tables have not yet been committed after a server change.
fn rehashing(status: &v1::GetStatusResponse, unfolded: bool) -> Table<4> {
    let mut table = Table::new([
        Column::Left("REHASHING"),
        Column::Left("ADDRESS"),
        Column::Left("LEAVING"),
        Column::Left("WAITING FOR"),
    ]);
    for service in status.virtual_hosts.iter().flat_map(|host| &host.services) {
        let Some(hashing) = service.homes.as_ref().filter(|hashing| hashing.moving) else {
            continue;
        };
        let cause = if hashing.orphans {
            "unsynced connections"
        } else {
            "records"
        };
        table.push([
            (&service.name).into(),
            (&service.vip).into(),
            list(&hashing.leaving, unfolded),
            cause.into(),
        ]);
    }
    table
}

/// Lists the servers and services that are down, with the time and the reason.
fn down(status: &v1::GetStatusResponse) -> Table<4> {
    let mut table = Table::new([
        Column::Left("DOWN"),
        Column::Left("SERVICE"),
        Column::Left("SINCE"),
        Column::Left("REASON"),
    ]);
    for server in &status.servers {
        for (service, down) in server_and_services(server, &server.down, |service| &service.down) {
            table.push([
                Cell::new(&server.name, Tone::Bad),
                service.into(),
                format_time(down.since_unix_ms).as_str().into(),
                match down.changed_unix_ms {
                    0 => (&down.reason).into(),
                    at => format!("{} (since {})", down.reason, format_time(at)).into(),
                },
            ]);
        }
    }
    table
}

/// Yields the server-wide value `whole`, followed by each service's name and its value of `field`.
/// Skips values that are `None`.
fn server_and_services<'s, T: 's>(
    server: &'s v1::ServerStatus,
    whole: &'s Option<T>,
    field: impl Fn(&'s v1::ServerServiceStatus) -> &'s Option<T>,
) -> impl Iterator<Item = (&'s str, &'s T)> {
    let whole = whole.iter().map(|value| (ABSENT, value));
    let services = server.services.iter();
    whole.chain(services.filter_map(move |service| {
        let value = field(service).as_ref()?;
        Some((service.name.as_str(), value))
    }))
}

/// Lists the modes and weights that operators have overridden.
fn admin_states(status: &v1::GetStatusResponse) -> Table<6> {
    let mut table = Table::new([
        Column::Left("OVERRIDE"),
        Column::Left("SERVICE"),
        Column::Left("MODE"),
        Column::Left("WEIGHT"),
        Column::Left("SINCE"),
        Column::Left("BY"),
    ]);
    for server in status.servers.iter().filter(|it| !it.removed) {
        for (service, state) in
            server_and_services(server, &server.admin_state, |service| &service.admin_state)
        {
            let weight = state.weight.map(|weight| weight.to_string());
            table.push([
                Cell::new(&server.name, Tone::Warning),
                service.into(),
                output::or_dash(&state.mode).into(),
                weight.as_deref().unwrap_or(ABSENT).into(),
                format_time(state.at_unix_ms).as_str().into(),
                (&state.by).into(),
            ]);
        }
    }
    table
}

/// Lists the reports of the server agents. A server without an agent has no report, which is not an
/// error.
fn reports(status: &v1::GetStatusResponse) -> Table<6> {
    let mut table = Table::new([
        Column::Left("AGENT"),
        Column::Left("REPORTED"),
        Column::Left("VERSION"),
        Column::Right("LOAD"),
        Column::Right("CONNECTIONS"),
        Column::Left("STATE"),
    ]);
    for server in &status.servers {
        let Some(report) = &server.report else {
            let [a, b, c, d] = [ABSENT; 4].map(Cell::from);
            table.push([(&server.name).into(), "no-report".into(), a, b, c, d]);
            continue;
        };
        let version = (!report.from_file).then_some(report.config_version);
        let state = match (report.stale, report.error.is_empty()) {
            (true, _) => Cell::new("silent", Tone::Warning),
            (false, false) => Cell::new("failed", Tone::Bad),
            (false, true) if version == Some(status.config_version) => {
                Cell::new("in-force", Tone::Plain)
            }
            (false, true) => Cell::new("other-version", Tone::Warning),
        };
        table.push([
            (&server.name).into(),
            format_age(report.age_ms).into(),
            version.map_or_else(|| "file".into(), Cell::from),
            report
                .load_1m
                .map_or_else(|| ABSENT.into(), |load| format!("{load:.2}").into()),
            report.connections.map_or_else(|| ABSENT.into(), Cell::from),
            state,
        ]);
    }
    table
}

fn conflicts(status: &v1::GetStatusResponse) -> Table<7> {
    let mut table = Table::new([
        Column::Left("CLAIMED"),
        Column::Left("BY"),
        Column::Left("WHO"),
        Column::Left("SINCE"),
        Column::Left("LAST"),
        Column::Right("CLAIMS"),
        Column::Left("SEEN-BY"),
    ]);
    for conflict in &status.conflicts {
        let who = match (conflict.claimant(), conflict.atm.as_str()) {
            (Claimant::Atm, "") => "atm".to_owned(),
            (Claimant::Atm, address) => format!("atm:{address}"),
            (Claimant::Foreign, _) => "foreign-host".to_owned(),
            (Claimant::Unspecified, _) => "atm-or-foreign-host".to_owned(),
        };
        table.push([
            Cell::new(&conflict.vip, Tone::Bad),
            (&conflict.mac).into(),
            who.as_str().into(),
            format_age(conflict.first_ms_ago).as_str().into(),
            format_age(conflict.last_ms_ago).as_str().into(),
            conflict.claims.into(),
            (&conflict.reported_by).into(),
        ]);
    }
    table
}

/// Formats a duration in its two largest units without a space, such as `1h2m`.
pub(super) fn format_age(ms: u64) -> String {
    let seconds = ms / 1000;
    let (minutes, hours, days) = (seconds / 60, seconds / 3600, seconds / 86_400);
    if days > 0 {
        format!("{days}d{}h", hours % 24)
    } else if hours > 0 {
        format!("{hours}h{}m", minutes % 60)
    } else if minutes > 0 {
        format!("{minutes}m{}s", seconds % 60)
    } else {
        format!("{seconds}s")
    }
}

/// The placeholder for a missing value. It keeps the number of fields per row constant for `awk`.
const ABSENT: &str = "-";

fn yes_or_no(yes: bool) -> Cell {
    if yes {
        Cell::new("yes", Tone::Plain)
    } else {
        Cell::new("no", Tone::Bad)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_have_two_units_and_no_blank() {
        let formatted = [999, 61_000, 3_720_000, 90_000_000].map(format_age);
        assert_eq!(formatted, ["0s", "1m1s", "1h2m", "1d1h"]);
    }
}
