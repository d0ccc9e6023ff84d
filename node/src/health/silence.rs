//! Diagnoses an interface on which other ATMs do not reply to ARP (docs/design/packets.md).
//!
//! Only running ATMs are considered: those that answer a Hello, or whose beacons arrive on any
//! interface. If other hosts reply, the fault is elsewhere and this ATM only warns. If no host
//! replies, the interface is down.
//!
//! Invariant: each sample of a down interface rests on a sign of life that no earlier one has used.
//! An old sign may be from before a partition, which silences the links of both ATMs alike.

use std::collections::BTreeMap;
use std::time::Duration;

use dataplane_core::Silence;
use failover::tie_breaker::IDLE_INTERVAL;
use model::Instant;
use model::ids::NodeId;

use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind, wire};
use crate::forwarding::dataplane::Dataplane;

/// The number of consecutive self-checks in which an ATM must be running before its silence counts.
/// After a partition heals, the dataplane reports the old silence for up to two rounds of probes.
const RUNNING_CHECKS: u32 = 6;

/// The longest pause between the beacons of a running ATM. It allows for no lost beacon, because a
/// partition that lasts as long also takes the replies to the probes.
const BEACON_GAP_MAX: Duration = IDLE_INTERVAL.saturating_add(Duration::from_millis(250));

/// The state of one ATM's interfaces across self-checks.
#[derive(Debug, Default)]
pub(super) struct SilenceCheck {
    /// The number of consecutive self-checks in which each other ATM was running, by node ID.
    running: BTreeMap<u64, u32>,
    /// The node IDs of the ATMs that had answered the latest Hello at the last self-check.
    answering: Vec<u64>,
    /// The result of [`recent_beacons`] at the last self-check.
    beacons: BTreeMap<u64, Instant>,
}

impl SilenceCheck {
    /// Takes one sample of [`Kind::LinkSilent`] and [`Kind::NeighbourSilent`].
    pub(super) async fn run(&mut self, node: &Node, dataplane: &Dataplane) {
        let mut unheard = Vec::new();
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
            answering.extend(node.local.peer_table.statuses().iter().map(|it| it.node));
        }
        // The Peer port may be on the silent interface, so a missing Hello proves nothing.
        let steady = self.count_running(recent_beacons(node, dataplane), answering);
        let find_down = |needs_new_sign: bool| {
            dataplane.silences().into_iter().rfind(|(_, silence)| {
                let mut atms = steady
                    .iter()
                    .filter(|(_, is_new)| *is_new || !needs_new_sign);
                silence.is_total && atms.any(|(atm, _)| is_silent(node, silence, *atm))
            })
        };
        let monitor = &node.local.monitor;
        monitor.set_active(node.has_leader_lease());
        match (find_down(true), find_down(false)) {
            // The sample is left out, because only its next beacon shows that an ATM is in reach.
            (None, Some(_)) => {}
            (fault, _) => monitor.set(Kind::LinkSilent, fault.map(|(interface, _)| interface)),
        }
        monitor.observe(Kind::NeighbourSilent, unheard);
    }

    /// Counts one self-check for the ATMs that have recent `beacons` or are `answering` now.
    /// Returns those with [`RUNNING_CHECKS`], and whether each has given a new sign of life.
    ///
    /// The count restarts when an ATM answers again, because its last reply or beacon can outlast
    /// a short partition.
    fn count_running(
        &mut self,
        beacons: BTreeMap<u64, Instant>,
        answering: Vec<u64>,
    ) -> Vec<(u64, bool)> {
        for returned in answering.iter().filter(|it| !self.answering.contains(it)) {
            self.running.remove(returned);
        }
        let checks = |atm| self.running.get(atm).map_or(1, |it| it.saturating_add(1));
        let running = beacons.keys().chain(&answering);
        self.running = running.map(|atm| (*atm, checks(atm))).collect();
        let is_new = |atm| answering.contains(atm) || beacons.get(atm) != self.beacons.get(atm);
        let steady = self.running.iter().filter(|(_, it)| **it >= RUNNING_CHECKS);
        let steady = steady.map(|(atm, _)| (*atm, is_new(atm))).collect();
        (self.answering, self.beacons) = (answering, beacons);
        steady
    }
}

/// Returns the time of each ATM's last broadcast, by node ID, if it is recent. An ATM that is heard
/// only through a router is silent on every link, so its silence says nothing about one of them.
fn recent_beacons(node: &Node, dataplane: &Dataplane) -> BTreeMap<u64, Instant> {
    let (heard, now) = (dataplane.engine().heard(), node.clock.now());
    let broadcasts = &heard.borrow().broadcasts;
    let recent = broadcasts
        .iter()
        .filter(|(_, at)| now < **at + BEACON_GAP_MAX);
    recent.map(|(id, at)| (id.0, *at)).collect()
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
            check.count_running(
                [(7, Instant::BOOT)].into(),
                Vec::from_iter(answers.then_some(7)),
            );
            check.running[&7]
        });
        assert_eq!(counts, [1, 2, 3, 4, 1, 2]);
    }

    #[test]
    fn a_beacon_is_a_new_sign_of_life_only_once() {
        let mut check = SilenceCheck::default();
        let signs = [1, 2, 3, 4, 5, 6, 6, 7, 7].map(|sent| {
            let beacons = [(7, Instant::from_nanos(sent))].into();
            let steady = check.count_running(beacons, Vec::new());
            steady.first().map(|(_, is_new)| *is_new)
        });
        assert_eq!(
            signs[4..],
            [None, Some(true), Some(false), Some(true), Some(false)]
        );
    }
}
