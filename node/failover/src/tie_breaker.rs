//! Decides when an ATM without a quorum may serve under a tie-breaker lease. The numbered rules and
//! the safety argument are in docs/design/pairs.md.
//!
//! The caller reports the frames that the dataplane received, calls [`TieBreakerRules::step`], and
//! acts on the result. It holds the lock on the [`LeaseRules`] throughout.
//!
//! Invariant: a lease begins only after a full lease wait during which the tie-breaker replied and
//! no other ATM reported serving. Neither a reply nor an acknowledgement extends an expired lease.

mod hearing;
mod requests;
mod takeover_check;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

pub use hearing::Hearing;
use model::ha::beacon::{Beacon, PROBES, Request, Role};
use model::ids::{Epoch, NodeId};
use model::planted::Bug;
use model::{Instant, planted};
use requests::Requests;
use takeover_check::TakeoverCheck;

use crate::lease::{LeaseRules, lease_wait};

/// The interval between tie-breaker requests while no lease or takeover depends on them.
pub const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// An idle request may be this much early or late, so that the wakeup of a heartbeat sends it.
const IDLE_SLACK: Duration = Duration::from_millis(100);

/// The time for which a beacon stays valid. This allows for one lost beacon.
pub const BEACON_VALIDITY: Duration = Duration::from_millis(2500);

/// Time allowed for Raft to elect a leader after startup, in addition to one lease duration.
const START_GRACE: Duration = Duration::from_secs(1);

/// The interval between probes. Hosts on the link reply much faster, and each probe delays
/// failover.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);

/// Maximum factor by which a beacon can extend the lease wait, since beacons may be forged.
const LEASE_FACTOR_MAX: u32 = 10;

/// The local conditions that the caller passes to each [`TieBreakerRules::step`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Observation {
    /// The address of the tie-breaker, if one is configured and known.
    pub tie_breaker: Option<IpAddr>,
    /// Whether a tie-breaker is configured and another member could use it to take over.
    pub has_peer: bool,
    /// Whether this ATM has detected that it cannot receive another member's beacons (rule 12).
    pub is_deaf: bool,
    /// Whether the other members could form a majority without this ATM.
    pub can_be_outvoted: bool,
    /// Whether all interfaces have a carrier.
    pub has_link: bool,
    /// Whether this ATM may become active.
    pub is_eligible: bool,
    /// Whether this ATM should leave the addresses to one without a fault.
    pub has_fault: bool,
    /// Whether the state is forked.
    pub is_forked: bool,
    /// Whether entries have been waiting too long for their commit.
    pub is_stalled: bool,
    /// Whether an earlier [`Task`] is still running.
    pub is_busy: bool,
    /// The longest lease that the last owner in the replicated state may hold.
    pub longest_lease: Duration,
}

/// An operation on the state, which the caller runs concurrently with later steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Task {
    Fork,
    /// Fork the state, save an epoch from [`next_epoch`], begin it in the fork, pass the catch-up
    /// barrier, and call [`TieBreakerRules::prepared`].
    Prepare,
    /// Drop the fork, because another ATM serves.
    Discard,
}

/// A change that is reported to operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    TookOver(Epoch),
    /// The lease has expired.
    Lapsed,
    /// This ATM has ended its lease in favour of another.
    Yielded(NodeId, YieldReason),
}

/// The reason why an ATM yields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum YieldReason {
    #[error("it leads a majority")]
    Majority,
    #[error("it serves in a later epoch")]
    LaterEpoch,
    #[error("it serves too, and does not hear this ATM")]
    Unheard,
    #[error("this ATM has a fault, and that one has none")]
    Fault,
    #[error("the log is stalled, so no switchover can be committed")]
    Stalled,
}

/// The result of a [`TieBreakerRules::step`].
#[derive(Clone, Copy, Debug)]
pub struct Step {
    /// The request to send now.
    pub request: Option<Request>,
    pub task: Option<Task>,
    pub change: Option<Change>,
    /// The deadline for the next step.
    pub wake: Instant,
}

