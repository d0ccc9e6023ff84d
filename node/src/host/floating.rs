//! Applies the floating addresses to the kernel, and schedules the next reconciliation.

use std::collections::BTreeSet;
use std::fs::File;
use std::future::pending;
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use dataplane::SystemClock;
use dataplane::{FloatingKeeper, FloatingReport, FloatingSpec, Handle};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::Instant;

use super::HostFloating;
use super::changes::{SETTLE, Schedule};
use super::filter::NftTable;
use super::hairpin_routes::GROUPS;
use crate::timing::end_at_tick;

/// The delay before a failed pass is repeated.
const RETRY: Duration = Duration::from_millis(500);

/// The table that replaces the fence after a shutdown, because an IPv6 socket keeps sending from a
/// removed address. The table stops blocking once any program adds the address again. It stays only
/// if there is such a socket.
pub(super) const STOPPED_TABLE: &str = "ip6 atm_stopped";

pub(super) struct KernelFloating {
    keeper: Arc<Mutex<FloatingKeeper>>,
    /// The latest request, or `None` for a withdrawal. A pass reads it only after locking `keeper`,
    /// so that a cancelled call cannot undo a later one.
    wanted: Arc<Mutex<Option<FloatingSpec>>>,
    /// Subscribed before the first address is added. No pass is planned while there is nothing to
    /// maintain.
    schedule: Schedule,
    /// The IPv6 addresses in the latest spec, or `None` if no spec has been applied yet.
    ipv6: Mutex<Option<Vec<Ipv6Addr>>>,
    /// The task that removes the previous process's [`STOPPED_TABLE`]. Passes do not wait for it,
    /// because a slow `nft` would let the addresses expire.
    clean_up: Mutex<Option<JoinHandle<()>>>,
}

impl KernelFloating {
    pub(super) fn new(interfaces: &[String], engine: &Handle) -> Self {
        Self {
            keeper: Arc::new(Mutex::new(FloatingKeeper::new(interfaces, engine))),
            wanted: Arc::default(),
            schedule: Schedule::default(),
            ipv6: Mutex::default(),
            clean_up: Mutex::default(),
        }
    }

    async fn run(&self, spec: Option<FloatingSpec>) -> FloatingReport {
        let has_addresses = spec.as_ref().is_some_and(|it| !it.addresses.is_empty());
        if has_addresses {
            let _polled_anyway = self.schedule.subscribe(&GROUPS);
        }
        *self.wanted.lock() = spec;
        let (keeper, wanted) = (Arc::clone(&self.keeper), Arc::clone(&self.wanted));
        let begun = Instant::now();
        let pass = spawn_blocking(move || {
            let mut keeper = keeper.lock();
            let spec = wanted.lock().clone();
            let report = match spec {
                Some(spec) => keeper.put(&spec),
                None => keeper.withdraw(),
            };
            report.map(|report| (report, keeper.interval()))
        });
        // The task is cancelled only during runtime shutdown.
        let pass = pass.await.unwrap_or_else(|error| Err(error.into()));
        let is_clean = |it: &FloatingReport| it.blockers.is_empty() && it.failures.is_empty();
        let has_failed = !pass.as_ref().is_ok_and(|(it, _)| is_clean(it));
        let (report, interval) = pass.unwrap_or_else(|error| {
            // An ATM without floating addresses can serve despite this error.
            let failure = has_addresses.then(|| format!("it cannot read its network: {error}"));
            let report = FloatingReport {
                failures: failure.into_iter().collect(),
                ..FloatingReport::default()
            };
            (report, RETRY)
        });
        let settle = if has_failed { RETRY } else { SETTLE };
        let interval = (has_addresses || has_failed).then(|| end_at_tick(&SystemClock, interval));
        self.schedule.finish(begun, settle, interval);
        report
    }
}

/// Returns true if a socket has one of `addresses` as its source, and may still send.
fn has_socket(addresses: &[Ipv6Addr]) -> io::Result<bool> {
    const TIME_WAIT: &str = "06";
    // The kernel prints an address as four words in host byte order (proc_net(5)).
    let print = |address: &Ipv6Addr| {
        let words = address.octets();
        let words = words.as_chunks::<4>().0.iter();
        Vec::from_iter(words.map(|it| format!("{:08X}", u32::from_ne_bytes(*it)))).concat()
    };
    let printed = BTreeSet::from_iter(addresses.iter().map(print));
    for protocol in ["tcp6", "udp6", "raw6", "icmp6"] {
        for line in BufReader::new(File::open(format!("/proc/self/net/{protocol}"))?).lines() {
            let line = line?;
            let mut fields = line.split_whitespace();
            let (source, state) = (
                fields.nth(1).and_then(|it| it.split_once(':')),
                fields.nth(1),
            );
            if source.is_some_and(|(it, _)| printed.contains(it)) && state != Some(TIME_WAIT) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

impl HostFloating for KernelFloating {
    fn put(&self, spec: FloatingSpec) -> BoxFuture<'_, FloatingReport> {
        Box::pin(async move {
            let addresses = spec.addresses.iter().map(|it| it.address);
            let ipv6 = addresses.filter_map(|address| match address {
                IpAddr::V6(address) => Some(address),
                IpAddr::V4(_) => None,
            });
            let is_first = self.ipv6.lock().replace(ipv6.collect()).is_none();
            let report = self.run(Some(spec)).await;
            if is_first {
                *self.clean_up.lock() = Some(tokio::spawn(async {
                    // Ignore errors, because the host firewall reports a broken nft.
                    let _reported = NftTable::new(STOPPED_TABLE, None).remove().await;
                }));
            }
            report
        })
    }

    fn remove(&self) -> BoxFuture<'_, FloatingReport> {
        Box::pin(async {
            let clean_up = self.clean_up.lock().take();
            if let Some(clean_up) = clean_up {
                let _shutting_down = clean_up.await;
            }
            let addresses = self.ipv6.lock().take().unwrap_or_default();
            let ipv6 = Vec::from_iter(addresses.iter().map(Ipv6Addr::to_string)).join(", ");
            if !ipv6.is_empty() {
                let table = STOPPED_TABLE;
                let transaction = format!(
                    "table {table} {{}}\ndelete table {table}\ntable {table} {{\n  chain out {{\n    \
                     type filter hook output priority 0; policy accept;\n    \
                     ip6 saddr {{ {ipv6} }} fib saddr type != local counter drop\n  }}\n}}\n"
                );
                let _logged = NftTable::new(table, None).put(transaction).await;
            }
            let report = self.run(Some(FloatingSpec::default())).await;
            let is_needed = move || has_socket(&addresses).unwrap_or(true);
            if !ipv6.is_empty() && matches!(spawn_blocking(is_needed).await, Ok(false)) {
                let _logged = NftTable::new(STOPPED_TABLE, None).remove().await;
            }
            report
        })
    }

    fn withdraw(&self) -> BoxFuture<'_, FloatingReport> {
        Box::pin(self.run(None))
    }

    fn due(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if !self.schedule.is_planned() {
                return pending().await;
            }
            self.schedule.wait().await;
            self.schedule.take();
        })
    }
}
