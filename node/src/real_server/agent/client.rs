//! The server agent's connection to one ATM: receives plans, sends reports, and reconnects.

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use model::server::NodePlan;
use proto::server::v1;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};
use tracing::info;

use super::status::Verdicts;
use crate::cluster::rpc::channels::{self, Channels};
use crate::cluster_file::{own_names, peer_address};
use crate::host::Host;
use crate::host::Keyring;
use crate::host::workers::block_in_place;
use crate::real_server::wire;

/// Bounds of the exponential backoff between connection attempts.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// An ATM that accepts the connection but does not respond within this time is treated as down.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest pause between the reports of an agent without which its server cannot serve. The
/// ATMs notice by them that the agent is frozen.
const REPEAT_EVERY: Duration = Duration::from_secs(1);

/// An event that an ATM connection sends to the agent.
#[derive(Debug)]
pub(super) enum AtmEvent {
    /// A message from an ATM. Contains the ATM's address, the plan, the source addresses of the
    /// ATM's packets, and its verdicts on this server.
    Plan(IpAddr, Box<NodePlan>, Vec<IpAddr>, Verdicts),
    /// The connection to the ATM with this address was lost.
    Disconnected(IpAddr),
}

/// A client of one ATM's Plan service.
pub(super) struct AtmClient {
    pub(super) host: Arc<dyn Host>,
    pub(super) keyring: Keyring,
    pub(super) atm: IpAddr,
    /// The address in this server's `Server` line. Without TLS, the ATMs use it to identify the
    /// server.
    pub(super) own: Option<IpAddr>,
    /// The peer port, which is the same on all ATMs.
    pub(super) port: u16,
    /// The server name configured in atmd.toml.
    pub(super) given: Option<String>,
    /// The latest report to send. The client stops when this channel closes.
    pub(super) reports: watch::Receiver<v1::FollowRequest>,
    pub(super) events: mpsc::Sender<AtmEvent>,
}