/// The progress of a takeover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Takeover {
    None,
    Preparing,
    /// The ATM is probing the VIPs. `clear` counts the consecutive probes in which the tie-breaker
    /// replied and no host answered for a VIP.
    Probing {
        epoch: Epoch,
        clear: u8,
    },
}

/// The state machine that decides when this process may serve under a tie-breaker lease.
#[derive(Clone, Debug)]
pub struct TieBreakerRules {
    me: NodeId,
    heartbeat: Duration,
    lease: Duration,
    seen: Observation,
    requests: Requests,
    takeover: Takeover,
    takeover_check: TakeoverCheck,
    /// The earliest time from which the lease wait may be measured.
    listening_since: Instant,
    /// The last time at which a request of the lease wait was found unanswered.
    missed_at: Instant,
    /// The time of the first reply in the current lease wait, and the number of replies since.
    replies: (Instant, u32),
    /// The times of the last beacons from a leader and from a higher-ranked takeover candidate.
    leader_heard: Instant,
    better_heard: Instant,
    /// The time of the last beacon from an ATM that is waiting to take over.
    candidate_heard_at: Option<Instant>,
    /// The last standby that could take over, and the time of its beacon.
    ready_peer: Option<(NodeId, Instant)>,
    /// The `sent` of the latest renewal from another ATM, and the time at which it was heard.
    peer_renewal: Option<(Instant, Instant)>,
    /// The send time of the first renewal of the current lease.
    renewing_since: Option<Instant>,
    /// The time of the last beacon from another ATM, or else of the start.
    peer_heard: Instant,
    /// The send time of the latest renewal that got a reply.
    last_renewed: Instant,
    /// The lease length in the latest beacon, or a longer one in a fork that was discarded since.
    peer_lease: Duration,
    /// True if a host has answered for a VIP since the last request.
    is_vip_taken: bool,
    /// The first and last times that an ATM reported serving although it should have yielded.
    contested: Option<(Instant, Instant)>,
    /// The time until which this ATM leaves a takeover to the other, after yielding to it.
    yields_until: Instant,
    change: Option<Change>,
}

/// Returns the lowest epoch above `used` that is reserved for the member at `position` among
/// `members`. No two members get the same epoch, even if they cannot communicate (rule 9).
pub fn next_epoch(used: Epoch, position: u64, members: u64) -> Epoch {
    if planted::is(Bug::EpochReused) {
        return used.max(Epoch(1));
    }
    let (next, members) = (used.0.saturating_add(1), members.max(1));
    Epoch(next.saturating_add((position % members + members - next % members) % members))
}

impl TieBreakerRules {
    /// Creates the rules for a process that starts `now`, with `HeartBeatDelay` and its lease
    /// length.
    pub fn new(me: NodeId, heartbeat: Duration, lease: Duration, now: Instant) -> Self {
        Self {
            me,
            heartbeat,
            lease,
            seen: Observation::default(),
            requests: Requests::default(),
            takeover: Takeover::None,
            takeover_check: TakeoverCheck::new(now),
            listening_since: now + START_GRACE + lease,
            missed_at: Instant::BOOT,
            replies: (Instant::BOOT, 0),
            leader_heard: Instant::BOOT,
            better_heard: Instant::BOOT,
            candidate_heard_at: None,
            ready_peer: None,
            peer_renewal: None,
            renewing_since: None,
            peer_heard: now,
            last_renewed: Instant::BOOT,
            peer_lease: Duration::ZERO,
            is_vip_taken: false,
            contested: None,
            yields_until: Instant::BOOT,
            change: None,
        }
    }

    /// Returns true if the tie-breaker has replied to one of the last few requests.
    pub const fn answers(&self) -> bool {
        self.requests.answers()
    }

