//! One member's notes. Two notebooks join in any order, so a collection is a notebook too.

use std::collections::{BTreeMap, BTreeSet};

use super::{Item, Note, Stamp};
use crate::ids::VirtualServiceId;
use crate::planted::{self, Bug};

#[derive(Clone, Debug, Default)]
pub struct Notebook {
    pages: Vec<(Stamp, Vec<Note>)>,
    len: usize,
    /// Each service's latest mark, and the version of the voters under which it was written.
    marks: BTreeMap<VirtualServiceId, (Stamp, u64)>,
    /// This member's own latest mark, its voters and its batch, until a majority has that.
    unconfirmed: Option<(Item, u64, u64)>,
}

impl Notebook {
    /// Adds an item that an owner has written under this version of the voters.
    pub fn write(&mut self, item: Item, voters: u64) {
        match item {
            Item::Page(stamp, notes) => {
                self.len += notes.len();
                self.pages.push((stamp, notes));
            }
            Item::Mark(stamp, services) => {
                for service in services {
                    let mark = self.marks.entry(service).or_insert((stamp, voters));
                    *mark = (stamp, voters).max(*mark);
                }
                self.drop_void();
            }
        }
    }

    /// Adds an item of this member's own batch with the number `serial`.
    ///
    /// The two ATMs of a pair may serve alone in turn, and the later one with the lower epoch. So
    /// until a majority has it, a mark voids nothing that is newer than the last shared epoch.
    pub fn write_own(&mut self, item: Item, voters: u64, serial: u64) {
        let Item::Mark(stamp, services) = &item else {
            return self.write(item, voters);
        };
        let shared = |service| self.marks.get(service).map(|it| it.0.epoch);
        let shared = Vec::from_iter(services.iter().map(shared));
        self.write(item.clone(), voters);
        for (service, epoch) in services.iter().zip(shared) {
            let lower = epoch.map_or_else(Stamp::default, |epoch| Stamp {
                epoch,
                generation: u64::MAX,
                serial: u64::MAX,
            });
            if lower < *stamp {
                self.marks.insert(*service, (lower, voters));
            }
        }
        self.unconfirmed = Some((item, voters, serial));
    }

    /// Learns that a majority has this member's own batches up to `serial`.
    pub fn confirm(&mut self, serial: u64) {
        if let Some((mark, voters, _)) = self.unconfirmed.take_if(|it| it.2 <= serial) {
            self.write(mark, voters);
        }
    }

    /// Returns the number of notes.
    pub const fn len(&self) -> usize {
        self.len
    }

    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns what it has about these services, each item with the version of its voters.
    pub fn read(&self, services: &BTreeSet<VirtualServiceId>) -> Vec<(Item, u64)> {
        let mut marks = BTreeMap::<_, Vec<_>>::new();
        for (service, mark) in self.marks.iter().filter(|it| services.contains(it.0)) {
            marks.entry(*mark).or_default().push(*service);
        }
        let marks = marks.into_iter();
        let marks = marks.map(|((stamp, voters), services)| (Item::Mark(stamp, services), voters));
        let pages = self.pages.iter().filter_map(|(stamp, notes)| {
            let notes = notes.iter().filter(|it| services.contains(&it.key.service));
            let notes = Vec::from_iter(notes.copied());
            (!notes.is_empty()).then_some((Item::Page(*stamp, notes), 0))
        });
        marks.chain(pages).collect()
    }

    pub(super) fn newest(&self) -> Stamp {
        let marks = self.marks.values().map(|it| it.0);
        marks
            .chain(self.pages.iter().map(|it| it.0))
            .max()
            .unwrap_or_default()
    }

    /// Returns the notes in effect, oldest first. One that several members had may be repeated.
    pub(super) fn into_notes(mut self) -> Vec<Note> {
        self.drop_void();
        self.pages.sort_by_key(|(stamp, _)| *stamp);
        self.pages.dedup();
        self.pages.into_iter().flat_map(|it| it.1).collect()
    }

    fn drop_void(&mut self) {
        let marks = &self.marks;
        let newest = marks.values().map(|it| it.0).max();
        let outdated = self.pages.iter_mut().filter(|it| Some(it.0) < newest);
        for (stamp, notes) in outdated.filter(|_| !planted::is(Bug::MarkIgnored)) {
            notes.retain(|it| marks.get(&it.key.service).is_none_or(|it| it.0 <= *stamp));
        }
        self.pages.retain(|(_, notes)| !notes.is_empty());
        self.len = self.pages.iter().map(|(_, notes)| notes.len()).sum();
    }
}
