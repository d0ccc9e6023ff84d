//! Lists the connections of this ATM, with or without a record, for operators.

use model::connections::ConnectionKey;
use model::ids::ServerId;

use super::Connections;
use super::entry::FlowState;

/// Some connections with their servers, and the position at which the list continues, if it does.
pub type Listing = (Vec<(ConnectionKey, ServerId)>, Option<usize>);

impl Connections {
    /// Returns those of the `count` entries from position `from` that are not left to other ATMs.
    pub(crate) fn list(&self, from: usize, count: usize) -> Listing {
        let end = from.saturating_add(count).min(self.entries.len());
        let entries = (from..end).filter_map(|at| self.entries.get(at));
        let found = entries.filter(|it| !matches!(it.state, FlowState::Gone | FlowState::Remote));
        let found = found.map(|entry| (entry.flow.key(), entry.binding.server));
        (found.collect(), (end < self.entries.len()).then_some(end))
    }
}
