//! How many live connections each client has, of the services that ask for it (`max-per-client=`).
//!
//! Invariant: equal to a count over the live entries of the connection table.

use std::collections::BTreeMap;

use model::ids::VirtualServiceId;

use super::Flow;

/// The counts. Bounded by the connections: a client without one has no place.
#[derive(Debug, Default)]
pub(super) struct Clients {
    /// Sorted.
    services: Vec<VirtualServiceId>,
    /// A hash table would stop all packets whenever it grows.
    counts: BTreeMap<Flow, u32>,
}

impl Clients {
    /// Counts these flows, all live, as far as they are of these services, which are sorted.
    pub(super) fn new(services: Vec<VirtualServiceId>, flows: impl Iterator<Item = Flow>) -> Self {
        let mut clients = Self {
            services,
            counts: BTreeMap::new(),
        };
        flows.for_each(|flow| clients.add(flow));
        clients
    }

    /// Whether these are its services.
    pub(super) fn has_services(&self, services: &[VirtualServiceId]) -> bool {
        self.services == services
    }

    /// Connections of the client of this one, to the same service.
    pub(super) fn get(&self, flow: Flow) -> u32 {
        self.counts.get(&flow.of_client()).copied().unwrap_or(0)
    }

    pub(super) fn add(&mut self, flow: Flow) {
        if self.counts_for(flow) {
            *self.counts.entry(flow.of_client()).or_insert(0) += 1;
        }
    }

    pub(super) fn remove(&mut self, flow: Flow) {
        let client = flow.of_client();
        if self.counts_for(flow)
            && let Some(count) = self.counts.get_mut(&client)
        {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&client);
            }
        }
    }

    fn counts_for(&self, flow: Flow) -> bool {
        self.services.binary_search(&flow.service()).is_ok()
    }
}
