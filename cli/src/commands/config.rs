//! `atmctl config`: checks, shows, compares, edits and applies configurations.

mod edit;
mod effects;
mod merge;
mod servers;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use model::config::noted_addresses;
use proto::admin::v1;
use serde::Serialize;
use serde_json::json;
use similar::TextDiff;
use tonic::{Code, Status};
use tonic_types::{FieldViolation, StatusExt};

use super::events::format_time;
use crate::args::{ConfigCommand, Format, Global, VersionOptions};
use crate::client;
use crate::error::CliError;
use crate::offline::{self, ConfigFile, ConfigProblem};
use crate::output::{self, printable};
use crate::table::{Column, Table};
pub(super) use servers::{add_server, remove_atm, remove_servers};

/// The maximum time that `config apply` waits for a membership change to finish.
const MEMBERSHIP_WAIT_MAX: Duration = Duration::from_secs(60);
const MEMBERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The JSON output of `config apply`.
#[derive(Debug, Serialize)]
struct ApplyResult {
    /// The configuration version, or `None` if the configuration was rejected or if a dry run found
    /// changes.
    version: Option<u64>,
    /// The log index of the commit, or `None` if nothing was committed.
    index: Option<u64>,
    unchanged: bool,
    /// The resulting membership changes, one sentence per ATM.
    members: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    effects: Vec<v1::Effect>,
    problems: Vec<ConfigProblem>,
}

pub(super) async fn run(global: &Global, command: &ConfigCommand) -> Result<(), CliError> {
    match command {
        ConfigCommand::Check { file } => check(global, file),
        ConfigCommand::Import { from, files } => super::import::run(global, *from, files),
        ConfigCommand::Show {
            version,
            resolved,
            local,
        } => show(global, *version, *resolved, *local).await,
        ConfigCommand::Apply {
            file,
            expect_version,
            force,
            options,
        } => {
            let request = v1::ApplyConfigRequest {
                expected_version: expect_version.unwrap_or_default(),
                force: *force,
                ..request(options, 0, "")
            };
            apply(global, offline::check(file)?, &request).await
        }
        ConfigCommand::Edit(options) => edit::run(global, options).await,
        ConfigCommand::Rollback {
            number,
            expect_version,
            force,
            options,
        } => rollback(global, *number, *expect_version, *force, options).await,
        ConfigCommand::Confirm { number } => confirm(global, *number).await,
        ConfigCommand::Export => export(global).await,
        ConfigCommand::History { local } => history(global, *local).await,
        ConfigCommand::Diff {
            what,
            local,
            exit_code,
        } => match (diff(global, what, *local).await, exit_code) {
            (Ok(true), true) => Err(CliError::Checked(1)),
            // A script must not take a refusal for a difference.
            (Err(CliError::Refused(why)), true) => Err(CliError::Usage(why)),
            (outcome, _) => outcome.map(drop),
        },
    }
}

/// Builds a request without the configuration text, which is an edit of the current `version`
/// unless that is 0. `action` is the default comment.
fn request(options: &VersionOptions, version: u64, action: &str) -> v1::ApplyConfigRequest {
    let comment = options.comment.text();
    v1::ApplyConfigRequest {
        source: String::new(),
        expected_version: version,
        from_version: version,
        force: false,
        is_file: false,
        comment: if comment.is_empty() {
            action.to_owned()
        } else {
            comment
        },
        dry_run: options.dry_run,
        // Round `0s` up to 1 ms so that it is rejected as too short. A value of 0 would mean that
        // no confirmation is required.
        confirm_within_ms: options.confirm_within.map_or(0, |time| {
            u64::try_from(time.as_millis().max(1)).unwrap_or(u64::MAX)
        }),
    }
}

/// Fails if the current version is unconfirmed, because a change would prevent its rollback.
fn require_confirmed(status: &v1::GetStatusResponse) -> Result<(), CliError> {
    status.pending_confirmation.map_or(Ok(()), |pending| {
        Err(CliError::Refused(format!(
            "version {} awaits confirmation: run `atmctl config confirm` or `atmctl config \
             rollback` first",
            pending.version
        )))
    })
}

