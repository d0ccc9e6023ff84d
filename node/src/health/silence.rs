//! Diagnoses an interface on which other ATMs do not reply to ARP (ADR-0020).
//!
//! Only running ATMs are considered: those that answer a Hello, or whose beacons arrive on any
//! interface. If other hosts reply, the fault is elsewhere and this ATM only warns. If no host
//! replies, the interface is down.

use std::collections::BTreeMap;

use dataplane_core::Silence;
use failover::tie_breaker::BEACON_VALIDITY;
use model::ids::NodeId;

use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind, wire};
use crate::forwarding::dataplane::Dataplane;

/// The number of consecutive self-checks in which an ATM must be running before its silence counts.
/// After a partition heals, the dataplane reports the old silence for up to two rounds of probes.
const RUNNING_CHECKS: u32 = 6;

/// The state of one ATM's interfaces across self-checks.
#[derive(Debug, Default)]
pub(super) struct SilenceCheck {
    /// The number of consecutive self-checks in which each other ATM was running, by node ID.
    running: BTreeMap<u64, u32>,
    /// The node IDs of the ATMs that had answered the latest Hello at the last self-check.
    answering: Vec<u64>,
}

impl SilenceCheck {
    /// Takes one sample of [`Kind::LinkSilent`] and [`Kind::NeighbourSilent`].
    pub(super) async fn run(&mut self, node: &Node, dataplane: &Dataplane) {
        let mut unheard = Vec::new();
        // The Peer port may be on the silent interface, so a missing Hello proves nothing.
        let mut heard = beacon_senders(node, dataplane);
        let mut answering = Vec::new();
        let reached = node.local.peer_table.reached();
        let is_suspect = |(_, silence): &(&str, Silence)| {
            reached.keys().any(|atm| is_silent(node, silence, *atm))
        };
        if dataplane.silences().iter().any(is_suspect) {
            // Query the peers again, because the peer table may still list an ATM that has just
            // failed.
            let responses = node.query_peers().await;
            for atm in responses.iter().filter_map(|(_, it)| it.as_ref().ok()) {
                answering.push(atm.node);
                for (interface, silence) in dataplane.silences() {
                    if is_silent(node, &silence, atm.node)
                        && !silence.is_total
                        && wire::read(atm).fault().is_none()
                    {
                        unheard.push(Finding::new(format!("{} on {interface}", atm.name), ""));
                    }
                }
            }
        } else {
            heard.extend(reached.into_keys());
            answering.extend(node.local.peer_table.statuses().iter().map(|it| it.node));
        }
        self.count_running(&heard, answering);
        let is_down = |(_, silence): &(&str, Silence)| {
            let mut steady = self.running.iter().filter(|(_, it)| **it >= RUNNING_CHECKS);
            silence.is_total && steady.any(|(atm, _)| is_silent(node, silence, *atm))
        };
        let fault = dataplane.silences().into_iter().rfind(is_down);
        let monitor = &node.local.monitor;
        monitor.set_active(node.has_leader_lease());
        monitor.set(Kind::LinkSilent, fault.map(|(interface, _)| interface));
        monitor.observe(Kind::NeighbourSilent, unheard);
    }

    /// Counts one self-check for the ATMs that were `heard` recently or are `answering` now.
    ///
    /// The count restarts when an ATM answers again, because its last reply or beacon can outlast
    /// a short partition.
    fn count_running(&mut self, heard: &[u64], answering: Vec<u64>) {
        for returned in answering.iter().filter(|it| !self.answering.contains(it)) {
            self.running.remove(returned);
        }
        let checks = |atm| self.running.get(atm).map_or(1, |it| it.saturating_add(1));
        let running = heard.iter().chain(&answering);
        self.running = running.map(|atm| (*atm, checks(atm))).collect();
        self.answering = answering;
    }
}

/// Returns the node IDs of the ATMs whose broadcasts have arrived recently. An ATM that is heard
/// only through a router is silent on every link, so its silence says nothing about one of them.
fn beacon_senders(node: &Node, dataplane: &Dataplane) -> Vec<u64> {
    let (heard, now) = (dataplane.engine().heard(), node.clock.now());
    let broadcasts = &heard.borrow().broadcasts;
    let recent = broadcasts
        .iter()
        .filter(|(_, at)| now < **at + BEACON_VALIDITY);
    recent.map(|(id, _)| id.0).collect()
}

/// Returns whether the member with the node ID `atm` is among the silent ATMs.
fn is_silent(node: &Node, silence: &Silence, atm: u64) -> bool {
    node.state_machine.read(|state| {
        let member = state.members().get(&NodeId(atm));
        member.is_some_and(|it| it.addresses().any(|own| silence.atms.contains(&own)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_count_restarts_when_an_atm_answers_again_but_not_when_it_stops() {
        let mut check = SilenceCheck::default();
        let counts = [true, true, false, false, true, true].map(|answers| {
            check.count_running(&[7], Vec::from_iter(answers.then_some(7)));
            check.running[&7]
        });
        assert_eq!(counts, [1, 2, 3, 4, 1, 2]);
    }
}
