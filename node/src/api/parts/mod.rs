//! Reads and changes the parts of the configuration that programs own (ADR-0041).

mod objects;

use model::command::{Control, Refusal, Response as Outcome};
use model::config::parts::{PartState, owner_of};
use model::state::{Current, State};
use proto::admin::v1;
use serde_json::{Value, json};
use tonic::Status;
use trust::Role;

use super::Api;
use super::assessment::service_statuses;
use super::commit::{author, await_linearizable, commit, refusal_status, refused};
use super::errors;
use crate::cluster::Node;
use crate::cluster::rpc::access;
use crate::host::Caller;

const LATE: &str = "no quorum committed the change in time; it may still be committed";

/// The maximum number of objects of each kind listed in an audit log line.
const AUDITED_NAMES_MAX: usize = 8;

pub(super) async fn get_part(
    api: &Api,
    request: v1::GetPartRequest,
) -> Result<v1::GetPartResponse, Status> {
    let node = &api.node;
    let name = choose_part(request.part, access::original_caller().as_ref())?;
    await_linearizable(node).await?;
    let found = node.read(|state| {
        let (block, part) = state.catalog().part(&name)?;
        let tunnels = tunnel_addresses(state.current()?, block);
        Some((summary(state, block, &part), tunnels, part))
    });
    let Some((summary, tunnel_addresses, part)) = found else {
        return Err(refused(Refusal::UnknownPart(name)));
    };
    let statuses = match request.with_statuses {
        true => service_statuses(&api.status().await, &name),
        false => Vec::new(),
    };
    Ok(v1::GetPartResponse {
        summary: Some(summary),
        virtual_hosts: part.hosts.iter().map(objects::host_to).collect(),
        pools: part.pools.iter().map(objects::pool_to).collect(),
        tunnel_addresses,
        statuses,
    })
}

fn tunnel_addresses(current: &Current, block: &conf::Part) -> Vec<String> {
    let lines = current.file.servers.iter();
    let lines = lines.filter(|line| line.method == conf::ForwardingMethod::Tunnel);
    let addresses = lines.filter_map(|line| current.address(&line.host));
    let addresses = addresses.filter(|it| block.network_of(*it).is_some());
    addresses.map(|it| it.to_string()).collect()
}

pub(super) async fn change_part(
    node: &Node,
    mut request: v1::ChangePartRequest,
) -> Result<v1::ChangePartResponse, Status> {
    request.part = choose_part(request.part, access::original_caller().as_ref())?;
    let (by, is_dry_run) = (author(node, &request.comment)?, request.dry_run);
    let change = objects::change_from(request, by, node.unix_ms())?;
    // Preview the change first, so that repeated or rejected requests do not fill the log.
    await_linearizable(node).await?;
    let preview = node.read(|state| state.catalog().preview_part(&change));
    let (version, alters) = preview.map_err(refused)?;
    let (version, index, unchanged) = if alters && !is_dry_run {
        let (outcome, index) = commit(node, Control::ChangePart(Box::new(change)), LATE).await?;
        let (Outcome::PartChanged(version) | Outcome::PartUnchanged(version)) = outcome else {
            return Err(refusal_status(outcome));
        };
        (version, index, outcome == Outcome::PartUnchanged(version))
    } else {
        (version, 0, !alters)
    };
    Ok(v1::ChangePartResponse {
        version,
        index,
        unchanged,
    })
}

/// Returns the name of the part that a request targets. A certificate issued for a part can access
/// only that part.
fn choose_part(given: String, caller: Option<&Caller>) -> Result<String, Status> {
    if let Some(Caller::Certified(who, ..)) = caller
        && who.role == Role::Part
    {
        if given.is_empty() || given == who.name() {
            return Ok(who.name().to_owned());
        }
        let why = format!("the certificate of {who} is valid for no other part");
        return Err(Status::permission_denied(why));
    }
    if given.is_empty() || given.len() > conf::NAME_BYTES_MAX {
        return Err(errors::invalid_field("part", "the name on a Part line"));
    }
    Ok(given)
}

/// Describes each part of the current version, in file order.
pub(super) fn summaries(state: &State) -> Vec<v1::PartSummary> {
    let blocks = state.current().into_iter().flat_map(|it| &it.file.parts);
    let parts = blocks.filter_map(|block| state.catalog().part(&block.name));
    parts
        .map(|(block, part)| summary(state, block, &part))
        .collect()
}

