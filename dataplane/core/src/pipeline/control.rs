//! What comes from the replicated state, from the lease and from the clock.

use std::net::Ipv6Addr;

use conf::Protocol;
use model::Instant;
use model::connections::{ConnectionChange, ConnectionKey};
use model::planted::{self, Bug};

use super::Forwarder;
use crate::Lease;
use crate::conntrack::{Connections, Due, Flow, Record};
use crate::counters::Event;
use crate::gate::{Change, TxPermit};
use crate::table::services::ServiceTable;
use crate::{DropReason, ForwardingTable, IfaceId, MacAddr, Sink};

impl Forwarder {
    /// So many records keep [`commit`](Self::commit) well below a millisecond.
    pub const RECORDS_AT_ONCE: usize = 256;

    /// Takes a whole new table. Live connections stay where they are (P8); a table older than the installed one is
    /// ignored. Next hops that are new are asked for at the next [`handle_timeout`](Self::handle_timeout), which is
    /// due at once; VIPs that are new are announced there too, if the lease is held.
    pub fn install(&mut self, table: ForwardingTable, now: Instant) {
        if table.applied_index < self.routes.applied_index {
            return;
        }
        self.connections
            .configure(table.connections_max, table.connection_timeout);
        self.connections.sticky.set_rules(&table.sticky);
        let offers = table.services.iter().flat_map(|service| {
            let servers = service.offering.iter();
            servers.map(|server| (service.id, *server))
        });
        self.connections.set_offers(offers.collect());
        let services = table.services.iter();
        let limited = services.filter(|service| service.max_per_client.is_some());
        self.connections
            .count_clients(limited.map(|service| service.id));
        self.counters.keep(&table);
        let routes = ServiceTable::compile(table, &self.routes, &mut self.ifaces, now);
        let vips_changed = !routes.has_vips_of(&self.routes);
        let peers_changed = !routes.has_peers_of(&self.routes);
        self.routes = routes;
        self.fast_path().void_all();
        self.path_mtus
            .keep(|server| self.routes.is_tunnel_end(server));
        if peers_changed {
            self.connections.begin_review();
        }
        self.review_some();
        if vips_changed {
            self.speaker.vips_changed(now);
        }
    }

    /// Brings some more connections in line with the ownership and the table.
    pub(super) fn review_some(&mut self) {
        for id in self.connections.review_some() {
            self.link(id);
        }
    }

    /// The IPv6 addresses of an interface have changed; see [`Interface`](crate::Interface).
    pub fn set_addresses6(
        &mut self,
        iface: IfaceId,
        address6: Option<Ipv6Addr>,
        link_local: Option<Ipv6Addr>,
    ) {
        let interface = &mut self.ifaces.get_mut(iface).interface;
        interface.address6 = address6;
        interface.link_local = link_local;
        self.fast_path().void_all();
    }

    /// Our Ethernet address on an interface, and its MTU, are these now.
    pub fn set_link(&mut self, iface: IfaceId, mac: MacAddr, mtu: u16) {
        let interface = &mut self.ifaces.get_mut(iface).interface;
        interface.mac = mac;
        interface.mtu = mtu;
        self.fast_path().void_all();
    }

    /// The network may know another way to us than the one that leads here now: who speaks for the VIPs announces them anew.
    pub fn links_changed(&mut self, now: Instant) {
        self.speaker.vips_changed(now);
    }

    /// Takes the lease as it is known now; called before each batch.
    ///
    /// The first lease of a new epoch throws away what was held in an older one, gives every connection a full
    /// timeout and starts the announcements. A lease of an epoch older than one that was seen counts as none.
    pub fn set_lease(&mut self, lease: Option<Lease>, now: Instant, out: &mut impl Sink) {
        match self.gate.set(lease) {
            Change::None => {}
            Change::Gone => {
                self.fast_path().void_all();
                self.drop_held(DropReason::NotActive);
                self.connections.end_ownership();
            }
            Change::NewEpoch => {
                self.fast_path().void_all();
                self.drop_held(DropReason::LeaseExpired);
                self.connections.begin_ownership(now);
                self.review_some();
                self.begin_ports(lease.map_or(0, |lease| lease.epoch.0));
                self.speaker.begin(now);
            }
        }
        // Before any packet of a client.
        if self.speaker.is_beginning() {
            self.announce(now, out);
        }
    }