async fn rollback(
    global: &Global,
    number: Option<u64>,
    expected: Option<u64>,
    force: bool,
    options: &VersionOptions,
) -> Result<(), CliError> {
    let current = fetch(global, 0, false).await?;
    let pending = super::status::fetch(global).await?.pending_confirmation;
    // A plain rollback undoes only the last version, and --expect-version names the current one.
    let has_seen_all = number.is_none() || expected.is_some();
    let number = match number.or(pending.map(|it| it.reverts_to)) {
        None => find_previous(global, &current).await?,
        named => named,
    };
    let Some(number) = number else {
        let why = format!(
            "version {} is the oldest available version",
            current.version
        );
        return Err(CliError::Refused(why));
    };
    let earlier = fetch(global, number, false).await?;
    let file = offline::check_text(&format!("version {number}"), &earlier.source);
    let hosts = |source: &str| {
        let atms = conf::check("", source).config?.atm_pool.atms;
        Some(BTreeSet::from_iter(
            atms.iter().map(|it| (it.name(), it.host.to_string())),
        ))
    };
    if !force && !file.has_errors() && hosts(&earlier.source) != hosts(&current.source) {
        return Err(CliError::Refused(format!(
            "version {number} has other ATMs, so hosts would join or leave the cluster: see \
             `atmctl config diff {} {number}`, and use --force if you mean that",
            current.version
        )));
    }
    let action = format!("rollback to version {number}");
    let request = v1::ApplyConfigRequest {
        from_version: number,
        force: force || has_seen_all,
        ..request(options, expected.unwrap_or(current.version), &action)
    };
    let outcome = submit(global, &file, &request).await?;
    if matches!(outcome, Submitted::Accepted(_)) {
        show_change(&current, &file);
    }
    report(global, &file, &request, outcome).await
}

/// Returns the latest version that differs from `current`, or else the oldest before it.
async fn find_previous(
    global: &Global,
    current: &v1::GetConfigResponse,
) -> Result<Option<u64>, CliError> {
    let (mut previous, numbers) = (None, current.versions.iter().rev());
    for number in numbers.filter(|it| **it < current.version) {
        previous = Some(*number);
        let earlier = fetch(global, *number, false).await?;
        if earlier.source != current.source || earlier.hosts != current.hosts {
            break;
        }
    }
    Ok(previous)
}

/// Shows on stderr how `file` differs from the version `before`.
fn show_change(before: &v1::GetConfigResponse, file: &ConfigFile) {
    let difference = TextDiff::from_lines(&before.source, &file.source);
    let old = format!("version {}", before.version);
    let mut unified = difference.unified_diff();
    output::log_verbatim(
        &unified
            .context_radius(1)
            .header(&old, &file.name)
            .to_string(),
    );
}

async fn confirm(global: &Global, version: Option<u64>) -> Result<(), CliError> {
    let waiting = super::status::fetch(global).await?.pending_confirmation;
    let Some(version) = version.or(waiting.map(|waiting| waiting.version)) else {
        let why = "no version is awaiting confirmation; `atmctl config history` shows whether one was reverted";
        return Err(CliError::Refused(why.to_owned()));
    };
    let reply = client::change(global, async |mut admin| {
        admin
            .confirm_config(v1::ConfirmConfigRequest { version })
            .await
    });
    let changed = reply.await?.into_inner().changed;
    match global.output {
        Format::Json => output::print_json(&json!({ "version": version, "changed": changed })),
        Format::Table => output::print(&format!("version {version} is confirmed\n")),
    }
}

async fn history(global: &Global, local: bool) -> Result<(), CliError> {
    let versions = fetch(global, 0, local).await?.history;
    if global.output == Format::Json {
        return output::print_json(&versions);
    }
    let mut table = Table::new([
        Column::Right("VERSION"),
        Column::Left("APPLIED"),
        Column::Left("BY"),
    ]);
    for version in &versions {
        table.push([
            version.version.into(),
            format_time(version.applied_at_unix_ms).as_str().into(),
            (&version.applied_by).into(),
        ]);
    }
    output::print(&table.render(global.color.on_stdout()))
}

