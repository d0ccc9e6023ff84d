//! Lets faults change the configuration while a workload changes it all the time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use proto::admin::v1::GetConfigResponse;

use super::error::ClusterError;
use super::fault::SETTLE_MAX;
use super::running::{Cluster, CommandOutput};
use super::status::Applied;
use super::wait::wait_until;

/// Says whether a fault is editing the configuration. Clones share that state.
///
/// An edit runs `atmctl` twice, which takes longer than the time between two changes of the
/// workload. Its compare-and-set would nearly always fail, so the workload only reads meanwhile.
#[derive(Clone, Debug, Default)]
pub struct Edits(Arc<AtomicUsize>);

impl Edits {
    /// Runs `work`, which counts as an edit.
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
    /// Applies `change` to the current configuration through `host`, unless another version
    /// replaces that meanwhile. A refusal is not an error.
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

    /// Applies `text` through the active ATM, and returns its version. Repeats the call if a
    /// failover interrupts it, which is safe because the same text makes no further version.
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
