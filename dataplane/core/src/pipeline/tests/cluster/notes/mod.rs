//! Tests of notes, which keep the connections of addresses with one owner (ADR-0066).

mod histories;
mod in_kernel;
mod rules;

use super::*;

impl Cluster {
    /// Restarts a member. If it has owned `VIP`, the address goes to `heir`.
    fn crash(&mut self, member: usize, heir: usize) {
        if member >= self.atms.len() {
            return self.forget(member);
        }
        self.restart(member);
        if self.owner().is_none() {
            self.give(VIP, heir, false);
        }
    }
}