    /// The announcements of the last batch did not leave, for the lease had run out: they start again, ahead of everything else
    /// that the next lease allows.
    pub fn announce_again(&mut self, now: Instant) {
        self.fast_path().void_all();
        self.speaker.begin(now);
    }

    /// Applies committed records in the order of the log, on the active ATM and on backups alike. On the active one
    /// the held frame of an opened connection is sent, if the lease is still held.
    pub fn commit(&mut self, changes: &[ConnectionChange], now: Instant, out: &mut impl Sink) {
        for change in changes {
            let key = match change {
                ConnectionChange::Open(key, _) | ConnectionChange::Close(key) => key,
                ConnectionChange::Unstick(client) => {
                    self.counters.note(Event::ClientForgotten);
                    self.connections.sticky.unstick(*client);
                    continue;
                }
            };
            let flow = Flow::from_key(key);
            let known = self.connections.find_reviewed(flow);
            match (*change, known) {
                (ConnectionChange::Open(_, binding), Some(id)) => {
                    self.drop_stranger(id, flow, binding);
                    self.connections.confirm(id, binding, now);
                    self.link(id);
                    let entry = self.connections.get(id);
                    let is_open = entry.is_some_and(|entry| entry.is_open());
                    let sticky = &mut self.connections.sticky;
                    sticky.set(flow, binding.server, true, is_open, now);
                    self.release(id, now, out);
                }
                (ConnectionChange::Open(_, binding), None) => {
                    let first_hand = self.gate.may_speak(now).is_ok();
                    let protocol = self.protocol_of(flow);
                    let id = self
                        .connections
                        .adopt(flow, protocol, binding, first_hand, now);
                    let sticky = &mut self.connections.sticky;
                    sticky.set(flow, binding.server, true, id.is_some(), now);
                    match id {
                        Some(id) => self.link(id),
                        None => self.counters.note(Event::RecordIgnored),
                    }
                }
                (ConnectionChange::Close(_), Some(id)) => self.closed(id, now, out),
                (ConnectionChange::Close(_), None) | (ConnectionChange::Unstick(_), _) => {}
            }
        }
    }

    /// That of a connection's service; of one that this table has not yet, the one whose connections may be silent for longer.
    pub(super) fn protocol_of(&self, flow: Flow) -> Protocol {
        let service = self.routes.service_of(flow.service());
        service.map_or(Protocol::Tcp, |service| service.protocol)
    }

    /// The record of this connection was refused by the replicated state, or the replicator gave it up. A connection
    /// that waited for it is forgotten with its frame; one that did not goes on without a record.
    pub fn refuse(&mut self, key: ConnectionKey, _now: Instant) {
        let Some(id) = self.connections.find(Flow::from_key(&key)) else {
            return;
        };
        let Some(entry) = self.connections.get(id) else {
            return;
        };
        match (entry.record, entry.waits()) {
            (_, true) => {
                self.forget_held(id, DropReason::RecordRefused);
            }
            (Record::Asked, false) => self.connections.forget_record(id),
            (Record::Local | Record::Committed, false) => {}
        }
    }

