//! Applies and shows versions of the configuration.

mod effects;
mod level;
mod new_version;

use std::collections::BTreeSet;
use std::net::IpAddr;

use conf::Config;
use failover::members::{PeerAddr, describe_changes};
use futures_util::future::join_all;
use model::command::{Refusal, Response as Outcome};
use model::ids::ConfigNumber;
use model::state::origin::Origin;
use model::state::{ConfigVersion, Ineligibility, State};
use proto::admin::v1;
use tonic::Status;
use trust::Role;

use super::commit::{author, commit, refusal_status, refused, require_group};
use super::{Api, convert, errors, parts, stale_file};
use crate::cluster::Node;
use crate::cluster::monitor::Kind;
use crate::cluster::peer::service::missing_programs as missing_here;
use crate::cluster::rpc::access;
use crate::cluster_file::{ClusterFile, peer_addrs_of};
use crate::forwarding::dataplane::Dataplane;
use crate::forwarding::off_link::is_on_link;
use crate::host::Caller;
use crate::timing::Timing;

/// How often a file is checked again because another version was committed first.
const ATTEMPTS_MAX: usize = 16;

pub(super) async fn apply_config(
    api: &Api,
    request: v1::ApplyConfigRequest,
) -> Result<v1::ApplyConfigResponse, Status> {
    let mut attempts = 1;
    loop {
        match try_apply(api, request.clone()).await {
            Err(status)
                if status.code() == tonic::Code::Aborted
                    && request.expected_version == 0
                    && attempts < ATTEMPTS_MAX =>
            {
                attempts += 1
            }
            outcome => return outcome,
        }
    }
}

async fn try_apply(
    api: &Api,
    mut request: v1::ApplyConfigRequest,
) -> Result<v1::ApplyConfigResponse, Status> {
    let (node, dataplane) = (&*api.node, &*api.dataplane);
    let checked_at = node.read(State::config_number);
    let before = node.read(|state| state.current().map(|it| it.config.atm_pool.atms.clone()));
    if let Some(before) = before.filter(|all| all.iter().any(|it| it.given_name.is_some()))
        && let Some(document) = conf::Document::parse(&request.source, [].into())
    {
        request.source = document.keep_atm_names(&before, false);
    }
    let origin = stale_file::find_origin(&request);
    let by = origin.sign(&author(node, &request.comment)?);
    if !matches!(request.confirm_within_ms, 0 | 1000..=86_400_000) {
        return Err(errors::invalid_field(
            "confirm_within_ms",
            "from 1 s to 1 day",
        ));
    }
    let is_in_force = node.read(|state| {
        let version = state.versions().last_key_value();
        version.is_some_and(|(_, version)| version.source == request.source)
    });
    if !request.dry_run && !is_in_force {
        require_group(node)?;
    }
    let source = std::mem::take(&mut request.source);
    let (file, mut warnings) = new_version::prepare(node, source, request.from_version).await?;
    // The comparison takes too long for the lock of the state.
    let state = node.state_machine.state().0;
    stale_file::check(&state, &request, (&file.source, &file.hosts))?;
    let is_after_edit = state.origin(checked_at) == Some(Origin::Edit);
    drop(state);
    check_ipv4(node, &file)?;
    node.read(|state| level::check(state, &file.config))?;
    warnings.extend(node.read(|state| level::warn_of_masks(state, &file.config)));
    node.read(|state| {
        state.catalog().check_parts(file.resolved())?;
        state.catalog().validate_part_checks(file.resolved())
    })
    .map_err(refused)?;
    if Timing::from_pool(&file.config.atm_pool) != node.timing {
        let message =
            "HeartBeatDelay or MaxLostHeartbeats changed: restart each atmd to put it into force";
        warnings.push(convert::general_warning(
            "timing-after-restart",
            message.into(),
        ));
    }
    for (name, _) in file.atms() {
        let bar = node.read(|state| state.ineligibility(&name));
        if bar == Some(Ineligibility::Witness) && !file.has_witness(&name) {
            let what =
                format!("{name} is no longer a witness: restart its atmd if it was started as one");
            warnings.push(convert::general_warning("witness-after-restart", what));
        }
    }
    warnings.extend(off_link_vips(node, dataplane, &file).await);
    // A viewer must not make the ATMs look for files, or connect to hosts, of its own choice.
    let may_probe = !matches!(
        access::original_caller(),
        Some(Caller::Certified(who, ..)) if who.role < Role::Admin && request.dry_run
    );
    if may_probe {
        warnings.extend(missing_programs(node, &file.config).await);
    }
    warnings.extend(node.programs.refusals(&file.config).into_iter().map(|why| {
        let what = format!("{} will not use {why}", node.local.name);
        convert::general_warning("not-allowed", what)
    }));
    let (current, is_same) = node.read(|state| match state.versions().last_key_value() {
        Some((number, it)) => (*number, it.source == file.source && it.hosts == file.hosts),
        None => (ConfigNumber(0), false),
    });
    let expected =
        (request.expected_version != 0).then_some(ConfigNumber(request.expected_version));
    let members = node.state_machine.members().into_values();
    let before = members.map(|atm| PeerAddr {
        address: node.channels.find(&atm.name, &atm.address),
        name: atm.name,
    });
    let before: Vec<PeerAddr> = before.collect();
    let after = peer_addrs_of(file.atms(), node.peer_port);
    let members = describe_changes(&before, &after);
    if !members.is_empty() && request.confirm_within_ms > 0 {
        let why = "a change of the ATMs cannot be reverted for certain: apply it on its own, with no time to confirm";
        return Err(Status::failed_precondition(why));
    }
    if request.confirm_within_ms == 0 && node.read(|state| state.confirmed_commit().is_some()) {
        let what = "the version in force is not confirmed; after this one, nothing is reverted";
        warnings.push(convert::general_warning("ends-trial", what.into()));
    }
    if !members.is_empty() && may_probe {
        warnings.extend(risks(node, &before, &after).await);
    }
    let unchanged = is_same
        // Do not skip an identical version while it is unconfirmed. Applying it again either
        // confirms it or extends its deadline.
        && node.read(|state| state.confirmed_commit().is_none())
        && expected.is_none_or(|expected| expected == current);
    // A file that has caught up with the edits is the base of the next, which only a version can
    // record.
    let moves_base =
        origin == Origin::File && is_after_edit && !request.dry_run && require_group(node).is_ok();
    if unchanged && !moves_base {
        return Ok(v1::ApplyConfigResponse {
            version: current.0,
            warnings,
            unchanged: true,
            ..Default::default()
        });
    }
    let effects = effects::list(api, &file, request.dry_run).await;
    if !request.force {
        effects::refuse_ended_admin_states(&effects)?;
    }
    if request.dry_run {
        if let Some(expected) = expected.filter(|expected| *expected != current) {
            return Err(refused(Refusal::OtherVersion { expected, current }));
        }
        return Ok(v1::ApplyConfigResponse {
            warnings,
            members,
            effects,
            ..Default::default()
        });
    }
    // The file was compared with one version, and may undo a change in the next.
    let expected = expected.or((!request.force).then_some(checked_at));
    if unchanged {
        request.confirm_within_ms = 0;
    }
    let version = file
        .proposal(expected, &by, node.unix_ms())
        .awaiting_confirmation(request.confirm_within_ms);
    let late = "no quorum committed the version in time; it may still be committed: see atmctl config show";
    let (outcome, index) = commit(node, version, late).await?;
    let Outcome::Applied(number) = outcome else {
        return Err(refusal_status(outcome));
    };
    dataplane.firewall().flush().await;
    Ok(v1::ApplyConfigResponse {
        version: number.0,
        index: if unchanged { 0 } else { index },
        warnings,
        unchanged,
        members,
        effects,
    })
}

