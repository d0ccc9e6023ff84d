//! Safety checks that run after every simulated millisecond, and their names.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use model::ids::Epoch;
use node::GroupMember;
use serde::Serialize;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Violation {
    /// The name of the checker that reported the violation.
    pub(crate) checker: &'static str,
    /// Milliseconds of simulated time since the start of the run.
    pub(crate) at_ms: u64,
    pub(crate) message: String,
}

/// Two ATMs hold a lease at the same time (P1).
pub(crate) const LEASES: &str = "leases";
/// An epoch is older than its predecessor, or has two owners.
pub(crate) const EPOCHS: &str = "epochs";
/// Two ATMs have different states at the same log index (P4).
pub(crate) const DIGESTS: &str = "digests";
/// An ATM holds a lease before it has applied the entry that begins its epoch (P3).
pub(crate) const CATCH_UP_BARRIER: &str = "catch-up-barrier";
/// An ATM transmits without a lease, or a witness holds one (P1).
pub(crate) const FENCING: &str = "fencing";
/// An ATM announces the VIP without the gateway address, or the reverse.
pub(crate) const IFACES_TOGETHER: &str = "interfaces-together";
/// The active ATM has lost an acknowledged connection, or sends it to another server (P2, P3).
pub(crate) const CONNECTIONS: &str = "connections";
/// A new connection goes to a server that is drained, down or removed.
pub(crate) const ROTATION: &str = "rotation";
/// Two data directories share a node ID, or an ATM becomes a voter before it has caught up.
pub(crate) const MEMBERS: &str = "members";
/// The cluster does not form, or does not recover after all faults are healed.
pub(crate) const LIVENESS: &str = "liveness";
/// A kernel has a floating address that it should not have, or lacks one that it should (P1).
pub(crate) const FLOATING_ADDRESS: &str = "floating-address";
/// The active ATM of a pair is interrupted by a fault that does not affect it directly.
pub(crate) const NO_GAP: &str = "no-gap";
/// A graceful stop leaves no ATM active, although another could serve (ADR-0059).
pub(crate) const PLANNED_STOP: &str = "planned-stop";
/// No ATM serves alone when one could, or one serves alone while another host has the VIP.
pub(crate) const TAKEOVER: &str = "takeover";
/// An ATM promotes before another has demoted, or with an old fencing token (ADR-0030).
pub(crate) const NOTIFY: &str = "notify";
/// A sticky client is sent to another server, although no fault affected its previous one.
pub(crate) const STICKY: &str = "sticky";
/// Code on a simulated host panicked.
pub(crate) const PANIC: &str = "panic";
/// turmoil returned an error.
pub(crate) const ABORTED: &str = "aborted";

/// The number of log entries that a new voter may lag by. Writes continue during its promotion.
const LAG_MAX: u64 = 100;

/// A valid lease.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Held {
    pub(crate) atm: usize,
    pub(crate) epoch: Epoch,
    /// The expiry in true time.
    pub(crate) until: Duration,
    /// The newest epoch that the ATM must have seen, or `None` if it cannot have missed any.
    pub(crate) newest_known: Option<Epoch>,
}

impl fmt::Display for Held {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (atm, epoch, until) = (self.atm + 1, self.epoch.0, self.until);
        write!(f, "atm{atm} holds epoch {epoch} until {until:?}")
    }
}

/// Remembers the leases, members and state digests of a run, and collects violations.
#[derive(Default)]
pub(crate) struct Checker {
    /// The time with which violations are recorded.
    pub(crate) now_ms: u64,
    /// The violations found. The run stops at the first one.
    pub(crate) violations: Vec<Violation>,
    /// The last epoch of each ATM.
    epochs: BTreeMap<usize, Epoch>,
    newest: Epoch,
    digests: BTreeMap<u64, ([u8; 32], usize)>,
    /// Each member's data directory and whether it is a voter, by node ID.
    members: BTreeMap<u64, (String, bool)>,
    /// The number of epochs in which an ATM held a lease.
    pub(crate) ownerships: u64,
}

impl Checker {
    pub(crate) fn report(&mut self, checker: &'static str, message: String) {
        self.violations.push(Violation {
            checker,
            at_ms: self.now_ms,
            message,
        });
    }

    /// Checks the currently valid leases. `may_overlap` is set in the one case in which ATMs with a
    /// tie-breaker do not promise a single owner.
    pub(crate) fn check_leases(&mut self, held: &[Held], may_overlap: bool) {
        if let [first, second, ..] = held
            && !may_overlap
        {
            self.report(LEASES, format!("{first}, {second}"));
        }
        for lease in held {
            let is_new = self.epochs.insert(lease.atm, lease.epoch) != Some(lease.epoch);
            let newest = lease.newest_known.unwrap_or(self.newest);
            if (is_new && lease.epoch == newest) || (lease.epoch < newest && held.len() == 1) {
                self.report(EPOCHS, format!("{lease} after epoch {}", newest.0));
            }
            self.newest = self.newest.max(lease.epoch);
            self.ownerships += u64::from(is_new);
        }
    }

    /// Records that an ATM's process is down. After a restart, it needs a new epoch.
    pub(crate) fn forget_epoch(&mut self, atm: usize) {
        self.epochs.remove(&atm);
    }

    /// Checks a member whose state is `lag` entries behind the active ATM's.
    pub(crate) fn check_member(&mut self, member: &GroupMember, lag: u64) {
        let GroupMember {
            node,
            name,
            directory,
            votes,
        } = member;
        let known = self.members.get(node);
        if let Some((known, _)) = known
            && known != directory
        {
            let message = format!("node {node} is {name} with {directory}, and was {known}");
            self.report(MEMBERS, message);
        } else if *votes && known.is_some_and(|(_, voted)| !voted) && lag > LAG_MAX {
            let message = format!("{name} is a voter but lags by {lag} entries");
            self.report(MEMBERS, message);
        }
        self.members.insert(*node, (directory.clone(), *votes));
    }

    /// Checks that all ATMs have the same state digest at a log index.
    pub(crate) fn check_digest(&mut self, atm: usize, (index, digest): (u64, [u8; 32])) {
        let (known, first_atm) = *self.digests.entry(index).or_insert((digest, atm));
        if known != digest {
            let message = format!(
                "atm{} and atm{} differ at index {index}",
                first_atm + 1,
                atm + 1
            );
            self.report(DIGESTS, message);
        }
    }
}
