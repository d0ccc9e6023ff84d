//! Revokes certificates.

use model::command::{Control, Response as Outcome};
use model::revoked::RevokedKey;
use proto::admin::v1;
use tonic::Status;

use super::commit::{author, check_comment, commit, refusal_status};
use super::errors;
use crate::cluster::Node;

const LATE: &str = "no quorum committed it in time; it may still take effect: see `atmctl events`";

/// Revokes a certificate permanently, by its serial number.
pub(super) async fn revoke_key(
    node: &Node,
    request: v1::RevokeKeyRequest,
) -> Result<v1::RevokeKeyResponse, Status> {
    let Some(serial) = trust::parse_serial(&request.serial) else {
        let why = "1 to 40 hexadecimal digits, as `atmctl pki show` prints them";
        return Err(errors::invalid_field("serial", why));
    };
    let key = RevokedKey {
        holder: check_comment("subject", &request.subject)?.to_owned(),
        until_ms: match request.until_unix_ms {
            0 => u64::MAX,
            until_ms => until_ms,
        },
        by: author(node, &request.comment)?,
        at_ms: node.unix_ms(),
    };
    let (outcome, index) = commit(
        node,
        Control::Revoke { serial, key }.at_revision(request.expected_revision),
        LATE,
    )
    .await?;
    let Outcome::Changed(changed) = outcome else {
        return Err(refusal_status(outcome));
    };
    Ok(v1::RevokeKeyResponse { changed, index })
}
