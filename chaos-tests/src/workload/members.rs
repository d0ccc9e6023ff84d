//! Reads each ATM's digest, its connection table, and its assessment of the cluster.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use proto::admin::v1::assessment::Level;

use super::client::{Atm, NoAnswer, Task, runtime};
use super::versions::Shared;
use crate::history::{Assessment, Link, Listing, Op, Recorder};
use crate::lab::{Host, Lab, LabError};
use crate::worker::Worker;

/// Interval between digests of one ATM. Each costs as much CPU as encoding the state.
const DIGEST_INTERVAL: Duration = Duration::from_millis(500);

/// Interval between two requests for the status at one ATM.
const ASSESSMENT_INTERVAL: Duration = Duration::from_secs(1);

/// The timeout of a status request, similar to a monitoring system's.
const ASSESSMENT_MAX: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Digest {
    pub(crate) atm: String,
    pub(crate) applied: u64,
    pub(crate) digest: String,
}

/// Returns a task that polls an ATM's state digest until the workload stops.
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

/// Polls every ATM for the cluster's assessment. Stops when dropped.
pub(crate) struct Assessments {
    _workers: Vec<Worker>,
}

impl Assessments {
    /// Starts polling. Records each assessment, and passes it to `on_result`.
    pub(crate) fn start(
        lab: &Lab,
        recorder: &Recorder,
        on_result: impl Fn(&Assessment) + Clone + Send + 'static,
    ) -> Result<Self, LabError> {
        let start = |host: Host<'_>| {
            let (name, socket) = (host.name().to_owned(), host.admin_socket());
            let (recorder, on_result) = (recorder.clone(), on_result.clone());
            let runtime = runtime().map_err(LabError::io("start a runtime"))?;
            let client = runtime.block_on(async { Atm::new(&socket, ASSESSMENT_MAX) });
            let client = client.map_err(std::io::Error::other);
            let client = client.map_err(LabError::io("use the admin socket"))?;
            let ask = move |stop: &AtomicBool| {
                while !stop.load(Ordering::Relaxed) {
                    let (ok, summary, problems) = match runtime.block_on(client.assessment()) {
                        Ok(it) => (it.level() == Level::Ok, it.summary, it.problems),
                        Err(error) => (false, error.why().to_owned(), Vec::new()),
                    };
                    let problems = problems
                        .into_iter()
                        .map(|it| (it.kind().as_str_name().to_owned(), it.text));
                    let said = Assessment {
                        atm: name.clone(),
                        ok,
                        summary,
                        problems: problems.collect(),
                    };
                    on_result(&said);
                    recorder.fact(Op::Assessment(said));
                    runtime.block_on(async { tokio::time::sleep(ASSESSMENT_INTERVAL).await });
                }
            };
            Worker::start_inside(host.namespace(), "assessments", ask)
        };
        let atms = lab.hosts().into_iter().filter(Host::is_atm);
        Ok(Self {
            _workers: atms.map(start).collect::<Result<_, _>>()?,
        })
    }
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

/// Returns the current state digest of the ATM on `host`.
pub(crate) async fn digest(host: &str, atm: &Atm) -> Result<Digest, NoAnswer> {
    let reply = atm.digest().await?;
    Ok(Digest {
        atm: host.to_owned(),
        applied: reply.applied_index,
        digest: hex(&reply.sha256),
    })
}

/// Records the connections of the ATM on `host`, whose applied log index is `applied`. Returns
/// whether that index was unchanged afterwards.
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
