//! Injects and heals faults.
//!
//! The state of the network, disks and machines is recomputed from the faults in effect, so ending
//! one fault never undoes another.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{LATENCY_MS, World};
use crate::configuration::{self, SERVERS};
use crate::fault::{Fault, LinkFault};
use crate::machine::DiskFault;
use crate::operators::Request;
use crate::shape::Draws;

/// The maximum message latency on a lossy link: one TCP retransmission timeout.
const LOSSY_LATENCY_MS: u64 = 200;

#[derive(Default)]
pub(super) struct Nemesis {
    /// The downtimes of the crashes that are deferred until an ATM is active.
    pending_crashes: Vec<u64>,
    /// The current state of the simulated path between each pair of ATMs.
    paths: BTreeMap<(usize, usize), Path>,
}

#[derive(Clone, Copy, Default, PartialEq)]
struct Path {
    /// Whether each direction is cut: from the lower index to the higher, then the reverse.
    is_cut: [bool; 2],
    is_held: bool,
}

impl World<'_> {
    pub(super) fn inject(&mut self, fault: Fault, for_ms: u64) {
        let now_ms = self.cluster.now_ms;
        self.cluster.faults.count += 1;
        if self.plan.verbose {
            eprintln!("{now_ms} ms: {fault:?} for {for_ms} ms");
        }
        self.promises.note_fault(now_ms, fault);
        self.cluster.faults.last_ms.insert(fault.severity(), now_ms);
        self.outages.note_fault(now_ms, fault);
        self.stops.note_fault(now_ms, fault, for_ms);
        if !self.strike(fault, for_ms) {
            self.cluster.faults.in_effect.push((now_ms + for_ms, fault));
            self.request_change(fault, true);
            self.apply_faults();
        }
    }

    /// Injects a fault that needs no healing. Returns false for any other fault.
    #[expect(clippy::wildcard_enum_match_arm, reason = "most faults are conditions")]
    fn strike(&mut self, fault: Fault, for_ms: u64) -> bool {
        let atms = self.cluster.atms.len();
        match fault {
            Fault::Crash { atm } => self.end(atm, for_ms, true),
            Fault::Kill { atm } => self.end(atm, for_ms, false),
            Fault::PowerCut => (0..atms).for_each(|atm| self.end(atm, for_ms, true)),
            Fault::CrashActive => self.nemesis.pending_crashes.push(for_ms),
            Fault::Stop { atm } => {
                let atm = &mut self.cluster.atms[atm];
                if atm.machine.atm().is_some() {
                    atm.stops_for = Some(for_ms);
                    atm.machine.terminate.notify_waiters();
                }
            }
            Fault::CutFromActive { backup } => {
                let a = self.cluster.active().unwrap_or(0);
                let b = (a + 1 + backup % (atms - 1)) % atms;
                self.inject(Fault::Cut { a, b }, for_ms);
            }
            Fault::Transfer { to } => {
                for atm in self.cluster.atms.iter().filter_map(|atm| atm.machine.atm()) {
                    atm.transfer_leadership(&self.cluster.atms[to].machine.name);
                }
            }
            Fault::Election { atm } => self.cluster.atms[atm].machine.election.notify_waiters(),
            Fault::Switchover { to } => {
                let via = self.cluster.faults.count % atms;
                self.operators.request(via, Request::Switchover { to });
            }
            Fault::Redraw { seed } => self.redraw(seed),
            Fault::Burst { host, count } => (0..count).for_each(|_| self.connect(host, for_ms)),
            Fault::Reconnect { one_in } => {
                for fin in self.connections.reconnect(self.cluster.now_ms, one_in) {
                    self.send(fin);
                }
            }
            Fault::Rehash => self.router.rehashes += 1,
            _ => return false,
        }
        true
    }

    /// Requests the operator action that starts or ends `fault`, if there is one.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "most faults need no operator"
    )]
    fn request_change(&mut self, fault: Fault, begins: bool) {
        let mut pool = self.operators.pool.borrow_mut();
        match fault {
            Fault::Drain { server } if begins => {
                self.changed_servers.insert(server);
                self.request(Request::Drain(server));
            }
            Fault::Drain { server } => self.request(Request::Enable(server)),
            Fault::Reconfigure { server } => {
                self.changed_servers.insert(server);
                if !pool.toggled.remove(&server) {
                    pool.toggled.insert(server);
                }
                self.request(Request::Reconfigure);
                self.request(Request::ChangePart);
            }
            Fault::SpareAddress => {
                pool.has_spare_vip = begins;
                self.request(Request::Reconfigure);
            }
            // The change takes effect when an operator next writes the configuration.
            Fault::Leaves { atm } => pool.out = begins.then_some(atm),
            _ => {}
        }
    }

    fn redraw(&mut self, seed: u64) {
        let mut draws = Draws::new(seed, &self.plan.pins);
        // A valid shape exists (the current one), so a failure only means unlucky draws. Ignore it.
        let Ok(shape) = self.cluster.shape.redraw(&mut draws) else {
            return;
        };
        if self.plan.verbose {
            eprintln!("{} ms: {:?}", self.cluster.now_ms, shape.hosts);
        }
        self.changed_servers.extend(0..SERVERS);
        self.operators.pool.borrow_mut().shape = shape.clone();
        self.cluster.shape = shape;
        self.request(Request::Reconfigure);
    }

    /// Kills an ATM's process, or its whole machine if `is_crash` is set.
    fn end(&mut self, index: usize, down_ms: u64, is_crash: bool) {
        let atm = &mut self.cluster.atms[index];
        if atm.starts_at.is_none() {
            self.sim.crash(atm.address);
            match is_crash {
                true => atm.machine.crashed(),
                false => atm.machine.killed(),
            }
            atm.is_off = is_crash;
        }
        (atm.stops_for, atm.starts_at) = (None, Some(self.cluster.now_ms + down_ms));
    }

    /// Ends expired faults, and restarts the ATMs that are due.
    pub(super) fn follow_faults(&mut self) {
        let now_ms = self.cluster.now_ms;
        if let Some(atm) = self.cluster.active()
            && let Some(down_ms) = self.nemesis.pending_crashes.pop()
        {
            self.inject(Fault::Crash { atm }, down_ms);
        }
        let faults = &mut self.cluster.faults;
        for (_, fault) in &faults.in_effect {
            faults.last_ms.insert(fault.severity(), now_ms);
        }
        let ended = faults.in_effect.extract_if(.., |it| it.0 <= now_ms);
        for (_, fault) in Vec::from_iter(ended) {
            self.promises.note_change(now_ms);
            self.request_change(fault, false);
            self.apply_faults();
        }
        for (index, atm) in self.cluster.atms.iter_mut().enumerate() {
            if atm.starts_at.take_if(|at| *at <= now_ms).is_some() {
                atm.is_off = false;
                self.promises.note_start(now_ms, index);
                if self.plan.verbose {
                    eprintln!("{now_ms} ms: atm{} starts", index + 1);
                }
                // Abandon the ATM's unreplicated connections here. If it exited in this same
                // millisecond, the checks never saw it down.
                self.connections
                    .abandon(|_, only_at| only_at == Some(index));
                self.sim.bounce(atm.address);
            }
        }
    }

    /// Ends all faults, and restarts every ATM that is down.
    pub(super) fn heal(&mut self) {
        self.nemesis.pending_crashes.clear();
        for (ends_ms, _) in &mut self.cluster.faults.in_effect {
            *ends_ms = 0;
        }
        for atm in &mut self.cluster.atms {
            atm.stops_for = atm.stops_for.map(|_| 0);
            atm.starts_at = atm.starts_at.map(|_| self.cluster.now_ms);
        }
        // Stop moving addresses. A connection on its hashed server is recorded only after it has
        // stayed on one ATM for a second.
        self.operators.pool.borrow_mut().rotates = false;
        self.connections.wake(self.cluster.now_ms);
        self.follow_faults();
        // Reapply, because earlier changes may have been abandoned or reordered.
        self.request(Request::Reconfigure);
        self.request(Request::ChangePart);
    }

    /// Makes the network, the disks and the machines match the faults that are in effect.
    fn apply_faults(&mut self) {
        let loss = self.cluster.faults.largest(|fault| {
            let Fault::Loss { permille } = fault else {
                return None;
            };
            Some(permille)
        });
        self.sim.set_fail_rate(loss as f64 / 1000.0);
        for a in 0..self.cluster.atms.len() {
            let disk = self.cluster.faults.iter().rev().find_map(|fault| {
                let Fault::Disk { atms, fault } = fault else {
                    return None;
                };
                (atms & (1 << a) != 0).then_some(fault)
            });
            self.cluster.has_had_bad_disk |= disk.is_some();
            let conditions = self.cluster.faults.conditions(a);
            let is_lost = |it: &u8| {
                conditions
                    .unpingable
                    .contains(&configuration::server(*it).into())
            };
            self.changed_servers.extend((0..SERVERS).filter(is_lost));
            let machine = &self.cluster.atms[a].machine;
            machine.disk.set_fault(disk.unwrap_or(DiskFault::None));
            machine.set_conditions(conditions);
            (a + 1..self.cluster.atms.len()).for_each(|b| self.apply_path(a, b));
        }
    }

    /// Updates the network path between two ATMs. `a` must be less than `b`.
    fn apply_path(&mut self, a: usize, b: usize) {
        let faults = &self.cluster.faults;
        let iface = self.cluster.shape.peer_iface;
        let is_cut = |from, to| {
            let cuts = |fault| {
                let is_third = matches!(fault, Fault::Bridge { atm } if atm != a && atm != b);
                let named = [
                    Fault::Cut { a, b },
                    Fault::Cut { a: b, b: a },
                    Fault::OneWay { from, to },
                    Fault::Isolate { atm: a },
                    Fault::Isolate { atm: b },
                ];
                is_third || named.contains(&fault)
            };
            faults.any(cuts) || !faults.passes(from, to, iface)
        };
        let holds = [
            Fault::Hold { a, b },
            Fault::Hold { a: b, b: a },
            Fault::Pause { atm: a },
            Fault::Pause { atm: b },
        ];
        let path = Path {
            is_cut: [is_cut(a, b), is_cut(b, a)],
            is_held: faults.any(|fault| holds.contains(&fault)),
        };
        let is_lossy = [a, b]
            .iter()
            .any(|atm| faults.has_link_fault(*atm, iface, &[LinkFault::Lossy]));
        let latency_ms = faults.largest(|fault| {
            let Fault::Latency { max_ms } = fault else {
                return None;
            };
            Some(max_ms)
        });
        let latency_ms = latency_ms.max(if is_lossy {
            LOSSY_LATENCY_MS
        } else {
            LATENCY_MS
        });
        let ends = [self.cluster.atms[a].address, self.cluster.atms[b].address];
        self.sim
            .set_link_max_message_latency(ends[0], ends[1], Duration::from_millis(latency_ms));
        if self.nemesis.paths.insert((a, b), path).unwrap_or_default() == path {
            return;
        }
        self.sim.release(ends[0], ends[1]);
        for from in (0..2).filter(|from| path.is_cut[*from]) {
            self.sim.partition_oneway(ends[from], ends[1 - from]);
        }
        if path.is_held && path.is_cut == [false; 2] {
            self.sim.hold(ends[0], ends[1]);
        }
    }
}
