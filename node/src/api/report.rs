//! What a bug report needs of each ATM.

use std::time::Duration;

use futures_util::future::join_all;
use proto::admin::v1;
use tokio::time::timeout;

use super::cluster::Cluster;
use super::relay;
use crate::cluster::raft::Atm;
use crate::cluster::rpc::channels;
use crate::telemetry;

/// An ATM first waits for those that it cannot reach itself.
const ANSWER_MAX: Duration = Duration::from_secs(5);

impl Cluster {
    pub(super) async fn own_report(&self) -> v1::AtmReport {
        let kernel = rustix::system::uname()
            .release()
            .to_string_lossy()
            .into_owned();
        v1::AtmReport {
            name: self.local_node.name.clone(),
            error: String::new(),
            software: format!("atmd {}, Linux {kernel}", env!("CARGO_PKG_VERSION")),
            status: Some(self.status(None).await),
            counters: self.counters(&v1::GetCountersRequest::default()).await.ok(),
            log: telemetry::recent(),
        }
    }

    pub(super) async fn reports_of_others(&self) -> Vec<v1::AtmReport> {
        let peers = self
            .machine
            .members()
            .into_values()
            .filter(|atm| atm.name != self.local_node.name);
        join_all(peers.map(|atm| async move {
            let report = self
                .report_of(&atm)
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

    async fn report_of(&self, atm: &Atm) -> Result<v1::AtmReport, String> {
        let channel = self
            .channels
            .to_peer(&self.channels.reach(&atm.name, &atm.address));
        let mut client = channels::admin_client(channel.map_err(|error| error.to_string())?);
        let call = client.get_report(relay::passed_on(v1::GetReportRequest {}, ANSWER_MAX));
        let answer = timeout(ANSWER_MAX, call)
            .await
            .map_err(|_| "no answer in time")?;
        let mut answer = answer
            .map_err(|status| status.message().to_owned())?
            .into_inner();
        Ok(answer.atms.pop().ok_or("an empty answer")?)
    }
}
