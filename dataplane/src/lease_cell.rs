//! Shares the lease between the node and the engine in two atomic words, so that fencing needs no
//! message.
//!
//! Invariant: a reader never sees a deadline paired with the wrong epoch. Readers never block.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use dataplane_bpf::Kernel;
use dataplane_core::Lease;
use model::Instant;
use model::ids::Epoch;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::wake::{self, Waker};

/// The deadline that means "no lease".
const NONE: u64 = 0;

/// The maximum number of attempts to read the lease while grants keep changing it. Each grant
/// follows an election, so even one retry is rare. If all attempts fail, the reader safely reports
/// that there is no lease.
const READS_MAX: usize = 4;

/// A lease shared between the node, which writes it, and the engine, which checks it on every
/// batch.
///
/// # Why a torn read can only shorten a lease
/// A grant for a newer epoch stores `until = 0`, then the epoch, then the new deadline. All stores
/// use release ordering and all loads use acquire ordering. A reader loads the epoch, the deadline,
/// and the epoch again. There are four cases:
/// - The deadline is 0. There is no lease, regardless of the epochs.
/// - The deadline is the old one, and both loads return the old epoch. This is the lease as it was
///   before the grant.
/// - The deadline is the new one. Loading it made all earlier stores visible, so the second load
///   returns the new epoch or a later one. The reader returns a lease only if both epochs are
///   equal, and epochs only increase, so the epoch belongs to the deadline.
/// - The deadline is the old one, but the first load returned the new epoch. This cannot happen,
///   because loading the new epoch made `until = 0` visible.
///
/// A read therefore returns either an epoch and deadline that were granted together, or no lease.
/// Writers hold a mutex, which readers never take, so an extension always applies to the epoch that
/// the writer checked.
#[derive(Debug, Default)]
pub struct LeaseCell {
    epoch: AtomicU64,
    until: AtomicU64,
    /// Serializes writers, and records whether the current epoch was revoked.
    writer: Mutex<IsRevoked>,
    /// Wakes the engine, so that a newly active ATM announces its VIPs at once.
    waker: OnceLock<Arc<Waker>>,
    /// The egress gate, which gets a copy of every deadline.
    gate: OnceLock<Arc<Kernel>>,
    changes: watch::Sender<()>,
    extensions: watch::Sender<()>,
}

#[derive(Debug)]
struct IsRevoked(bool);

impl Default for IsRevoked {
    /// A new cell starts out revoked, because there is no lease to extend before the first grant.
    fn default() -> Self {
        Self(true)
    }
}

impl LeaseCell {
    /// Creates a cell without a lease.
    pub fn new() -> Self {
        Self::default()
    }

    /// Grants a lease for `epoch` that expires at `until`, and wakes the engine.
    ///
    /// Returns `false` and changes nothing unless `epoch` is newer than every earlier one. The
    /// first epoch is 1.
    pub fn grant(&self, epoch: Epoch, until: Instant) -> bool {
        let mut revoked = self.writer.lock();
        if epoch.0 <= self.epoch.load(Ordering::Relaxed) {
            return false;
        }
        self.until.store(NONE, Ordering::Release);
        self.epoch.store(epoch.0, Ordering::Release);
        self.until.store(until.as_nanos(), Ordering::Release);
        self.update_gate(until.as_nanos());
        revoked.0 = false;
        drop(revoked);
        self.wake();
        true
    }

    /// Moves the deadline of `epoch` to `until`.
    ///
    /// Returns `false` and changes nothing if `epoch` is not current or was revoked, or if `until`
    /// is not later than the current deadline.
    pub fn extend(&self, epoch: Epoch, until: Instant) -> bool {
        let revoked = self.writer.lock();
        let allowed = !revoked.0
            && epoch.0 == self.epoch.load(Ordering::Relaxed)
            && until.as_nanos() > self.until.load(Ordering::Relaxed);
        if allowed {
            self.until.store(until.as_nanos(), Ordering::Release);
            self.update_gate(until.as_nanos());
            self.extensions.send_replace(());
        }
        allowed
    }

    /// Shortens the lease to end at `until`, which must not be zero. It can be extended again.
    pub fn shorten(&self, until: Instant) {
        let writer = self.writer.lock();
        if until.as_nanos() < self.until.load(Ordering::Relaxed) {
            self.until.store(until.as_nanos(), Ordering::Release);
            self.update_gate(until.as_nanos());
            drop(writer);
            self.wake();
        }
    }

    /// Revokes the current lease, so that it can never be extended. The engine notices before its
    /// next send.
    pub fn revoke(&self) {
        let mut revoked = self.writer.lock();
        revoked.0 = true;
        self.until.store(NONE, Ordering::Release);
        self.update_gate(NONE);
        drop(revoked);
        self.wake();
    }

