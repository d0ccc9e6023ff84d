//! Following one ATM: what it says comes in, what this server reports goes out, and a broken connection is made again.

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, stream};
use model::server::NodePlan;
use proto::server::v1;
use tokio::sync::{mpsc, watch};
use tonic::{Code, Status};
use tracing::info;

use crate::cluster::rpc::channels::{self, Channels};
use crate::cluster_file::{own_names, peer_address};
use crate::host::Host;
use crate::host::Keyring;
use crate::real_server::wire;

/// Pauses between two attempts: the first, and the longest. An ATM that is back is followed within the longest.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// An ATM that takes a connection and does not answer within this counts as one that is down.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// What a follower tells the server.
#[derive(Debug)]
pub(super) enum Word {
    /// The ATM at the first address said what to do, and that it sends from the others.
    Said(IpAddr, NodePlan, Vec<IpAddr>),
    /// It cannot be heard any more.
    Lost(IpAddr),
}

/// Who is followed, and how the server is called.
pub(super) struct Follower {
    /// The host of the server.
    pub(super) host: Arc<dyn Host>,
    /// The keys of the server.
    pub(super) keyring: Keyring,
    /// The ATM.
    pub(super) atm: IpAddr,
    /// The address of its `Server` line, by which ATMs without keys know it.
    pub(super) own: Option<IpAddr>,
    /// The port of all ATMs' Peer addresses.
    pub(super) port: u16,
    /// The name in atmd.toml.
    pub(super) given: Option<String>,
    /// What this server reports; ends with it.
    pub(super) reports: watch::Receiver<v1::FollowRequest>,
    /// Where words go.
    pub(super) words: mpsc::Sender<Word>,
}

impl Follower {
    /// Runs until the reports end, or it is dropped.
    pub(super) async fn run(self) {
        let (mut pause, mut logged) = (PAUSE_MIN, String::new());
        let mut from = None;
        loop {
            let mut heard = None;
            let ended = tokio::select! {
                ended = self.session(from, &mut heard) => ended,
                () = self.keyring.renewed() => Err(Status::cancelled("this server has a new key")),
            };
            if self.reports.has_changed().is_err() {
                return;
            }
            // The routes may choose another address, as on a network of the ATMs' own.
            let is_denied = ended
                .as_ref()
                .is_err_and(|why| why.code() == Code::PermissionDenied);
            let own = self
                .own
                .filter(|own| is_denied && own.is_ipv4() == self.atm.is_ipv4());
            let was_second_try = std::mem::replace(&mut from, own).is_some();
            let why = match ended {
                Ok(()) => "it ended the connection".to_owned(),
                Err(status) => status.message().to_owned(),
            };
            if let Some(is_known) = heard {
                if is_known {
                    info!(atm = %self.atm, why, "this server has lost an ATM");
                }
                pause = PAUSE_MIN;
                logged.clear();
                if self.words.send(Word::Lost(self.atm)).await.is_err() {
                    return;
                }
            } else if why != logged && !was_second_try {
                info!(atm = %self.atm, why, "this server cannot follow an ATM");
                logged = why;
            }
            tokio::time::sleep(jittered(pause)).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// One connection, until it breaks. Once the ATM answers, `heard` says whether it knows this
    /// host.
    async fn session(&self, from: Option<IpAddr>, heard: &mut Option<bool>) -> Result<(), Status> {
        let address = peer_address(self.atm, self.port);
        let channel = Channels::new(Arc::clone(&self.host), self.keyring.clone())
            .to_atm(&address, from)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let mut client = channels::plan_client(channel);
        let names = wire::names_to(&own_names(&*self.host, self.given.as_deref()));
        let reports = outgoing(self.reports.clone(), names);
        let answer = tokio::time::timeout(ANSWER_MAX, client.follow(reports));
        let mut plans = answer
            .await
            .map_err(|_elapsed| {
                Status::deadline_exceeded(format!("no answer within {ANSWER_MAX:?}"))
            })??
            .into_inner();
        while let Some(plan) = plans.message().await? {
            let malformed = |error: wire::Malformed| Status::invalid_argument(error.to_string());
            let sends_from = wire::sends_from(&plan).map_err(malformed)?;
            let plan = wire::plan_from(plan).map_err(malformed)?;
            // An ATM tells a host that it does not know of no ATMs, and soon hangs up.
            let is_known = !plan.atms.is_empty();
            if heard.replace(is_known).is_none() && is_known {
                info!(atm = %self.atm, version = plan.version.0, "this server follows an ATM");
            }
            let word = Word::Said(self.atm, plan, sends_from);
            if self.words.send(word).await.is_err() {
                return Ok(());
            }
        }
        Ok(())
    }
}

/// The reports as they change, the present one first, with the names.
fn outgoing(
    reports: watch::Receiver<v1::FollowRequest>,
    names: v1::ServerNames,
) -> impl Stream<Item = v1::FollowRequest> {
    stream::unfold((reports, Some(names)), |(mut reports, names)| async move {
        if names.is_none() {
            reports.changed().await.ok()?;
        }
        let mut report = reports.borrow_and_update().clone();
        report.names = names;
        Some((report, (reports, None)))
    })
}

/// A random time around this one, so that servers that began together do not come together.
pub(super) fn jittered(time: Duration) -> Duration {
    let random = RandomState::new().build_hasher().finish();
    // 75 to 125 per cent.
    let percent = 75 + u32::try_from(random % 51).unwrap_or(25);
    time * percent / 100
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_stay_around_what_was_asked_for() {
        let times: Vec<Duration> = (0..200).map(|_| jittered(PAUSE_MAX)).collect();
        let bounds = Duration::from_millis(3750)..=Duration::from_millis(6250);
        assert!(times.iter().all(|time| bounds.contains(time)), "{times:?}");
        assert!(times.iter().any(|time| *time != times[0]));
    }
}
