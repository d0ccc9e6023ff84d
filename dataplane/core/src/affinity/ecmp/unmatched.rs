//! Finds the server of fragments whose first fragment went to another ATM (ADR-0037). Some routers
//! hash the first fragment by its ports, and the others by their addresses alone.

use std::collections::BTreeSet;
use std::time::Duration;

use model::Instant;
use model::holdings::AddressRole;
use model::ids::{ServerId, VirtualServiceId};

use crate::conntrack::Flow;
use crate::gate::Resolving;
use crate::limiter::Limiter;
use crate::pipeline::{FlowLabels, Forwarder};
use crate::{DatagramKey, Sink};

/// The wait before each question. The first outlasts reordering, and the others a first fragment
/// that waits for its record.
const WAITS: [Duration; 3] = [
    Duration::from_millis(20),
    Duration::from_millis(100),
    Duration::from_millis(400),
];
/// The other ATMs are asked about at most 2,000 datagrams a second, after a burst of 256. This also
/// bounds the questions that are waiting.
const QUESTION_INTERVAL: Duration = Duration::from_micros(500);
const QUESTION_BURST: u32 = 256;

/// The datagrams about which the other ATMs will be asked.
#[derive(Debug)]
pub(crate) struct Strays {
    /// The time of each question, with its index in [`WAITS`].
    due: BTreeSet<(Instant, DatagramKey, usize)>,
    limit: Limiter,
}

impl Strays {
    pub(crate) const fn new() -> Self {
        Self {
            due: BTreeSet::new(),
            limit: Limiter::new(QUESTION_INTERVAL, QUESTION_BURST),
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.due.first().map(|(due, ..)| *due)
    }
}

impl Forwarder {
    /// Returns the service and the server to which this ATM has sent a datagram's first fragment.
    pub fn server_of_datagram(
        &self,
        key: DatagramKey,
        now: Instant,
    ) -> Option<(VirtualServiceId, ServerId)> {
        let target = self.flows.fragments.peek(key, now)?;
        let server = match target.server {
            Some(server) => server,
            None => {
                let id = self.flows.connections.find(target.flow)?;
                self.flows.connections[id].usable_binding().ok()?.server
            }
        };
        Some((target.flow.service(), server))
    }

    /// Sends the held fragments of a datagram to the server that another ATM has named. The answer
    /// is not kept, because the sender may soon use the identification for another connection.
    pub fn send_strays(
        &mut self,
        key: DatagramKey,
        (service, server): (VirtualServiceId, ServerId),
        now: Instant,
        out: &mut impl Sink,
    ) {
        let flow = Flow::new(key.source, 0, service, 0);
        let is_its_vip = self
            .routing
            .table
            .service_of(service)
            .is_ok_and(|it| it.vip == key.destination);
        if !is_its_vip || !self.is_shared(flow) {
            return;
        }
        let mut out = Resolving::new(out);
        if let Ok(mut permit) = self.gate.permit(now, &mut out) {
            let parts = self.flows.fragments.take_strays(key);
            let labels = FlowLabels {
                service: Some(service),
                server: Some(server),
            };
            let path = self.routing.path(flow, server.into());
            self.emitter
                .send_fragments(&mut self.counters, parts, labels, path, &mut permit);
        }
        self.queue_unresolved(out.unresolved);
    }

    /// Notes that a fragment other than the first has been held.
    pub(crate) fn note_stray(&mut self, key: DatagramKey, now: Instant) {
        if matches!(
            self.routing.table.role(key.destination),
            AddressRole::Shared { .. }
        ) && self.flows.fragments.strays(key) == 1
            && self.strays.limit.take(now)
        {
            self.strays.due.insert((now + WAITS[0], key, 0));
        }
    }

    /// Asks about the datagrams that are due and still lack their first fragment.
    pub(crate) fn ask_about_strays(&mut self, now: Instant, out: &mut impl Sink) {
        while self.strays.poll_timeout().is_some_and(|due| due <= now)
            && let Some((_, key, attempt)) = self.strays.due.pop_first()
        {
            if self.flows.fragments.strays(key) > 0
                && let Ok(mut permit) = self.gate.permit(now, out)
            {
                let _asked_again = permit.find_datagram(key);
                if let Some(wait) = WAITS.get(attempt + 1) {
                    self.strays.due.insert((now + *wait, key, attempt + 1));
                }
            }
        }
    }
}
