//! Injects and heals faults.

use std::net::IpAddr;
use std::time::Duration;

use super::{Atm, LATENCY, PendingHeal, World};
use crate::configuration;
use crate::fault::Fault;
use crate::machine::{Disk, DiskFault, Machine};
use crate::operators::ServerChange;

impl World<'_> {
    pub(super) fn inject(&mut self, fault: Fault) {
        self.faults += 1;
        if self.plan.verbose {
            eprintln!("{} ms: {fault:?}", self.now_ms);
        }
        self.promises.note_fault(self.now_ms, fault);
        self.node_leases.note_fault(self.now_ms, fault);
        let after = match fault {
            Fault::Rehash => {
                self.node_leases.rehashes += 1;
                return;
            }
            Fault::CutFromActive { backup, for_ms } => {
                let (a, count) = (self.active().unwrap_or(0), self.atms.len());
                let b = (a + 1 + backup % (count - 1)) % count;
                return self.inject(Fault::Cut { a, b, for_ms });
            }
            Fault::Crash { atm, down_ms } => {
                self.end(atm, down_ms, Machine::crashed);
                return;
            }
            Fault::Kill { atm, down_ms } => {
                self.end(atm, down_ms, Machine::killed);
                return;
            }
            Fault::Stop { atm, down_ms } => {
                let atm = &mut self.atms[atm];
                if atm.machine.atm().is_some() {
                    atm.stops_for = Some(down_ms);
                    atm.machine.terminate.notify_waiters();
                }
                return;
            }
            Fault::PowerCut { down_ms } => {
                for atm in 0..self.atms.len() {
                    self.end(atm, down_ms, Machine::crashed);
                }
                return;
            }
            Fault::Cut { a, b, for_ms } => {
                self.sim
                    .partition(self.atms[a].address, self.atms[b].address);
                for_ms
            }
            Fault::OneWay { from, to, for_ms } => {
                self.sim
                    .partition_oneway(self.atms[from].address, self.atms[to].address);
                for_ms
            }
            Fault::Isolate { atm, for_ms }
            | Fault::Split { atm, for_ms }
            | Fault::LinkDown { atm, for_ms, .. } => {
                for other in self.others(atm) {
                    self.sim.partition(self.atms[atm].address, other);
                }
                for_ms
            }
            Fault::Pause { atm, for_ms } => {
                for other in self.others(atm) {
                    self.sim.hold(self.atms[atm].address, other);
                }
                self.atms[atm].machine.stall(true);
                for_ms
            }
            Fault::TieBreakerDown { for_ms, .. }
            | Fault::SlowTieBreaker { for_ms, .. }
            | Fault::DeadServer { for_ms, .. }
            | Fault::Spray { for_ms }
            | Fault::ForeignOwner { for_ms } => for_ms,
            Fault::CrashActive { down_ms } => {
                self.pending_crashes.push(down_ms);
                return;
            }
            Fault::Burst { count, idle_ms } => {
                for _ in 0..count {
                    self.connections.open(self.now_ms, idle_ms);
                }
                return;
            }
            Fault::Reconnect { one_in } => {
                for fin in self.connections.reconnect(self.now_ms, one_in) {
                    self.send(fin);
                }
                return;
            }
            Fault::Drain { server, for_ms } => {
                self.request(ServerChange::Drain(server));
                for_ms
            }
            Fault::Reconfigure { server, for_ms } => {
                self.toggle(server);
                for_ms
            }
            Fault::Bridge { atm, for_ms } => {
                let others = self.others(atm);
                for (position, a) in others.iter().enumerate() {
                    for b in &others[position + 1..] {
                        self.sim.partition(*a, *b);
                    }
                }
                for_ms
            }
            Fault::Hold { a, b, for_ms } => {
                self.sim.hold(self.atms[a].address, self.atms[b].address);
                for_ms
            }
            Fault::Latency { max_ms, for_ms } => {
                self.sim
                    .set_max_message_latency(Duration::from_millis(max_ms));
                for_ms
            }
            Fault::Loss { permille, for_ms } => {
                self.sim.set_fail_rate(permille as f64 / 1000.0);
                for_ms
            }
            Fault::SlowDisk {
                atm,
                sync_ms,
                for_ms,
            } => {
                let slow = DiskFault::Slow(Duration::from_millis(sync_ms));
                self.disk(atm).set_fault(slow);
                for_ms
            }
            Fault::HungDisks { atms, for_ms } => {
                self.set_disk_faults(atms, DiskFault::Hung);
                for_ms
            }
            Fault::FullDisk { atm, for_ms } => {
                self.disk(atm).set_fault(DiskFault::Full);
                for_ms
            }
            Fault::BrokenDisk { atm, for_ms } => {
                self.disk(atm).set_fault(DiskFault::Error);
                for_ms
            }
            Fault::StalledEngine { atm, for_ms } => {
                self.atms[atm].machine.stall(true);
                for_ms
            }
            Fault::Leaves { atm, for_ms } => {
                self.pool.out.set(Some(atm));
                for_ms
            }
            Fault::Transfer { to } => {
                let to = &self.atms[to].machine.name;
                for atm in self.atms.iter().filter_map(|atm| atm.machine.atm()) {
                    atm.transfer_leadership(to);
                }
                return;
            }
            Fault::Election { atm } => {
                self.atms[atm].machine.election.notify_waiters();
                return;
            }
            Fault::Switchover { to } => {
                self.requests.borrow_mut().push(to);
                return;
            }
        };
        self.pending_heals.push(PendingHeal {
            at_ms: self.now_ms + after,
            fault,
        });
        self.update_kernels();
    }

    /// Crashes the active ATM if a [`Fault::CrashActive`] waits for one.
    pub(super) fn crash_active(&mut self) {
        if let Some(atm) = self.active()
            && let Some(down_ms) = self.pending_crashes.pop()
        {
            self.inject(Fault::Crash { atm, down_ms });
        }
    }

    fn request(&self, change: ServerChange) {
        let atm = self.active().unwrap_or(0);
        self.server_changes.borrow_mut().push((atm, change));
    }

    /// Removes a server from the configuration, or adds it.
    fn toggle(&self, server: u8) {
        let toggled = &self.pool.toggled;
        toggled.set(toggled.get() ^ (1 << server));
        self.request(ServerChange::Reconfigure);
    }

    /// Returns true if a fault that is in effect satisfies `is_meant`.
    pub(super) fn suffers(&self, is_meant: impl Fn(Fault) -> bool) -> bool {
        self.pending_heals.iter().any(|heal| is_meant(heal.fault))
    }

    pub(super) fn is_paused(&self, index: usize) -> bool {
        self.suffers(|fault| matches!(fault, Fault::Pause { atm, .. } if atm == index))
    }

    fn update_kernels(&self) {
        let is_dead = |index: &u8| {
            self.suffers(
                |fault| matches!(fault, Fault::DeadServer { server, .. } if server == *index),
            )
        };
        let dead = (0..configuration::SERVERS).filter(is_dead);
        let dead: Vec<IpAddr> = dead.map(|it| configuration::server(it).into()).collect();
        for (index, Atm { machine, .. }) in self.atms.iter().enumerate() {
            machine.set_dead_servers(dead.clone());
            let is_down = |fault: Fault| matches!(fault, Fault::LinkDown { atm, silent: false, .. } if atm == index);
            machine.kernel.set_carrier(!self.suffers(is_down));
            machine.kernel.set_paused(self.is_paused(index));
        }
    }

    /// Ends an ATM's process. `discard` drops what is lost with it.
    fn end(&mut self, atm: usize, down_ms: u64, discard: fn(&Machine)) {
        if self.atms[atm].starts_at.is_none() {
            self.sim.crash(self.atms[atm].address);
            discard(&self.atms[atm].machine);
        }
        self.atms[atm].stops_for = None;
        self.atms[atm].starts_at = Some(self.now_ms + down_ms);
    }

    fn others(&self, atm: usize) -> Vec<IpAddr> {
        let all = self.atms.iter().enumerate();
        all.filter(|(index, _)| *index != atm)
            .map(|(_, other)| other.address)
            .collect()
    }

    fn disk(&self, atm: usize) -> &Disk {
        &self.atms[atm].machine.disk
    }

    fn set_disk_faults(&self, atms: u16, fault: DiskFault) {
        for atm in (0..self.atms.len()).filter(|atm| atms & (1 << atm) != 0) {
            self.disk(atm).set_fault(fault);
        }
    }

    pub(super) fn heal_due(&mut self) {
        let now_ms = self.now_ms;
        let (due, later) = self
            .pending_heals
            .drain(..)
            .partition(|heal: &PendingHeal| heal.at_ms <= now_ms);
        self.pending_heals = later;
        for PendingHeal { fault, .. } in due {
            self.promises.note_change(now_ms);
            self.update_kernels();
            match fault {
                Fault::Cut { a, b, .. } => {
                    self.sim.repair(self.atms[a].address, self.atms[b].address)
                }
                Fault::OneWay { from, to, .. } => {
                    self.sim
                        .repair(self.atms[from].address, self.atms[to].address);
                }
                Fault::Pause { atm, .. } => {
                    for other in self.others(atm) {
                        self.sim.release(self.atms[atm].address, other);
                    }
                    self.atms[atm].machine.stall(false);
                }
                Fault::Isolate { atm, .. }
                | Fault::Split { atm, .. }
                | Fault::LinkDown { atm, .. } => {
                    for other in self.others(atm) {
                        self.sim.repair(self.atms[atm].address, other);
                    }
                }
                Fault::Bridge { atm, .. } => {
                    let others = self.others(atm);
                    for (position, a) in others.iter().enumerate() {
                        for b in &others[position + 1..] {
                            self.sim.repair(*a, *b);
                        }
                    }
                }
                Fault::Hold { a, b, .. } => {
                    self.sim.release(self.atms[a].address, self.atms[b].address)
                }
                Fault::Latency { .. } => self.sim.set_max_message_latency(LATENCY),
                Fault::Loss { .. } => self.sim.set_fail_rate(0.0),
                Fault::SlowDisk { atm, .. }
                | Fault::FullDisk { atm, .. }
                | Fault::BrokenDisk { atm, .. } => {
                    self.disk(atm).set_fault(DiskFault::None);
                }
                Fault::HungDisks { atms, .. } => self.set_disk_faults(atms, DiskFault::None),
                Fault::Leaves { .. } => self.pool.out.set(None),
                Fault::StalledEngine { atm, .. } => self.atms[atm].machine.stall(false),
                Fault::Drain { server, .. } => self.request(ServerChange::Enable(server)),
                Fault::Reconfigure { server, .. } => self.toggle(server),
                Fault::Crash { .. }
                | Fault::CrashActive { .. }
                | Fault::CutFromActive { .. }
                | Fault::Rehash
                | Fault::Spray { .. }
                | Fault::Burst { .. }
                | Fault::Reconnect { .. }
                | Fault::DeadServer { .. }
                | Fault::Kill { .. }
                | Fault::Stop { .. }
                | Fault::TieBreakerDown { .. }
                | Fault::SlowTieBreaker { .. }
                | Fault::ForeignOwner { .. }
                | Fault::PowerCut { .. }
                | Fault::Transfer { .. }
                | Fault::Election { .. }
                | Fault::Switchover { .. } => {}
            }
        }
    }

    pub(super) fn restart_due(&mut self) {
        for index in 0..self.atms.len() {
            if self.atms[index]
                .starts_at
                .is_some_and(|at| at <= self.now_ms)
            {
                self.atms[index].starts_at = None;
                self.promises.note_change(self.now_ms);
                if self.plan.verbose {
                    eprintln!("{} ms: atm{} starts", self.now_ms, index + 1);
                }
                // An ATM that restarts in the millisecond of its exit is never seen to be down.
                self.connections
                    .abandon(|_, only_at| only_at == Some(index));
                self.sim.bounce(self.atms[index].address);
            }
        }
    }

    /// Heals all faults and schedules an immediate restart of every crashed ATM.
    pub(super) fn heal(&mut self) {
        for heal in &mut self.pending_heals {
            heal.at_ms = 0;
        }
        self.heal_due();
        self.pending_crashes.clear();
        self.connections.wake(self.now_ms);
        for atm in &mut self.atms {
            atm.machine.disk.set_fault(DiskFault::None);
            atm.machine.stall(false);
            atm.stops_for = atm.stops_for.map(|_| 0);
            if let Some(at) = &mut atm.starts_at {
                *at = self.now_ms;
            }
        }
        let addresses: Vec<_> = self.atms.iter().map(|atm| atm.address).collect();
        for (position, a) in addresses.iter().enumerate() {
            for b in &addresses[position + 1..] {
                self.sim.release(*a, *b);
                self.sim.repair(*a, *b);
            }
        }
    }
}
