//! Reads an ATM's dataplane counters.

use proto::admin::v1::GetCountersResponse;

use super::error::ClusterError;
use super::running::Cluster;

impl Cluster {
    /// Value of the counter `name` of the ATM on `host`.
    pub fn counter(&self, host: &str, name: &str) -> Result<u64, ClusterError> {
        let response = self.atmctl(host, &["counters"])?;
        let counters: GetCountersResponse = response.json()?;
        counters
            .counters
            .get(name)
            .copied()
            .ok_or_else(|| response.wrong(format!("there is no counter {name}")))
    }
}