impl AtmClient {
    /// Stays connected to the ATM until the report channel closes or the future is dropped.
    pub(super) async fn run(self) {
        let (mut pause, mut logged) = (PAUSE_MIN, String::new());
        let mut from = None;
        loop {
            let mut last_state = None;
            let ended = tokio::select! {
                ended = self.session(from, &mut last_state) => ended,
                () = self.keyring.renewed() => Err(Status::cancelled("this server's certificate was replaced")),
            };
            if self.reports.has_changed().is_err() {
                return;
            }
            // Routing may pick a source address that the ATM does not know, for example on a
            // dedicated ATM network. If access is denied, retry from the configured address.
            let is_denied = ended
                .as_ref()
                .is_err_and(|why| why.code() == Code::PermissionDenied);
            let own = self
                .own
                .filter(|own| is_denied && own.is_ipv4() == self.atm.is_ipv4());
            let was_second_try = std::mem::replace(&mut from, own).is_some();
            let why = match ended {
                Ok(()) => "the ATM closed the connection".to_owned(),
                Err(status) => status.message().to_owned(),
            };
            if let Some(is_known) = last_state {
                if is_known {
                    info!(atm = %self.atm, why, "server agent disconnected from ATM");
                }
                pause = PAUSE_MIN;
                logged.clear();
                if self
                    .events
                    .send(AtmEvent::Disconnected(self.atm))
                    .await
                    .is_err()
                {
                    return;
                }
            } else if why != logged && !was_second_try {
                info!(atm = %self.atm, why, "server agent cannot connect to ATM");
                logged = why;
            }
            tokio::time::sleep(jittered(pause)).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Runs one connection until it breaks. Once the ATM responds, `last_state` is set to whether
    /// the ATM recognizes this host.
    async fn session(
        &self,
        from: Option<IpAddr>,
        last_state: &mut Option<bool>,
    ) -> Result<(), Status> {
        let address = peer_address(self.atm, self.port);
        let channel = Channels::new(Arc::clone(&self.host), self.keyring.clone())
            .to_atm(&address, from)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let mut client = channels::plan_client(channel);
        let names = block_in_place(|| own_names(&*self.host, self.given.as_deref()));
        let names = wire::names_to(&names);
        // End the report stream on drop, or the connection's task would keep sending it.
        let ended = CancellationToken::new();
        let _end_on_drop = ended.clone().drop_guard();
        let reports = outgoing(self.reports.clone(), names).take_until(ended.cancelled_owned());
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, client.follow(reports));
        let mut plans = response
            .await
            .map_err(|_elapsed| {
                Status::deadline_exceeded(format!("no response within {RESPONSE_TIMEOUT:?}"))
            })??
            .into_inner();
        while let Some(mut plan) = plans.message().await? {
            if self.keyring.now().is_some() {
                let serials = plan.revoked_serials.iter();
                for serial in serials.filter_map(|serial| trust::parse_serial(serial)) {
                    self.keyring.revoke(&serial, "unknown", u64::MAX);
                }
            }
            self.keyring.learn_stage(trust::Stage(plan.key_stage));
            let malformed =
                |error: wire::InvalidMessage| Status::invalid_argument(error.to_string());
            let sends_from = wire::sends_from(&plan).map_err(malformed)?;
            let verdicts = Verdicts {
                applied_index: plan.applied_index,
                services: std::mem::take(&mut plan.services),
            };
            let plan = wire::plan_from(plan).map_err(malformed)?;
            // An ATM sends an empty ATM list to an unknown host, and soon disconnects.
            let is_known = !plan.atms.is_empty();
            if last_state.replace(is_known).is_none() && is_known {
                info!(atm = %self.atm, version = plan.version.0, "server agent connected to ATM");
            }
            let event = AtmEvent::Plan(self.atm, Box::new(plan), sends_from, verdicts);
            if self.events.send(event).await.is_err() {
                return Ok(());
            }
        }
        Ok(())
    }
}

/// Returns a stream of reports, starting with the current one. Only the first report includes this
/// host's names.
fn outgoing(
    reports: watch::Receiver<v1::FollowRequest>,
    names: v1::ServerNames,
) -> impl Stream<Item = v1::FollowRequest> {
    stream::unfold((reports, Some(names)), |(mut reports, names)| async move {
        let repeats = reports.borrow().decapsulates;
        let is_new = tokio::select! {
            biased;
            () = std::future::ready(()), if names.is_some() => true,
            changed = reports.changed() => changed.is_ok().then_some(true)?,
            () = tokio::time::sleep(REPEAT_EVERY), if repeats => false,
        };
        let mut report = reports.borrow_and_update().clone();
        // The ATM takes a list of sockets for a fresh one.
        report.sockets.take_if(|_| !is_new);
        report.repeats = report.decapsulates;
        report.names = names;
        Some((report, (reports, None)))
    })
}

/// Returns a random duration between 75% and 125% of `time`, so that servers that started together
/// do not stay synchronized.
pub(super) fn jittered(time: Duration) -> Duration {
    let random = RandomState::new().build_hasher().finish();
    let percent = 75 + u32::try_from(random % 51).unwrap_or(25);
    time * percent / 100
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_agent_that_decapsulates_repeats_its_report_and_without_the_sockets() {
        for decapsulates in [true, false] {
            let (_agent, reports) = watch::channel(v1::FollowRequest {
                decapsulates,
                sockets: Some(v1::Sockets::default()),
                ..Default::default()
            });
            let sent = outgoing(reports, v1::ServerNames::default());
            let sent = sent.take_until(tokio::time::sleep(REPEAT_EVERY * 5 / 2));
            let sent: Vec<_> = sent
                .map(|it| (it.repeats, it.sockets.is_some()))
                .collect()
                .await;
            match decapsulates {
                true => assert_eq!(sent, [(true, true), (true, false), (true, false)]),
                false => assert_eq!(sent, [(false, true)]),
            }
        }
    }

    #[test]
    fn pauses_stay_around_what_was_asked_for() {
        let times: Vec<Duration> = (0..200).map(|_| jittered(PAUSE_MAX)).collect();
        let bounds = Duration::from_millis(3750)..=Duration::from_millis(6250);
        assert!(times.iter().all(|time| bounds.contains(time)), "{times:?}");
        assert!(times.iter().any(|time| *time != times[0]));
    }
}