    /// Returns true if the tie-breaker does not keep up with the requests of a takeover.
    pub const fn has_failed_takeover_check(&self) -> bool {
        self.takeover_check.has_failed()
    }

    /// Returns the standby whose latest beacon is still valid and says that it could take over.
    pub fn ready_peer(&self, now: Instant) -> Option<NodeId> {
        let (id, heard) = self.ready_peer?;
        (now < heard + BEACON_VALIDITY).then_some(id)
    }

    /// Returns true while a takeover is waiting only for the VIPs to be free.
    pub const fn is_probing(&self) -> bool {
        matches!(self.takeover, Takeover::Probing { .. })
    }

    /// Returns true if this ATM serves by the tie-breaker, or nothing but the lease wait and the
    /// probes keeps it from doing so.
    pub fn is_taking_over(&self, lease: &LeaseRules, now: Instant) -> bool {
        lease.standalone_lease().is_some()
            || (self.is_listening(lease, now) && self.answers() && !self.is_vip_taken)
    }

    /// Records a beacon from another ATM in this cluster.
    pub fn beacon_received(&mut self, lease: &mut LeaseRules, beacon: Beacon, now: Instant) {
        let from = beacon.node;
        if from == self.me {
            return;
        }
        self.peer_heard = now;
        self.peer_lease = beacon.lease.min(self.lease * LEASE_FACTOR_MAX);
        lease.epoch_heard(beacon.epoch, now);
        self.ready_peer = self.ready_peer.filter(|(id, _)| *id != from);
        match beacon.role {
            Role::Standby => {}
            Role::Wants => {
                self.candidate_heard_at = Some(now);
                let own = lease.standalone_report(now).begun;
                if (beacon.is_ready, beacon.epoch, Reverse(from))
                    > (self.is_ready(), own, Reverse(self.me))
                {
                    self.better_heard = now;
                }
            }
            Role::Serves | Role::Leads
                if planted::is(Bug::RenewalsIgnored) && lease.held(now).is_none() => {}
            Role::Serves => {
                lease.renewal_heard(from, beacon.epoch, self.peer_lease, now);
                self.peer_renewal = Some((beacon.sent, now));
            }
            Role::Leads if self.has_replaced(lease, beacon.epoch, now) => {
                lease.renewal_heard(from, beacon.epoch, self.peer_lease, now);
            }
            Role::Leads => {
                self.leader_heard = now;
                self.give_way(lease, from, YieldReason::Majority, now);
            }
        }
        if beacon.is_ready && matches!(beacon.role, Role::Standby | Role::Wants) {
            self.ready_peer = Some((from, now));
        }
        // In a larger cluster, one ATM cannot speak for the others.
        if let Some(sent) = beacon.acknowledges.filter(|_| !self.seen.can_be_outvoted)
            && let Some(first) = self.renewing_since
            && (first..=self.requests.last_sent()).contains(&sent)
        {
            self.renew(lease, sent, now);
        }
    }

    /// Returns true if this ATM of a pair has taken over from the leader of `epoch`. That leader's
    /// majority would need this ATM, so it has resumed with a clock that stood still, and is about
    /// to stop. Yielding to it would leave nobody serving (rule 6).
    fn has_replaced(&self, lease: &LeaseRules, epoch: Epoch, now: Instant) -> bool {
        let own = lease.standalone_report(now);
        !self.seen.can_be_outvoted && own.serving == Some(own.begun) && epoch < own.begun
    }

    /// Extends the lease after an answer to the renewal that was sent at `sent` (rules 1 and 2).
    fn renew(&self, lease: &mut LeaseRules, sent: Instant, now: Instant) {
        if let Some(held) = lease.standalone_lease()
            && (now < held.until || planted::is(Bug::RenewalAfterLapse))
        {
            lease.renewed(held.epoch, sent, self.lease);
        }
    }

