//! Helper methods that let API clients query the cluster status.

use std::collections::BTreeMap;

use crate::admin::v1::assessment::Level;
use crate::admin::v1::atm_status::Role;
use crate::admin::v1::health::State;
use crate::admin::v1::problem::Kind;
use crate::admin::v1::{
    AddressStatus, Assessment, AtmStatus, FailoverTimeline, GetStatusResponse, Health, Problem,
    ServerServiceStatus, ServerStatus, VirtualServiceStatus,
};

impl GetStatusResponse {
    pub fn atm(&self, name: &str) -> Option<&AtmStatus> {
        self.atms.iter().find(|atm| atm.name == name)
    }

    pub fn server(&self, name: &str) -> Option<&ServerStatus> {
        self.servers.iter().find(|server| server.name == name)
    }

    /// Returns the names of the forwarding ATMs that are missing from the connection counts. A
    /// drain is not complete until this list is empty.
    pub fn silent_atms(&self) -> Vec<&str> {
        let silent = self.shares.iter().filter(|share| !share.error.is_empty());
        silent.map(|share| share.atm.as_str()).collect()
    }

    /// Returns the addresses that are assigned by placement instead of following the active ATM.
    pub fn placed_addresses(&self) -> impl Iterator<Item = &AddressStatus> {
        self.addresses.iter().filter(|it| !it.leader_owned)
    }

    /// Returns the problems of all parts, which the cluster's assessment leaves out.
    pub fn problems_of_parts(&self) -> impl Iterator<Item = &Problem> {
        let assessments = self.parts.iter().flat_map(|part| &part.assessment);
        assessments.flat_map(|it| &it.problems)
    }

    /// Returns the state of each address.
    pub fn address_states(&self) -> BTreeMap<&String, &Health> {
        let all = self.addresses.iter();
        all.filter_map(|it| Some((&it.address, it.health.as_ref()?)))
            .collect()
    }

    /// Returns whether the responding ATM cannot ask those that may be serving.
    pub fn is_cut_off(&self) -> bool {
        self.assessment.as_ref().is_some_and(|it| it.cut_off)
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

impl Assessment {
    /// Formats the level and the summary as monitoring plugin output: `OK: ...`.
    pub fn line(&self) -> String {
        format!("{}: {}", self.level().word(), self.summary)
    }
}

impl Level {
    /// Returns the word that a monitoring plugin prints for this level.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Ok => "OK",
            Self::Warning => "WARNING",
            Self::Critical => "CRITICAL",
            Self::Unspecified => "UNKNOWN",
        }
    }

    /// Returns the exit code of a monitoring plugin for this level.
    pub const fn code(self) -> u8 {
        match self {
            Self::Ok => 0,
            Self::Warning => 1,
            Self::Critical => 2,
            Self::Unspecified => 3,
        }
    }
}

impl Kind {
    /// Returns the name that the JSON form and the metrics use, such as `no-server`.
    pub fn name(self) -> String {
        let name = self.as_str_name().trim_start_matches("KIND_");
        name.to_lowercase().replace('_', "-")
    }

    /// Returns true if the problem's `host` is an ATM that could not take part in a failover.
    pub const fn is_unfit_atm(self) -> bool {
        matches!(
            self,
            Self::AtmUnreachable
                | Self::AtmFault
                | Self::AtmBehind
                | Self::AtmCutOff
                | Self::BeaconOnly
                | Self::NoNodeLease
        )
    }
}

impl Health {
    /// Returns the name of the state, as the JSON form and the metrics have it.
    pub fn word(&self) -> String {
        let name = match self.state() {
            State::Unspecified => "unknown",
            state => state.as_str_name().trim_start_matches("STATE_"),
        };
        name.to_lowercase().replace('_', "-")
    }
}

impl VirtualServiceStatus {
    /// Returns how many of `servers_configured` pass their checks.
    pub fn regular_servers_up(&self) -> u32 {
        let up = self.servers_up.saturating_sub(self.fallbacks_up);
        up.min(self.servers_configured)
    }
}

impl crate::admin::v1::TrackedCheckStatus {
    pub fn is_down(&self) -> bool {
        self.state == "down"
    }

    /// Returns true if the check is down, and has no weight that makes it a mere preference.
    pub fn is_fault(&self) -> bool {
        self.is_down() && self.weight == 0
    }
}

impl crate::admin::v1::BgpSessionStatus {
    /// Returns true if the ATM could announce all addresses now.
    pub fn is_usable(&self) -> bool {
        self.state == crate::BGP_ESTABLISHED && self.error.is_empty()
    }
}

impl crate::admin::v1::Traffic {
    /// Adds the counts of `other`.
    pub const fn include(&mut self, other: &Self) {
        self.packets_in = self.packets_in.saturating_add(other.packets_in);
        self.bytes_in = self.bytes_in.saturating_add(other.bytes_in);
        self.packets_out = self.packets_out.saturating_add(other.packets_out);
        self.bytes_out = self.bytes_out.saturating_add(other.bytes_out);
        self.opened = self.opened.saturating_add(other.opened);
        self.retries = self.retries.saturating_add(other.retries);
        self.client_resets = self.client_resets.saturating_add(other.client_resets);
        self.server_resets = self.server_resets.saturating_add(other.server_resets);
        self.connects = self.connects.saturating_add(other.connects);
        self.connect_us = self.connect_us.saturating_add(other.connect_us);
        self.dropped = self.dropped.saturating_add(other.dropped);
        self.replies_bypass |= other.replies_bypass;
    }

    /// Returns the number of packets in both directions.
    pub const fn packets(&self) -> u64 {
        self.packets_in.saturating_add(self.packets_out)
    }
}

impl ServerStatus {
    pub fn service(&self, name: &str) -> Option<&ServerServiceStatus> {
        self.services.iter().find(|service| service.name == name)
    }
}

impl FailoverTimeline {
    /// Converts a boot-time timestamp from this timeline to Unix time in nanoseconds. The result
    /// may be in the future if the timestamp marks the end of an ongoing wait.
    pub fn unix_ns(&self, instant: u64) -> u64 {
        (self.now_unix_ns + instant).saturating_sub(self.now_ns)
    }
}
