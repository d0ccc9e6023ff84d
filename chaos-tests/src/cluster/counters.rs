//! Reads an ATM's dataplane counters.

use proto::admin::v1::GetCountersResponse;

use super::error::ClusterError;
use super::running::Cluster;

impl Cluster {
    /// Value of the counter `name` of the ATM on `host`.
    pub fn counter(&self, host: &str, name: &str) -> Result<u64, ClusterError> {
        let answer = self.atmctl(host, &["counters"])?;
        let counters: GetCountersResponse = answer.json()?;
        counters
            .counters
            .get(name)
            .copied()
            .ok_or_else(|| answer.wrong(format!("there is no counter {name}")))
    }
}
