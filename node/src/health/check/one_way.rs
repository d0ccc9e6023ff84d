//! Checks a UDP port whose service need not reply, and which is closed if its host says so.
//!
//! Linux sends one host only six errors at once, and then one a second (`icmp_ratelimit`). Silence
//! just after another refusal therefore proves nothing, and would let a dead server return.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use model::health::{CheckSpec, CheckTarget, Role};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{CheckError, Checks, History, Way};

/// The time after which a server may send its next error, with a margin.
const REFUSAL_GAP: Duration = Duration::from_millis(1100);

/// The latest refusals, by the server's own address.
#[derive(Default)]
pub(super) struct Refusals(Mutex<BTreeMap<IpAddr, Arc<Limit>>>);

#[derive(Default)]
struct Limit {
    /// The closed ports of a server are checked in turn.
    turn: tokio::sync::Mutex<()>,
    /// The time from which the server can refuse again.
    free_at: Mutex<Option<Instant>>,
}

impl Refusals {
    pub(super) fn keep(&self, specs: &BTreeMap<CheckTarget, CheckSpec>) {
        let servers = BTreeSet::from_iter(specs.values().map(|it| it.address));
        self.0.lock().retain(|server, _| servers.contains(server));
    }

    /// Runs `check`. `refusal` is the result of the port's last check, if that was refused.
    async fn pace(
        &self,
        server: IpAddr,
        refusal: &mut Option<Box<CheckError>>,
        check: impl Future<Output = Result<Option<Role>, CheckError>>,
    ) -> Result<Option<Role>, CheckError> {
        let limit = Arc::clone(self.0.lock().entry(server).or_default());
        let _turn = match refusal {
            Some(_) => Some(limit.turn.lock().await),
            None => None,
        };
        let free_at = *limit.free_at.lock();
        if let (Some(at), true) = (free_at, refusal.is_some()) {
            tokio::time::sleep_until(at).await;
        }
        let outcome = check.await;
        let mut now_free_at = limit.free_at.lock();
        match (&outcome, refusal.take()) {
            (Err(error @ CheckError::Failed(_)), _) => {
                *now_free_at = Some(Instant::now() + REFUSAL_GAP);
                *refusal = Some(Box::new(error.clone()));
            }
            // Another port has had the error that this one was waiting for.
            (Ok(_), Some(last)) if *now_free_at != free_at => {
                return Err((**refusal.insert(last)).clone());
            }
            (Ok(_), _) => {}
            (Err(_), last) => *refusal = last,
        }
        outcome
    }
}

impl Checks {
    /// A pass is no reply, so it proves nothing about the probe path or the tunnel.
    pub(super) async fn check_one_way(
        &self,
        spec: &CheckSpec,
        way: Way,
        history: &mut History,
    ) -> Result<Option<Role>, CheckError> {
        let check = self.ask(spec, way, spec.timeout, &mut history.is_slow);
        let paced = self
            .refusals
            .pace(spec.address, &mut history.refusal, check);
        paced.await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::super::Reason;
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_rate_limit_of_a_server_returns_none_of_its_closed_ports() {
        let (refusals, second) = (Refusals::default(), Duration::from_secs(1));
        let (server, end) = ([10, 0, 0, 11].into(), Instant::now() + 120 * second);
        // The token bucket of Linux: it is empty at this time, and holds at most six errors.
        let empty_at = Mutex::new(Instant::now());
        tokio::time::sleep(6 * second).await;
        let ask = async |is_open: bool| {
            let (now, mut empty_at) = (Instant::now(), empty_at.lock());
            if is_open || *empty_at + second > now {
                return Ok(None);
            }
            *empty_at = (*empty_at).max(now - 6 * second) + second;
            Err(CheckError::Failed(Reason::Connect("refused".to_owned())))
        };
        // Port 0 opens again after a minute.
        let watch = async |port: u32| {
            let (mut refusal, mut results) = (None, Vec::new());
            while Instant::now() < end {
                let is_open = port == 0 && Instant::now() + 60 * second > end;
                results.push(
                    refusals
                        .pace(server, &mut refusal, ask(is_open))
                        .await
                        .is_ok(),
                );
                tokio::time::sleep(2 * second).await;
            }
            results.dedup();
            results
        };
        let all = join_all([watch(0), watch(1), watch(2), watch(3), watch(4)]).await;
        assert_eq!(all[0], [false, true]);
        assert!(all[1..].iter().all(|it| *it == [false]), "{all:?}");
    }
}
