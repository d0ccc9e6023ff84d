//! Lists what the kernel's fast path must be told of the connection table (ADR-0065).
//!
//! Invariant: while the journal is on, it names each key whose binding may differ from its entry.

use std::net::IpAddr;

use conf::Protocol;
use model::Instant;
use model::ids::VirtualServiceId;

use super::shares::ByService;
use super::{Connection, Entries};
use crate::flow::{Direction, Flow, ReverseKey};
use crate::{FiveTuple, IfaceId};

/// The packets of one direction of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Half {
    Requests(Flow),
    Replies(ReverseKey),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// This binding must be written again, or removed.
    Binding(Half),
    /// The forwarder has sent a packet from this interface that the kernel could have sent.
    Forwarded(Flow, Direction, IfaceId),
    /// The forwarder has opened a connection by hash or with a note.
    Opened(Flow),
    /// The routes through this neighbour may be out of date.
    Neighbour(IpAddr),
    /// All paths and rules may be out of date.
    Table,
    /// So may all routes.
    Routes,
}

/// Whether the kernel forwards a connection's packets without a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Offloading {
    No,
    Quiet,
    /// The kernel cannot forward some of its packets, and the others must not overtake those.
    Never,
}

#[derive(Debug, Default)]
pub(crate) struct Journal {
    /// `None` while the journal is off.
    changes: Option<Vec<Change>>,
    /// The VIP and protocol of each service. They outlast it, because its entries may.
    services: ByService<Option<(IpAddr, Protocol)>>,
}

impl Journal {
    /// Empties the journal, and switches it on or off.
    pub(crate) fn restart(&mut self, is_on: bool) {
        self.changes = is_on.then(Vec::new);
    }

    #[inline]
    pub(crate) const fn is_on(&self) -> bool {
        self.changes.is_some()
    }

    #[inline]
    pub(crate) fn push(&mut self, change: Change) {
        if let Some(changes) = &mut self.changes
            && changes.last() != Some(&change)
        {
            changes.push(change);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.changes.as_ref().map_or(0, Vec::len)
    }

    /// Forgets the changes since the journal had this length, because the kernel has them already.
    pub(crate) fn truncate(&mut self, len: usize) {
        self.changes.iter_mut().for_each(|all| all.truncate(len));
    }

    pub(crate) fn take(&mut self) -> Vec<Change> {
        let changes = self.changes.as_mut();
        changes.map(std::mem::take).unwrap_or_default()
    }

    /// Returns whether a binding of this service is yet to be written or removed.
    pub(crate) fn names(&self, service: VirtualServiceId) -> bool {
        let mut changes = self.changes.iter().flatten();
        changes
            .any(|it| matches!(it, Change::Binding(Half::Requests(it)) if it.service() == service))
    }

    /// Notes a service's VIP and protocol, and returns the previous ones.
    pub(crate) fn set_service(
        &mut self,
        id: VirtualServiceId,
        end: (IpAddr, Protocol),
    ) -> Option<(IpAddr, Protocol)> {
        self.services.get_mut(id).replace(end)
    }

    /// Returns the five-tuple of these packets, or `None` if no table has had their service.
    pub(crate) fn five_tuple(&self, half: Half) -> Option<FiveTuple> {
        let (protocol, source, destination) = match half {
            Half::Requests(it) => {
                let (vip, protocol) = self.services.get(it.service())?;
                (protocol, (it.client(), it.port()), (vip, it.vip_port()))
            }
            Half::Replies(it) => {
                let (server, peer) = ((it.server, it.server_port), (it.peer, it.peer_port));
                (it.protocol, server, peer)
            }
        };
        Some(FiveTuple {
            protocol,
            source: source.into(),
            destination: destination.into(),
        })
    }
}

impl Connection {
    /// Returns whether the kernel may forward any of the connection's packets.
    pub(crate) fn suits_kernel(&self) -> bool {
        !self.is_local && self.offloading != Offloading::Never
    }

    /// Returns whether the ordinary packets in this direction change nothing but the idle time.
    pub(crate) fn is_steady(&self, direction: Direction) -> bool {
        let is_sampled = self.is_sampled && direction == Direction::ToServer;
        self.is_established() && self.may_offload() && !is_sampled
    }
}

impl Entries {
    /// Returns the directions of a connection that pass through the ATM.
    pub(crate) fn halves(&self, id: u32) -> impl Iterator<Item = Half> + use<> {
        let replies = self.by_reverse_key.get(&self[id]).map(Half::Replies);
        std::iter::once(Half::Requests(self[id].flow)).chain(replies)
    }

    /// Offers a connection to the kernel, after a packet that `fits` its fast path or does not.
    #[inline]
    pub(crate) fn offer(&mut self, id: u32, direction: Direction, iface: IfaceId, fits: bool) {
        let entry = &self[id];
        let may_bypass = || entry.record.is_reported() || entry.is_steady(direction);
        if !self.journal.is_on() || !entry.suits_kernel() || !may_bypass() {
            return;
        }
        if fits {
            let change = Change::Forwarded(entry.flow, direction, iface);
            self.journal.push(change);
        } else {
            self.get_mut(id).offloading = Offloading::Never;
            self.rebind(id);
        }
    }

    /// Notes that the kernel has got a quiet binding for a connection.
    pub(crate) fn set_quiet(&mut self, id: u32) {
        self.get_mut(id).offloading = Offloading::Quiet;
    }

    /// Ends a connection's quiet bindings, if it has any.
    #[inline]
    pub(super) fn withdraw(&mut self, id: u32) {
        if self[id].offloading == Offloading::Quiet {
            self.rebind(id);
        }
    }

    /// Has a connection's bindings written again. That ends the quiet ones.
    #[inline]
    pub(crate) fn rebind(&mut self, id: u32) {
        if self[id].offloading == Offloading::Quiet {
            self.get_mut(id).offloading = Offloading::No;
        }
        if self.journal.is_on() {
            for half in self.halves(id) {
                self.journal.push(Change::Binding(half));
            }
        }
    }

    /// Has the bindings of a slice of entries written to an emptied map. Returns false if there are
    /// no entries from `first` on.
    pub(crate) fn bind_some(&mut self, first: usize, len: usize, now: Instant) -> bool {
        let ids = self.slice(first, len);
        for id in ids.clone() {
            // The time of its last packet is lost, and an open connection must not look idle.
            self.sync_last_use(id, now, |_| Some(now));
            if !self[id].is_free() {
                self.rebind(id);
            }
        }
        !ids.is_empty()
    }

    /// Returns when the kernel last forwarded a packet of a connection without a report.
    pub(super) fn last_use(
        &self,
        id: u32,
        read: impl Fn(&FiveTuple) -> Option<Instant>,
    ) -> Option<Instant> {
        let halves = self.halves(id);
        let halves = halves.filter(|_| self[id].offloading == Offloading::Quiet);
        halves
            .filter_map(|half| read(&self.journal.five_tuple(half)?))
            .max()
    }

    /// Updates `seen` from the packets that the kernel's fast path has forwarded.
    #[cold]
    pub(crate) fn sync_last_use(
        &mut self,
        id: u32,
        now: Instant,
        last_use: impl Fn(&FiveTuple) -> Option<Instant>,
    ) {
        if self[id].is_established()
            && let Some(used) = self.last_use(id, last_use)
        {
            let entry = self.get_mut(id);
            entry.seen = entry.seen.max(used.min(now));
        }
    }
}
