//! Lets faults edit the configuration while a workload is continuously changing it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use proto::admin::v1::GetConfigResponse;

use super::error::ClusterError;
use super::fault::SETTLE_MAX;
use super::running::{Cluster, CommandOutput};
use super::status::Applied;
use super::wait::wait_until;

/// Tracks whether a fault is editing the configuration. Clones share the state.
///
/// An edit runs `atmctl` twice, which takes longer than the interval between the workload's
/// changes. Its compare-and-set would nearly always fail, so the workload only reads during an
/// edit.
#[derive(Clone, Debug, Default)]
pub struct Edits(Arc<AtomicUsize>);

impl Edits {
    /// Runs `work`, and marks an edit as in progress until it returns.
    pub fn during<T>(&self, work: impl FnOnce() -> T) -> T {
        self.0.fetch_add(1, Ordering::SeqCst);
        let result = work();
        self.0.fetch_sub(1, Ordering::SeqCst);
        result
    }

    pub fn is_under_way(&self) -> bool {
        self.0.load(Ordering::SeqCst) > 0
    }
}

impl Cluster {
    /// Applies `change` to the current configuration through `host`, using compare-and-set. A
    /// refusal is not an error.
    pub fn edit(
        &self,
        host: &str,
        change: impl FnOnce(&str) -> String,
    ) -> Result<CommandOutput, ClusterError> {
        let output = self.atmctl(host, &["config", "show"])?;
        let shown: GetConfigResponse = output.json()?;
        let (text, version) = (change(&shown.source), shown.version.to_string());
        if text == shown.source {
            return Ok(output);
        }
        self.apply(host, &text, &["--expect-version", &version])
    }

    /// Applies `text` through the active ATM, and returns its version. Retries if a failover
    /// interrupts the call. This is safe because identical text creates no new version.
    pub fn put_in_force(&self, text: &str) -> Result<u64, ClusterError> {
        let attempt = || -> Result<Applied, ClusterError> {
            let (active, _) = self.active()?;
            self.apply(&active, text, &[])?.json()
        };
        wait_until("an accepted configuration", SETTLE_MAX, || {
            let applied = attempt().map_err(|error| error.to_string())?;
            applied.version.ok_or_else(|| format!("{applied:?}"))
        })
    }
}
