//! The present state of the ATMs and of their faults, which all checks read.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use model::ha::ownership::AddressRole;
use node::AtmView;

use super::Atm;
use crate::configuration::{self, SERVERS, vip};
use crate::fault::{Fault, LinkFault, Severity};
use crate::machine::{Conditions, IFACES};
use crate::shape::{Placement, Shape};

/// The faults that stop all frames from an ATM, and those that stop all frames to it.
pub(super) const STOP_SENDING: [LinkFault; 3] =
    [LinkFault::NoCarrier, LinkFault::Silent, LinkFault::Mute];
pub(super) const STOP_RECEIVING: [LinkFault; 3] =
    [LinkFault::NoCarrier, LinkFault::Silent, LinkFault::Deaf];

pub(super) struct Cluster {
    /// The shape that the operators most recently requested.
    pub(super) shape: Shape,
    pub(super) atms: Vec<Atm>,
    pub(super) faults: InjectedFaults,
    pub(super) now_ms: u64,
    pub(super) has_had_bad_disk: bool,
}

impl Cluster {
    pub(super) fn now(&self) -> Duration {
        Duration::from_millis(self.now_ms)
    }

    pub(super) fn active(&self) -> Option<usize> {
        let now = self.now();
        self.atms.iter().position(|atm| {
            atm.lease
                .is_some_and(|lease| now < atm.machine.clock.true_time(lease.until))
        })
    }

    /// Returns true if an ATM's process exists and gets CPU time.
    pub(super) fn is_running(&self, atm: usize) -> bool {
        self.atms[atm].machine.atm().is_some() && !self.faults.is_stalled(atm)
    }

    /// Returns true if no fault of `severity` or above has been in effect in the last `for_ms`.
    pub(super) fn is_free_of(&self, severity: Severity, for_ms: u64) -> bool {
        let mut times = self.faults.last_ms.range(severity..);
        times.all(|(_, last_ms)| last_ms + for_ms < self.now_ms)
    }

    pub(super) fn is_forwarding(&self, atm: usize) -> bool {
        let (lease, clock) = (self.atms[atm].forwarding, &self.atms[atm].machine.clock);
        lease.map(|lease| clock.true_time(lease.until)) > Some(self.now())
    }

    /// Returns the ATMs that have a lease and a role for a virtual host.
    pub(super) fn servers_of(&self, host: usize) -> impl Iterator<Item = usize> {
        let has_role = move |atm: &usize| self.atms[*atm].roles[host] != AddressRole::None;
        (0..self.atms.len())
            .filter(has_role)
            .filter(|atm| self.is_forwarding(*atm))
    }

    /// Returns true if the connections that `atm` accepts are not replicated to any other ATM.
    pub(super) fn has_no_backup(&self, atm: usize) -> bool {
        let atm = &self.atms[atm];
        let now = atm.machine.clock.at(Duration::from_millis(self.now_ms));
        let has_notes = atm.machine.atm().is_some_and(|it| it.has_note_quorum(now));
        let is_alone = atm.is_alone() && !has_notes;
        match self.shape.has_tie_breaker {
            true => is_alone || atm.voters().len() < 2,
            // Below format level 3, a disk may stop the replication (ADR-0051).
            false => {
                is_alone
                    && self.has_had_bad_disk
                    && atm
                        .machine
                        .atm()
                        .is_some_and(|it| it.state(|state, _| state.has_notes()) == Some(false))
            }
        }
    }

    pub(super) fn is_pair(&self) -> bool {
        self.shape.has_tie_breaker && self.shape.atms == 2
    }

    /// Checks that every address is served. If node leases are on, also checks that every ATM has
    /// regained its lease.
    pub(super) fn all_forward(&self) -> Result<(), String> {
        for (index, host) in self.shape.hosts.iter().enumerate() {
            let address = vip(index);
            let serves = |atm| !host.is_floating || self.uses_address(atm, address);
            if !self.servers_of(index).any(serves) {
                return Err(format!("no ATM serves {address}"));
            }
        }
        for (index, atm) in self.atms.iter().enumerate() {
            let hosts = self.shape.hosts.iter().zip(&atm.roles).enumerate();
            let mut shared = hosts.filter(|(_, (host, role))| {
                // Connections that use an earlier forwarding method may pin an address to one ATM.
                let is_ecmp = matches!(role, AddressRole::Ecmp { .. }) || !self.shape.redraws;
                host.placement == Placement::All && is_ecmp
            });
            let routes = atm.machine.routes();
            if self.shape.needs_node_leases()
                && self.shape.witness() != Some(index)
                && atm.voters().contains(&atm.machine.name)
                && !(self.is_forwarding(index)
                    && shared.all(|(host, _)| routes.contains(&vip(host))))
            {
                return Err(format!("atm{} has no node lease, or no route", index + 1));
            }
        }
        Ok(())
    }

