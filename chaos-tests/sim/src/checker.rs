//! The promises, each looked at after every simulated millisecond.

use std::collections::BTreeMap;
use std::time::Duration;

use model::ids::Epoch;
use model::lease::Lease;
use node::GroupMember;
use serde::Serialize;

/// A promise that was broken.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Violation {
    /// Which checker found it.
    pub(crate) checker: &'static str,
    /// When, in milliseconds of simulated time.
    pub(crate) at_ms: u64,
    /// What it saw.
    pub(crate) message: String,
}

/// Two leases at once (P1).
pub(crate) const LEASES: &str = "leases";
/// Epochs that go back, or have two holders.
pub(crate) const EPOCHS: &str = "epochs";
/// Same index, other state (P4).
pub(crate) const DIGESTS: &str = "digests";
/// A lease before everything up to the beginning of its ownership was applied (P3).
pub(crate) const CATCH_UP_BARRIER: &str = "catch-up-barrier";
/// A voice without a lease (P1).
pub(crate) const FENCING: &str = "fencing";
/// A VIP that moves without the gateway, or the gateway without the VIP.
pub(crate) const IFACES_TOGETHER: &str = "interfaces-together";
/// An acknowledged connection that the active ATM does not know, or sends elsewhere (P2, P3).
pub(crate) const CONNECTIONS: &str = "connections";
/// A register that is not one (P7).
pub(crate) const REGISTER: &str = "register";
/// A number with two data directories, or a vote before its ATM has the log.
pub(crate) const MEMBERS: &str = "members";
/// After healing the cluster does not come back.
pub(crate) const LIVENESS: &str = "liveness";
/// Code of a host panicked.
pub(crate) const PANIC: &str = "panic";
/// The simulation could not go on.
pub(crate) const ABORTED: &str = "aborted";

/// Entries that a new voter may lack when it is looked at: what is written within some moments.
const LAG_MAX: u64 = 100;

/// What was seen of leases and digests so far.
#[derive(Default)]
pub(crate) struct Checker {
    /// Found so far; the run ends at the first.
    pub(crate) violations: Vec<Violation>,
    holders: BTreeMap<u64, usize>,
    newest: u64,
    digests: BTreeMap<u64, ([u8; 32], usize)>,
    /// Data directories of members that were seen, by their numbers, and whether they have voted.
    members: BTreeMap<u64, (String, bool)>,
    /// Ownerships that were seen to begin.
    pub(crate) ownerships: u64,
}

impl Checker {
    /// Notes a violation.
    pub(crate) fn report(&mut self, checker: &'static str, now: Duration, message: String) {
        self.violations.push(Violation {
            checker,
            at_ms: u64::try_from(now.as_millis()).unwrap_or(u64::MAX),
            message,
        });
    }

    /// The leases that are held now: by index of the ATM, with the true time at which each runs out.
    pub(crate) fn check_leases(&mut self, now: Duration, held: &[(usize, Lease, Duration)]) {
        if let [first, second, ..] = held {
            let message = format!(
                "atm{} holds epoch {} until {:?}, atm{} holds epoch {} until {:?}",
                first.0 + 1,
                first.1.epoch.0,
                first.2,
                second.0 + 1,
                second.1.epoch.0,
                second.2
            );
            self.report(LEASES, now, message);
        }
        for (atm, lease, _) in held {
            let Epoch(epoch) = lease.epoch;
            match self.holders.get(&epoch) {
                Some(holder) if holder != atm => {
                    let message = format!(
                        "atm{} and atm{} both hold epoch {epoch}",
                        holder + 1,
                        atm + 1
                    );
                    self.report(EPOCHS, now, message);
                }
                Some(_) => {}
                None => {
                    if epoch < self.newest {
                        let message = format!("epoch {epoch} begins after {}", self.newest);
                        self.report(EPOCHS, now, message);
                    }
                    self.newest = self.newest.max(epoch);
                    self.ownerships += 1;
                    self.holders.insert(epoch, *atm);
                }
            }
        }
    }

    /// A member of the group, which `lacks` so many entries that the leader has.
    pub(crate) fn check_member(&mut self, now: Duration, member: &GroupMember, lag: u64) {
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
            self.report(MEMBERS, now, message);
        } else if *votes && known.is_some_and(|(_, voted)| !voted) && lag > LAG_MAX {
            let message = format!("{name} is a voter but lags by {lag} entries");
            self.report(MEMBERS, now, message);
        }
        self.members.insert(*node, (directory.clone(), *votes));
    }

    /// The digest of an ATM's state at an index.
    pub(crate) fn check_digest(
        &mut self,
        now: Duration,
        atm: usize,
        (index, digest): (u64, [u8; 32]),
    ) {
        let (known, first_atm) = *self.digests.entry(index).or_insert((digest, atm));
        if known != digest {
            let message = format!(
                "atm{} and atm{} differ at index {index}",
                first_atm + 1,
                atm + 1
            );
            self.report(DIGESTS, now, message);
        }
    }
}
