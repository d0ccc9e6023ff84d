//! The traffic history of the last hour. The active ATM measures it and the backups copy it, so it
//! survives a failover without being written to the Raft log.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use model::state::State;
use proto::admin::v1;
use tokio::time::Instant;

use super::convert;
use super::relay::{self, Leader, Leadership, READ_TIMEOUT, remote};
use super::usage::{Forwarders, Path, Usage};
use crate::cluster::Node;
use crate::cluster_file::peer_addrs;
use crate::timing::next_poll;

const INTERVAL: Duration = Duration::from_secs(2);
/// The interval at which a backup copies the history while the cluster has no clients.
const QUIET_INTERVAL: Duration = Duration::from_secs(10);
const SAMPLES_MAX: usize = 1800;

/// Returns the history without the samples up to `unix_ms`.
pub(super) fn after(forwarders: &Forwarders, unix_ms: u64) -> v1::GetTrafficResponse {
    let all = forwarders.history.borrow();
    let later = all.samples.iter().filter(|it| it.at_unix_ms > unix_ms);
    v1::GetTrafficResponse {
        samples: later.cloned().collect(),
        paths: all.paths.clone(),
        shares: all.shares.clone(),
    }
}

/// Records samples while active and copies them from the leader otherwise. Never returns.
pub(super) async fn record(node: Arc<Node>, forwarders: Arc<Forwarders>) {
    let (mut before, mut leader) = (None::<(Usage, Instant)>, None);
    loop {
        let now = match node.has_leader_lease() {
            true => Some((forwarders.usage().await, Instant::now())),
            false => None,
        };
        let news = match (&before, &now) {
            (Some((before, then)), Some((now, taken))) => {
                let state = node.read(State::for_forwarding);
                let mut news = measure(&state, before, now, *taken - *then);
                for sample in &mut news.samples {
                    sample.at_unix_ms = node.unix_ms();
                }
                news
            }
            _ => copy(&node, &forwarders, &mut leader)
                .await
                .unwrap_or_default(),
        };
        let is_quiet =
            |it: &v1::TrafficSample| it.connections == 0 && it.bytes_in_per_second == 0.0;
        let rests = now.is_none() && news.samples.last().is_some_and(is_quiet);
        forwarders.history.send_modify(|all| {
            // Drop overlapping samples, in case a clock was set back.
            let first = news.samples.first().map_or(u64::MAX, |it| it.at_unix_ms);
            all.samples.retain(|sample| sample.at_unix_ms < first);
            all.samples.extend(news.samples);
            all.samples
                .drain(..all.samples.len().saturating_sub(SAMPLES_MAX));
            (all.paths, all.shares) = (news.paths, news.shares);
        });
        before = now;
        let until = Instant::now() + QUIET_INTERVAL - INTERVAL / 2;
        next_poll(&*node.clock, INTERVAL).await;
        while rests && !node.has_leader_lease() && Instant::now() < until {
            next_poll(&*node.clock, INTERVAL).await;
        }
    }
}

/// Fetches new samples from the leader. `known` caches the last working connection.
async fn copy(
    node: &Node,
    forwarders: &Forwarders,
    known: &mut Option<Leader>,
) -> Option<v1::GetTrafficResponse> {
    let Leadership::Other(leader) = relay::leadership(node) else {
        return None;
    };
    // The leader refuses an ATM that has left the cluster or has not joined it yet.
    let is_known = node.read(|state| {
        let atms = peer_addrs(state, node.peer_port);
        atms.iter().any(|it| it.name == node.local.name)
            && state
                .leader_epoch()
                .is_some_and(|it| it.name == leader.name)
    });
    if !is_known || !node.has_caught_up() {
        return None;
    }
    let leader = known
        .take()
        .filter(|known| known.name == leader.name)
        .unwrap_or(leader);
    let history = &forwarders.history;
    let last = history
        .borrow()
        .samples
        .last()
        .map_or(0, |it| it.at_unix_ms);
    let request = v1::GetTrafficRequest {
        after_unix_ms: last.min(node.unix_ms()),
    };
    let call = remote!(get_traffic);
    let news = leader.clone().relay(request, READ_TIMEOUT, call);
    let news = news.await.ok()?;
    *known = Some(leader);
    Some(news.into_inner())
}