    /// Records that another host has answered for a VIP, or announced one.
    pub fn vip_claimed(&mut self) {
        self.is_vip_taken = !planted::is(Bug::NoAddressProbe);
    }

    /// Records a tie-breaker reply that reached this host at `arrived`. Report all earlier beacons
    /// and VIP claims first.
    pub fn reply_received(&mut self, lease: &mut LeaseRules, arrived: Instant, now: Instant) {
        let Some((sent, role)) = self.requests.reply_received(arrived) else {
            return;
        };
        let (first, count) = self.replies;
        self.replies = match first >= self.quiet_since(lease, now) {
            true => (first, count.saturating_add(1)),
            false => (now, 1),
        };
        if lease.standalone_lease().is_some() {
            if role == Role::Serves {
                self.last_renewed = sent;
                self.renew(lease, sent, now);
            }
        } else if let Takeover::Probing { epoch, clear } = self.takeover
            && !self.is_vip_taken
        {
            if role != Role::Serves {
                let clear = clear.saturating_add(1);
                self.takeover = Takeover::Probing { epoch, clear };
            } else if self.quiet_until(lease, now) <= now && now < sent + self.lease {
                lease.renewed(epoch, sent, self.lease);
                self.takeover = Takeover::None;
                self.change = Some(Change::TookOver(epoch));
            }
        }
    }

    /// Reports the end of [`Task::Prepare`], with the new epoch if it succeeded.
    pub fn prepared(&mut self, epoch: Option<Epoch>, now: Instant) {
        match epoch {
            Some(epoch) if self.takeover == Takeover::Preparing => {
                self.takeover = Takeover::Probing { epoch, clear: 0 };
                self.is_vip_taken = false;
                self.requests.forget_open();
            }
            Some(_) => {}
            None => {
                self.takeover = Takeover::None;
                self.listening_since = self.listening_since.max(now);
            }
        }
    }

    /// Advances the state machine.
    pub fn step(&mut self, lease: &mut LeaseRules, seen: Observation, now: Instant) -> Step {
        if seen.tie_breaker != self.seen.tie_breaker {
            self.requests = Requests::default();
        }
        self.seen = seen;
        lease.set_needs_second(self.needs_second(lease, now));
        // Query the lease, because a sole voter extends it only during this call.
        lease.lease(now);
        self.follow_lease(lease, now);
        self.resolve_contest(lease, now);
        let is_backup = seen.tie_breaker.is_some() && self.may_serve() && lease.held(now).is_none();
        match is_backup && self.is_listening(lease, now) {
            true => self.takeover_check.interrupt(now),
            false => self.takeover_check.step(is_backup, self.answers(), now),
        }
        let request = self.next_request(lease, now);
        let first = self.renewing_since.or(request.map(|_| now));
        self.renewing_since = first.filter(|_| lease.standalone_lease().is_some());
        if request.is_some() && planted::is(Bug::NoTieBreaker) {
            self.reply_received(lease, now, now);
        }
        let task = self.next_task(lease, now);
        Step {
            request,
            task,
            change: self.change.take(),
            wake: self.wake(lease, now),
        }
    }

    /// Returns true if this ATM, even as the sole voter, needs another member's acknowledgement to
    /// hold a lease (rule 11).
    fn needs_second(&self, lease: &LeaseRules, now: Instant) -> bool {
        // Without a carrier, assume that a tie-breaker exists even if none is known, because losing
        // the carrier can remove the default route.
        let is_usable = match self.seen.tie_breaker {
            Some(_) => !self.requests.is_dead(),
            None => !self.seen.has_link,
        };
        let mut renewals = lease.renewals();
        let is_contested = renewals.any(|(_, renewal)| now < renewal.at + self.wait());
        self.seen.has_peer && (is_usable || is_contested) && !planted::is(Bug::SoleVoterUnchecked)
    }

