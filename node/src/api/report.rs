//! Collects diagnostics: each ATM's part of a bug report, and the digest of the state.

use std::time::Duration;

use model::state::State;
use proto::admin::v1;
use tonic::Status;

use super::fan_out::{FanOut, Link};
use super::relay::remote;
use super::{Api, counters, errors};
use crate::cluster::Node;
use crate::telemetry;

/// The timeout for another ATM's response. It is long because that ATM first waits for any peers
/// that it cannot reach.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn own_report(api: &Api) -> v1::AtmReport {
    let kernel = rustix::system::uname()
        .release()
        .to_string_lossy()
        .into_owned();
    let status = api.status().await;
    let counters = counters::of_this_atm(api, &Default::default()).await;
    v1::AtmReport {
        name: api.node.local.name.clone(),
        error: String::new(),
        software: format!("atmd {}, Linux {kernel}", env!("CARGO_PKG_VERSION")),
        status: Some(status),
        counters: counters.ok(),
        log: telemetry::recent(),
    }
}

pub(super) async fn reports_of_others(node: &Node, fan_out: &FanOut) -> Vec<v1::AtmReport> {
    let members = node.state_machine.members().into_values();
    let mut atms: Vec<String> = members.map(|atm| atm.name).collect();
    atms.retain(|name| *name != node.local.name);
    let limits = (Link::Own, RESPONSE_TIMEOUT);
    let answers = fan_out.ask(atms, v1::GetReportRequest {}, limits, remote!(get_report));
    let reports = answers.await.into_iter().map(|(name, answer)| {
        let report = answer.and_then(|mut it| it.atms.pop().ok_or("an empty answer".to_owned()));
        let report = report.unwrap_or_else(|error| v1::AtmReport {
            error,
            ..Default::default()
        });
        v1::AtmReport { name, ..report }
    });
    reports.collect()
}

/// Hashes the state at one applied index. This is as slow as a snapshot, so it uses its own thread.
pub(super) async fn digest(node: &Node) -> Result<v1::GetDigestResponse, Status> {
    let machine = &node.state_machine;
    let (state, applied_index) = machine.read_at(|state, index| (state.clone(), index));
    let digest = tokio::task::spawn_blocking(move || digest_at(&state, applied_index))
        .await
        .map_err(|_ended| errors::try_again("this ATM is shutting down"))?;
    Ok(v1::GetDigestResponse {
        atm: node.local.name.clone(),
        applied_index,
        sha256: digest.to_vec().into(),
    })
}

/// Index 0 stands both for no entry and for the first one, which only names the founders. An ATM
/// passes through both when it replays its log, so they must have the same digest.
fn digest_at(state: &State, applied_index: u64) -> [u8; 32] {
    match applied_index {
        0 => State::default().digest(),
        1.. => state.digest(),
    }
}

#[cfg(test)]
mod tests {
    use model::ids::NodeId;

    use super::*;

    #[test]
    fn index_0_has_one_digest() {
        let (empty, mut founded) = (State::default(), State::default());
        founded.set_members(&[NodeId(1)].into());
        assert_eq!(digest_at(&founded, 0), digest_at(&empty, 0));
        assert_ne!(digest_at(&founded, 1), digest_at(&empty, 1));
    }
}