/// Warns about VIPs that `file` newly announces by ARP but that are outside this ATM's networks.
async fn off_link_vips(node: &Node, dataplane: &Dataplane, file: &ClusterFile) -> Vec<v1::Warning> {
    let before = node.read(model::bgp::configured_vips);
    let is_arp = |announce| announce == conf::Announce::Arp;
    let (mut vips, mut warnings) = (Vec::new(), Vec::new());
    // Skip floating addresses and VIPs with `dev`, whose link the operator has specified.
    let hosts = file.config.virtual_hosts.iter();
    for host in hosts.filter(|host| !host.is_floating) {
        let addresses = host.virtual_addresses().filter_map(|it| file.address(&it));
        let addresses = addresses.filter(|vip| !host.devices.contains_key(vip));
        vips.extend(addresses.filter(|vip| is_arp(host.announce_of(*vip))));
    }
    vips.retain(|vip| {
        !before
            .get(vip)
            .is_some_and(|(announce, _)| is_arp(*announce))
    });
    for vip in vips {
        if !is_on_link(dataplane, vip).await {
            let what = format!(
                "{vip} is on no network of {}, so it is reachable only if a router asks for it by \
                 ARP there; on a routed network, add announce=bgp",
                node.local.name
            );
            warnings.push(convert::general_warning("vip-off-link", what));
        }
    }
    warnings
}

