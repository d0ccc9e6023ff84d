//! Observes the cluster after every simulated millisecond, and decides whether it has recovered.

use model::connections::ConnectionKey;
use model::lease::Lease;
use model::state::State;
use node::AtmView;

use super::{Atm, RESTART_MS, World, mix};
use crate::checker::{CATCH_UP_BARRIER, CONNECTIONS, FENCING, IFACES_TOGETHER};
use crate::configuration::{self, GATEWAY, VIP};
use crate::frames::{self, FrameKind};
use crate::machine::IFACES;

/// State digests are compared at log indexes that are multiples of this.
const DIGEST_EVERY: u64 = 8;

impl World<'_> {
    /// Runs all safety checks and delivers the frames that the ATMs have sent.
    pub(super) fn observe(&mut self) {
        let now = self.now();
        let mut held = Vec::new();
        let mut begun = false;
        for index in 0..self.atms.len() {
            let atm = &mut self.atms[index];
            let before = atm.lease;
            let view = atm.machine.atm();
            if view.is_none() {
                atm.digested = 0;
            }
            atm.lease = view.as_ref().and_then(AtmView::lease);
            if let Some(lease) = atm.lease {
                let until = atm.machine.clock.true_time(lease.until);
                if until > now {
                    held.push((index, lease, until));
                }
            }
            let lease = atm.lease;
            if before.map(|lease| lease.epoch) != lease.map(|lease| lease.epoch) {
                let ownership =
                    |state: &State, _| state.ownership().map(|ownership| ownership.epoch);
                let ownership = view
                    .as_ref()
                    .and_then(|view| view.state(ownership))
                    .flatten();
                if let Some(lease) = lease
                    && ownership < Some(lease.epoch)
                {
                    let message = format!(
                        "atm{} holds epoch {} and has applied {ownership:?}",
                        index + 1,
                        lease.epoch.0
                    );
                    self.checker.report(CATCH_UP_BARRIER, now, message);
                }
                if lease.is_some() && self.pool.witness() == Some(index) {
                    let message = format!("atm{} is a witness and active", index + 1);
                    self.checker.report(FENCING, now, message);
                }
                begun |= lease.is_some();
                mix(&mut self.fingerprint, self.now_ms);
                mix(
                    &mut self.fingerprint,
                    lease.map_or(0, |lease| lease.epoch.0),
                );
                if self.plan.verbose {
                    eprintln!("{} ms: atm{} lease {lease:?}", self.now_ms, index + 1);
                }
            }
            // A digest costs as much as a snapshot. Sampling is enough, because states that have
            // diverged stay different.
            let digested = atm.digested;
            let due = |index: u64| index > digested && index.is_multiple_of(DIGEST_EVERY);
            let digest = |state: &State, index| due(index).then(|| (index, state.digest()));
            if let Some((applied, digest)) = view.and_then(|view| view.state(digest)).flatten() {
                atm.digested = applied;
                mix(&mut self.fingerprint, applied);
                mix(
                    &mut self.fingerprint,
                    u64::from_be_bytes([
                        digest[0], digest[1], digest[2], digest[3], digest[4], digest[5],
                        digest[6], digest[7],
                    ]),
                );
                self.checker.check_digest(now, index, (applied, digest));
            }
            self.deliver_sent(index, before);
        }
        self.checker.check_leases(now, &held);
        if let Some((index, _, _)) = held.first()
            && (begun || self.now_ms.is_multiple_of(25))
        {
            self.check_connections(*index);
            self.check_members(*index);
        }
        for index in 0..self.atms.len() {
            let ended = self.atms[index].ended.borrow_mut().take();
            if let Some(reason) = ended {
                if self.plan.verbose {
                    eprintln!("{} ms: atm{} exited: {reason}", self.now_ms, index + 1);
                }
                mix(&mut self.fingerprint, self.now_ms);
                self.atms[index].machine.crashed();
                self.atms[index].starts_at = Some(self.now_ms + RESTART_MS);
            }
        }
    }

    /// Delivers the frames that an ATM has sent, and checks that it held a lease where one is
    /// required. `before` is its lease in the previous step.
    fn deliver_sent(&mut self, index: usize, before: Option<Lease>) {
        let mut claimed = Vec::new();
        for iface in 0..IFACES {
            for (at, frame) in self.atms[index].machine.port(iface).take_sent() {
                mix(&mut self.fingerprint, at.as_nanos());
                mix(&mut self.fingerprint, frame.len() as u64);
                let kind = frames::classify(&frame);
                match kind {
                    FrameKind::ArpRequest { target, sender } => {
                        if let Some(mac) = configuration::neighbour(iface, target) {
                            let reply = frames::arp_reply((mac, target), sender);
                            self.deliver(index, iface, reply);
                        }
                        continue;
                    }
                    FrameKind::Relayed { to } => {
                        if let Some(atm) = frames::atm_of(to).filter(|atm| *atm < self.atms.len()) {
                            self.deliver(atm, iface, frame);
                        }
                        continue;
                    }
                    FrameKind::Forwarded { to, client, flags } => {
                        if let Err(message) = self.connections.arrived(to, client, flags) {
                            self.checker.report(CONNECTIONS, self.now(), message);
                        }
                    }
                    FrameKind::ArpClaim { address } => claimed.push((iface, address)),
                    FrameKind::Other => {}
                }
                let held = [before, self.atms[index].lease];
                if !held.iter().flatten().any(|lease| at < lease.until) {
                    let message = format!("atm{} transmitted without a lease: {kind:?}", index + 1);
                    self.checker.report(FENCING, self.now(), message);
                }
            }
        }
        claimed.dedup();
        if !claimed.is_empty() && claimed != [(0, VIP), (1, GATEWAY)] {
            let message = format!(
                "atm{} claims only {claimed:?} (interface, address)",
                index + 1
            );
            self.checker.report(IFACES_TOGETHER, self.now(), message);
        }
    }

    fn deliver(&self, atm: usize, iface: usize, frame: Vec<u8>) {
        let machine = &self.atms[atm].machine;
        machine
            .port(iface)
            .deliver(machine.clock.at(self.now()), frame);
    }

    /// Checks that the active ATM's state has every acknowledged connection with the right server.
    fn check_connections(&mut self, active: usize) {
        let Some(view) = self.atms[active].machine.atm() else {
            return;
        };
        let wrong = view.state(|state, _| {
            let service = *state.services().keys().next()?;
            let mut acknowledged = self.connections.acknowledged();
            acknowledged.find_map(|((client, port), server)| {
                let key = ConnectionKey {
                    client: client.into(),
                    port,
                    service,
                    vip_port: configuration::PORT,
                };
                let binding = state.connections().get(&key);
                let known = binding.and_then(|binding| state.servers().get(&binding.server));
                let address = known.map(|known| known.address);
                (address != Some(configuration::server(server).into())).then(|| {
                    format!(
                        "atm{} is active and has {address:?} for the connection of {client}:{port}, which serv{server} acknowledged",
                        active + 1
                    )
                })
            })
        });
        if let Some(message) = wrong.flatten() {
            self.checker.report(CONNECTIONS, self.now(), message);
        }
    }

    /// Checks the membership as the active ATM sees it.
    fn check_members(&mut self, active: usize) {
        let Some(view) = self.atms[active].machine.atm() else {
            return;
        };
        let applied = |atm: &Atm| atm.role().map(|role| role.applied);
        let most = applied(&self.atms[active]).unwrap_or(0);
        let now = self.now();
        for member in view.members() {
            let mut atms = self.atms.iter();
            let atm = atms.find(|atm| atm.address.to_string() == member.name);
            // The progress of a crashed ATM is unknown, so assume that it has caught up.
            let has = atm.and_then(applied).unwrap_or(most);
            self.checker
                .check_member(now, &member, most.saturating_sub(has));
        }
    }

    pub(super) fn active(&self) -> Option<usize> {
        let now = self.now();
        self.atms.iter().position(|atm| {
            atm.lease
                .is_some_and(|lease| now < atm.machine.clock.true_time(lease.until))
        })
    }

    /// Checks that an ATM is active, that all ATMs have caught up, and that no membership change is
    /// pending. One operation after the first `answered_before` must also have succeeded.
    pub(super) fn recovered(&self, answered_before: usize) -> Result<(), String> {
        if self.active().is_none() {
            return Err("no ATM is active".into());
        }
        let roles: Vec<_> = self.atms.iter().map(Atm::role).collect();
        let applied = || roles.iter().map(|role| role.map_or(0, |role| role.applied));
        if applied().min().unwrap_or(0) + 50 < applied().max().unwrap_or(0) {
            return Err(format!("an ATM has not caught up: {roles:?}"));
        }
        let mut views = self.atms.iter().filter_map(|atm| atm.machine.atm());
        if views.any(|view| view.is_changing_voters()) {
            return Err("a membership change is unfinished".into());
        }
        let history = self.history.borrow();
        let mut since = history.iter().skip(answered_before);
        if !since.any(|operation| operation.ended.is_some()) {
            return Err("no operator got a response after healing".into());
        }
        Ok(())
    }
}
