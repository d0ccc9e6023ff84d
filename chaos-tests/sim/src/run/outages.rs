//! Measures the outages of each address, and attributes each outage to one fault.

use std::net::Ipv4Addr;

use serde::Serialize;

use super::{FORMING_MS, World};
use crate::configuration::vip;
use crate::fault::{Fault, Severity};

/// A period in which an address was not served, in milliseconds of simulated time.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Outage {
    address: Ipv4Addr,
    at_ms: u64,
    for_ms: u64,
    /// The most recent cluster fault that began before the outage.
    fault: Option<Fault>,
}

#[derive(Default)]
pub(super) struct Outages {
    pub(super) all: Vec<Outage>,
    faults: Vec<(u64, Fault)>,
}

impl Outages {
    pub(super) fn note_fault(&mut self, now_ms: u64, fault: Fault) {
        // Skip `SpareAddress`, which only serves to expose the accompanying firewall fault.
        if fault.severity() > Severity::Workload && fault != Fault::SpareAddress {
            self.faults.push((now_ms, fault));
        }
    }

    /// Records that a virtual host was not served from `at_ms` on, for `for_ms`.
    pub(super) fn note_failure(&mut self, host: usize, at_ms: u64, for_ms: u64) {
        let address = vip(host);
        let mut faults = self.faults.iter();
        let fault = faults
            .rfind(|(began_ms, _)| *began_ms < at_ms + for_ms)
            .map(|it| it.1);
        match self.all.iter_mut().rfind(|it| it.address == address) {
            Some(last) if last.at_ms + last.for_ms == at_ms => last.for_ms += for_ms,
            Some(_) | None => self.all.push(Outage {
                address,
                at_ms,
                for_ms,
                fault,
            }),
        }
    }
}

impl World<'_> {
    /// Records an outage for each unserved address. An address is served if some ATM has both a
    /// lease and a role for it. Liveness mode uses the clients' probes instead.
    pub(super) fn measure_outages(&mut self) {
        if !self.probes.are_enabled && self.cluster.now_ms >= FORMING_MS {
            for host in 0..self.cluster.shape.hosts.len() {
                if self.cluster.servers_of(host).next().is_none() {
                    self.outages.note_failure(host, self.cluster.now_ms, 1);
                }
            }
        }
    }
}
