//! What changes the cluster, done by the leader: a switchover, a new version, a forgotten directory.

use std::collections::BTreeSet;

use conf::Config;
use futures_util::future::join_all;
use model::command::{Command, Control, Refusal, Response as Outcome};
use model::health::EventKind;
use model::ids::ConfigNumber;
use model::members::{PeerAddr, describe_changes};
use model::state::Ineligibility;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::Precondition;
use proto::admin::v1;
use tokio::sync::{mpsc, oneshot};
use tonic::{Code, Status};

use super::read::up_to_date;
use super::relay::CHANGE_TIMEOUT;
use super::{convert, errors};
use crate::cluster::peer::local_node::Asks;
use crate::cluster::peer::peers::Peers;
use crate::cluster::peer::service::missing_programs;
use crate::cluster::{Node, ProposeError};
use crate::cluster_file::{ClusterFile, ClusterFileError, peer_addrs_of};
use crate::timing::Timing;
use crate::vip::ownership::{Switchover, SwitchoverError};

/// Longest comment: a line on a screen and a half, with what stands before it.
const COMMENT_BYTES_MAX: usize = 200;

/// What a bug would make: commands and their answers belong together.
const OTHER_ANSWER: &str = "the state machine gave another command's answer";

pub(super) async fn failover(
    node: &Node,
    switchovers: &mpsc::Sender<Switchover>,
    request: v1::FailoverRequest,
) -> Result<v1::FailoverResponse, Status> {
    let by = author(node, &request.comment)?;
    let request = v1::FailoverRequest {
        to: atm_name(node, &request.to),
        ..request
    };
    let ownership = node.read(|state| state.ownership().cloned());
    if let Some(ownership) = ownership
        && node.is_active()
    {
        let (epoch, name) = (ownership.epoch.0, ownership.name);
        let is_over = (1..epoch).contains(&request.epoch);
        if name == request.to || (is_over && request.to.is_empty()) {
            // It is so already, perhaps by this very request, whose answer was lost.
            return Ok(v1::FailoverResponse {
                from: name.clone(),
                to: name,
                epoch,
                elapsed_ms: 0,
            });
        }
        if is_over || request.epoch > epoch {
            let asked = request.epoch;
            return Err(Status::aborted(format!(
                "this is epoch {epoch}, not {asked}: {name} is active; nothing was changed"
            )));
        }
    }
    let (answer, wait) = oneshot::channel();
    let to = (!request.to.is_empty()).then_some(request.to);
    let why = format!("asked for by {by}");
    switchovers
        .send(Switchover { to, why, answer })
        .await
        .map_err(|_| errors::try_again("this ATM is shutting down"))?;
    let outcome = tokio::time::timeout(CHANGE_TIMEOUT, wait).await;
    let outcome = outcome
        .map_err(|_| Status::deadline_exceeded("the switchover is still under way"))?
        .map_err(|_| Status::unavailable("this ATM is shutting down"))?;
    match outcome {
        Ok(done) => Ok(v1::FailoverResponse {
            from: done.from,
            to: done.to,
            epoch: done.epoch.0,
            elapsed_ms: u64::try_from(done.elapsed.as_millis()).unwrap_or(u64::MAX),
        }),
        Err(error) => Err(Status::new(
            match error {
                SwitchoverError::Unknown(..) => Code::NotFound,
                SwitchoverError::NotActive
                | SwitchoverError::AlreadyActive(_)
                | SwitchoverError::Unreachable(_)
                | SwitchoverError::Behind(..)
                | SwitchoverError::Ineligible(..)
                | SwitchoverError::NoSuccessor => Code::FailedPrecondition,
                SwitchoverError::Lost(_) | SwitchoverError::NotCommitted(_) => Code::Aborted,
            },
            error.to_string(),
        )),
    }
}