/// Prints one ATM's copy of the cluster state, so that an operator can rebuild a lost cluster.
async fn export(global: &Global) -> Result<(), CliError> {
    let latest = fetch(global, 0, true).await?;
    let mut versions = Vec::new();
    for known in latest.history {
        let shown = fetch(global, known.version, true).await?;
        versions.push(json!({
            "version": shown.version,
            "applied_by": shown.applied_by,
            "applied_at_unix_ms": known.applied_at_unix_ms,
            "hosts": shown.hosts,
            "source": shown.source,
        }));
    }
    let status = super::status::fetch(global).await?;
    output::print_json(&json!({
        "versions": versions,
        "atms": status.atms,
        "servers": status.servers,
        "blocked": status.blocked,
    }))
}

/// Compares a configuration version with its predecessor, another version or a file. Returns true
/// if they differ.
async fn diff(global: &Global, what: &[String], local: bool) -> Result<bool, CliError> {
    let number = |text: &String| text.parse().ok().filter(|version| *version > 0);
    let (version, other) = match what {
        [] => (0, None),
        [one] => number(one).map_or((0, Some(one)), |version| (version, None)),
        [version, other] => match number(version) {
            Some(version) => (version, Some(other)),
            None => return Err(CliError::Usage(format!("{version} is not a version"))),
        },
        _ => return Err(CliError::Usage("too many versions and files".to_owned())),
    };
    let text = |shown: v1::GetConfigResponse| (format!("version {}", shown.version), shown.source);
    let between = |old, new| (effects::between(&old, &new), text(old), text(new));
    let shown = fetch(global, version, local).await?;
    let (effects, before, after) = match other.map(|other| (other, number(other))) {
        Some((_, Some(other))) => between(shown, fetch(global, other, local).await?),
        Some((file, None)) => {
            let checked = offline::check(Path::new(file))?;
            let effects = match !local && shown.versions.iter().all(|it| *it <= shown.version) {
                true => effects::of_file(global, &checked).await,
                false => Vec::new(),
            };
            (effects, text(shown), (checked.name, checked.source))
        }
        None => {
            let known = shown.versions.iter();
            let earlier = known.filter(|known| **known < shown.version).max();
            let Some(earlier) = earlier.copied() else {
                let first = shown.version;
                let why = format!("version {first} is the oldest available version");
                return Err(CliError::Refused(why));
            };
            between(fetch(global, earlier, local).await?, shown)
        }
    };
    let difference = TextDiff::from_lines(&before.1, &after.1);
    let mut difference = difference.unified_diff();
    let difference = difference.header(&before.0, &after.0).to_string();
    match global.output {
        Format::Json => {
            output::print_json(&json!({ "difference": difference, "effects": effects }))?;
        }
        Format::Table => output::print(&(difference + &effects::render(&effects)))?,
    }
    Ok(before.1 != after.1)
}

/// Fetches a configuration version. Version 0 selects the current one.
pub(super) async fn fetch(
    global: &Global,
    version: u64,
    local: bool,
) -> Result<v1::GetConfigResponse, CliError> {
    client::read(global, async |mut admin| {
        let request = v1::GetConfigRequest { version, local };
        Ok(admin.get_config(request).await?.into_inner())
    })
    .await
}

fn check(global: &Global, file: &Path) -> Result<(), CliError> {
    let checked = offline::check(file)?;
    let programs = checked.config.iter().flat_map(|config| config.programs());
    for program in programs.filter(|program| !Path::new(program).is_file()) {
        output::log(format_args!(
            "note: {} is not on this host; every ATM needs it",
            printable(program)
        ));
    }
    match global.output {
        Format::Json => output::print_json(&checked.problems())?,
        Format::Table => {
            let drawn = checked.render(global.color.on_stdout());
            if drawn.is_empty() {
                output::print(&format!("{}: no problems\n", checked.name))?;
            } else {
                output::print(&drawn)?;
            }
        }
    }
    if checked.has_errors() {
        let mut words = checked
            .source
            .lines()
            .filter_map(|line| line.split_whitespace().next());
        if words.any(|word| ["vrrp_instance", "virtual_server"].contains(&word)) {
            output::log(format_args!(
                "note: translate this file with `atmctl config import --from keepalived`"
            ));
        }
        return Err(CliError::Invalid { file: checked.name });
    }
    Ok(())
}

