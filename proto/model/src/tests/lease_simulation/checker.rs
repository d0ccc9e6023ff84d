//! The safety properties that must hold at every instant of true time.

use crate::command::Response;
use crate::ha::lease::{Lease, Term};
use crate::ids::Epoch;

use super::raft::Entry;

/// A violated promise.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Violation {
    /// Violates P1.
    #[error(
        "split brain: process {process} becomes active in epoch {epoch} while process {other} is active in epoch {held}"
    )]
    SplitBrain {
        process: usize,
        epoch: Epoch,
        other: usize,
        held: Epoch,
    },
    #[error("process {process} is active in epoch {epoch} after epoch {latest_epoch}")]
    OldEpoch {
        process: usize,
        epoch: Epoch,
        latest_epoch: Epoch,
    },
    /// Violates P3.
    #[error(
        "process {process} becomes active in term {term} with {applied} entries applied; {before} were committed before"
    )]
    CatchUpBarrier {
        process: usize,
        term: Term,
        applied: usize,
        before: usize,
    },
    /// Violates P4.
    #[error("entry {index} returned {first:?}, and then {then:?}")]
    OtherResponse {
        index: usize,
        first: Box<Response>,
        then: Box<Response>,
    },
    /// Indicates a bug in the simulated Raft, not in the lease rules.
    #[error("entry {index} was committed as {first:?}, and then as {then:?}")]
    OtherEntry {
        index: usize,
        first: Option<Entry>,
        then: Entry,
    },
    #[error("no process is active {0} ms after the last fault")]
    NoOwner(u64),
}

/// A global observer that works in true time.
///
/// A process becomes active only by publishing a lease, and stays active until that lease ends.
/// Checking each publication therefore finds every overlap of two active processes.
#[derive(Default)]
pub(crate) struct Checker {
    /// The committed log, as first reported by any process.
    committed: Vec<Entry>,
    /// The response to each entry, from the first process that applied it.
    responses: Vec<Response>,
    /// The highest epoch in which a process was active.
    pub(crate) latest_epoch: Epoch,
}

impl Checker {
    /// Checks that all processes commit the same entry at `index`.
    pub(crate) fn check_commit(&mut self, index: usize, entry: Entry) -> Result<(), Violation> {
        if self.committed.len() == index {
            self.committed.push(entry);
        }
        match self.committed.get(index) {
            Some(known) if *known == entry => Ok(()),
            first => Err(Violation::OtherEntry {
                index,
                first: first.copied(),
                then: entry,
            }),
        }
    }

    /// Checks that all processes get the same response when they apply an entry (P4).
    pub(crate) fn check_response(
        &mut self,
        index: usize,
        response: Response,
    ) -> Result<(), Violation> {
        match self.responses.get(index) {
            Some(known) if *known == response => Ok(()),
            Some(known) => Err(Violation::OtherResponse {
                index,
                first: Box::new(known.clone()),
                then: Box::new(response),
            }),
            None => {
                self.responses.push(response);
                Ok(())
            }
        }
    }

    /// Checks a lease that `process` has just published against all currently valid leases (P1).
    pub(crate) fn check_lease(
        &mut self,
        process: usize,
        lease: Lease,
        others: impl Iterator<Item = (usize, Lease)>,
    ) -> Result<(), Violation> {
        for (other, held) in others {
            if other != process {
                return Err(Violation::SplitBrain {
                    process,
                    epoch: lease.epoch,
                    other,
                    held: held.epoch,
                });
            }
        }
        if lease.epoch < self.latest_epoch {
            return Err(Violation::OldEpoch {
                process,
                epoch: lease.epoch,
                latest_epoch: self.latest_epoch,
            });
        }
        self.latest_epoch = lease.epoch;
        Ok(())
    }

    /// Checks that the leader of `term` has applied all earlier terms, and an entry of its own
    /// term, before it becomes active (P3).
    pub(crate) fn check_barrier(
        &self,
        process: usize,
        term: Term,
        applied: usize,
    ) -> Result<(), Violation> {
        let before = self.committed.partition_point(|entry| entry.term < term);
        let begins = self
            .committed
            .get(..applied)
            .is_some_and(|known| known.iter().any(|entry| entry.term == term));
        if applied < before || !begins {
            return Err(Violation::CatchUpBarrier {
                process,
                term,
                applied,
                before,
            });
        }
        Ok(())
    }
}
