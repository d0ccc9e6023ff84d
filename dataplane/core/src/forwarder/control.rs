//! The control interface of the forwarder: tables, sync records, the lease and timers.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use model::Instant;
use model::command::Control;
use model::connections::handover::Handover;
use model::connections::{ConnectionChange, ConnectionKey};
use model::ha::beacon::Request;
use model::ids::{ServerId, VirtualServiceId};

use super::Forwarder;
use crate::affinity::ecmp::records::RETRY_SLICE;
use crate::affinity::handover::Accounts;
use crate::conntrack::Change;
use crate::flow::Flow;
use crate::fragments::DatagramKey;
use crate::gate::{LeaseChange, Resolving};
use crate::pipeline::Pipeline;
use crate::{
    Conflict, DropReason, FlowLabels, ForeignCluster, ForwardingTable, Hop, IfaceId, Lease,
    LinkReplies, Loss, MacAddr, OtherAtms, Rank, ServerSockets, Silence, Sink,
};

impl Forwarder {
    /// The number of sync records that [`commit`](Self::commit) applies in well under a
    /// millisecond.
    pub const RECORDS_AT_ONCE: usize = 256;

    /// Installs a new forwarding table, unless it is older than the current one.
    ///
    /// Live connections keep their servers (P8). [`handle_timeout`](Self::handle_timeout) becomes
    /// due immediately. That call resolves new next hops, and announces new VIPs if this ATM holds
    /// the lease.
    pub fn install(&mut self, table: ForwardingTable, now: Instant) {
        if table.applied_index < self.pipeline.routing.table.applied_index {
            return;
        }
        let (affinity, cx) = &mut self.pipeline.split();
        cx.flows.connections.configure(&table);
        let servers = table.servers.iter().map(|it| it.id);
        cx.counters
            .retain(table.services.iter().map(|it| it.id), servers);
        let previous = cx.routing.install(table, now);
        cx.flows.connections.set_offers(&cx.routing.table);
        let keys_changed = !cx.routing.table.has_reverse_keys_of(&previous);
        let refuses_others = cx.routing.table.refuses_others_than(&previous);
        self.offloader.follow_table(cx, &previous);
        let gained = affinity.follow_roles(cx, &previous, now);
        if !gained.is_empty() {
            // If the lease has expired, the announcement waits until the lease is renewed in the
            // same epoch.
            self.announcer.add_vips(&gained, now);
        }

        if keys_changed || refuses_others {
            cx.flows.connections.begin_scan();
        }
        cx.flows.scan_some(&cx.routing.table, cx.counters);
        affinity.begin_hash_commits(cx, now);
        let added = cx.routing.table.newly_announced(&previous);
        let mut services = cx.routing.table.services().iter();
        let old = |id| previous.service_of(id).ok().filter(|_| gained.is_empty());
        if services.any(|it| it.resets_more_than(old(it.id))) {
            self.pipeline.begin_resets(now);
        }
        self.announcer.add_vips(&added, now);
        self.update_awaited(now);
    }

    /// Updates the IPv6 addresses of an interface; see [`Interface`](crate::Interface).
    pub fn set_addresses6(
        &mut self,
        iface: IfaceId,
        address6: Option<Ipv6Addr>,
        link_local: Option<Ipv6Addr>,
    ) {
        let interface = &mut self.pipeline.routing.ifaces.get_mut(iface).interface;
        interface.address6 = address6;
        interface.link_local = link_local;
        self.pipeline.flows.journal(Change::Routes);
    }

    /// Replaces [`ForwardingTable::awaiting_firewall`].
    pub fn set_awaiting_firewall(&mut self, awaiting: crate::AwaitingFirewall, now: Instant) {
        let released = self.pipeline.routing.table.set_awaiting_firewall(awaiting);
        self.pipeline.flows.journal(Change::Table);
        if !released.is_empty() {
            self.announcer.add_vips(&released, now);
        }
    }

