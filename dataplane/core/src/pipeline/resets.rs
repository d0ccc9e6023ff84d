//! Resets both ends of the connections of a server: after `on-down=reset`, a change of the primary,
//! or the deadline of a drain.
//!
//! A host accepts only an RST with the exact sequence number (RFC 5961 §3.2), which the ATM does not
//! track. So it takes both numbers from the client's next segment, and asks an idle client for one.

use std::time::Duration;

use conf::Protocol;
use dataplane_wire::tcp::Tcp;
use model::Instant;
use model::connections::Binding;

use super::Pipeline;
use super::emitter::Piece;
use crate::flow::Flow;
use crate::frame::{Offload, Packet};
use crate::gate::{Resolving, TxPermit};
use crate::icmp::reset::{BARE_LEN_MAX, bare_reset};
use crate::verdict::Outcome;
use crate::{DropReason, Sink, rewrite};

/// The number of entries that one step examines. Their questions take about 100 µs.
const SLICE: usize = 256;
/// The pause after a step that has asked, which keeps the answers from flooding the engine.
const PAUSE: Duration = Duration::from_millis(2);
/// A question or its answer may be lost, so each client is asked this often.
const PASSES: u8 = 3;
/// The time between two passes. Linux answers a connection twice a second (`tcp_invalid_ratelimit`).
const INTERVAL: Duration = Duration::from_secs(1);

/// The progress of the passes over the connections.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResetScan {
    pub(crate) due: Instant,
    from: usize,
    passes_left: u8,
}

impl Pipeline {
    /// Begins to ask the clients of the servers whose connections are reset.
    pub(crate) fn begin_resets(&mut self, now: Instant) {
        self.reset_scan = Some(ResetScan {
            due: now,
            from: 0,
            passes_left: PASSES,
        });
    }

    /// Asks the next clients, if that is due.
    pub(crate) fn ask_for_resets(&mut self, now: Instant, out: &mut impl Sink) {
        let Some(mut scan) = self.reset_scan.take_if(|it| it.due <= now) else {
            return;
        };
        let mut out = Resolving::new(out);
        let Ok(mut permit) = self.gate.permit(now, &mut out) else {
            return;
        };
        let (connections, routing) = (&mut self.flows.connections, &mut self.routing);
        let ids = connections.slice(scan.from, SLICE);
        for id in ids.clone() {
            let entry = &connections[id];
            let (flow, is_local) = (entry.flow, entry.is_local);
            let Ok(service) = routing.table.service_of(flow.service()) else {
                continue;
            };
            let vip = service.vip;
            if !entry.is_open()
                || service.protocol != Protocol::Tcp
                || !entry.server().is_some_and(|it| service.resets(it))
                || !routing.table.serves(vip)
            {
                continue;
            }
            // A client that has not answered is gone, or behind a firewall. No drain waits for it.
            if scan.passes_left == 1 {
                connections.stop_counting(id);
            }
            if let Some(hop) = routing.hop_to_client((vip, flow.client()), is_local, now) {
                self.icmp.prompt(flow, vip, hop, &mut permit);
                scan.due = now + PAUSE;
            }
        }
        scan.from += SLICE;
        if ids.len() < SLICE {
            (scan.due, scan.from, scan.passes_left) = (now + INTERVAL, 0, scan.passes_left - 1);
        }
        self.reset_scan = Some(scan).filter(|it| it.passes_left > 0);
        self.queue_unresolved(out.unresolved);
    }

    /// Answers a client's segment with an RST, and sends its server one in the client's name.
    #[cold]
    pub(super) fn reset_both<S: Sink>(
        &mut self,
        (flow, binding): (Flow, Binding),
        packet: &Packet<'_>,
        permit: &mut TxPermit<'_, S>,
    ) -> Outcome {
        let verdict = self.icmp.reset(&mut self.routing, packet, permit)?;
        let segment = Tcp::parse(packet.payload()).map_err(DropReason::Malformed)?;
        let ends = (packet.source(), packet.destination());
        let mut buffer = [0; BARE_LEN_MAX];
        // The client has its reset, whether or not the server can still be reached.
        if let Some(mut reset) = bare_reset(&mut buffer, ends, flow, segment.sequence)
            && let Ok(path) = self.routing.path(flow, binding)
            && let Ok(plan) = rewrite::plan(&reset, Offload::default(), &path.egress)
        {
            let (offload, piece) = (Offload::default(), Piece::WithHeader);
            let _unreachable = self
                .emitter
                .send(&mut reset, plan, offload, &path, piece, permit);
        }
        Ok(verdict)
    }
}