async fn show(
    global: &Global,
    version: Option<u64>,
    resolved: bool,
    local: bool,
) -> Result<(), CliError> {
    let shown = fetch(global, version.unwrap_or_default(), local).await?;

    match global.output {
        Format::Json => output::print_json(&shown),
        Format::Table => {
            output::log(format_args!(
                "version {}, applied by {}; available versions: {}",
                shown.version,
                printable(&shown.applied_by),
                list(&shown.versions),
            ));
            if shown.may_be_stale && !local {
                output::log(format_args!(
                    "the active ATM serves alone, so the other ATMs may have another version"
                ));
            }
            for part in &shown.parts {
                let owned = super::parts::describe(part);
                output::log(format_args!("{}", printable(&owned)));
            }
            let hosts = shown.hosts.iter();
            let hosts = hosts.map(|it| (printable(&it.name), printable(&it.address)));
            output::print(&match resolved {
                true => noted_addresses::append(&shown.source, shown.version, hosts),
                false => shown.source.clone(),
            })
        }
    }
}

fn list(versions: &[u64]) -> String {
    let versions: Vec<_> = versions.iter().map(u64::to_string).collect();
    versions.join(" ")
}

async fn apply(
    global: &Global,
    mut file: ConfigFile,
    request: &v1::ApplyConfigRequest,
) -> Result<(), CliError> {
    // The version in force is no new one, so it may have a service that cannot work.
    if file.has_errors() {
        let as_stored = offline::check_text(&file.name, &file.source);
        if !as_stored.has_errors()
            && (fetch(global, 0, false).await).is_ok_and(|it| it.source == file.source)
        {
            file = as_stored;
        }
    }
    let outcome = submit(global, &file, request).await?;
    report(global, &file, request, outcome).await
}

/// The outcome of an attempt to apply a file.
enum Submitted {
    Accepted(v1::ApplyConfigResponse),
    /// The file failed local validation, and was not sent.
    Invalid,
    /// The cluster found these errors in the file.
    Rejected(Vec<ConfigProblem>),
    /// The expected version is not the current one.
    Outdated(String),
}

/// Sends `file` as the source of `request`, and prints nothing about the outcome.
async fn submit(
    global: &Global,
    file: &ConfigFile,
    request: &v1::ApplyConfigRequest,
) -> Result<Submitted, CliError> {
    if file.has_errors() {
        return Ok(Submitted::Invalid);
    }
    let request = v1::ApplyConfigRequest {
        source: file.source.clone(),
        ..request.clone()
    };
    let reply = client::change(global, async |admin| {
        match send(admin, request.clone()).await {
            Ok(reply) => Ok(Submitted::Accepted(reply)),
            Err(status) if status.code() == Code::Aborted => {
                Ok(Submitted::Outdated(status.message().to_owned()))
            }
            Err(status) => {
                let errors = errors_in_file(&status).ok_or(status)?.into_iter();
                let errors = errors.map(|error| ConfigProblem::from_violation(error, &file.name));
                Ok(Submitted::Rejected(errors.collect()))
            }
        }
    });
    reply.await
}

/// Makes a change, or its dry run by the call that a viewer may make.
async fn send(
    mut admin: client::Admin,
    request: v1::ApplyConfigRequest,
) -> Result<v1::ApplyConfigResponse, Status> {
    if request.dry_run {
        let change = Some(request.clone());
        match admin
            .preview_config(v1::PreviewConfigRequest { change })
            .await
        {
            // During a rolling upgrade, the leader may not have that call yet.
            Err(status) if status.code() == Code::Unimplemented => {}
            reply => return Ok(reply?.into_inner().result.unwrap_or_default()),
        }
    }
    Ok(admin.apply_config(request).await?.into_inner())
}