pub(super) async fn apply_config(
    node: &Node,
    request: v1::ApplyConfigRequest,
) -> Result<v1::ApplyConfigResponse, Status> {
    let by = author(node, &request.comment)?;
    if !matches!(request.confirm_within_ms, 0 | 1000..=86_400_000) {
        return Err(errors::invalid_field(
            "confirm_within_ms",
            "from 1 s to 1 day",
        ));
    }
    let parsed = ClusterFile::parse("source", request.source).await;
    let (file, found) = parsed.map_err(|error| match error {
        ClusterFileError::Invalid { errors, .. } => errors::invalid_config(&errors),
        ClusterFileError::Read { .. }
        | ClusterFileError::Unresolved(_)
        | ClusterFileError::Local { .. } => Status::failed_precondition(error.to_string()),
    })?;
    let mut warnings: Vec<_> = found.iter().map(convert::warning).collect();
    if Timing::of(&file.config.atm_pool) != node.timing {
        let message =
            "HeartBeatDelay or MaxLostHeartbeats changed: restart each atmd to put it into force";
        warnings.push(convert::general_warning(
            "timing-after-restart",
            message.into(),
        ));
    }
    if file.config.atm_pool.num_connections as usize > node.connections_max {
        let message =
            "NumConnections was raised: restart each atmd to make room for more connections";
        warnings.push(convert::general_warning(
            "num-connections-after-restart",
            message.into(),
        ));
    }
    let was_witness = |peer_addr: &PeerAddr| {
        let bar = node.read(|state| state.ineligibility(&peer_addr.name));
        bar == Some(Ineligibility::Witness) && !file.has_witness(&peer_addr.name)
    };
    let all = peer_addrs_of(file.atms(), node.peer_port).into_iter();
    warnings.extend(all.filter(was_witness).map(|peer_addr| {
        let name = peer_addr.name;
        let what =
            format!("{name} is no witness any more: restart its atmd if it was started as one");
        convert::general_warning("witness-after-restart", what)
    }));
    warnings.extend(missing_programs(node, &file.config).await);
    let current = node.read(|state| {
        state
            .versions()
            .last_key_value()
            .map(|(number, version)| (*number, version.source.clone(), version.hosts.clone()))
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
    if !members.is_empty() {
        warnings.extend(risks(node, &before, &after).await);
    }
    if let Some((number, source, hosts)) = &current
        && *source == file.source
        && *hosts == file.hosts
        // Whoever applies it again wants it to stay, or wants more time.
        && node.read(|state| state.confirmed_commit().is_none())
        && expected.is_none_or(|expected| expected == *number)
    {
        return Ok(v1::ApplyConfigResponse {
            version: number.0,
            warnings,
            unchanged: true,
            ..Default::default()
        });
    }
    if request.dry_run {
        let (number, _, _) = current.unwrap_or_default();
        if let Some(expected) = expected.filter(|expected| *expected != number) {
            return Err(no_answer(Outcome::Refused(Refusal::OtherVersion {
                expected,
                current: number,
            })));
        }
        return Ok(v1::ApplyConfigResponse {
            warnings,
            members,
            ..Default::default()
        });
    }
    let version = file
        .proposal(expected, &by, node.unix_ms())
        .awaiting_confirmation(request.confirm_within_ms);
    let late = "no quorum committed the version in time; it may still be committed: see atmctl config show";
    let (outcome, index) = commit(node, version, late).await?;
    let Outcome::Applied(number) = outcome else {
        return Err(no_answer(outcome));
    };
    Ok(v1::ApplyConfigResponse {
        version: number.0,
        index,
        warnings,
        unchanged: false,
        members,
    })
}

/// What may go wrong when the members of the group become others.
async fn risks(node: &Node, before: &[PeerAddr], after: &[PeerAddr]) -> Vec<v1::Warning> {
    let warning = |what| convert::general_warning("members", what);
    let mut found = Vec::new();
    if let Some(under_way) = node.local.readiness.notices_about("members").first() {
        found.push(warning(format!(
            "the last change of the members is not over ({under_way}); this one takes its place"
        )));
    }
    let answers = node.peers.hello(&node.local, Asks::Nothing).await;
    let silent = answers.iter().filter(|(_, answer)| answer.is_err());
    let silent: BTreeSet<&str> = silent.map(|(other, _)| other.name.as_str()).collect();
    let stay: Vec<&PeerAddr> = before
        .iter()
        .filter(|peer_addr| after.contains(peer_addr))
        .collect();
    let gone: Vec<&str> = stay
        .iter()
        .map(|peer_addr| peer_addr.name.as_str())
        .collect();
    let gone: Vec<&str> = gone
        .into_iter()
        .filter(|name| silent.contains(name))
        .collect();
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
    let coming = Peers::new(node.channels.clone());
    coming.are(
        after
            .iter()
            .filter(|peer_addr| !before.contains(peer_addr))
            .cloned(),
    );
    let answers = coming.hello(&node.local, Asks::Nothing).await;
    let silent = answers.into_iter().filter(|(_, answer)| answer.is_err());
    found.extend(silent.map(|(other, _)| {
        warning(format!(
            "{} does not answer at {}: is that its name and address? It joins once its atmd runs",
            other.name, other.address
        ))
    }));
    found
}

/// Which programs of a configuration are missing on which ATMs: these cannot check with them.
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
    found.push((node.local.name.clone(), missing_programs(paths.clone())));
    let warning = |path: &String| {
        let without = found.iter().filter(|(_, missing)| missing.contains(path));
        let without: Vec<&str> = without.map(|(atm, _)| atm.as_str()).collect();
        (!without.is_empty()).then(|| {
            let atms = without.join(", ");
            let what = format!("{path} is not on {atms}: install it there");
            convert::general_warning("program-missing", what)
        })
    };
    paths.iter().filter_map(warning).collect()
}

pub(super) async fn forget_atm(
    node: &Node,
    request: v1::ForgetAtmRequest,
) -> Result<v1::ForgetAtmResponse, Status> {
    let by = author(node, &request.comment)?;
    let name = atm_name(node, &request.name);
    check_revision(node, request.expected_revision).await?;
    let (member, voters, at) = {
        let metrics = node.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = &metrics.membership_config;
        let mut nodes = members.nodes();
        let named = nodes.find(|(_, atm)| atm.name == name);
        let member = named.map(|(id, atm)| (*id, atm.incarnation.clone()));
        let voters: BTreeSet<u64> = members.voter_ids().collect();
        (member, voters, *members.log_id())
    };
    let Some((member, incarnation)) = member else {
        return Err(no_such_atm(node, &name));
    };
    // One that answers has its directory: it would lose its vote for nothing.
    let other = node.peers.named(&name);
    let hello = match &other {
        Some(other) => other.hello(&node.local, Asks::Nothing).await.ok(),
        None => None,
    };
    if name == node.local.name || hello.is_some_and(|hello| hello.node == member) {
        return Err(Status::failed_precondition(format!(
            "{name} is running with its data directory; stop it first"
        )));
    }
    // Without a vote it is a member that another data directory may take the place of.
    let left: BTreeSet<u64> = voters.iter().copied().filter(|id| *id != member).collect();
    if left != voters {
        let precondition = Precondition::LastMembershipLogId {
            last_membership_log_id: at,
        };
        let change = node.raft.change_membership_if(left, true, [precondition]);
        match tokio::time::timeout(CHANGE_TIMEOUT, change).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => return Err(errors::try_again(error.to_string())),
            Err(_) => {
                return Err(Status::deadline_exceeded("no quorum committed it in time"));
            }
        }
    }
    let text = format!("{name}, by {by}");
    let kind = EventKind::AtmForgotten;
    node.record_event(kind, text);
    Ok(v1::ForgetAtmResponse { name, incarnation })
}