    /// Starts and stops the renewals of a lease (rules 2, 3 and 10).
    fn follow_lease(&mut self, lease: &mut LeaseRules, now: Instant) {
        let needs_renewals = self.seen.is_forked || self.renewals_due(lease, now) <= now;
        // In a pair, the other ATM takes over only if it can receive this ATM's beacons. A majority
        // takes over regardless.
        let is_unsafe = self.seen.is_deaf && self.seen.can_be_outvoted;
        match lease.standalone_lease() {
            Some(held) if held.until <= now && !planted::is(Bug::RenewalAfterLapse) => {
                lease.stop_renewing();
                self.change = Some(Change::Lapsed);
            }
            Some(_) if !needs_renewals => lease.stop_renewing(),
            None if needs_renewals && self.seen.tie_breaker.is_some() && !is_unsafe => {
                if lease.continue_alone(now) {
                    self.requests.hurry();
                }
            }
            Some(_) | None => {}
        }
    }

    /// Returns when tie-breaker renewals must start if the quorum does not extend the lease again.
    fn renewals_due(&self, lease: &LeaseRules, now: Instant) -> Instant {
        lease
            .quorum_lease(now)
            .map_or(Instant::BOOT, |(_, sent)| sent + self.heartbeat * 135 / 100)
    }

    /// Yields to another ATM that is already serving, or is fitter to serve (rule 6).
    fn resolve_contest(&mut self, lease: &mut LeaseRules, now: Instant) {
        let recent = 2 * self.heartbeat;
        self.contested = self.contested.filter(|(_, last)| now < *last + recent);
        let Some(own) = lease.standalone_lease() else {
            return;
        };
        let others = lease.renewals().filter(|(_, it)| now < it.at + recent);
        if let Some((id, other)) = others.max_by_key(|(id, it)| (it.epoch, Reverse(*id))) {
            let first = self.contested.map_or(other.at, |(first, _)| first);
            self.contested = Some((first, other.at));
            if (other.epoch, Reverse(id)) > (own.epoch, Reverse(self.me)) {
                self.give_way(lease, id, YieldReason::LaterEpoch, now);
            } else if other.at >= first + self.wait() {
                self.give_way(lease, id, YieldReason::Unheard, now);
            }
        } else if let Some(id) = self.ready_peer(now)
            && self.seen.has_fault
            // Prefer an orderly switchover if the other ATM is reachable.
            && lease.member_contact().unwrap_or_default() + self.wait() <= now
        {
            self.give_way(lease, id, YieldReason::Fault, now);
        }
    }

    /// Ends the lease, and lets `to` take over as after a crash. If it does not, this ATM does.
    pub(crate) fn yield_to(&mut self, lease: &mut LeaseRules, to: NodeId, now: Instant) {
        self.give_way(lease, to, YieldReason::Stalled, now);
        self.yields_until = now + 2 * self.wait() + START_GRACE;
    }

    pub(crate) fn is_yielding(&self, now: Instant) -> bool {
        now < self.yields_until
    }

    /// Returns true if this ATM of a pair needs no log to take over.
    pub(crate) const fn can_serve_alone(&self) -> bool {
        self.seen.has_peer && !self.seen.can_be_outvoted && self.may_serve() && self.answers()
    }

    fn give_way(&mut self, lease: &mut LeaseRules, to: NodeId, why: YieldReason, now: Instant) {
        if lease.standalone_lease().is_some() && !planted::is(Bug::NoYield) {
            lease.give_up(now);
            if why == YieldReason::LaterEpoch {
                lease.record_superseded();
            }
            self.change = Some(Change::Yielded(to, why));
        }
    }

