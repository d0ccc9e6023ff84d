//! The control interface of the forwarder: tables, sync records, the lease and timers.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use model::Instant;
use model::connections::{ConnectionChange, ConnectionKey};
use model::holdings::AddressRole;
use model::tie_breaker::Request;

use crate::conntrack::{Duty, Flow, Offers, SyncEvent, SyncState};
use crate::gate::{LeaseChange, Resolving};
use crate::pipeline::Forwarder;
use crate::{
    Conflict, DropReason, Event, ForwardingTable, Heard, Hop, IfaceId, Lease, MacAddr, OtherAtms,
    Rank, Rival, Silence, Sink,
};

impl Forwarder {
    /// The number of sync records that [`commit`](Self::commit) applies in well under a
    /// millisecond.
    pub const RECORDS_AT_ONCE: usize = 256;

    /// Installs a new forwarding table, unless it is older than the current one.
    ///
    /// Live connections keep their servers (P8). The next [`handle_timeout`](Self::handle_timeout),
    /// which is due at once, resolves new next hops and, under the lease, announces new VIPs.
    pub fn install(&mut self, table: ForwardingTable, now: Instant) {
        if table.applied_index < self.routing.table.applied_index {
            return;
        }
        self.forget_home_maps();
        self.flows
            .connections
            .configure(table.connections_max, table.connection_timeout);
        self.flows.connections.sticky.set_rules(&table.sticky);
        let services = table.services.iter();
        let limited = services.filter(|service| service.max_per_client.is_some());
        self.flows
            .connections
            .clients
            .set_services(limited.map(|service| service.id));
        let services = table.services.iter();
        let with_homes = services.filter(|service| {
            let is_shared = matches!(table.role(service.vip), AddressRole::Shared { .. });
            !service.homes.current.is_empty() && !is_shared
        });
        self.flows
            .in_doubt
            .set_services(with_homes.map(|service| service.id));
        self.counters.retain(&table);
        let previous = self.routing.install(table, now);
        let offers = self
            .routing
            .table
            .services()
            .iter()
            .map(|it| (it.id, it.offering.clone()));
        self.flows.connections.set_offers(Offers(offers.collect()));
        let has_other_vips = self.routing.table.vips != previous.vips;
        let keys_changed = !self.routing.table.has_reverse_keys_of(&previous);
        self.invalidate_changed(&previous);
        self.follow_roles(&previous, now);

        if keys_changed || has_other_vips {
            self.flows.connections.begin_scan();
        }
        self.flows
            .scan_some(&self.routing.table, &mut self.counters);
        self.begin_settling(now);
        let added = self.routing.table.newly_announced(&previous);
        if has_other_vips || !added.is_empty() {
            self.announcer.add_vips(&added, now);
        }
    }

    /// Updates the IPv6 addresses of an interface; see [`Interface`](crate::Interface).
    pub fn set_addresses6(
        &mut self,
        iface: IfaceId,
        address6: Option<Ipv6Addr>,
        link_local: Option<Ipv6Addr>,
    ) {
        let interface = &mut self.routing.ifaces.get_mut(iface).interface;
        interface.address6 = address6;
        interface.link_local = link_local;
        self.fast_path().invalidate_all();
    }

    /// Replaces [`ForwardingTable::awaiting_firewall`]. The home maps must be withdrawn.
    pub fn set_awaiting_firewall(&mut self, awaiting: crate::AwaitingFirewall, now: Instant) {
        let released = self.routing.table.set_awaiting_firewall(awaiting);
        if !released.is_empty() {
            self.announcer.add_vips(&released, now);
        }
    }

    /// Updates the MAC address and the MTU of an interface.
    pub fn set_link(&mut self, iface: IfaceId, mac: MacAddr, mtu: u16) {
        let interface = &mut self.routing.ifaces.get_mut(iface).interface;
        interface.mac = mac;
        interface.mtu = mtu;
        self.fast_path().invalidate_all();
    }

    /// Announces the VIPs again after a link change, because switches may still associate this ATM
    /// with its old port.
    pub fn links_changed(&mut self, now: Instant) {
        self.announcer.vips_changed(now);
    }

