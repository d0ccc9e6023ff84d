//! Decides where and when each frame leaves the switch. No I/O: time is an argument and randomness
//! is seeded.
//!
//! Invariant: frames from one port to another keep their order, unless an impairment reorders them.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use rand::prelude::*;
use rand_pcg::Pcg64;

use crate::lab::{Effect, Frames, PPM};

use super::frame::Frame;
use super::mac_table::MacTable;

/// Maximum frames queued per port: 100 ms at 40,000 a second.
pub(super) const QUEUE_FRAMES_MAX: usize = 4096;

/// Maximum bytes queued per port: a thousand frames of 64 KiB.
pub(super) const QUEUE_BYTES_MAX: usize = 64 << 20;

/// The zero-based index of a switch port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct PortId(pub(super) usize);

/// The switch without its sockets.
#[derive(Debug)]
pub(super) struct Core {
    macs: MacTable,
    /// The link for each ordered pair of ports, in row-major order.
    links: Vec<DirectedLink>,
    ports: Vec<Waiting>,
    queue: BinaryHeap<Queued>,
    /// Sequence number that keeps frames with the same due time in order.
    sequence: u64,
}

/// The path from one port to another.
#[derive(Debug)]
struct DirectedLink {
    effects: Vec<(Frames, Effect)>,
    rng: Pcg64,
    /// Due time of the last frame that was not reordered, in ns.
    last_due: u64,
}

/// The size of a port's queue.
#[derive(Clone, Copy, Debug, Default)]
struct Waiting {
    frames: usize,
    bytes: usize,
}

#[derive(Debug)]
struct Queued {
    due: u64,
    sequence: u64,
    to: PortId,
    frame: Frame,
}

impl Core {
    pub(super) fn new(ports: usize, seed: u64) -> Self {
        let mut root = Pcg64::seed_from_u64(seed);
        Self {
            macs: MacTable::default(),
            links: (0..ports * ports)
                .map(|_| DirectedLink {
                    effects: Vec::new(),
                    rng: Pcg64::from_rng(&mut root),
                    last_due: 0,
                })
                .collect(),
            ports: vec![Waiting::default(); ports],
            queue: BinaryHeap::new(),
            sequence: 0,
        }
    }

    /// Replaces the effects on all paths. Queued frames are not affected.
    pub(super) fn impair(&mut self, effects: impl Fn(PortId, PortId) -> Vec<(Frames, Effect)>) {
        let ports = self.ports.len();
        for (index, link) in self.links.iter_mut().enumerate() {
            link.effects = effects(PortId(index / ports), PortId(index % ports));
        }
    }

    /// Handles a frame, with its virtio-net header, that arrived on `from` at `now` (ns).
    pub(super) fn receive(&mut self, from: PortId, received: &[u8], now: u64) {
        let Some(frame) = Frame::new(received) else {
            return;
        };
        self.macs.learn(frame.source(), from);
        match self.macs.port_of(frame.destination()) {
            Some(to) if to == from => {}
            Some(to) => self.pass(from, to, &frame, now),
            None => {
                for to in (0..self.ports.len()).map(PortId).filter(|to| *to != from) {
                    self.pass(from, to, &frame, now);
                }
            }
        }
    }

    fn pass(&mut self, from: PortId, to: PortId, frame: &Frame, now: u64) {
        let index = from.0 * self.ports.len() + to.0;
        let Some(link) = self.links.get_mut(index) else {
            return;
        };
        let effect = link
            .effects
            .iter()
            .filter(|(frames, _)| frame.is_one_of(*frames))
            .fold(Effect::default(), |sum, (_, effect)| sum.and(*effect));
        if link.rng.random_ratio(effect.drop_ppm.min(PPM), PPM) {
            return;
        }
        let copies = 1 + u32::from(link.rng.random_ratio(effect.duplicate_ppm.min(PPM), PPM));
        for _ in 0..copies {
            let due = link.due(effect, now);
            self.sequence += 1;
            let waiting = &mut self.ports[to.0];
            let bytes = frame.with_header().len();
            if waiting.frames >= QUEUE_FRAMES_MAX || waiting.bytes + bytes > QUEUE_BYTES_MAX {
                continue;
            }
            waiting.frames += 1;
            waiting.bytes += bytes;
            self.queue.push(Queued {
                due,
                sequence: self.sequence,
                to,
                frame: frame.clone(),
            });
        }
    }

    /// Removes the next frame that is due at `now`, and returns it with its egress port.
    pub(super) fn take_due(&mut self, now: u64) -> Option<(PortId, Frame)> {
        if self.queue.peek()?.due > now {
            return None;
        }
        let Queued { to, frame, .. } = self.queue.pop()?;
        let waiting = &mut self.ports[to.0];
        waiting.frames -= 1;
        waiting.bytes -= frame.with_header().len();
        Some((to, frame))
    }

    /// Returns the time at which the next frame is due, in ns.
    pub(super) fn next_due(&self) -> Option<u64> {
        self.queue.peek().map(|queued| queued.due)
    }
}

impl DirectedLink {
    fn due(&mut self, effect: Effect, now: u64) -> u64 {
        let ns = |us: u32| u64::from(us) * 1_000;
        let late = ns(effect.delay_us) + self.rng.random_range(0..=ns(effect.jitter_us));
        let due = now + late;
        if self.rng.random_ratio(effect.reorder_ppm.min(PPM), PPM) {
            return due.max(self.last_due) + ns(effect.reorder_us);
        }
        self.last_due = self.last_due.max(due);
        self.last_due
    }
}

impl Ord for Queued {
    /// Reversed, so that the max-heap yields the earliest frame.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.due, other.sequence).cmp(&(self.due, self.sequence))
    }
}

impl PartialOrd for Queued {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Queued {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Queued {}
