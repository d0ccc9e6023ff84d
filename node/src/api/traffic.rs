//! The traffic history of the last hour. The active ATM measures it and the backups copy it, so it
//! survives a failover without being written to the Raft log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dataplane::EngineSnapshot;
use dataplane_core::{Counters, Event, Verdict};
use proto::admin::v1;
use tokio::sync::watch;
use tokio::time::Instant;

use super::convert;
use super::relay::{self, Client, Leader, Leadership, READ_TIMEOUT};
use crate::cluster::Node;
use crate::cluster_file::peer_addrs;
use crate::forwarding::dataplane::Dataplane;

const INTERVAL: Duration = Duration::from_secs(2);
const SAMPLES_MAX: usize = 1800;

/// The traffic samples of the last hour.
pub(super) struct TrafficHistory {
    node: Arc<Node>,
    traffic: watch::Sender<v1::GetTrafficResponse>,
}

impl TrafficHistory {
    pub(super) fn new(node: Arc<Node>) -> Self {
        let traffic = watch::Sender::default();
        Self { node, traffic }
    }

    pub(super) fn after(&self, unix_ms: u64) -> v1::GetTrafficResponse {
        let all = self.traffic.borrow();
        let later = all
            .samples
            .iter()
            .filter(|sample| sample.at_unix_ms > unix_ms);
        v1::GetTrafficResponse {
            samples: later.cloned().collect(),
            paths: all.paths.clone(),
        }
    }

    /// Records samples while active and copies them from the leader otherwise, until the engine
    /// stops.
    pub(super) async fn record(self: Arc<Self>, dataplane: Arc<Dataplane>) {
        let (mut before, mut leader) = (None, None);
        while let Ok(now) = dataplane.engine().snapshot().await {
            let taken = Instant::now();
            let news = match &before {
                Some((before, then)) if self.node.is_active() => {
                    self.measure(before, &now, taken - *then)
                }
                Some(_) | None => self.copy(&mut leader).await.unwrap_or_default(),
            };
            self.traffic.send_modify(|all| {
                // Drop overlapping samples, in case a clock was set back.
                let first = news
                    .samples
                    .first()
                    .map_or(u64::MAX, |sample| sample.at_unix_ms);
                all.samples.retain(|sample| sample.at_unix_ms < first);
                all.samples.extend(news.samples);
                all.samples
                    .drain(..all.samples.len().saturating_sub(SAMPLES_MAX));
                all.paths = news.paths;
            });
            before = self.node.is_active().then_some((now.verdicts, taken));
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Fetches new samples from the leader. `known` caches the last working connection.
    async fn copy(&self, known: &mut Option<Leader>) -> Option<v1::GetTrafficResponse> {
        let Leadership::Other(leader) = relay::leadership(&self.node) else {
            return None;
        };
        // The leader refuses an ATM that has left the group or has not joined it yet.
        let is_known = self.node.read(|state| {
            peer_addrs(state, self.node.peer_port)
                .iter()
                .any(|peer_addr| peer_addr.name == self.node.local.name)
                && state
                    .ownership()
                    .is_some_and(|ownership| ownership.name == leader.name)
        });
        if !is_known || !self.node.has_caught_up() {
            return None;
        }
        let leader = known
            .take()
            .filter(|known| known.name == leader.name)
            .unwrap_or(leader);
        let last = self
            .traffic
            .borrow()
            .samples
            .last()
            .map_or(0, |sample| sample.at_unix_ms);
        let request = v1::GetTrafficRequest {
            after_unix_ms: last.min(self.node.unix_ms()),
        };
        let call = |mut client: Client, request| async move { client.get_traffic(request).await };
        let news = leader
            .clone()
            .relay(request, READ_TIMEOUT, call)
            .await
            .ok()?;
        *known = Some(leader);
        Some(news.into_inner())
    }

    fn measure(
        &self,
        before: &Counters,
        now: &EngineSnapshot,
        time: Duration,
    ) -> v1::GetTrafficResponse {
        let rate = |before: u64, now: u64| now.saturating_sub(before) as f64 / time.as_secs_f64();
        let verdicts = Verdict::ALL.into_iter().map(|verdict| {
            (
                verdict.name().to_owned(),
                rate(before.verdict(verdict), now.verdicts.verdict(verdict)),
            )
        });
        let opened = |counters: &Counters| counters.event(Event::ConnectionOpened);
        let sample = v1::TrafficSample {
            at_unix_ms: self.node.unix_ms(),
            connections: convert::sum(&now.loads).0,
            opened_per_second: rate(opened(before), opened(&now.verdicts)),
            verdicts: verdicts.filter(|(_, rate)| *rate > 0.0).collect(),
        };
        let state = self.node.read(model::state::State::for_forwarding);
        let names = convert::NameTable::new(&state);
        let mut sent = BTreeMap::new();
        for (at, counters) in [before, &now.verdicts].into_iter().enumerate() {
            for row in counters
                .by_service()
                .iter()
                .map(|row| convert::service_counter(&names, row))
            {
                if ["transmit", "deliver", "held-released"].contains(&row.verdict.as_str()) {
                    sent.entry((row.vip, row.service, row.server))
                        .or_insert([0; 2])[at] += row.value;
                }
            }
        }
        let used = sent.into_iter().filter(|(_, [before, now])| before < now);
        let paths = used.map(|((vip, service, server), [before, now])| v1::TrafficPath {
            vip,
            service,
            server,
            frames_per_second: rate(before, now),
        });
        v1::GetTrafficResponse {
            samples: vec![sample],
            paths: paths.collect(),
        }
    }
}