    /// Updates the lease. Call this before each batch of frames.
    ///
    /// The first lease of a new epoch drops all held packets, restarts the timeout of every
    /// connection and begins announcing the VIPs. A lease whose epoch is older than the newest one
    /// seen is treated as `None`.
    pub fn set_lease(&mut self, lease: Option<Lease>, now: Instant, out: &mut impl Sink) {
        match self.gate.set(lease) {
            LeaseChange::None => {}
            LeaseChange::Gone => {
                self.discard_unresolved(now, out);
                self.fast_path().invalidate_all();
                self.flows
                    .drop_held(&mut self.counters, DropReason::NotActive);
                self.flows.connections.timers.stop();
                self.flows
                    .end_epoch(&self.routing.table, &mut self.counters, |_| true, now);
                self.routing.table.forget_outliers();
            }
            LeaseChange::NewEpoch => {
                self.discard_unresolved(now, out);
                self.fast_path().invalidate_all();
                self.flows
                    .drop_held(&mut self.counters, DropReason::LeaseExpired);
                self.flows
                    .end_epoch(&self.routing.table, &mut self.counters, |_| true, now);
                self.flows.connections.begin_ownership(now);
                for service in self.routing.table.services_mut() {
                    service.homes.begin_epoch(now);
                }
                self.begin_settling(now);
                self.routing.table.forget_outliers();
                self.flows
                    .scan_some(&self.routing.table, &mut self.counters);
                self.nat.seed_ports(lease.map_or(0, |lease| lease.epoch.0));
                self.announcer.begin(now);
            }
        }
        self.announce_first(now, out);
    }

    /// Sends the first announcement of a burst, which must precede any forwarded packet. Call this
    /// after [`install`](Self::install), because a table can give this ATM an address.
    pub fn announce_first(&mut self, now: Instant, out: &mut impl Sink) {
        if self.announcer.is_beginning() || self.announcer.has_new_vips(now) {
            self.announce(now, out);
        }
    }

    /// Restarts the announcements, ahead of any other frame. Call this if the last batch was
    /// discarded because the lease had expired.
    pub fn announce_again(&mut self, now: Instant) {
        self.fast_path().invalidate_all();
        self.announcer.begin(now);
    }

    /// Applies committed sync records in log order, on the active ATM and on backups alike. If the
    /// lease is held, it also sends the packets that were waiting for these records.
    pub fn commit(&mut self, changes: &[ConnectionChange], now: Instant, out: &mut impl Sink) {
        let mut out = Resolving::new(out);
        self.apply_records(changes, now, &mut out);
        if !changes.is_empty() {
            self.flows.connections.backlog.note_commit(now);
        }
        self.queue_unresolved(out.unresolved);
    }

    fn apply_records(&mut self, changes: &[ConnectionChange], now: Instant, out: &mut impl Sink) {
        for change in changes {
            let Some(change) = &self.apply_if_shared(*change, now, out) else {
                continue;
            };
            let key = match change {
                ConnectionChange::Open(key, _)
                | ConnectionChange::Close(key)
                | ConnectionChange::Shared(key, _) => key,
                ConnectionChange::Unstick(client) => {
                    self.counters.count_event(Event::ClientForgotten);
                    self.flows.connections.sticky.unstick(*client);
                    continue;
                }
                ConnectionChange::Stick(client, server) => {
                    self.flows.connections.sticky.stick(*client, *server, now);
                    continue;
                }
            };
            let flow = Flow::from_key(key);
            let known = self.flows.connections.find_current(flow);
            if let ConnectionChange::Open(_, binding) = *change
                && self.routing.lacks_route_back(flow, binding)
            {
                self.counters.count_event(Event::ClientUnroutable);
            }
            self.flows.evicted.remove(&flow);
            let is_closing = if matches!(change, ConnectionChange::Open(..)) {
                self.flows.in_doubt.apply_open(flow, now)
            } else {
                self.flows.in_doubt.apply_close(flow, now);
                false
            };
            let waits = known.is_some_and(|id| self.flows.connections[id].waits());
            match (*change, known) {
                (ConnectionChange::Open(_, binding), Some(id)) if is_closing && waits => {
                    // The connection goes on waiting, because its own record follows the close record.
                    self.flows
                        .connections
                        .sync(id, SyncEvent::RecordedWhilePending);
                    self.flows.connections.set_binding(id, binding);
                    self.flows.link(&self.routing.table, &mut self.counters, id);
                }
                (ConnectionChange::Open(_, binding), Some(id)) => {
                    self.flows.drop_if_rebound(
                        &self.routing.table,
                        &mut self.counters,
                        id,
                        flow,
                        binding,
                    );
                    self.flows.connections.confirm(id, binding, now);
                    self.flows.link(&self.routing.table, &mut self.counters, id);
                    let is_open = self.flows.connections[id].is_open();
                    let sticky = &mut self.flows.connections.sticky;
                    sticky.set(flow, binding.server, true, is_open, now);
                    self.flows.release(
                        &mut self.routing,
                        &mut self.emitter,
                        &mut self.counters,
                        id,
                        now,
                        self.gate.permit(now, out),
                    );
                }
                (ConnectionChange::Open(_, binding), None) => {
                    let is_ours = self.flows.connections.duties.of(flow.service()) == Duty::All;
                    let first_hand = is_ours && self.gate.check_lease(now).is_ok();
                    let protocol = self.routing.table.protocol_of(flow);
                    let id = self
                        .flows
                        .connections
                        .adopt(flow, protocol, binding, first_hand, now);
                    if is_closing
                        && is_ours
                        && let Some(id) = id
                    {
                        self.flows.connections.leave(id, now);
                    }
                    let sticky = &mut self.flows.connections.sticky;
                    sticky.set(flow, binding.server, true, id.is_some(), now);
                    match id {
                        Some(id) => self.flows.link(&self.routing.table, &mut self.counters, id),
                        None => self.counters.count_event(Event::RecordIgnored),
                    }
                }
                (ConnectionChange::Close(_), Some(id)) => {
                    self.flows
                        .apply_close(&self.gate, &mut self.counters, id, now, out)
                }
                (ConnectionChange::Close(_), None)
                | (
                    ConnectionChange::Unstick(_)
                    | ConnectionChange::Stick(..)
                    | ConnectionChange::Shared(..),
                    _,
                ) => {}
            }
        }
    }