    /// Begins to sample connections for [`Activity::stalled`](crate::Activity::stalled). A sampled
    /// connection stays off the fast path for its first segments.
    pub const fn sample_transfers(&mut self) {
        self.pipeline.flows.samples_transfers = true;
    }

    /// Stops counting the silent connections that the server at this address no longer has.
    pub fn set_server_sockets(&mut self, server: IpAddr, list: Arc<ServerSockets>, now: Instant) {
        let flows = &mut self.pipeline.flows;
        flows
            .socket_lists
            .add(server, list, &mut flows.connections, now);
    }

    /// Updates the MAC address and the MTU of an interface.
    pub fn set_link(&mut self, iface: IfaceId, mac: MacAddr, mtu: u16) {
        let interface = &mut self.pipeline.routing.ifaces.get_mut(iface).interface;
        interface.mac = mac;
        interface.mtu = mtu;
        self.pipeline.flows.journal(Change::Routes);
    }

    /// Announces the VIPs again after a link change, because switches may still associate this ATM
    /// with its old port.
    pub fn links_changed(&mut self, now: Instant) {
        self.announcer.vips_changed(now);
    }

    /// Updates the lease. Call this before each batch of frames.
    ///
    /// The first lease of a new epoch drops all held packets, restarts the timeout of every active
    /// connection and begins announcing the VIPs. A lease whose epoch is older than the newest one
    /// seen is treated as `None`.
    pub fn set_lease(&mut self, lease: Option<Lease>, now: Instant, out: &mut impl Sink) {
        let had_none = self.pipeline.gate.lease().is_none();
        let was_valid = self.pipeline.gate.check_lease(now).is_ok();
        let change = self.pipeline.gate.set(lease);
        if !was_valid && change != LeaseChange::None {
            self.pipeline.affinity.exclusive.checkpoints.skip_last();
        }
        match change {
            LeaseChange::None if had_none && self.pipeline.gate.lease().is_some() => {
                self.collect_again(now)
            }
            LeaseChange::None => {}
            LeaseChange::Gone => {
                self.offloader.restart(&mut self.pipeline.context());
                self.pipeline.context().expect_switchover(now);
                self.pipeline.drop_held(DropReason::NotActive, now, out);
                let cx = self.pipeline.context();
                cx.flows.connections.timers_mut().stop();
                cx.routing.table.forget_outliers();
                self.collect_again(now);
            }
            LeaseChange::NewEpoch => {
                self.offloader.restart(&mut self.pipeline.context());
                self.pipeline.drop_held(DropReason::LeaseExpired, now, out);
                let (affinity, cx) = &mut self.pipeline.split();
                if !(was_valid && affinity.exclusive.continue_ownership(cx)) {
                    self.collect_again(now);
                }
                let (affinity, cx) = &mut self.pipeline.split();
                cx.flows.connections.begin_ownership(now);
                affinity.moved_away = Accounts::default();
                affinity.recorder.abandon_pass(now);
                for service in cx.routing.table.services_mut() {
                    service.hashing.begin_epoch(now);
                }
                affinity.begin_hash_commits(cx, now);
                cx.routing.table.forget_outliers();
                cx.flows.scan_some(&cx.routing.table, cx.counters);
                let epoch = lease.map_or(0, |lease| lease.epoch.0);
                affinity.exclusive.nat.seed_ports(epoch);
                let mut services = cx.routing.table.services().iter();
                if services.any(|it| it.resets_more_than(None)) {
                    self.pipeline.begin_resets(now);
                }
                self.announcer.begin(now);
            }
        }
        self.announce_first(now, out);
    }

    /// Returns the handover of the addresses that have moved away since the last call, as a command
    /// for the current lease. Returns `None` if that would list no service.
    pub fn take_handover(&mut self) -> Option<Control> {
        let accounts = std::mem::take(&mut self.pipeline.affinity.moved_away);
        let (epoch, since) = (self.pipeline.gate.lease()?.epoch, accounts.since);
        let handover = accounts.into_handover();
        (handover != Handover::default()).then_some(Control::HandOver {
            epoch,
            since,
            handover,
        })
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
        self.offloader.restart(&mut self.pipeline.context());
        self.announcer.begin(now);
    }