    fn next_task(&mut self, lease: &LeaseRules, now: Instant) -> Option<Task> {
        let seen = self.seen;
        let may_take_over =
            self.is_listening(lease, now) && self.answers() && self.quiet_until(lease, now) <= now;
        if !may_take_over {
            self.takeover = Takeover::None;
        }
        if seen.is_busy {
            return None;
        }
        if may_take_over && self.takeover == Takeover::None {
            self.takeover = Takeover::Preparing;
            return Some(Task::Prepare);
        }
        if lease.held(now).is_some() {
            let contact = lease.quorum_contact(now).unwrap_or_default();
            let is_cut_off = lease.standalone_lease().is_some() && contact + self.lease <= now;

            return (!seen.is_forked && (is_cut_off || seen.is_stalled)).then_some(Task::Fork);
        }
        // After the lease expires, keep the fork for the next takeover unless another ATM has
        // served.
        let other = self.other_heard(lease).max(lease.successor_heard());
        let is_replaced = other.is_some_and(|at| at > lease.held_until());
        if !seen.is_forked || !is_replaced || may_take_over {
            return None;
        }
        // The fork may show a longer lease than the applied entries do. If the lease wait shrank
        // again without it, this ATM would prepare and discard takeovers in a loop.
        self.peer_lease = self.peer_lease.max(seen.longest_lease);
        Some(Task::Discard)
    }

    fn next_request(&mut self, lease: &LeaseRules, now: Instant) -> Option<Request> {
        if *self.request_due(lease, now)?.start() > now {
            return None;
        }
        let contact = lease.member_contact();
        let is_in_touch = contact.is_some_and(|at| now < at + self.silence());
        self.requests.count_miss(contact);
        // The lease wait excludes any time in which this ATM may have missed beacons (rule 4).
        let heard = self.last_heard(lease, now);
        let awake_until =
            self.requests.last_sent().max(heard) + self.silence() + self.slow_interval();
        let has_missed = self.requests.is_open_since(heard);
        if has_missed {
            self.missed_at = now;
        }
        if now > awake_until || (has_missed && !self.answers()) {
            self.listening_since = self.listening_since.max(now);
        }
        if self.quiet_until(lease, now) > now {
            self.takeover = Takeover::None;
        }
        if std::mem::take(&mut self.is_vip_taken)
            && let Takeover::Probing { clear, .. } = &mut self.takeover
        {
            *clear = 0;
        }
        let (role, epoch) = self.role(lease, now);
        self.takeover_check.record_request(self.requests.is_open());
        self.requests.sent(role, is_in_touch, self.lease / 2, now);
        let is_contested = lease
            .renewals()
            .any(|(_, it)| now < it.at + self.interval());
        Some(Request {
            beacon: Beacon {
                node: self.me,
                role,
                epoch,
                lease: self.lease,
                is_ready: self.is_ready(),
                sent: now,
                acknowledges: self.acknowledgement(lease, now),
            },
            probes_vips: self.is_probing() && role != Role::Serves,
            announces_vips: is_contested && lease.held(now).is_some(),
            accepts_substitute: self.is_long_alone(lease),
            needs_own_frame: false,
            is_routed: self.is_routed(lease, role, now),
        })
    }

    /// Returns true if a beacon must also go through the tie-breaker (rule 16). ATMs that are in
    /// touch have no need for that, and spare the router their packets.
    fn is_routed(&self, lease: &LeaseRules, role: Role, now: Instant) -> bool {
        match role {
            Role::Serves => !planted::is(Bug::RenewalNotRouted),
            Role::Wants => true,
            Role::Standby | Role::Leads => {
                let contact = lease.member_contact();
                contact.is_none_or(|at| at + self.lease <= now) || self.is_challenged(lease, now)
            }
        }
    }

    /// Returns true if another ATM has lately wanted to take over, or served without a majority.
    fn is_challenged(&self, lease: &LeaseRules, now: Instant) -> bool {
        let is_recent = |at: Instant| now < at + self.wait();
        self.candidate_heard_at.is_some_and(is_recent)
            || lease.renewals().any(|(_, it)| is_recent(it.at))
    }

