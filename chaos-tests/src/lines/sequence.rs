//! Checks that numbers arrive once each and in order.

use std::collections::BTreeSet;

/// Maximum count of missing numbers tracked, to distinguish late ones from duplicates. Beyond this
/// limit, a late number is reported as repeated.
const MISSING_MAX: usize = 4096;

/// Checks one stream of numbers that should be 0, 1, 2, ...
#[derive(Clone, Debug, Default)]
pub(super) struct Sequence {
    next: u64,
    missing: BTreeSet<u64>,
    received: u64,
    lost: u64,
    repeated: u64,
    out_of_order: u64,
}

impl Sequence {
    pub(super) fn take(&mut self, number: u64) {
        self.received = self.received.saturating_add(1);
        if number >= self.next {
            self.skip_to(number);
            self.next = number.saturating_add(1);
        } else if self.missing.remove(&number) {
            // This number was counted as lost when a later one overtook it.
            self.lost = self.lost.saturating_sub(1);
            self.out_of_order += 1;
        } else {
            self.repeated += 1;
        }
    }

    /// Records that the sender sent `count` numbers. Those that have not arrived are lost.
    pub(super) fn end(&mut self, count: u64) {
        if count > self.next {
            self.skip_to(count);
            self.next = count;
        }
    }

    fn skip_to(&mut self, number: u64) {
        let room = MISSING_MAX.saturating_sub(self.missing.len());
        self.missing.extend((self.next..number).take(room));
        self.lost = self.lost.saturating_add(number - self.next);
    }

    pub(super) fn received(&self) -> u64 {
        self.received
    }

    pub(super) fn lost(&self) -> u64 {
        self.lost
    }

    pub(super) fn repeated(&self) -> u64 {
        self.repeated
    }

    pub(super) fn out_of_order(&self) -> u64 {
        self.out_of_order
    }
}
