//! Reads an ATM's dataplane counters.

use proto::admin::v1::GetCountersResponse;

use super::error::ClusterError;
use super::running::Cluster;

/// Name suffixes of the counters for frames dropped because an ATM or its disk was paused.
const AFTER_A_PAUSE: [&str; 5] = [
    "stale",
    "hold-expired",
    "lease-expired",
    "not-active",
    "withheld-at-send",
];

impl Cluster {
    /// Returns how many frames all ATMs have discarded because of pauses.
    pub fn dropped_after_pauses(&self) -> Result<u64, ClusterError> {
        let mut dropped = 0;
        for atm in self.atms() {
            let response: GetCountersResponse =
                self.atmctl(&atm, &["counters", "--local"])?.json()?;
            let counters = response.counters.iter();
            let late =
                counters.filter(|(name, _)| AFTER_A_PAUSE.iter().any(|it| name.ends_with(it)));
            dropped += late.map(|(_, count)| *count).sum::<u64>();
        }
        Ok(dropped)
    }

    /// Value of the counter `name` of the ATM on `host`.
    pub fn counter(&self, host: &str, name: &str) -> Result<u64, ClusterError> {
        self.counters(host, [name]).map(|[value]| value)
    }

    /// Reads several counters in one call, so that they can be compared while traffic flows.
    pub fn counters<const N: usize>(
        &self,
        host: &str,
        names: [&str; N],
    ) -> Result<[u64; N], ClusterError> {
        let response = self.atmctl(host, &["counters", "--local"])?;
        let GetCountersResponse { counters, .. } = response.json()?;
        match names.iter().find(|name| !counters.contains_key(**name)) {
            Some(name) => Err(response.wrong(format!("there is no counter {name}"))),
            None => Ok(names.map(|name| counters[name])),
        }
    }
}