/// Returns warnings about the risks of a membership change.
async fn risks(node: &Node, before: &[PeerAddr], after: &[PeerAddr]) -> Vec<v1::Warning> {
    let warning = |what| convert::general_warning("members", what);
    let mut found = Vec::new();
    if let Some(under_way) = node
        .local
        .monitor
        .conditions()
        .text_of(Kind::MembersChanging)
    {
        found.push(warning(format!(
            "the last change of the members is not over ({under_way}); this one takes its place"
        )));
    }
    let responses = node.query_peers().await;
    let silent = responses.iter().filter(|(_, response)| response.is_err());
    let silent: BTreeSet<&str> = silent.map(|(other, _)| other.name.as_str()).collect();
    let stay: Vec<&PeerAddr> = before.iter().filter(|it| after.contains(it)).collect();
    let mut gone: Vec<&str> = stay.iter().map(|it| it.name.as_str()).collect();
    gone.retain(|name| silent.contains(name));
    if !gone.is_empty() && gone.len() * 2 >= stay.len() {
        found.push(warning(format!(
            "of the ATMs that stay no majority can be reached: {} must answer before the others leave",
            gone.join(", ")
        )));
    }
    let renamed = after.iter().find_map(|peer_addr| {
        let mut same = before.iter().filter(|old| old.address == peer_addr.address);
        let old = same.find(|old| old.name != peer_addr.name)?;
        Some((&old.name, &peer_addr.name))
    });
    if let Some((old, new)) = renamed
        && (before.len() - 1) * 2 <= before.len()
    {
        found.push(warning(format!(
            "{old} cannot become {new}: it would have to leave first, and the others are no majority without it; \
             let another ATM join before that, or keep the name"
        )));
    }
    let coming = after.iter().filter(|it| !before.contains(it)).cloned();
    let silent = node.peers.find_silent(&node.local, coming).await;
    found.extend(silent.iter().map(|other| {
        warning(format!(
            "{} does not answer at {}: is that its name and address? It joins once its atmd runs",
            other.name, other.address
        ))
    }));
    found
}

/// Rejects IPv4 VIPs and servers if an IPv6-only ATM would have to serve them, because that ATM
/// would fail to restart.
fn check_ipv4(node: &Node, file: &ClusterFile) -> Result<(), Status> {
    let Some(needed_by) = file.first_ipv4() else {
        return Ok(());
    };
    let mut lacking: Vec<String> = file.atms().into_iter().map(|(name, _)| name).collect();
    lacking.retain(|name| {
        let own = node.read(|state| state.addresses_of(name));
        !file.has_witness(name) && !own.is_empty() && own.iter().all(IpAddr::is_ipv6)
    });
    if lacking.is_empty() {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "{needed_by} needs IPv4, and there is no IPv4 address on {}: add one there and restart \
         atmd, or use only IPv6 VIPs and servers",
        lacking.join(", ")
    )))
}

/// Warns about configured programs that are not installed on every ATM.
async fn missing_programs(node: &Node, config: &Config) -> Vec<v1::Warning> {
    let paths: Vec<String> = config.programs().into_iter().map(str::to_owned).collect();
    if paths.is_empty() {
        return Vec::new();
    }
    let peers = node.peers.now();
    let asked = peers.iter().map(|other| async {
        let missing = other.missing_programs(paths.clone()).await;
        (other.name.clone(), missing)
    });
    let mut found = join_all(asked).await;
    found.push((node.local.name.clone(), missing_here(paths.clone())));
    let warning = |path: &String| {
        let without = found.iter().filter(|(_, missing)| missing.contains(path));
        let without: Vec<&str> = without.map(|(atm, _)| atm.as_str()).collect();
        (!without.is_empty()).then(|| {
            let atms = without.join(", ");
            let what = format!("{path} is not on {atms}: install it there, and make it executable");
            convert::general_warning("program-missing", what)
        })
    };
    paths.iter().filter_map(warning).collect()
}

/// Returns a version of the configuration from this ATM's state. Version 0 means the current one.
pub(super) fn show_config(
    node: &Node,
    request: &v1::GetConfigRequest,
    is_confirmed: bool,
) -> Result<v1::GetConfigResponse, Status> {
    let (state, _) = node.state_machine.state();
    let may_be_stale = !is_confirmed || node.serves_alone();
    let number = if request.version == 0 {
        state.config_number()
    } else {
        ConfigNumber(request.version)
    };
    let versions: Vec<u64> = state.versions().keys().map(|number| number.0).collect();
    let Some(version) = state.versions().get(&number) else {
        let kept = match (versions.first(), versions.last()) {
            (Some(first), Some(last)) => format!("versions {first} to {last} are kept"),
            _ => "there is no version yet".into(),
        };
        return Err(Status::not_found(format!("no version {number}: {kept}")));
    };
    let hosts = version.hosts.iter();
    let hosts = hosts.map(|(name, address)| v1::HostAddress {
        name: name.clone(),
        address: address.to_string(),
    });
    Ok(v1::GetConfigResponse {
        version: number.0,
        source: version.source.clone(),
        applied_by: Origin::split(&version.by).0.to_owned(),
        hosts: hosts.collect(),
        versions,
        may_be_stale,
        history: state
            .versions()
            .iter()
            .map(|(n, it)| applied((n, it)))
            .collect(),
        parts: match number == state.config_number() {
            true => parts::summaries(&state),
            false => Vec::new(),
        },
    })
}

fn applied((number, version): (&ConfigNumber, &ConfigVersion)) -> v1::AppliedVersion {
    v1::AppliedVersion {
        version: number.0,
        applied_by: Origin::split(&version.by).0.to_owned(),
        applied_at_unix_ms: version.at_ms,
    }
}