fn summary(state: &State, block: &conf::Part, part: &PartState) -> v1::PartSummary {
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let ranges = block.addresses.iter().map(|range| v1::AddressRange {
        first: range.first.to_string(),
        last: range.last.to_string(),
    });
    let networks = block.server_networks.iter().map(|line| v1::ServerNetwork {
        network: format!("{}/{}", line.network.address(), line.network.length()),
        allows_nat: block.active == conf::Active::One
            && state.current().is_some_and(|it| it.file.allows_nat(line)),
    });
    v1::PartSummary {
        name: block.name.clone(),
        version: part.version,
        changed_by: part.by.clone(),
        changed_at_unix_ms: part.at_ms,
        addresses: ranges.collect(),
        server_networks: networks.collect(),
        announce: block.announce.as_str().to_owned(),
        active: block.active.as_str().to_owned(),
        virtual_hosts: count(part.hosts.len()),
        services: count(part.services().count()),
        services_max: block.num_services,
        servers: count(part.server_count()),
        servers_max: block.num_servers,
        assessment: None,
        dnat_on_servers: part.dnat_on_servers,
    }
}

/// Returns the name of the part that owns a server, or an empty string if the file defines it.
pub(super) fn part_of(server: &str) -> String {
    owner_of(server).unwrap_or_default().0.to_owned()
}

/// Returns the part that owns a virtual host, and the owner recorded by that part's program. Both
/// are empty if the configuration file defines the virtual host.
pub(super) fn owners(state: &State, virtual_host: &str) -> (String, String) {
    let owners = owner_of(virtual_host).and_then(|(name, host)| {
        let (_, part) = state.catalog().part(name)?;
        Some((name.to_owned(), part.hosts.get(host)?.owner.clone()))
    });
    owners.unwrap_or_default()
}

/// Returns a change as the audit log shows it: the names of its objects, without their settings.
pub(super) fn summarize(request: &v1::ChangePartRequest) -> Value {
    let mut line = json!({ "part": request.part });
    let flags = [
        ("dry_run", request.dry_run.then_some(true)),
        ("replace", request.replace.then_some(true)),
        ("dnat_on_servers", request.dnat_on_servers),
    ];
    for (flag, value) in flags.into_iter().filter(|(_, it)| it.is_some()) {
        line[flag] = json!(value);
    }
    let deleted = request.delete_servers.iter();
    let servers = request.put_servers.iter().flat_map(|pool| &pool.servers);
    let (hosts, pools) = (request.put_virtual_hosts.iter(), request.put_pools.iter());
    let lists: [(&str, Vec<&String>); 6] = [
        (
            "delete_virtual_hosts",
            request.delete_virtual_hosts.iter().collect(),
        ),
        ("delete_pools", request.delete_pools.iter().collect()),
        ("delete_servers", deleted.map(|it| &it.server).collect()),
        ("put_virtual_hosts", hosts.map(|it| &it.name).collect()),
        ("put_pools", pools.map(|it| &it.name).collect()),
        ("put_servers", servers.map(|it| &it.name).collect()),
    ];
    for (field, names) in lists.into_iter().filter(|(_, it)| !it.is_empty()) {
        let more = format!("{} more", names.len().saturating_sub(AUDITED_NAMES_MAX));
        let mut shown: Vec<&String> = names;
        if shown.len() > AUDITED_NAMES_MAX {
            shown.truncate(AUDITED_NAMES_MAX);
            shown.push(&more);
        }
        line[field] = json!(shown);
    }
    if !request.comment.is_empty() {
        line["comment"] = json!(request.comment);
    }
    line
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::cluster::rpc::access::relayed_key;

    #[test]
    fn the_key_of_a_part_names_only_that_part() {
        let choose = |given: &str, key: &str| {
            let caller = relayed_key::decode(format!("{key} 10.1.0.200 1f3 5 99").as_bytes());
            choose_part(given.to_owned(), caller.as_ref()).map_err(|status| status.code())
        };
        assert_eq!(choose("", "part web"), Ok("web".to_owned()));
        assert_eq!(choose("web", "part web"), Ok("web".to_owned()));
        assert_eq!(choose("mail", "part web"), Err(Code::PermissionDenied));
        assert_eq!(choose("Web", "part web"), Err(Code::PermissionDenied));
        assert_eq!(choose("mail", "admin web"), Ok("mail".to_owned()));
        assert_eq!(choose("", "admin web"), Err(Code::InvalidArgument));
    }
}
