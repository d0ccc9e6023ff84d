//! The steps common to all changes: identifying the author, checking the revision, and committing.

use model::command::{Command, Control, Refusal, Response as Outcome};
use openraft::ReadPolicy;
use tonic::Status;
use tonic_types::StatusExt;

use super::errors;
use super::relay::{CHANGE_TIMEOUT, READ_TIMEOUT};
use crate::cluster::{Node, ProposeError};

/// The maximum length of an operator's comment, in bytes. The rest of the event log message must
/// also fit.
const COMMENT_BYTES_MAX: usize = 200;

/// The error message used when the state machine's response does not match the command, which
/// indicates a bug.
const UNEXPECTED_RESPONSE: &str = "unexpected response from the state machine";

/// The `ErrorInfo.reason` of a change that needs a quorum.
const SERVES_ALONE: &str = "SERVES_ALONE";

/// Commits a change, and returns its outcome and log index. `late` is the error message on timeout.
pub(super) async fn commit(
    node: &Node,
    control: Control,
    late: &'static str,
) -> Result<(Outcome, u64), Status> {
    commit_command(node, &Command::Control(control), late).await
}

/// Like [`commit`], but fails if the change is refused. Returns whether it has changed anything,
/// and its log index.
pub(super) async fn commit_change(
    node: &Node,
    control: Control,
    late: &'static str,
) -> Result<(bool, u64), Status> {
    match commit(node, control, late).await? {
        (Outcome::Changed(is_new) | Outcome::Noted(is_new), index) => Ok((is_new, index)),
        (outcome, _) => Err(refusal_status(outcome)),
    }
}

/// Commits any command, and returns its outcome and log index. `late` is the error message on
/// timeout.
pub(super) async fn commit_command(
    node: &Node,
    command: &Command,
    late: &'static str,
) -> Result<(Outcome, u64), Status> {
    node.check_writable().map_err(errors::try_again)?;
    let outcome = node.propose(command, CHANGE_TIMEOUT).await;
    outcome.map_err(|error| match error {
        ProposeError::NotLeader(why) => errors::try_again(why),
        ProposeError::Raft(why) => Status::unavailable(why),
        ProposeError::Alone => refused_alone(node),
        ProposeError::Timeout(_) => Status::deadline_exceeded(late),
    })
}

/// Fails immediately if this ATM serves alone. Used for changes that need a quorum.
pub(super) fn require_group(node: &Node) -> Result<(), Status> {
    if node.serves_alone() {
        return Err(refused_alone(node));
    }
    Ok(())
}

fn refused_alone(node: &Node) -> Status {
    // Most stalls end within seconds.
    if node.is_log_stalled() {
        return errors::try_again(
            "no majority of the ATMs can write to its log in time; check their disks",
        );
    }
    if !node.lacks_voters() {
        return errors::try_again("this ATM has served alone, and is rejoining its majority");
    }
    errors::with_reason(SERVES_ALONE, ProposeError::Alone.to_string())
}

/// Makes the refusal of an ATM that serves alone retryable, and leaves other errors as they are.
pub(super) fn retry_if_alone(status: Status) -> Status {
    let info = status.get_details_error_info();
    match info.is_some_and(|it| it.reason == SERVES_ALONE) {
        true => errors::try_again(status.message()),
        false => status,
    }
}

/// Checks the expected revision in advance, for changes that span several log entries and so cannot
/// check it atomically. Revision 0 skips the check.
pub(super) async fn check_revision(node: &Node, expected: u64) -> Result<(), Status> {
    if expected == 0 {
        return Ok(());
    }
    await_linearizable(node).await?;
    node.read(|state| state.check_revision(expected))
        .map_err(refused)
}

/// Waits until the leader has applied everything that was acknowledged before the call. A quorum
/// confirms that there is no newer leader (ReadIndex; Raft dissertation, section 6.4). An ATM that
/// serves alone skips this, because it has applied its whole log and has no quorum. Returns whether
/// a quorum has confirmed.
pub(super) async fn await_linearizable(node: &Node) -> Result<bool, Status> {
    if node.serves_alone() {
        return Ok(false);
    }
    node.check_writable().map_err(errors::try_again)?;
    let confirmed = node.raft.ensure_linearizable(ReadPolicy::ReadIndex);
    match tokio::time::timeout(READ_TIMEOUT, confirmed).await {
        Ok(Ok(_)) => Ok(true),
        Ok(Err(_)) => Err(errors::try_again(
            "no majority of the ATMs confirms this one as their leader; `atmctl config show \
             --local` says what it has applied",
        )),
        Err(_) => Err(errors::try_again(format!(
            "no majority of the ATMs answered within {READ_TIMEOUT:?}; `atmctl config show \
             --local` says what this one has applied"
        ))),
    }
}

/// Formats the caller and the optional comment for the event log.
pub(super) fn author(node: &Node, comment: &str) -> Result<String, Status> {
    let comment = check_comment("comment", comment)?;
    let who = crate::cluster::rpc::access::who().unwrap_or_else(|| node.local.name.clone());
    Ok(match comment {
        "" => who,
        comment => format!("{who} ({comment})"),
    })
}

/// Rejects text that is too long for the event log or contains control characters.
pub(super) fn check_comment<'a>(field: &str, text: &'a str) -> Result<&'a str, Status> {
    if text.len() > COMMENT_BYTES_MAX || text.contains(char::is_control) {
        let why = format!("at most {COMMENT_BYTES_MAX} bytes on one line");
        return Err(errors::invalid_field(field, &why));
    }
    Ok(text)
}

pub(super) fn refused(refusal: Refusal) -> Status {
    refusal_status(Outcome::Refused(refusal))
}

/// Converts a refusal, or an unexpected response of the state machine, to a gRPC status.
pub(super) fn refusal_status(outcome: Outcome) -> Status {
    match outcome {
        Outcome::Refused(
            refusal
            @ (Refusal::UnknownServer(_) | Refusal::UnknownAtm(_) | Refusal::UnknownPart(_)),
        ) => Status::not_found(refusal.to_string()),
        Outcome::Refused(
            refusal @ (Refusal::OtherVersion { .. }
            | Refusal::OtherRevision { .. }
            | Refusal::OtherPartVersion { .. }),
        ) => Status::aborted(refusal.to_string()),
        Outcome::Refused(refusal) => Status::failed_precondition(refusal.to_string()),
        Outcome::None
        | Outcome::Applied(_)
        | Outcome::PartChanged(_)
        | Outcome::PartUnchanged(_)
        | Outcome::EpochBegun { .. }
        | Outcome::HandedOver(_)
        | Outcome::Registered
        | Outcome::Changed(_)
        | Outcome::Noted(_)
        | Outcome::Connections { .. } => Status::internal(UNEXPECTED_RESPONSE),
    }
}