/// Prints the problems of `checked` and the outcome, then reports on any membership change.
async fn report(
    global: &Global,
    checked: &ConfigFile,
    request: &v1::ApplyConfigRequest,
    outcome: Submitted,
) -> Result<(), CliError> {
    let color = global.color.on_stderr();
    output::log_verbatim(&checked.render(color));
    let refuse = |errors: Vec<ConfigProblem>, error: CliError| {
        output::log_verbatim(&checked.render_further(&errors, color));
        if global.output == Format::Json {
            let all = checked.problems().into_iter().chain(errors);
            output::print_json(&refused(all.collect()))?;
        }
        Err::<(), CliError>(error)
    };
    let file = checked.name.clone();
    let reply = match outcome {
        Submitted::Accepted(reply) => reply,
        Submitted::Invalid => return refuse(Vec::new(), CliError::Invalid { file }),
        Submitted::Rejected(errors) => {
            return refuse(
                errors,
                CliError::Refused(format!("the cluster rejected {file}")),
            );
        }
        Submitted::Outdated(why) => return Err(CliError::Refused(why)),
    };
    let warnings = reply.warnings.into_iter();
    let problems: Vec<_> = warnings
        .map(|warning| ConfigProblem::from_warning(warning, &checked.name))
        .collect();
    output::log_verbatim(&checked.render_further(&problems, color));
    let is_new = !reply.unchanged && !request.dry_run;
    let applied = ApplyResult {
        version: (!request.dry_run || reply.unchanged).then_some(reply.version),
        index: is_new.then_some(reply.index),
        unchanged: reply.unchanged,
        members: reply.members,
        effects: reply.effects,
        problems,
    };
    let effects = effects::render(&applied.effects);
    if is_new {
        output::log_verbatim(&effects);
    }
    for member in &applied.members {
        output::log(format_args!("members: {}", printable(member)));
    }
    if is_new && request.confirm_within_ms > 0 {
        let time = humantime::format_duration(Duration::from_millis(request.confirm_within_ms));
        output::log(format_args!(
            "run `atmctl config confirm` within {time}, or the change is reverted"
        ));
    } else if is_new && !applied.members.is_empty() {
        follow_members(global, reply.version).await?;
    }
    match global.output {
        Format::Json => output::print_json(&applied),
        Format::Table if request.dry_run && !reply.unchanged => output::print(
            &(effects + "dry run: the configuration is valid, and nothing was changed\n"),
        ),
        Format::Table if reply.unchanged => output::print(&format!(
            "unchanged: version {} has the same content\n",
            reply.version
        )),
        Format::Table => output::print(&format!("version {} committed\n", reply.version)),
    }
}

/// An upper bound on the duration of a failover.
const NO_RESPONSE_MAX: Duration = Duration::from_secs(5);

/// Reports the progress of the membership change that `version` causes, until it is complete. Does
/// not wait for an ATM that is not running.
async fn follow_members(global: &Global, version: u64) -> Result<(), CliError> {
    let end = Instant::now() + MEMBERSHIP_WAIT_MAX;
    let (mut shown, mut last_response) = (String::new(), Instant::now());
    loop {
        // Pause first, because the leader checks for membership changes only periodically.
        tokio::time::sleep(MEMBERSHIP_POLL_INTERVAL).await;
        // Ignore errors, because the status request fails during a leader election.
        let status = super::status::fetch(global).await.ok();
        let status = status.filter(|status| status.config_version >= version);
        let is_blocked = status.as_ref().is_some_and(|it| it.membership_blocked);
        let change = status.map(|status| status.membership_change);
        if change.is_some() {
            last_response = Instant::now();
        }
        let what = match change {
            Some(change) if change.is_empty() => {
                output::log(format_args!(
                    "members: the ATMs now match the configuration"
                ));
                return Ok(());
            }
            Some(change) => change,
            None => "waiting for a leader election".to_owned(),
        };
        // A new leader may not have heard from a running ATM yet, so one such report is too few.
        let is_stuck = shown == what && is_blocked;
        if shown != what {
            output::log(format_args!("members: {}", printable(&what)));
            shown = what;
        }
        // If the contacted ATM was itself removed, it receives no further updates.
        let is_silent = last_response.elapsed() > NO_RESPONSE_MAX;
        if is_silent || is_stuck || Instant::now() > end {
            output::log(format_args!(
                "members: the change continues in the background; see `atmctl status`"
            ));
            return Ok(());
        }
    }
}

/// Extracts the configuration errors from a gRPC error status, if it contains any.
fn errors_in_file(status: &Status) -> Option<Vec<FieldViolation>> {
    let details = status.get_details_bad_request()?;
    Some(details.field_violations)
}

fn refused(problems: Vec<ConfigProblem>) -> ApplyResult {
    ApplyResult {
        version: None,
        index: None,
        unchanged: false,
        members: Vec::new(),
        effects: Vec::new(),
        problems,
    }
}