    /// Returns the state of an ATM's process, if it has one.
    pub(super) fn view(&self, atm: usize) -> Option<AtmView> {
        self.atms[atm].machine.atm()
    }

    pub(super) fn uses_address(&self, atm: usize, address: Ipv4Addr) -> bool {
        let kernel = &self.atms[atm].machine.kernel;
        kernel.uses_address(address, self.now())
    }
}

#[derive(Default)]
pub(super) struct InjectedFaults {
    pub(super) count: usize,
    /// The faults that are in effect, each with the time at which it ends.
    pub(super) in_effect: Vec<(u64, Fault)>,
    /// The last time at which a fault of each severity was in effect.
    pub(super) last_ms: BTreeMap<Severity, u64>,
}

impl InjectedFaults {
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = Fault> {
        self.in_effect.iter().map(|(_, fault)| *fault)
    }

    /// Returns true if a fault that is in effect satisfies `is_meant`.
    pub(super) fn any(&self, is_meant: impl Fn(Fault) -> bool) -> bool {
        self.iter().any(is_meant)
    }

    pub(super) fn has(&self, fault: Fault) -> bool {
        self.any(|it| it == fault)
    }

    /// Returns the maximum of `amount` over the active faults, or 0.
    pub(super) fn largest(&self, amount: impl Fn(Fault) -> Option<u64>) -> u64 {
        self.iter().filter_map(amount).max().unwrap_or(0)
    }

    pub(super) fn is_stalled(&self, atm: usize) -> bool {
        self.has(Fault::Pause { atm }) || self.has(Fault::StalledEngine { atm })
    }

    pub(super) fn conditions(&self, atm: usize) -> Conditions {
        let is_unpingable = |&server: &u8| {
            let iface = configuration::server_iface(server);
            self.has(Fault::DeadServer { server }) || !self.has_link(atm, iface)
        };
        let unpingable = (0..SERVERS).filter(is_unpingable);
        Conditions {
            lacks_carrier: [0, 1].map(|it| self.has_link_fault(atm, it, &[LinkFault::NoCarrier])),
            is_paused: self.has(Fault::Pause { atm }),
            is_stalled: self.is_stalled(atm),
            unpingable: unpingable
                .map(|it| configuration::server(it).into())
                .collect(),
            lacks_uplink: self.has(Fault::NoUplink { atm }),
            cannot_connect: self.has(Fault::NoNewConnections),
            firewall_delay_ms: self.largest(|fault| {
                let Fault::SlowFirewall { atm: own, delay_ms } = fault else {
                    return None;
                };
                (own == atm).then_some(delay_ms)
            }),
            checks_fail: self.has(Fault::FailingChecks { atm }),
            netlink_hangs: self.has(Fault::HungNetlink { atm }),
            programs_hang: self.has(Fault::HungPrograms { atm }),
        }
    }

    pub(super) fn has_link_fault(&self, index: usize, on: usize, meant: &[LinkFault]) -> bool {
        self.any(|it| {
            matches!(it, Fault::Link { atm, iface, fault }
                if atm == index && iface.is_none_or(|it| it == on) && meant.contains(&fault))
        })
    }

    /// Returns true if an interface can both send and receive.
    pub(super) fn has_link(&self, atm: usize, iface: usize) -> bool {
        !self.has_link_fault(atm, iface, &STOP_SENDING)
            && !self.has_link_fault(atm, iface, &STOP_RECEIVING)
    }

    /// Returns true if frames from one ATM can reach another on an interface.
    pub(super) fn passes(&self, from: usize, to: usize, iface: usize) -> bool {
        let is_isolated =
            |atm| self.has(Fault::Split { atm }) || self.has(Fault::IsolatedPorts { atm });
        !(self.has_link_fault(from, iface, &STOP_SENDING)
            || self.has_link_fault(to, iface, &STOP_RECEIVING)
            || [from, to].into_iter().any(is_isolated))
    }

    /// Returns true if the tie-breaker carries packets between two ATMs.
    pub(super) fn routes(&self, a: usize, b: usize) -> bool {
        let is_served = |atm| self.reaches_tie_breaker(atm) && !self.has(Fault::Split { atm });
        is_served(a) && is_served(b) && !self.has(Fault::ShortArp)
    }

    /// Returns true if frames pass between two ATMs, in both directions.
    pub(super) fn are_connected(&self, a: usize, b: usize) -> bool {
        (0..IFACES).any(|iface| self.passes(a, b, iface) && self.passes(b, a, iface))
    }

    pub(super) fn reaches_tie_breaker(&self, atm: usize) -> bool {
        let is_down =
            |fault| matches!(fault, Fault::TieBreakerDown { atms } if atms & (1 << atm) != 0);
        self.has_link(atm, 0) && !self.any(is_down)
    }
}