    /// Applies committed sync records in log order, on the active ATM and on backups alike. If the
    /// lease is held, it also sends the packets that were waiting for these records.
    pub fn commit(&mut self, changes: &[ConnectionChange], now: Instant, out: &mut impl Sink) {
        let mut out = Resolving::new(out);
        for change in changes {
            let (affinity, cx) = &mut self.pipeline.split();
            if let Some(resolution) = affinity.apply(cx, *change, now, &mut out) {
                self.pipeline.resolve(resolution, now, &mut out);
            }
        }
        self.pipeline.queue_unresolved(out.unresolved);
    }

    /// Reports that the log has refused a connection's record, or for an ECMP address that the
    /// request was abandoned. The request is repeated later, unless a packet was waiting for it.
    pub fn refuse(&mut self, key: ConnectionKey, now: Instant) {
        let (affinity, cx) = &mut self.pipeline.split();
        affinity.refuse(cx, Flow::from_key(&key), now);
    }

    /// Returns the service and the server to which this ATM has sent a datagram's first fragment.
    pub fn server_of_datagram(
        &self,
        key: DatagramKey,
        now: Instant,
    ) -> Option<(VirtualServiceId, ServerId)> {
        let target = self.pipeline.flows.fragments.peek(key, now)?;
        let server = match target.server {
            Some(server) => server,
            None => {
                let entry = self.pipeline.flows.connections.get(target.flow)?;
                entry.usable_binding().ok()?.server
            }
        };
        Some((target.flow.service(), server))
    }

    /// Sends a datagram's held fragments to the server that another ATM has reported. The server is
    /// not cached, because the sender may soon reuse the IP identification for another connection.
    pub fn send_unmatched(
        &mut self,
        key: DatagramKey,
        (service, server): (VirtualServiceId, ServerId),
        now: Instant,
        out: &mut impl Sink,
    ) {
        let pipeline = &mut self.pipeline;
        let flow = Flow::new(key.source, 0, service, 0);
        let compiled = pipeline.routing.table.service_of(service);
        let is_its_vip = compiled.is_ok_and(|it| it.vip == key.destination);
        if !is_its_vip || !pipeline.is_ecmp(flow) {
            return;
        }
        let mut out = Resolving::new(out);
        if let Ok(mut permit) = pipeline.gate.permit(now, &mut out) {
            let parts = pipeline.flows.fragments.take_unmatched(key);
            let labels = FlowLabels {
                service: Some(service),
                server: Some(server),
            };
            let path = pipeline.routing.path(flow, server.into());
            let (emitter, counters) = (&mut pipeline.emitter, &mut pipeline.counters);
            emitter.send_fragments(counters, parts, labels, path, &mut permit);
        }
        pipeline.queue_unresolved(out.unresolved);
    }

