//! The forwarder's interface to the kernel's fast path.

use std::net::Ipv4Addr;

use dataplane_maps::Maps;
use model::Instant;
use model::ids::VirtualServiceId;
use model::planted::{self, Bug};

use super::Forwarder;
use crate::Sink;
use crate::flow::Flow;
use crate::offload::{ClusterAddresses, Reported, Waiting};

impl Forwarder {
    /// Returns the addresses of the installed table whose packets must not bypass the forwarder.
    pub fn cluster_addresses(&self) -> ClusterAddresses {
        let table = &self.pipeline.routing.table;
        let vips = table.vips.iter().copied();
        let (floating, balanced) = vips.partition(|vip| {
            table.is_floating(*vip) && !table.is_mixed(*vip) && table.serves(*vip)
        });
        ClusterAddresses {
            balanced,
            floating,
            behind_nat: table.behind_nat().collect(),
        }
    }

    /// Counts frames that bypassed the forwarder. They are counted under the `Host` verdict.
    pub fn count_bypassed(&mut self, frames: u64) {
        self.pipeline.counters.count_bypassed(frames);
    }

    /// Adds the frames that the kernel has forwarded to the counters. `read` returns the frames,
    /// packets and bytes of the kernel counter with the given index.
    pub fn count_offloaded(&mut self, read: impl Fn(u16) -> [u64; 3]) {
        self.offloader
            .paths
            .count(read, &mut self.pipeline.counters);
    }

    /// Writes what has changed to the kernel's maps, and returns the number of bindings that did
    /// not fit. Call this after each batch has been sent, so that the kernel cannot overtake it.
    /// Unless `may_report` is set, the forwarder gets all packets that would be reported.
    pub fn update_kernel(
        &mut self,
        maps: &impl Maps,
        may_report: bool,
        now: Instant,
        out: &mut impl Sink,
    ) -> usize {
        if maps.take_replaced() {
            self.withdraw(maps, now, out);
            self.offloader.restart(&mut self.pipeline.context());
        }
        let may_report = may_report && !self.announcer.is_beginning();
        if !may_report || !self.offloader.is_complete() {
            self.withdraw(maps, now, out);
        }
        self.update_echoes(maps, now, out);
        if self.offloader.has_loads() && self.pipeline.flows.connections.take_load_change() {
            self.replay_reports(maps, now, out);
            self.offloader.write_loads(&self.pipeline.context(), maps);
        }
        let was_reporting = self.offloader.is_reporting();
        let failures = self
            .offloader
            .update(&mut self.pipeline.context(), maps, now);
        if was_reporting && !self.offloader.is_reporting() {
            self.replay_reports(maps, now, out);
        }
        match may_report && self.offloader.is_complete() {
            true => self.offloader.set_reporting(maps, true),
            false => self.withdraw(maps, now, out),
        }
        failures
    }

    /// Returns when [`update_kernel`](Self::update_kernel) is due, if no frame or request comes.
    pub fn next_update(&self) -> Option<Instant> {
        let has_changes = self.pipeline.flows.connections.journal.len() > 0;
        has_changes
            .then_some(Instant::BOOT)
            .or(self.offloader.poll_timeout())
    }

    /// Stops the kernel from opening connections until the next update, and tracks all that it has
    /// opened. Call this before changing the table or the epoch, and before loading a snapshot.
    pub fn withdraw(&mut self, maps: &impl Maps, now: Instant, out: &mut impl Sink) {
        if self.offloader.is_reporting() {
            self.offloader.set_reporting(maps, false);
            self.replay_reports(maps, now, out);
        }
        self.settle_echoes(|_| true, maps, now, out);
    }

    /// Updates the connection table for the packets that the kernel has reported, and returns
    /// their number. Sends no frame, and works without the lease.
    pub fn replay_reports(&mut self, maps: &impl Maps, now: Instant, out: &mut impl Sink) -> usize {
        let (affinity, cx) = &mut self.pipeline.split();
        for service in maps.take_unreported() {
            if !planted::is(Bug::UnreportedForgotten) {
                let (client, service) = (Ipv4Addr::UNSPECIFIED.into(), VirtualServiceId(service));
                let any = Flow::new(client, 0, service, 0);
                affinity.exclusive.note_overflow(cx, any, now);
            }
        }
        let count = maps.read_reports(|report, noting| {
            let Some(report) = Reported::parse(&self.pipeline.routing.table, report) else {
                return noting.into_iter().for_each(|it| _ = maps.cancel(it.ticket));
            };
            if report.segment.opens && !report.is_reply {
                self.offloader.watch(report.flow.service());
            }
            if let Some(earlier) = self.offloader.echoes.waiting.remove(&report.flow) {
                self.settle(&earlier, maps, now, out);
            }
            self.pipeline.time_handshake(&report);
            match noting {
                Some(noting) => self.await_echo(report, noting, maps, now, out),
                None => self.pipeline.replay(&report, now, out),
            }
        });
        let is_over = |it: &Waiting| it.is_overdue(now) || !maps.is_waiting(it.noting.ticket);
        self.settle_echoes(is_over, maps, now, out);
        count
    }
}
