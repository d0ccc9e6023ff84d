//! Sorts each server list only once, however many services share it (ADR-0041).

use model::ids::ServerId;
use model::{ListInterner, PerList, SharedList};

use super::services::ServiceTable;

type Share = SharedList<(ServerId, u16)>;

/// The server lists of a table that is being compiled. An unchanged list is shared with the
/// previous table, so comparing the two takes constant time.
#[derive(Default)]
pub(super) struct ServerLists {
    pub(super) shares: ListInterner<(ServerId, u16)>,
    ids: ListInterner<ServerId>,
    sorted_shares: PerList<(ServerId, u16), (Share, usize)>,
    sorted_ids: PerList<ServerId, SharedList<ServerId>>,
}

impl ServerLists {
    pub(super) fn new(previous: &ServiceTable) -> Self {
        let mut lists = Self::default();
        for service in previous.services() {
            let listed = lists.shares.intern(&service.listed);
            let sorted = || (service.share.clone(), service.weighted_count);
            lists.sorted_shares.get(&listed, sorted);
            lists.ids.intern(&service.offering);
        }
        lists
    }

    /// Returns `share` sorted by ID, and the number of its servers with a weight above 0.
    pub(super) fn sort_share(&mut self, share: &Share) -> (Share, usize) {
        let weighted = || share.iter().filter(|(_, weight)| *weight > 0).count();
        let sorted = || (sorted(share), weighted());
        self.sorted_shares.get(share, sorted).clone()
    }

    pub(super) fn sort(&mut self, ids: &SharedList<ServerId>) -> SharedList<ServerId> {
        let sorted = || self.ids.intern(&sorted(ids));
        self.sorted_ids.get(ids, sorted).clone()
    }
}

fn sorted<T: Clone + Ord>(list: &SharedList<T>) -> SharedList<T> {
    let mut sorted = list.clone();
    if !sorted.is_sorted() {
        sorted.sort_unstable();
    }
    sorted
}