pub(super) async fn set_atm_state(
    node: &Node,
    switchovers: &mpsc::Sender<Switchover>,
    request: v1::SetAtmStateRequest,
) -> Result<v1::SetAtmStateResponse, Status> {
    let name = atm_name(node, &request.name);
    let order = Control::SetAtmState {
        name: name.clone(),
        enabled: request.enabled,
        by: author(node, &request.comment)?,
        at_ms: node.unix_ms(),
    };

    let (outcome, _) = commit(
        node,
        order.at_revision(request.expected_revision),
        "no quorum committed it in time",
    )
    .await?;
    let Outcome::Noted(is_new) = outcome else {
        return Err(no_answer(outcome));
    };
    let is_active = name == node.local.name && node.is_active();
    if !request.enabled && is_active {
        // Whoever disables an ATM wants to restart it next. Its own watch may have begun
        // already.
        let _done = failover(node, switchovers, v1::FailoverRequest::default()).await;
    }
    Ok(v1::SetAtmStateResponse {
        name,
        unchanged: !is_new,
    })
}

/// For changes that take several entries, and so cannot carry their revision.
pub(super) async fn check_revision(node: &Node, expected: u64) -> Result<(), Status> {
    if expected == 0 {
        return Ok(());
    }
    up_to_date(node).await?;
    let checked = node.read(|state| state.check_revision(expected));
    checked.map_err(|refusal| no_answer(Outcome::Refused(refusal)))
}

