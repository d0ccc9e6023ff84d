//! The forwarder's interface to the kernel's fast path.

use std::net::Ipv4Addr;

use model::Instant;
use model::planted::{self, Bug};

use super::Forwarder;
use crate::flow::Flow;
use crate::offload::ClusterAddresses;
use crate::offload::hashing_maps::{self, HashingMaps, Report, Template};
use crate::{CachedClient, FastPath, Sink};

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

    /// Returns the flow entries for the kernel's fast path.
    pub const fn fast_path(&mut self) -> &mut FastPath {
        &mut self.pipeline.flows.connections.fast_path
    }

    /// Adds the frames that the kernel has forwarded to the counters. `read` returns the frames,
    /// packets and bytes of the kernel counter with the given index.
    pub fn count_offloaded(&mut self, read: impl Fn(u32) -> [u64; 3]) {
        let fast_path = &mut self.pipeline.flows.connections.fast_path;
        fast_path.count(read, &mut self.pipeline.counters);
    }

    /// Enables the hashing maps. Call this before the first connection is added. From then on, call
    /// [`take_punts`](Self::take_punts) and [`take_clients`](Self::take_clients) after each batch.
    pub fn enable_hashing_maps(&mut self) {
        self.pipeline.flows.connections.punts.enable();
        self.pipeline.flows.connections.sticky.changed = Some(Vec::new());
        self.pipeline.affinity.exclusive.in_doubt.keep_changes();
    }

    /// Returns the bits of the kernel's punt bitmap that have changed, each with its value.
    pub fn take_punts(&mut self) -> impl Iterator<Item = (u32, bool)> {
        let punts = &mut self.pipeline.flows.connections.punts;
        for (flow, is_in_doubt) in self.pipeline.affinity.exclusive.in_doubt.take_changes() {
            punts.set(flow, is_in_doubt);
        }
        punts.take_changes()
    }

    /// Returns the changes to the kernel's cache of sticky clients. Write them, and replay the
    /// reports, before the next call of [`handle_timeout`](Self::handle_timeout).
    pub fn take_clients(&mut self) -> Vec<CachedClient> {
        let cx = self.pipeline.context();
        let changed = cx
            .flows
            .connections
            .sticky
            .changed
            .as_mut()
            .map(std::mem::take);
        let changed = changed.into_iter().flatten();
        changed
            .filter_map(|key| self.offloader.cached_client(&cx, key))
            .collect()
    }

    /// Returns when [`review_hashing_maps`](Self::review_hashing_maps) should next be called, if at
    /// all.
    pub fn next_review(&self) -> Option<Instant> {
        self.offloader.next_review(&self.pipeline.flows)
    }

    /// Returns whether the kernel's maps are out of date. If so, withdraw them, replay their
    /// reports, and publish the result of [`build_hashing_maps`](Self::build_hashing_maps).
    pub fn review_hashing_maps(&mut self, now: Instant) -> bool {
        self.pipeline.flows.has_sent_by_hash = false;
        let wanted = self.templates(now);
        self.offloader.review(&wanted, now)
    }

    /// Records that the hashing maps were withdrawn and all their reports replayed. Call this
    /// before installing a table, loading a snapshot, or starting or ending an epoch.
    pub fn forget_hashing_maps(&mut self) {
        self.offloader.forget();
    }

    /// Returns the maps to publish, if any. The previous ones must have been withdrawn, and all of
    /// their reports replayed.
    pub fn build_hashing_maps(&mut self, now: Instant) -> Option<HashingMaps> {
        let wanted = self.templates(now);
        self.offloader.build(&self.pipeline.routing, wanted, now)
    }

    /// Updates the connection table for a segment that the kernel forwarded using the latest
    /// [`HashingMaps`]. Sends no frame, and works without the lease.
    pub fn replay(&mut self, report: &Report, now: Instant, out: &mut impl Sink) {
        if let Some(sent) = self.offloader.parse(&self.pipeline.routing.table, report) {
            self.pipeline.replay(sent, now, out);
        }
    }

    /// Notes that the kernel has forwarded segments without a report, because its ring was full.
    /// `services` has a bit for each service of the latest [`HashingMaps`].
    pub fn note_unreported(&mut self, services: u64, now: Instant) {
        let (affinity, cx) = &mut self.pipeline.split();
        for (bit, service) in self.offloader.services.iter().enumerate() {
            if services >> bit & 1 == 1 && !planted::is(Bug::UnreportedForgotten) {
                let any = Flow::new(Ipv4Addr::UNSPECIFIED.into(), 0, *service, 0);
                affinity.exclusive.note_overflow(cx, any, now);
            }
        }
    }

    fn templates(&mut self, now: Instant) -> Vec<Template> {
        if self.announcer.is_beginning() {
            return Vec::new();
        }
        hashing_maps::templates(&mut self.pipeline.context(), now)
    }
}