    /// Returns when [`handle_timeout`](Self::handle_timeout) should next be called, or `None` if no
    /// timer is running. A time in the past means that it should be called immediately.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let Pipeline { gate, routing, .. } = &self.pipeline;
        let (affinity, flows) = (&self.pipeline.affinity, &self.pipeline.flows);
        let nics = routing.ifaces.iter().map(|(_, nic)| nic);
        let solicitations = nics.flat_map(|nic| {
            [
                nic.neighbours.poll_timeout(),
                nic.atms.poll_timeout(),
                nic.loss.poll_timeout(),
            ]
        });
        let solicitation = solicitations.flatten().min();
        let solicitation = solicitation.filter(|_| routing.may_solicit());
        let parts = flows.fragments.poll_timeout();
        [
            self.announcer.poll_timeout(gate.lease()),
            self.offloader.echoes.missed.first().map(|_| Instant::BOOT),
            solicitation,
            parts,
            flows.switchover.poll_timeout(),
            routing.path_mtus.poll_timeout(),
            self.pipeline.reset_scan.map(|it| it.due),
            affinity.poll_timeout(gate, &flows.connections),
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
        self.retry_switchover(now, out);
        self.receive_missed(now, out);
        self.pipeline.ask_for_resets(now, out);
        let cx = self.pipeline.context();
        if cx.routing.may_solicit() {
            for (iface, nic) in cx.routing.ifaces.iter_mut() {
                let (interface, counters) = (&nic.interface, &mut *cx.counters);
                let link = (iface, interface, &nic.budget);
                nic.neighbours.solicit(link, now, out, counters);
                nic.atms.solicit(link, now, out, counters);
                for atm in nic.loss.ping(nic.atms.resolved_ipv4(), now) {
                    crate::gate::ping(iface, interface, atm, out);
                }
                for (address, mac) in nic.loss.step(now) {
                    nic.budget.spend(now);
                    crate::gate::solicit(iface, interface, address, mac, out, counters);
                }
            }
        }
        self.pipeline.apply_neighbour_changes(now, out);
        let (affinity, cx) = &mut self.pipeline.split();
        if cx.routing.path_mtus.expire(now) {
            cx.flows.journal(Change::Table);
        }
        self.announcer.expire(now);
        cx.flows.fragments.expire(now);
        cx.flows.count_lost_fragments(cx.counters);
        cx.flows.scan_some(&cx.routing.table, cx.counters);
        affinity.handle_timeout(cx, now, out);
        let (mut out, mut budget) = (Resolving::new(out), RETRY_SLICE);
        while let (affinity, cx) = &mut self.pipeline.split()
            && let Some(resolution) = affinity.ecmp.retry_waits(cx, &mut budget, now, &mut out)
        {
            self.pipeline.resolve(resolution, now, &mut out);
        }
        self.pipeline.queue_unresolved(out.unresolved);
    }

    /// Sets the other ATMs on an interface's network, and which of them is active.
    pub fn set_other_atms(&mut self, iface: IfaceId, others: OtherAtms, now: Instant) {
        let cx = self.pipeline.context();
        let other_is_active = others.active.is_some() && cx.gate.lease().is_none();
        if cx.routing.ifaces.get_mut(iface).atms.set(others, now) && other_is_active {
            cx.flows.connections.forget_unrecorded();
            cx.flows.scan_some(&cx.routing.table, cx.counters);
        }
    }

