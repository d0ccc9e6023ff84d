//! Carries the probes that the ATMs send to the VIPs and to each other (ADR-0046).

use std::collections::BTreeMap;
use std::net::IpAddr;

use tokio::sync::oneshot;

use super::World;
use crate::configuration::{self, PORT};
use crate::frames::{Endpoint, SYN, Segment};
use crate::machine::Handshake;
use crate::shape::Placement;

/// The latest probe of each ATM that a dataplane has to forward, by ATM and virtual host.
#[derive(Default)]
pub(super) struct Handshakes(BTreeMap<(usize, usize), oneshot::Sender<()>>);

impl World<'_> {
    /// Sends the SYNs of the probes that have begun in this step.
    pub(super) fn send_handshakes(&mut self) {
        for atm in 0..self.cluster.atms.len() {
            for handshake in self.cluster.atms[atm].machine.take_handshakes() {
                self.send_handshake(atm, handshake);
            }
        }
    }

    fn send_handshake(&mut self, atm: usize, handshake: Handshake) -> Option<()> {
        let IpAddr::V4(address) = handshake.to.ip() else {
            return None;
        };
        let host = usize::from(handshake.to.port().checked_sub(PORT)?);
        let is_floating = self.cluster.shape.hosts.get(host)?.is_floating;
        let segment = Segment {
            client: (configuration::atm(atm, 0), handshake.from_port),
            host,
            flags: SYN,
            sequence: 0,
        };
        let own = (0..self.cluster.atms.len()).find(|it| configuration::atm(*it, 0) == address);
        let is_shared = self.cluster.shape.hosts[host].placement == Placement::All;
        let hairpin = (is_shared && !handshake.is_bound).then_some(atm);
        let routed = || self.router.next_hop(&self.cluster, segment);
        let to = own.or(hairpin).or_else(routed)?;
        let faults = &self.cluster.faults;
        if !(faults.passes(atm, to, 0) && faults.passes(to, atm, 0) && self.makes_round_trip(atm)) {
            return None;
        }
        if !is_floating {
            self.handshakes.0.insert((atm, host), handshake.reply);
            self.send_to(to, segment);
            return Some(());
        }
        let has_address = match own {
            Some(_) => !self.cluster.atms[to].is_off,
            None => self.cluster.uses_address(to, address),
        };
        (has_address && self.makes_round_trip(to)).then(|| handshake.reply.send(()).ok())?
    }

    /// Delivers a server's SYN-ACK from the VIP of `host`, to an ATM or to a client.
    pub(super) fn reply_to(&mut self, client: Endpoint, host: usize) {
        match (0..self.cluster.atms.len()).find(|it| configuration::atm(*it, 0) == client.0) {
            Some(atm) => {
                let waiting = self.handshakes.0.remove(&(atm, host));
                let _timed_out = waiting.map(|it| it.send(()));
            }
            None => self.probes.answer(client),
        }
    }
}