    /// Reports that a connection's sync record was rejected or abandoned. A connection that was
    /// waiting for it is dropped with its packets. One at its home asks again, and any other
    /// continues unreplicated. One of a shared address is decided again.
    pub fn refuse(&mut self, key: ConnectionKey, now: Instant) {
        let flow = Flow::from_key(&key);
        if self.flows.waits.retry(flow, now) {
            return;
        }
        let Some(id) = self.flows.connections.find(flow) else {
            return;
        };
        let entry = &self.flows.connections[id];
        if entry.waits() {
            self.flows
                .forget_held(&mut self.counters, id, DropReason::RecordRefused);
            self.flows.connections.backlog.note_refusal(now);
        } else if entry.record.is_requested() {
            let is_over = entry.record == SyncState::Requested && entry.is_leaving();
            self.flows.connections.sync(id, SyncEvent::OpenRefused);
            if is_over {
                self.flows.connections.remove(id);
            }
            self.flows.in_doubt.note_abandoned(flow, now);
        }
    }

    /// Returns when [`handle_timeout`](Self::handle_timeout) should next be called, or `None` if no
    /// timer is running. A time in the past means that it should be called immediately.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let nics = self.routing.ifaces.iter().map(|(_, nic)| nic);
        let solicitations =
            nics.flat_map(|nic| [nic.neighbours.poll_timeout(), nic.atms.poll_timeout()]);
        let solicitation = solicitations.flatten().min();
        let solicitation = solicitation.filter(|_| self.routing.may_solicit());
        let parts = self.flows.fragments.poll_timeout();
        [
            self.announcer.poll_timeout(self.gate.lease()),
            solicitation,
            parts,
            self.routing.path_mtus.poll_timeout(),
            self.flows.connections.poll_timeout(),
            self.poll_homes(),
            self.flows.waits.poll_timeout(),
            self.strays.poll_timeout(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Sends due announcements and neighbour requests, and expires held packets and connections.
    ///
    /// Each call does a bounded amount of work; [`poll_timeout`](Self::poll_timeout) shows whether
    /// more is due. Calling it early is harmless.
    pub fn handle_timeout(&mut self, now: Instant, out: &mut impl Sink) {
        self.announce(now, out);
        if self.routing.may_solicit() {
            for (iface, nic) in self.routing.ifaces.iter_mut() {
                let (interface, counters) = (&nic.interface, &mut self.counters);
                let fast_path = &self.flows.connections.fast_path;
                let is_offloaded = |client| fast_path.on_link(client).next().is_some();
                nic.neighbours
                    .solicit(iface, interface, is_offloaded, now, out, counters);
                nic.atms.solicit(iface, interface, now, out, counters);
            }
        }
        self.apply_neighbour_changes(now, out);
        if self.routing.path_mtus.expire(now) {
            self.fast_path().invalidate_all();
        }
        self.announcer.expire(now);
        self.flows.fragments.expire(now);
        self.flows.count_lost_fragments(&mut self.counters);
        self.flows
            .scan_some(&self.routing.table, &mut self.counters);
        self.flows.expire(&self.gate, &mut self.counters, now, out);
        self.tend_homes(now, out);
        self.ask_about_strays(now, out);
        let mut out = Resolving::new(out);
        self.retry_waits(now, &mut out);
        self.queue_unresolved(out.unresolved);
    }

    /// Sets the other ATMs on an interface's network, and which of them is active.
    pub fn set_other_atms(&mut self, iface: IfaceId, others: OtherAtms, now: Instant) {
        let other_is_active = others.active.is_some() && self.gate.lease().is_none();
        if self.routing.ifaces.get_mut(iface).atms.set(others, now) && other_is_active {
            self.flows.connections.forget_unrecorded();
            self.flows
                .scan_some(&self.routing.table, &mut self.counters);
        }
    }

    /// Asks the other ATMs on an interface for their MAC addresses, and also its routers and some
    /// servers and clients if no ATM replies. Call this about once a second. Set `has_dropped` if
    /// frames have been lost since the last call, because the replies may be among them.
    ///
    /// Returns the neighbours that have not replied to the last two calls, if an ATM is among them.
    pub fn probe_link(
        &mut self,
        iface: IfaceId,
        has_dropped: bool,
        out: &mut impl Sink,
    ) -> Option<Silence> {
        /// One reply is enough, so a few servers stand for all.
        const SERVERS_MAX: usize = 8;
        if !self.routing.may_solicit() {
            return None;
        }
        let table = &self.routing.table;
        let default_routes: [IpAddr; 2] =
            [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        let routers = default_routes.map(|any| table.next_hop.lookup(any));
        let is_here = |hop: &Hop| hop.iface == iface && !hop.address.is_unspecified();
        let servers = table.remote_servers();
        let servers = servers.filter_map(|server| table.next_hop.lookup(server));
        let next_hops = routers.into_iter().flatten().filter(is_here);
        let next_hops = next_hops.chain(servers.filter(is_here).take(SERVERS_MAX));
        let nic = self.routing.ifaces.get_mut(iface);
        if has_dropped {
            nic.probe.reset();
        }
        let next_hops = next_hops.map(|hop| hop.address);
        for (address, mac) in nic.probe.begin_round(nic.atms.addresses(), next_hops) {
            crate::gate::solicit(iface, &nic.interface, address, mac, out, &mut self.counters);
        }
        nic.probe.silence(iface)
    }

    /// Returns up to 64 other hosts that claim a VIP, oldest first.
    pub fn conflicts(&self) -> &[Conflict] {
        self.announcer.conflicts()
    }

    /// Sets the rank of this ATM's group. From then on, it sends beacons under the lease, and
    /// yields VIPs to groups of a lower rank (ADR-0019).
    pub const fn set_rank(&mut self, rank: Rank) {
        self.announcer.set_rank(rank);
    }

    /// Stops ARP and NDP replies and announcements for `all` VIPs or for these `addresses`, and
    /// resumes them for the others. Packets that still arrive for a balanced service are forwarded.
    pub fn set_withheld(&mut self, all: bool, addresses: BTreeSet<IpAddr>, now: Instant) {
        self.announcer.set_withheld(all, addresses, now);
    }

    /// Returns the VIPs that another group has, too.
    pub fn rivals(&self) -> Vec<Rival> {
        self.announcer.rivals()
    }

    /// Broadcasts the beacon of `request`, and asks the tie-breaker at `hop` for its MAC address
    /// (ADR-0031). This needs no lease.
    pub fn ask_tie_breaker(
        &mut self,
        hop: Hop,
        request: Request,
        now: Instant,
        out: &mut impl Sink,
    ) {
        if request.announces_vips {
            self.announcer.vips_changed(now);
        }
        if self.routing.may_solicit() {
            let (ifaces, table) = (&self.routing.ifaces, &self.routing.table);
            let tie_breaker = &mut self.announcer.tie_breaker;
            if request.probes_vips {
                tie_breaker.probe(ifaces, table, out, &mut self.counters);
            }
            tie_breaker.ask(ifaces, hop, request.beacon, out, &mut self.counters);
        }
    }

    /// Returns the latest replies of the tie-breaker, beacons of this group and claims of VIPs, if
    /// there has been a new one since the last call.
    pub fn take_heard(&mut self) -> Option<&Heard> {
        self.announcer.tie_breaker.take_heard()
    }

    fn announce(&mut self, now: Instant, out: &mut impl Sink) {
        let (ifaces, table, counters) = (
            &self.routing.ifaces,
            &self.routing.table,
            &mut self.counters,
        );
        self.announcer
            .announce(ifaces, table, &self.gate, counters, now, out);
    }
}