    /// Returns true if this ATM of a pair has renewed its lease long after the last sign of the
    /// other. One fault then cannot have taken both that ATM and the tie-breaker (rule 14).
    fn is_long_alone(&self, lease: &LeaseRules) -> bool {
        lease.standalone_lease().is_some()
            && !(self.seen.can_be_outvoted || self.seen.is_deaf)
            && self.last_renewed >= self.last_sign_of_peer(lease) + BEACON_VALIDITY
    }

    /// Returns the time of the last beacon or Raft message of any other ATM.
    fn last_sign_of_peer(&self, lease: &LeaseRules) -> Instant {
        let contact = lease.member_contact().unwrap_or_default();
        self.peer_heard.max(contact)
    }

    /// Returns the renewal to acknowledge (rule 13). An ATM that could take over acknowledges none,
    /// so that it replaces an active ATM that has lost the tie-breaker.
    fn acknowledgement(&self, lease: &LeaseRules, now: Instant) -> Option<Instant> {
        let could_serve = (self.may_serve() && self.answers()) || lease.held(now).is_some();
        self.recent_renewal(now).filter(|_| !could_serve)
    }

    /// Returns the `sent` of another ATM's latest renewal, unless a lease has passed since.
    fn recent_renewal(&self, now: Instant) -> Option<Instant> {
        let (sent, heard) = self.peer_renewal?;
        (now < heard + self.lease).then_some(sent)
    }

    fn role(&self, lease: &LeaseRules, now: Instant) -> (Role, Epoch) {
        let (held, begun) = (lease.held(now), lease.standalone_report(now).begun);
        let leads = lease.has_majority(self.lease, now);
        match (lease.standalone_lease(), held, self.takeover) {
            (Some(own), ..) => (Role::Serves, own.epoch),
            (None, Some(own), _) if leads => (Role::Leads, own.epoch),
            (None, Some(own), _) => (Role::Serves, own.epoch),
            (None, None, Takeover::Probing { epoch, clear }) if clear >= PROBES => {
                (Role::Serves, epoch)
            }
            _ if leads && lease.standalone_member(self.wait(), now).is_none() => {
                (Role::Leads, begun)
            }
            _ if self.is_listening(lease, now) && self.answers() => (Role::Wants, begun),
            _ => (Role::Standby, begun),
        }
    }

    /// Returns when the next request is due, or `None` if there is no tie-breaker.
    fn request_due(&self, lease: &LeaseRules, now: Instant) -> Option<RangeInclusive<Instant>> {
        self.seen.tie_breaker?;
        let is_recent = |at: Instant| now < at + self.wait();
        let leads = lease.held(now).is_some() || lease.has_majority(self.lease, now);
        // A tie-breaker that has left requests unanswered may limit their rate.
        let may_hurry = self.missed_at <= self.quiet_since(lease, now);
        let renews = lease.standalone_lease().is_some();
        let is_needed = renews || self.is_listening(lease, now) || self.takeover_check.is_running();
        let interval = if self.is_probing() && self.requests.is_open() {
            self.probe_backoff()
        } else if self.is_probing() && !self.is_vip_taken && may_hurry {
            PROBE_INTERVAL.min(self.interval())
        } else if (is_needed && !self.requests.is_lossless())
            // Another ATM that runs must get many chances to hear a renewal.
            || (renews && is_recent(self.last_sign_of_peer(lease)))
            // A leader must send beacons to keep a disconnected ATM from taking over.
            || (leads && self.is_challenged(lease, now))
            || self.requests.is_in_doubt()
            // This ATM must notice the loss of the tie-breaker before the other's lease ends.
            || self.recent_renewal(now).is_some()
        {
            self.interval()
        } else if self.takeover_check.is_running() {
            takeover_check::INTERVAL.clamp(self.interval(), self.slow_interval())
        } else if is_needed {
            self.slow_interval()
        } else {
            let earliest = self.requests.due(IDLE_INTERVAL.saturating_sub(IDLE_SLACK));
            return Some(earliest..=earliest + 2 * IDLE_SLACK);
        };
        let due = self.requests.due(interval);
        Some(due..=due)
    }