/// Computes one sample, without its timestamp. Deltas are computed per ATM, so an ATM that starts,
/// restarts or stops responding causes no spike.
fn measure(state: &State, before: &Usage, now: &Usage, time: Duration) -> v1::GetTrafficResponse {
    let rate = |before: u64, now: u64| now.saturating_sub(before) as f64 / time.as_secs_f64();
    let mut sample = v1::TrafficSample::default();
    let mut paths = BTreeMap::<Path, v1::TrafficPath>::new();
    let mut floating = BTreeMap::<&String, v1::TrafficPath>::new();
    let mut shares = now.shares();
    for (at, (atm, part)) in now.parts.iter().enumerate() {
        let Ok(part) = part else { continue };
        sample.connections += convert::sum(&part.loads).0;
        let Some((_, Ok(earlier))) = before.parts.iter().find(|(name, _)| name == atm) else {
            continue;
        };
        sample.opened_per_second += rate(earlier.opened, part.opened);
        for (verdict, frames) in &part.verdicts {
            let frames = rate(earlier.verdicts.get(verdict).copied().unwrap_or(0), *frames);
            if frames > 0.0 {
                *sample.verdicts.entry((*verdict).to_owned()).or_default() += frames;
            }
        }
        let mut add =
            |total: &mut v1::TrafficPath, old: Option<&v1::Traffic>, new: &v1::Traffic| {
                let old = old.copied().unwrap_or_default();
                let packets = rate(old.packets(), new.packets());
                let bytes_in = rate(old.bytes_in, new.bytes_in);
                let bytes_out = rate(old.bytes_out, new.bytes_out);
                total.frames_per_second += packets;
                total.bytes_in_per_second += bytes_in;
                total.bytes_out_per_second += bytes_out;
                total.opened_per_second += rate(old.opened, new.opened);
                total.replies_bypass = new.replies_bypass;
                sample.bytes_in_per_second += bytes_in;
                sample.bytes_out_per_second += bytes_out;
                if let Some(share) = shares.get_mut(at) {
                    share.packets_per_second += packets;
                    share.bytes_per_second += bytes_in + bytes_out;
                }
            };
        for (path, new) in &part.traffic {
            let total = paths.entry(*path).or_default();
            add(total, earlier.traffic.get(path), new);
        }
        for (address, new) in &part.floating {
            let total = floating.entry(address).or_default();
            add(total, earlier.floating.get(address), new);
        }
    }
    paths.retain(|_, it| it.frames_per_second > 0.0);
    floating.retain(|_, it| it.frames_per_second > 0.0);
    sample.opened_per_second += floating
        .values()
        .map(|it| it.opened_per_second)
        .sum::<f64>();
    let floating = floating.into_iter().filter_map(|(address, rates)| {
        let vip = SocketAddr::new(address.parse().ok()?, 0).to_string();
        Some(v1::TrafficPath { vip, ..rates })
    });
    let paths = paths.into_iter().map(|((service, server), rates)| {
        let names = convert::Names::new(state, Some(service), Some(server));
        v1::TrafficPath {
            vip: names.vip,
            service: names.service,
            server: names.server,
            ..rates
        }
    });
    v1::GetTrafficResponse {
        samples: vec![sample],
        paths: paths.chain(floating).collect(),
        shares,
    }
}

#[cfg(test)]
mod tests {
    use super::super::usage::tests::answer;
    use super::*;

    #[test]
    fn an_atm_that_returns_or_restarts_causes_no_spike() {
        let usage = |parts| Usage { parts };
        let silent = ("back".to_owned(), Err("why".to_owned()));
        let before = usage(vec![silent, answer("new", 900), answer("steady", 10)]);
        let now = usage(vec![
            answer("back", 5000),
            answer("new", 1),
            answer("steady", 30),
        ]);
        let news = measure(&State::default(), &before, &now, INTERVAL);
        let sample = &news.samples[0];
        assert_eq!(sample.connections, 5031);
        assert_eq!(sample.opened_per_second, 10.0);
        assert_eq!(sample.bytes_in_per_second, 1000.0);
        assert_eq!(news.paths[0].frames_per_second, 10.0);
        let rates = news.shares.iter().map(|it| it.packets_per_second);
        assert_eq!(Vec::from_iter(rates), [0.0, 0.0, 10.0]);
    }
}
