//! Decides when a successor has heard enough members to know every confirmed note.

use std::collections::{BTreeMap, BTreeSet};

use super::{Item, Note, Notebook, Stamp, Voters};
use crate::ids::{NodeId, VirtualServiceId};
use crate::planted::{self, Bug};

#[derive(Debug)]
pub struct Collection {
    services: BTreeSet<VirtualServiceId>,
    voters: Voters,
    notebook: Notebook,
    /// The members that have answered, and whether each is known to have forgotten nothing.
    answers: BTreeMap<NodeId, bool>,
}

impl Collection {
    pub fn new(services: BTreeSet<VirtualServiceId>, voters: Voters) -> Self {
        Self {
            services,
            voters,
            notebook: Notebook::default(),
            answers: BTreeMap::new(),
        }
    }

    /// Adds a member's whole answer, as [`Notebook::read`] gives it.
    pub fn add(&mut self, from: NodeId, answer: Vec<(Item, u64)>) {
        let mut unmarked = self.services.clone();
        for (item, voters) in answer {
            if let Item::Mark(_, services) = &item
                && (voters == self.voters.version || planted::is(Bug::FormerVotersCount))
            {
                services.iter().for_each(|it| _ = unmarked.remove(it));
            }
            self.notebook.write(item, voters);
        }
        let counts = unmarked.is_empty() || planted::is(Bug::RestartedVoterCounts);
        self.answers.insert(from, counts);
    }

    /// Returns whether no further answer could add a confirmed note.
    ///
    /// A voter counts only with a mark under the present voters. Without one it may have restarted,
    /// or other voters may have confirmed notes that no majority of these has.
    pub fn is_complete(&self, mut members: impl Iterator<Item = NodeId>) -> bool {
        self.voters
            .is_quorum(|it| self.answers.get(it) == Some(&true))
            || members.all(|it| self.answers.contains_key(&it))
    }

    /// Returns whether a majority has answered. That must do if the others are down.
    pub fn has_quorum(&self) -> bool {
        self.voters.is_quorum(|it| self.answers.contains_key(it))
    }

    /// Returns the notes in effect, oldest first, and the newest stamp in any answer.
    pub fn finish(self) -> (Vec<Note>, Stamp) {
        let newest = self.notebook.newest();
        (self.notebook.into_notes(), newest)
    }
}