    /// The next instant at which [`handle_timeout`](Self::handle_timeout) has something to do; `None`: nothing to wait for.
    /// May be in the past: then there is work left.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let announcement = self
            .gate
            .lease()
            .and_then(|lease| self.speaker.due().filter(|&due| due < lease.until));
        let sides = self.ifaces.iter().map(|(_, side)| side);
        let questions =
            sides.flat_map(|side| [side.neighbours.poll_timeout(), side.group.poll_timeout()]);
        let question = questions.flatten().min();
        let question = question.filter(|_| self.may_ask());
        let parts = self.fragments.poll_timeout();
        [
            announcement,
            question,
            parts,
            self.path_mtus.poll_timeout(),
            self.conflicts.poll_timeout(),
            self.connections.poll_timeout(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Announces, asks for next hops, ends holds and idle connections. Bounded work: when more is due,
    /// [`poll_timeout`](Self::poll_timeout) says so. Calling early does nothing.
    pub fn handle_timeout(&mut self, now: Instant, out: &mut impl Sink) {
        self.announce(now, out);
        if self.may_ask() {
            for (iface, side) in self.ifaces.iter_mut() {
                let (interface, counters) = (&side.interface, &mut self.counters);
                if side.neighbours.ask(iface, interface, now, out, counters) {
                    self.connections.fast_path.void_all();
                }
                side.group.ask(iface, interface, now, out, counters);
            }
        }
        if self.path_mtus.expire(now) {
            self.fast_path().void_all();
        }
        self.conflicts.expire(now);
        self.fragments.expire(now);
        self.count_parts();
        self.review_some();
        self.expire(now, out);
    }

    /// Our own address is never a VIP; were it one, asking in its name would claim it.
    fn may_ask(&self) -> bool {
        let mut ours = self.ifaces.iter().map(|(_, side)| side.interface.address);
        !ours.any(|address| self.routes.is_vip(address.into()))
    }

    fn announce<S: Sink>(&mut self, now: Instant, out: &mut S) {
        match self.gate.permit(now, out) {
            Ok(mut permit) => self.speaker.announce(
                &self.ifaces,
                &self.routes,
                now,
                &mut permit,
                &mut self.counters,
            ),
            Err(_) => {
                if let Some(lease) = self.gate.lease() {
                    self.speaker.postpone(lease.until);
                }
            }
        }
    }

    fn expire<S: Sink>(&mut self, now: Instant, out: &mut S) {
        let mut budget = Connections::expire_budget();
        while let Some(forgotten) = self.connections.sticky.next_due(now, &mut budget) {
            let key = forgotten.key;
            match self.gate.permit(now, out) {
                // Nobody else knows of it.
                _ if !forgotten.recorded => self.connections.sticky.forget(key),
                // It goes when the record of its end is committed.
                Ok(mut permit) => {
                    let _no_room_yet = !permit.unstick(key);
                }
                // Who is active knows better.
                Err(_) => {
                    let persist = self.connections.sticky.persist(key);
                    self.connections.sticky.ask_again(key, persist, now);
                }
            }
        }
        while let Some((id, due)) = self
            .connections
            .next_due(now, &mut budget, |key| out.last_use(key))
        {
            let event = match due {
                Due::HoldExpired => {
                    self.forget_held(id, DropReason::HoldExpired);
                    continue;
                }
                Due::Over => Some(Event::ConnectionClosed),
                Due::Idle => Some(Event::ConnectionExpired),
                // It was counted.
                Due::Leaving => None,
            };
            let ended = match self.gate.permit(now, out) {
                Ok(mut permit) => self.end(id, now, &mut permit),
                // Who is active knows better.
                Err(_) if planted::is(Bug::ExpiryByLocalClock) => {
                    self.connections.remove(id);
                    true
                }
                Err(_) => false,
            };
            match event {
                _ if !ended => self.connections.put_off(now),
                Some(event) => self.counters.note(event),
                None => {}
            }
        }
    }

    /// Ends a connection: at once if nobody else knows of it, else when the record of its end is
    /// committed. `false`: the replicator has no room.
    pub(super) fn end<S: Sink>(
        &mut self,
        id: u32,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> bool {
        let Some(entry) = self.connections.get(id) else {
            return true;
        };
        if entry.record == Record::Local {
            self.connections.remove(id);
            return true;
        }
        let asked = permit.close(entry.flow.key());
        if asked {
            self.connections.leave(id, now);
        }
        asked
    }

    /// The end of a connection was committed. If it spoke again meanwhile, its opening is
    /// replicated anew rather than breaking what lives.
    fn closed<S: Sink>(&mut self, id: u32, now: Instant, out: &mut S) {
        let Some(entry) = self.connections.get(id) else {
            return;
        };
        let (flow, binding, record) = (entry.flow, entry.binding, entry.record);
        let lives = entry.is_open();
        if entry.waits() {
            // An older connection with the same key ended; this one has its own record on the way.
            return;
        }
        if let Ok(mut permit) = self.gate.permit(now, out) {
            if record == Record::Asked {
                return;
            }
            if lives && permit.open(flow.key(), binding) {
                self.counters.note(Event::ConnectionReopened);
                self.connections.reopened(id);
                return;
            }
        }
        self.connections.remove(id);
    }
}
