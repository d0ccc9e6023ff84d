//! Reads each ATM's digest, its connection table, and its assessment of the cluster.

use std::net::SocketAddr;
use std::time::Duration;

use proto::admin::v1::assessment::Level;

use super::client::{Atm, NoAnswer, Task};
use super::versions::Shared;
use crate::history::{Link, Listing, Op};

/// Interval between digests of one ATM. Each costs as much CPU as encoding the state.
const DIGEST_INTERVAL: Duration = Duration::from_millis(500);

/// Interval between two requests for the status at one ATM.
const ASSESSMENT_INTERVAL: Duration = Duration::from_secs(1);

/// The digest of one state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Digest {
    pub(crate) atm: String,
    pub(crate) applied: u64,
    pub(crate) digest: String,
}

/// Asks an ATM for the digest of its state until it is stopped.
pub(crate) fn digests(shared: Shared, host: String, atm: Atm) -> Task {
    Box::pin(async move {
        while !shared.stopped() {
            tokio::time::sleep(DIGEST_INTERVAL).await;
            if let Ok(digest) = digest(&host, &atm).await {
                shared.recorder.fact(digest.fact());
            }
        }
    })
}

/// Asks an ATM for the assessment of the cluster until it is stopped. No response counts as not OK.
pub(crate) fn assessments(shared: Shared, host: String, atm: Atm) -> Task {
    Box::pin(async move {
        while !shared.stopped() {
            tokio::time::sleep(ASSESSMENT_INTERVAL).await;
            let (ok, summary) = match atm.assessment().await {
                Ok(found) => (found.level() == Level::Ok, found.summary),
                Err(error) => (false, error.why().to_owned()),
            };
            let atm = host.clone();
            shared.recorder.fact(Op::Assessment { atm, ok, summary });
        }
    })
}

impl Digest {
    pub(crate) fn fact(&self) -> Op {
        Op::Digest {
            atm: self.atm.clone(),
            applied: self.applied,
            digest: self.digest.clone(),
        }
    }
}

/// The digest of the state that the ATM on `host` has at the moment.
pub(crate) async fn digest(host: &str, atm: &Atm) -> Result<Digest, NoAnswer> {
    let reply = atm.digest().await?;
    Ok(Digest {
        atm: host.to_owned(),
        applied: reply.applied_index,
        digest: hex(&reply.sha256),
    })
}

/// Records the connections of the ATM on `host`, which has applied up to `applied`. Returns whether
/// that index was still current afterwards.
pub(crate) async fn listing(shared: &Shared, host: &str, atm: &Atm, applied: u64) -> bool {
    let process = shared.recorder.process();
    let asked = Listing {
        atm: host.to_owned(),
        ..Listing::default()
    };
    let op = Op::ConnectionListing(Box::new(asked.clone()));
    shared.recorder.invoke(process, op.clone());
    let response = atm.connections().await;
    let after = digest(host, atm).await;
    let (Ok(connections), Ok(true)) = (response, after.map(|after| after.applied == applied))
    else {
        shared.recorder.fail(process, op);
        return false;
    };
    let connections = connections.iter().filter_map(|connection| {
        let client: SocketAddr = connection.client.parse().ok()?;
        let service: SocketAddr = connection.vip.parse().ok()?;
        Some((Link { client, service }, connection.server.clone()))
    });
    let reported = Listing {
        applied,
        barrier: true,
        connections: connections.collect(),
        ..asked
    };
    shared
        .recorder
        .ok(process, Op::ConnectionListing(Box::new(reported)));
    true
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
