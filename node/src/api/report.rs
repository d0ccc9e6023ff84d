//! Collects diagnostics: each ATM's part of a bug report, and the digest of the state.

use std::time::Duration;

use futures_util::future::join_all;
use proto::admin::v1;
use tokio::time::timeout;
use tonic::Status;

use super::Api;
use super::{errors, relay};
use crate::cluster::Node;
use crate::cluster::raft::Atm;
use crate::cluster::rpc::channels;
use crate::telemetry;

/// The timeout for another ATM's response. It is long because that ATM first waits for any peers
/// that it cannot reach.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn own_report(api: &Api) -> v1::AtmReport {
    let kernel = rustix::system::uname()
        .release()
        .to_string_lossy()
        .into_owned();
    v1::AtmReport {
        name: api.node.local.name.clone(),
        error: String::new(),
        software: format!("atmd {}, Linux {kernel}", env!("CARGO_PKG_VERSION")),
        status: Some(api.status.collect(None).await),
        counters: api.counters(&v1::GetCountersRequest::default()).await.ok(),
        log: telemetry::recent(),
    }
}

pub(super) async fn reports_of_others(node: &Node) -> Vec<v1::AtmReport> {
    let peers = node
        .state_machine
        .members()
        .into_values()
        .filter(|atm| atm.name != node.local.name);
    join_all(peers.map(|atm| async move {
        let report = report_of(node, &atm)
            .await
            .unwrap_or_else(|error| v1::AtmReport {
                error,
                ..Default::default()
            });
        v1::AtmReport {
            name: atm.name,
            ..report
        }
    }))
    .await
}

async fn report_of(node: &Node, atm: &Atm) -> Result<v1::AtmReport, String> {
    let channel = node
        .channels
        .to_peer(&node.channels.reach(&atm.name, &atm.address));
    let mut client = channels::admin_client(channel.map_err(|error| error.to_string())?);
    let call = client.get_report(relay::relayed_request(
        v1::GetReportRequest {},
        RESPONSE_TIMEOUT,
    ));
    let response = timeout(RESPONSE_TIMEOUT, call)
        .await
        .map_err(|_| "no answer in time")?;
    let mut response = response
        .map_err(|status| status.message().to_owned())?
        .into_inner();
    Ok(response.atms.pop().ok_or("an empty answer")?)
}

/// Hashes the state at one applied index. This is as slow as a snapshot, so it uses its own thread.
pub(super) async fn digest(node: &Node) -> Result<v1::GetDigestResponse, Status> {
    let machine = &node.state_machine;
    let (state, applied_index) = machine.read_at(|state, index| (state.clone(), index));
    let digest = tokio::task::spawn_blocking(move || state.digest())
        .await
        .map_err(|_ended| errors::try_again("this ATM is shutting down"))?;
    Ok(v1::GetDigestResponse {
        atm: node.local.name.clone(),
        applied_index,
        sha256: digest.to_vec().into(),
    })
}
