//! What is read of the replicated state: a version of the configuration, and the digest of all of it.

use model::ids::ConfigNumber;
use model::state::ConfigVersion;
use openraft::ReadPolicy;
use proto::admin::v1;
use tonic::Status;

use super::errors;
use super::relay::ASK_TIMEOUT;
use crate::cluster::Node;

fn applied((number, version): (&ConfigNumber, &ConfigVersion)) -> v1::AppliedVersion {
    v1::AppliedVersion {
        version: number.0,
        applied_by: version.by.clone(),
        applied_at_unix_ms: version.at_ms,
    }
}

/// Returns when this ATM, which leads, has applied everything that was acknowledged before the call: a majority has
/// confirmed that nobody leads a later term (Raft, section 6.4).
pub(super) async fn up_to_date(node: &Node) -> Result<(), Status> {
    let confirmed = node.raft.ensure_linearizable(ReadPolicy::ReadIndex);
    match tokio::time::timeout(ASK_TIMEOUT, confirmed).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(errors::try_again(format!(
            "no majority of the ATMs confirms this one as their leader ({error}); with `local` it says what it has applied"
        ))),
        Err(_) => Err(errors::try_again(format!(
            "no majority of the ATMs answered within {ASK_TIMEOUT:?}; with `local` this one says what it has applied"
        ))),
    }
}

/// A version as this ATM has applied it.
pub(super) fn show_config(
    node: &Node,
    request: &v1::GetConfigRequest,
) -> Result<v1::GetConfigResponse, Status> {
    let (state, _) = node.state_machine.state();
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
        applied_by: version.by.clone(),
        hosts: hosts.collect(),
        versions,
        history: state.versions().iter().map(applied).collect(),
    })
}

/// The digest of the state at one applied index. Takes as long as a snapshot; nothing waits for it.
pub(super) async fn digest(node: &Node) -> Result<v1::GetDigestResponse, Status> {
    let (state, applied_index) = node.state_machine.state();
    let digest = tokio::task::spawn_blocking(move || state.digest())
        .await
        .map_err(|_ended| errors::try_again("this ATM is shutting down"))?;
    Ok(v1::GetDigestResponse {
        atm: node.local.name.clone(),
        applied_index,
        sha256: digest.to_vec().into(),
    })
}
