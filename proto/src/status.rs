//! Helper methods that let API clients query the cluster status.

use crate::admin::v1::atm_status::Role;
use crate::admin::v1::{
    AtmStatus, FailoverTimeline, GetStatusResponse, ServerServiceStatus, ServerStatus,
};

impl GetStatusResponse {
    pub fn atm(&self, name: &str) -> Option<&AtmStatus> {
        self.atms.iter().find(|atm| atm.name == name)
    }

    pub fn server(&self, name: &str) -> Option<&ServerStatus> {
        self.servers.iter().find(|server| server.name == name)
    }

    /// Returns whether every ATM is reachable and has applied the whole log.
    pub fn all_caught_up(&self) -> bool {
        self.atms.iter().all(|atm| atm.reachable && atm.lag == 0)
    }

    /// Returns the names of the backup ATMs.
    pub fn backups(&self) -> Vec<&str> {
        let backups = self.atms.iter().filter(|atm| atm.role() == Role::Backup);
        backups.map(|atm| atm.name.as_str()).collect()
    }
}

impl ServerStatus {
    pub fn service(&self, name: &str) -> Option<&ServerServiceStatus> {
        self.services.iter().find(|service| service.name == name)
    }
}

impl FailoverTimeline {
    /// Converts a boot-time timestamp from this timeline to Unix time in nanoseconds. The result is
    /// in the future for the end of a wait that has not finished yet.
    pub fn unix_ns(&self, instant: u64) -> u64 {
        (self.now_unix_ns + instant).saturating_sub(self.now_ns)
    }
}
