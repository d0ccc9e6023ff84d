//! Simulates the delivery of node lease renewals and of a pair's tie-breaker frames.

use model::Instant;
use model::ha::beacon::{Request, Role};
use model::ha::ownership::AddressRole;
use model::ids::Epoch;
use rand::prelude::*;

use super::checker::Atms;
use super::clock::MS;
use super::fault::Planted;
use super::raft::node_id;
use super::world::World;
use crate::controller::Event;
use crate::node_leases::rules::{Progress, Reply};

impl World {
    /// Renews the node lease twice per heartbeat interval.
    pub(crate) fn keep_renewing(&mut self, me: usize) {
        let next = self.now + self.rng.random_range(14 * MS..16 * MS);
        self.run_at(next, me, move |world| world.keep_renewing(me));
        self.renew(me, 0..self.hosts.len());
    }

    /// Updates the progress reported in renewals to match the engine's table and `Serving`, which
    /// stands in for the floating addresses.
    pub(crate) fn update_renewal(&mut self, me: usize) {
        let process = &mut self.processes[me];
        if process.tables.iter().any(|it| it.is_of_fork) {
            // The daemon keeps sending its last renewal while it waits for the engine.
            return;
        }
        let group = Progress::from_state(&process.state);
        let is_of_group = process.fork.is_none() && !process.table.is_of_fork;
        let renewal = process.table.sent.filter(|_| is_of_group).map(|mut table| {
            let (progress, serving) = (&mut table.progress, process.controller.serving());
            if self.planted == Planted::NoMoveBarrier {
                progress.last_epoch = group.last_epoch;
            } else if self.planted == Planted::NoVersionBarrier {
                progress.version = group.version;
            }
            progress.last_epoch = progress.last_epoch.min(serving.last_epoch);
            let released = process.leases.released();
            let mut renewal = process.leases.table_installed(table, released);
            renewal.recorded = Some(table.progress.version);
            renewal
        });
        if process.renewal != renewal {
            process.renewal = renewal;
            self.publish(me);
            // Only the leader needs the new report immediately. Sending it to all would slow the
            // test.
            self.renew(me, self.find_leader());
        }
    }

    pub(crate) fn renew(&mut self, me: usize, members: impl IntoIterator<Item = usize>) {
        if self.hosts[me].is_witness {
            return;
        }
        let (process, _, now) = self.atm(me);
        let Some(mut renewal) = process.renewal.clone().filter(|_| process.fork.is_none()) else {
            return;
        };
        renewal.applied = process.applied as u64;
        for to in members {
            let (from, round, renewal) =
                (self.hosts[me].run(), (renewal.lease, now), renewal.clone());
            self.send(me, to, move |world| {
                let reply = world.processes[to].reply(renewal, &world.hosts[to], world.now);
                world.send(to, from, move |it| it.reply_received(me, to, round, reply));
            });
        }
    }

    /// Broadcasts a beacon, and sends a request to the tie-breaker. As ADR-0031 assumes, the beacon
    /// reaches every ATM on the link, and a reply takes less than half a heartbeat interval.
    pub(crate) fn broadcast(&mut self, me: usize, request: Request) {
        let (host, peer) = (&self.hosts[me], 1 - me);
        if self.now < self.net.silent_until(me).max(host.engine_hangs_until) {
            let is_renewal = request.beacon.role == Role::Serves;
            let substitutes = request.accepts_substitute
                || (is_renewal && self.planted == Planted::SubstitutesAtOnce);
            if (substitutes && self.now < self.net.has_neighbour_until[me])
                || (!is_renewal && self.planted == Planted::IgnoresLostReplies)
            {
                let reply = Event::TieBreakerReply(host.clock.read(self.now + MS));
                self.schedule(self.now + MS, None, move |it| it.read_frame(me, reply));
            }
            return;
        }
        let mut beacon = request.beacon;
        if self.planted == Planted::AcknowledgesUnheard {
            let earlier = self.now.saturating_sub(20 * MS);
            beacon.acknowledges = Some(self.hosts[peer].clock.read(earlier));
        }
        if self.planted != Planted::IgnoresBeacons {
            self.receive_frame(peer, Event::Beacon(beacon));
        }
        let host = &self.hosts[peer];
        let hangs_until = host.paused_until.max(host.engine_hangs_until);
        let atms = Atms::new(&self.hosts, &self.processes, self.now);
        let is_owner = |role: &_| matches!(role, AddressRole::Owner { .. });
        if request.probes_vips
            && self.net.answers_probes
            && self.now >= hangs_until.max(self.net.silent_until(peer))
            && atms.roles(peer).iter().any(is_owner)
        {
            self.receive_frame(me, Event::VipClaimed);
        }
        if self.now >= self.net.unanswered_until[me] {
            let at = self.after_delay(&[MS, MS, 5 * MS, 14 * MS]);
            self.schedule(at, None, move |world| {
                let arrived = world.hosts[me].clock.read(at);
                world.receive_frame(me, Event::TieBreakerReply(arrived));
            });
        }
    }

    fn receive_frame(&mut self, me: usize, frame: Event) {
        if self.now >= self.net.unplugged_until[me] {
            self.read_frame(me, frame);
        }
    }

    fn read_frame(&mut self, me: usize, frame: Event) {
        self.trace(me, &frame);
        self.processes[me].frames.push(frame);
        self.run_at(self.now, me, move |world| world.run_engine(me, 0));
    }

    fn reply_received(
        &mut self,
        me: usize,
        from: usize,
        (lease, mut sent): (Option<Epoch>, Instant),
        mut reply: Reply,
    ) {
        let planted = self.planted;
        let (process, host, now) = self.atm(me);
        if planted == Planted::CountsFromGrant {
            sent = now;
        } else if planted == Planted::IgnoresReportedVoters && !reply.voters.is_empty() {
            reply.voters = host.raft.members().voters();
        }
        process.has_news |= !reply.ages.is_empty() && process.leading.is_some();
        self.hear_of_successor(me, |it, now| {
            it.reply_received((lease, sent), node_id(from), reply, now);
        });
        self.publish(me);
    }
}
