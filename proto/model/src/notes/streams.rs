//! Decides which members get an owner's batches, and which batches a majority has.
//!
//! Invariant: a stream begins with a checkpoint that began after it had connected, and has no gap.
//! Once it has passed that checkpoint's mark, its member has all that any earlier batch said.

use std::collections::BTreeMap;

use super::{Batch, Item, Voters};
use crate::ids::NodeId;

/// An owner's connected streams, including the one to its own notebook.
#[derive(Debug, Default)]
pub struct Streams(BTreeMap<NodeId, Stream>);

#[derive(Debug, Default)]
struct Stream {
    has_begun: bool,
    /// The serial number of the first batch with a mark.
    filled_at: Option<u64>,
    acknowledged: u64,
}

impl Streams {
    /// Adds a stream whose member has answered. The caller must then ask for a checkpoint.
    pub fn connect(&mut self, member: NodeId) {
        self.0.insert(member, Stream::default());
    }

    pub fn disconnect(&mut self, member: NodeId) {
        self.0.remove(&member);
    }

    /// Returns the members to which the next batch must be sent.
    pub fn receivers(&mut self, batch: &Batch) -> Vec<NodeId> {
        let has_mark = batch.items.iter().any(|it| matches!(it, Item::Mark(..)));
        let receivers = self.0.iter_mut().filter_map(|(member, stream)| {
            stream.has_begun |= batch.begins_checkpoint;
            if stream.has_begun && has_mark {
                stream.filled_at.get_or_insert(batch.serial);
            }
            stream.has_begun.then_some(*member)
        });
        receivers.collect()
    }

    pub fn acknowledge(&mut self, member: NodeId, serial: u64) {
        if let Some(stream) = self.0.get_mut(&member) {
            stream.acknowledged = stream.acknowledged.max(serial);
        }
    }

    /// Returns the latest batch that `member` has together with all earlier ones, or 0.
    pub fn position(&self, member: NodeId) -> u64 {
        let stream = self.0.get(&member);
        let filled = stream.filter(|it| it.filled_at.is_some_and(|at| at <= it.acknowledged));
        filled.map_or(0, |it| it.acknowledged)
    }

    /// Returns the latest batch that a majority has, or 0.
    pub fn confirmed(&self, voters: &Voters) -> u64 {
        let positions = self.0.keys().map(|it| self.position(*it));
        let confirmed = positions.filter(|at| voters.is_quorum(|it| self.position(*it) >= *at));
        confirmed.max().unwrap_or(0)
    }
}