fn no_such_atm(node: &Node, name: &str) -> Status {
    let peers = node.peers.now();
    let peers = peers.iter().map(|other| other.name.as_str());
    let all: Vec<&str> = peers.chain([node.local.name.as_str()]).collect();
    Status::not_found(format!(
        "no ATM named {name} in the group (there are: {})",
        all.join(", ")
    ))
}

fn atm_name(node: &Node, given: &str) -> String {
    let peers = node.peers.now();
    let peers = peers.iter().map(|other| other.name.as_str());
    convert::whole_name(given, peers.chain([node.local.name.as_str()]))
}

/// A text for the record of changes.
pub(super) fn check_comment<'a>(field: &str, text: &'a str) -> Result<&'a str, Status> {
    if text.len() > COMMENT_BYTES_MAX || text.contains(char::is_control) {
        let why = format!("at most {COMMENT_BYTES_MAX} bytes on one line");
        return Err(errors::invalid_field(field, &why));
    }
    Ok(text)
}

/// Who gives an order, as the record of changes has it, with the comment.
pub(super) fn author(node: &Node, comment: &str) -> Result<String, Status> {
    let comment = check_comment("comment", comment)?;
    let who = crate::cluster::rpc::access::who().unwrap_or_else(|| node.local.name.clone());
    Ok(match comment {
        "" => who,
        comment => format!("{who} ({comment})"),
    })
}

/// Has a change committed, and returns its outcome and its index. `late`: what an operator is
/// told when its time is over.
pub(super) async fn commit(
    node: &Node,
    control: Control,
    late: &'static str,
) -> Result<(Outcome, u64), Status> {
    commit_command(node, &Command::Control(control), late).await
}

/// As [`commit`], any command.
pub(super) async fn commit_command(
    node: &Node,
    command: &Command,
    late: &'static str,
) -> Result<(Outcome, u64), Status> {
    let outcome = node.propose(command, CHANGE_TIMEOUT).await;
    outcome.map_err(|error| match error {
        ProposeError::NotLeader(why) => errors::try_again(why),
        ProposeError::Raft(why) => Status::unavailable(why),
        ProposeError::Timeout(_) => Status::deadline_exceeded(late),
    })
}

/// The status where a command has another outcome than the one that is its answer.
pub(super) fn no_answer(outcome: Outcome) -> Status {
    match outcome {
        Outcome::Refused(refusal @ (Refusal::UnknownServer(_) | Refusal::UnknownAtm(_))) => {
            Status::not_found(refusal.to_string())
        }
        Outcome::Refused(
            refusal @ (Refusal::OtherVersion { .. } | Refusal::OtherRevision { .. }),
        ) => Status::aborted(refusal.to_string()),
        Outcome::Refused(refusal) => Status::failed_precondition(refusal.to_string()),
        Outcome::None
        | Outcome::Applied(_)
        | Outcome::EpochBegun { .. }
        | Outcome::EpochEnded
        | Outcome::Registered
        | Outcome::Health(_)
        | Outcome::Noted(_)
        | Outcome::Connections { .. } => Status::internal(OTHER_ANSWER),
    }
}