    /// Requests the MAC addresses of the other ATMs on an interface. If no ATM replies, also
    /// queries the routers and some servers and clients. If there is no other ATM, queries the
    /// default router. Call this about once a second. Set `has_dropped` if frames have been lost
    /// since the last call, because replies may have been lost too.
    ///
    /// Returns the neighbours that have not replied to the last two calls, but only if they include
    /// an ATM.
    pub fn probe_link(
        &mut self,
        iface: IfaceId,
        has_dropped: bool,
        now: Instant,
        out: &mut impl Sink,
    ) -> Option<Silence> {
        /// One reply is enough, so only a few servers are probed.
        const SERVERS_MAX: usize = 8;
        let cx = self.pipeline.context();
        if !cx.routing.may_solicit() {
            return None;
        }
        let table = &cx.routing.table;
        let default_routes: [IpAddr; 2] =
            [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        let routers = default_routes.map(|any| table.next_hop.lookup(any));
        let is_here = |hop: &Hop| hop.iface == iface && !hop.address.is_unspecified();
        let servers = table.remote_servers();
        let servers = servers.filter_map(|server| table.next_hop.lookup(server));
        let next_hops = routers.into_iter().flatten().filter(is_here);
        let next_hops = next_hops.chain(servers.filter(is_here).take(SERVERS_MAX));
        let nic = cx.routing.ifaces.get_mut(iface);
        let router = routers.into_iter().flatten().find(is_here);
        let router = router
            .filter(|_| nic.atms.is_empty())
            .map(|hop| hop.address);
        if has_dropped {
            nic.probe.reset();
            nic.loss.abort(now);
        }
        let (atms, next_hops) = (
            nic.atms.addresses(),
            Vec::from_iter(next_hops.map(|hop| hop.address)),
        );
        let hosts = atms.iter().chain(&next_hops).copied();
        nic.loss.set_hosts(hosts.chain(nic.probe.neighbours()));
        let mut asked = nic.probe.begin_round(atms, next_hops.into_iter());
        asked.extend(nic.loss.watch_router(router, now));
        for (address, mac) in asked {
            nic.loss.record_request(address, now);
            nic.budget.spend(now);
            crate::gate::solicit(iface, &nic.interface, address, mac, out, cx.counters);
        }
        nic.probe.silence(iface)
    }

    /// Requests the MAC address of one VIP, to find [conflicts](Self::conflicts) and to notice
    /// their end. Call this about once a second.
    pub fn look_for_conflicts(&mut self, now: Instant, out: &mut impl Sink) {
        let Pipeline {
            gate,
            routing,
            counters,
            ..
        } = &mut self.pipeline;
        if routing.may_solicit() {
            let (ifaces, table) = (&mut routing.ifaces, &routing.table);
            let mut cx = crate::announce::Context {
                ifaces,
                table,
                gate,
                counters,
            };
            self.announcer.look_for_conflicts(&mut cx, now, out);
        }
    }

    /// Returns the frame loss on an interface. The probes of [`Self::probe_link`] start a
    /// measurement, and [`Self::handle_timeout`] updates the result.
    pub fn loss(&self, iface: IfaceId) -> Loss {
        self.pipeline.routing.ifaces.get(iface).loss.loss()
    }

    /// Returns up to 64 other hosts that claim a VIP, oldest first.
    pub fn conflicts(&self) -> &[Conflict] {
        self.announcer.conflicts()
    }

    /// Sets the rank of this ATM's cluster. From then on, the ATM sends beacons while it holds the
    /// lease, and yields VIPs to lower-ranked clusters (ADR-0019).
    pub const fn set_rank(&mut self, rank: Rank) {
        self.announcer.set_rank(rank);
    }

    /// Stops ARP and NDP replies and announcements for `addresses`, or for every VIP if `all` is
    /// set. Resumes them for the other VIPs. Packets that still arrive for a balanced service are
    /// forwarded.
    pub fn set_withheld(&mut self, all: bool, addresses: BTreeSet<IpAddr>, now: Instant) {
        self.announcer.set_withheld(all, addresses, now);
    }

    /// Returns the VIPs that are also configured in another cluster.
    pub fn foreign_clusters(&self) -> Vec<ForeignCluster> {
        self.announcer.foreign_clusters()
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
        let cx = self.pipeline.context();
        if request.announces_vips {
            self.announcer.vips_changed(now);
        }
        if cx.routing.may_solicit() {
            let (ifaces, table) = (&mut cx.routing.ifaces, &cx.routing.table);
            let tie_breaker = &mut self.announcer.tie_breaker;
            if request.probes_vips {
                tie_breaker.probe(ifaces, table, now, out, cx.counters);
            }
            tie_breaker.ask(ifaces, hop, request, now, out, cx.counters);
        }
    }

    /// Returns the latest tie-breaker replies, beacons of this cluster and VIP claims, if any have
    /// arrived since the last call.
    pub fn take_heard(&mut self) -> Option<&LinkReplies> {
        self.announcer.tie_breaker.take_heard()
    }

    fn announce(&mut self, now: Instant, out: &mut impl Sink) {
        let cx = self.pipeline.context();
        let (ifaces, table) = (&cx.routing.ifaces, &cx.routing.table);
        self.announcer
            .announce(ifaces, table, cx.gate, cx.counters, now, out);
    }
}