    fn wake(&self, lease: &LeaseRules, now: Instant) -> Instant {
        let deadlines = [
            self.request_due(lease, now).map(|it| *it.end()),
            Some(self.renewals_due(lease, now)),
            Some(self.last_heard(lease, now) + self.silence()),
            Some(self.quiet_until(lease, now)),
            lease.standalone_lease().map(|lease| lease.until),
        ];
        let ahead = deadlines.into_iter().flatten().filter(|at| *at > now);
        let next_contact = lease.contact_overdue_at(self.heartbeat);
        ahead.fold(next_contact.max(now + self.interval()), Instant::min)
    }

    /// Returns true if this ATM could take over, and has seen no recent sign of an active ATM.
    fn is_listening(&self, lease: &LeaseRules, now: Instant) -> bool {
        self.may_serve()
            && !self.is_yielding(now)
            && lease.standalone_lease().is_none()
            && self.last_heard(lease, now) + self.silence() <= now
    }

    /// Returns the end of the lease wait. A lost reply restarts the wait, unless the tie-breaker
    /// has answered twice as many requests as a wait contains (rule 4).
    fn quiet_until(&self, lease: &LeaseRules, now: Instant) -> Instant {
        let (since, (first, count)) = (self.quiet_since(lease, now), self.replies);
        if first >= since && self.interval().saturating_mul(count) >= 2 * self.wait() {
            return since + self.wait();
        }
        since.max(self.missed_at) + self.wait()
    }

    /// Returns the time since which this ATM has listened, and heard no reason to wait.
    fn quiet_since(&self, lease: &LeaseRules, now: Instant) -> Instant {
        let since = self.listening_since.max(self.better_heard);
        since.max(self.last_heard(lease, now))
    }

    /// Returns the last time at which any lease may have been renewed.
    fn last_heard(&self, lease: &LeaseRules, now: Instant) -> Instant {
        let other = self.other_heard(lease).unwrap_or_default();
        other.max(lease.group_contact(now))
    }

    /// Returns the last time that another ATM reported serving or leading.
    fn other_heard(&self, lease: &LeaseRules) -> Option<Instant> {
        let renewals = lease.renewals().map(|(_, renewal)| renewal.at);
        renewals.chain([self.leader_heard]).max()
    }

    /// Returns true if this ATM may take over. It must be able to receive beacons (rule 12).
    const fn may_serve(&self) -> bool {
        self.seen.is_eligible && !self.seen.is_deaf
    }

    const fn is_ready(&self) -> bool {
        self.may_serve() && !self.seen.has_fault && self.answers()
    }

    fn wait(&self) -> Duration {
        lease_wait(self.lease.max(self.peer_lease).max(self.seen.longest_lease))
    }

    /// Returns how long a backup waits without contact before testing its link. The test must start
    /// before the active ATM begins its tie-breaker renewals.
    fn silence(&self) -> Duration {
        self.heartbeat * 110 / 100
    }

    /// Returns the request interval while a lease or a takeover depends on the tie-breaker.
    fn interval(&self) -> Duration {
        self.heartbeat / 2
    }

    /// Returns the interval that replaces [`Self::interval`] while no reply is lost and no other
    /// ATM is heard. It keeps a takeover within the ARP rate limit of a switch.
    fn slow_interval(&self) -> Duration {
        (self.lease / 3).min(IDLE_INTERVAL).max(self.interval())
    }

    /// Returns the pause after an unanswered request while probing. The probes precede the request,
    /// and would otherwise take every token of a switch's rate limit. The first pause is shorter,
    /// so that a single lost reply costs less.
    fn probe_backoff(&self) -> Duration {
        let (mean, step) = (self.slow_interval(), self.interval());
        match self.requests.is_retry_open() {
            true => mean + step,
            false => mean.saturating_sub(step).max(step),
        }
    }
}