    /// Returns the last lease written, which may have expired. Never blocks.
    pub fn read(&self) -> Option<Lease> {
        for _ in 0..READS_MAX {
            let before = self.epoch.load(Ordering::Acquire);
            let until = self.until.load(Ordering::Acquire);
            let after = self.epoch.load(Ordering::Acquire);
            if until == NONE {
                return None;
            }
            if before == after {
                return Some(Lease {
                    epoch: Epoch(before),
                    until: Instant::from_nanos(until),
                });
            }
        }
        None
    }

    /// Subscribes to grants and revocations.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Subscribes to lease extensions, which are frequent and may revive an expired lease.
    pub fn extensions(&self) -> watch::Receiver<()> {
        self.extensions.subscribe()
    }

    /// Copies the current deadline and all future ones to the kernel's egress gate.
    pub(crate) fn attach_gate(&self, gate: Arc<Kernel>) {
        let _writer = self.writer.lock();
        // The gate is set only once, because a cell serves one engine and an engine has one gate.
        let _first = self.gate.set(gate);
        self.update_gate(self.until.load(Ordering::Relaxed));
    }

    fn update_gate(&self, until: u64) {
        if let Some(gate) = self.gate.get() {
            // Set the epoch first, so that the new deadline never applies to a binding from an
            // earlier epoch.
            gate.set_epoch(self.epoch.load(Ordering::Relaxed));
            gate.set_deadline(until);
        }
    }

    /// Registers the eventfd that wakes the engine after a grant. Returns `false` if another engine
    /// is already registered.
    pub(crate) fn attach(&self, waker: Arc<Waker>) -> bool {
        self.waker.set(waker).is_ok()
    }

    fn wake(&self) {
        self.changes.send_replace(());
        if let Some(waker) = self.waker.get() {
            wake::notify(waker);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;
    use std::thread;

    use super::*;

    fn at(nanos: u64) -> Instant {
        Instant::from_nanos(nanos)
    }

    #[test]
    fn an_ownership_from_grant_to_revoke() {
        let cell = LeaseCell::new();
        assert_eq!(cell.read(), None);
        assert!(!cell.extend(Epoch(1), at(5)), "nothing was granted");
        assert!(cell.grant(Epoch(1), at(10)));
        assert!(cell.extend(Epoch(1), at(20)));
        assert!(!cell.extend(Epoch(1), at(15)), "earlier");
        assert!(!cell.extend(Epoch(2), at(30)), "another epoch");
        assert_eq!(
            cell.read(),
            Some(Lease {
                epoch: Epoch(1),
                until: at(20)
            })
        );
        cell.revoke();
        assert_eq!(cell.read(), None);
        assert!(!cell.extend(Epoch(1), at(40)), "revoked");
        assert!(!cell.grant(Epoch(1), at(40)), "an epoch is never reused");
        assert!(
            cell.grant(Epoch(2), at(12)),
            "a later ownership may end earlier"
        );
        assert_eq!(
            cell.read(),
            Some(Lease {
                epoch: Epoch(2),
                until: at(12)
            })
        );
    }

    /// Each deadline encodes its epoch in its upper bits, so a torn read is detected at once.
    #[test]
    fn a_reader_never_mixes_two_ownerships() {
        const EPOCHS: u64 = 100_000;
        let cell = LeaseCell::new();
        let done = AtomicBool::new(false);
        let deadline = |epoch: u64, step: u64| at((epoch << 8) | step);
        thread::scope(|scope| {
            let readers: Vec<_> = (0..2)
                .map(|_| {
                    scope.spawn(|| {
                        let (mut seen, mut newest) = (0_u64, 0);
                        while seen == 0 || !done.load(Ordering::Relaxed) {
                            if let Some(lease) = cell.read() {
                                assert_eq!(lease.until.as_nanos() >> 8, lease.epoch.0);
                                assert!(lease.epoch.0 >= newest, "an ownership came back");
                                newest = lease.epoch.0;
                                seen += 1;
                            }
                        }
                        seen
                    })
                })
                .collect();
            // A second writer extends the epoch that it last read, which may be outdated.
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    if let Some(lease) = cell.read() {
                        cell.extend(lease.epoch, deadline(lease.epoch.0, 200));
                    }
                }
            });
            for epoch in 1..=EPOCHS {
                assert!(cell.grant(Epoch(epoch), deadline(epoch, 1)));
                cell.extend(Epoch(epoch - 1), deadline(epoch - 1, 255));
                if epoch % 3 == 0 {
                    cell.revoke();
                }
            }
            // The final lease is never revoked, so even a reader that starts late sees a lease.
            assert!(cell.grant(Epoch(EPOCHS + 1), deadline(EPOCHS + 1, 1)));
            done.store(true, Ordering::Relaxed);
            for reader in readers {
                assert!(reader.join().unwrap() > 0);
            }
        });
    }
}
