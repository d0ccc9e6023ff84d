//! Runs the rules of two ATMs on one clock, in steps of a millisecond. Each step checks that at
//! most one of them holds a lease, unless the test allows both.

use std::collections::BTreeSet;

use model::lease::Lease;

use super::*;
use crate::lease::StandaloneReport;

const HEARTBEAT: Duration = Duration::from_millis(100);
const LEASE: Duration = Duration::from_millis(270);
/// The lease that the default of five lost heartbeats gives.
const DEFAULT_LEASE: Duration = Duration::from_millis(450);
const A: usize = 0;
const B: usize = 1;

/// The token bucket with which a switch limits the ARP of a port. The default passes everything.
#[derive(Default)]
struct RateLimit {
    /// The time in which the bucket gains one token.
    interval: Duration,
    /// The number of tokens that it holds beyond the first.
    spare: u32,
    full_at: Instant,
}

impl RateLimit {
    fn passes(&mut self, now: Instant) -> bool {
        let has_token = self.full_at <= now + self.interval * self.spare;
        if has_token {
            self.full_at = self.full_at.max(now) + self.interval;
        }
        has_token
    }
}

struct Atm {
    lease: LeaseRules,
    rules: TieBreakerRules,
    seen: Observation,
    is_running: bool,
    /// The time for which its clock has stood still.
    lost: Duration,
    reaches_tie_breaker: bool,
    rate_limit: RateLimit,
    /// The number of tokens that a probe for the VIPs takes. With 0, only replies are limited.
    probe_tokens: usize,
    /// True if another host on the link would answer in place of the tie-breaker.
    has_neighbour: bool,
    hears_beacons: bool,
    /// True if the beacons that are sent through the tie-breaker arrive.
    hears_routed: bool,
    /// The number of beacons that it has sent through the tie-breaker.
    routed: usize,
    /// The arrival time of a reply that has not been read.
    reply: Option<Instant>,
    beacons: Vec<Beacon>,
    changes: Vec<Change>,
    /// The send time of each request and each probe.
    frames: Vec<Instant>,
}

struct Pair {
    atms: [Atm; 2],
    now: Instant,
    /// True while B acknowledges A's heartbeats.
    is_connected: bool,
    is_vip_taken: bool,
    may_split: bool,
}

fn id(at: usize) -> NodeId {
    NodeId(at as u64 + 1)
}

impl Atm {
    fn start(at: usize, voters: &[usize], length: Duration, now: Instant) -> Self {
        let voters: BTreeSet<NodeId> = voters.iter().copied().map(id).collect();
        Self {
            lease: LeaseRules::new(id(at), vec![voters], now),
            rules: TieBreakerRules::new(id(at), HEARTBEAT, length, now),
            seen: Observation {
                tie_breaker: Some(IpAddr::from([10, 0, 0, 254])),
                has_peer: true,
                has_link: true,
                is_eligible: true,
                ..Observation::default()
            },
            is_running: true,
            lost: Duration::ZERO,
            reaches_tie_breaker: true,
            rate_limit: RateLimit::default(),
            probe_tokens: 0,
            has_neighbour: false,
            hears_beacons: true,
            hears_routed: false,
            routed: 0,
            reply: None,
            beacons: Vec::new(),
            changes: Vec::new(),
            frames: Vec::new(),
        }
    }
}

impl Pair {
    fn cold(voters: &[usize]) -> Self {
        Self::cold_with(voters, LEASE)
    }

    fn cold_with(voters: &[usize], length: Duration) -> Self {
        let now = Instant::BOOT + Duration::from_secs(100);
        Self {
            atms: [A, B].map(|at| Atm::start(at, voters, length, now)),
            now,
            is_connected: false,
            is_vip_taken: false,
            may_split: false,
        }
    }

    /// Returns a pair in which A is active in epoch 1.
    fn active(voters: &[usize]) -> Self {
        Self::active_with(voters, LEASE)
    }

    fn active_with(voters: &[usize], length: Duration) -> Self {
        let mut pair = Self::cold_with(voters, length);
        pair.atms[A].lease.elected(1, pair.now);
        pair.atms[A].lease.ownership_begun(1, Epoch(1), length);
        pair.is_connected = true;
        pair.run(1500);
        assert_eq!(pair.epochs(), [Some(1), None]);
        pair
    }

    /// Returns a pair with the default timing, whose switch passes `rate` ARP packets a second from
    /// the backup, with a burst of five.
    fn rate_limited(rate: u32, vips: usize) -> Self {
        let mut pair = Self::active_with(&[A, B], 2 * DEFAULT_LEASE);
        for atm in &mut pair.atms {
            atm.rules.heartbeat = 2 * HEARTBEAT;
        }
        let backup = &mut pair.atms[B];
        backup.rate_limit.interval = Duration::from_secs(1) / rate;
        backup.rate_limit.spare = 4;
        backup.probe_tokens = vips.div_ceil(PROBES.into());
        pair
    }

    fn epochs(&self) -> [Option<u64>; 2] {
        let epoch = |lease: Lease| lease.epoch.0;
        [A, B].map(|at| self.atms[at].lease.held(self.clock(at)).map(epoch))
    }

    fn clock(&self, at: usize) -> Instant {
        self.now.saturating_sub(self.atms[at].lost)
    }

    fn cut(&mut self, at: usize, is_cut: bool) {
        self.is_connected = false;
        self.atms[at].reaches_tie_breaker = !is_cut;
        self.atms[at].hears_beacons = !is_cut;
        self.atms[1 - at].hears_beacons = !is_cut;
    }

    fn pause(&mut self, at: usize) {
        self.is_connected = false;
        self.atms[at].is_running = false;
    }

    fn run(&mut self, ms: u32) {
        (0..ms).for_each(|_| self.tick());
    }

    /// Runs for `ms` milliseconds, and asserts after each step that the ATMs' lease epochs are
    /// `epochs`.
    fn keeps(&mut self, ms: u32, epochs: [Option<u64>; 2]) {
        for _ in 0..ms {
            self.tick();
            assert_eq!(self.epochs(), epochs, "at {:?}", self.now);
        }
    }

    /// Runs for two seconds, and returns the most frames that an ATM sends in five heartbeats,
    /// which is a second by default.
    fn peak_frames(&mut self, at: usize) -> usize {
        self.atms[at].frames.clear();
        self.run(2000);
        let frames = &self.atms[at].frames;
        let within = |from: &Instant| {
            let window = *from..*from + 5 * HEARTBEAT;
            frames.iter().filter(|it| window.contains(it)).count()
        };
        frames.iter().map(within).max().unwrap()
    }

    /// Lets nothing pass between the ATMs, except through the tie-breaker.
    fn isolate_ports(&mut self) {
        self.is_connected = false;
        for atm in &mut self.atms {
            (atm.hears_beacons, atm.hears_routed) = (false, true);
        }
    }

    fn tick(&mut self) {
        self.now = self.now + Duration::from_millis(1);
        let now = self.now;
        if self.is_connected && now.as_nanos().is_multiple_of(100_000_000) {
            let [at_a, at_b] = [A, B].map(|at| self.clock(at));
            let round = self.atms[A].lease.start_round(1, at_a);
            self.atms[B].lease.append_received(round.age, at_b);
            let report = self.atms[B].lease.standalone_report(at_b);
            self.atms[A]
                .lease
                .response_received(round, id(B), report, at_a);
        }
        for at in [A, B] {
            let Some(request) = self.step(at) else {
                continue;
            };
            self.atms[at].routed += usize::from(request.is_routed);
            let other = &mut self.atms[1 - at];
            if other.hears_beacons || (other.hears_routed && request.is_routed) {
                other.beacons.push(request.beacon);
            }
        }
        let both = self.epochs().iter().all(Option::is_some);
        assert!(self.may_split || !both, "split brain at {now:?}");
    }

    fn step(&mut self, at: usize) -> Option<Request> {
        let (now, atm) = (self.clock(at), &mut self.atms[at]);
        if !atm.is_running {
            return None;
        }
        for beacon in atm.beacons.drain(..) {
            atm.rules.beacon_received(&mut atm.lease, beacon, now);
        }
        if let Some(arrived) = atm.reply.take() {
            atm.rules.reply_received(&mut atm.lease, arrived, now);
        }
        let step = atm.rules.step(&mut atm.lease, atm.seen, now);
        assert!(step.wake > now);
        atm.changes.extend(step.change);
        if let Some(task) = step.task {
            atm.seen.is_forked = task != Task::Discard;
        }
        if step.task == Some(Task::Prepare) {
            let epoch = next_epoch(atm.lease.used_epoch().max(Epoch(1)), at as u64, 2);
            atm.lease.epoch_saved(epoch);
            atm.rules.prepared(Some(epoch), now);
        }
        let request = step.request?;
        let frames = 1 + usize::from(request.probes_vips);
        atm.frames.extend(std::iter::repeat_n(now, frames));
        for _ in 0..atm.probe_tokens * usize::from(request.probes_vips) {
            atm.rate_limit.passes(now);
        }
        let is_heard = atm.reaches_tie_breaker || (atm.has_neighbour && request.accepts_substitute);
        atm.reply = (is_heard && atm.rate_limit.passes(now)).then_some(now);
        if request.probes_vips && self.is_vip_taken {
            atm.rules.vip_claimed();
        }
        Some(request)
    }
}

#[test]
fn the_loss_of_the_backup_leaves_no_gap() {
    let mut pair = Pair::active(&[A, B]);
    pair.pause(B);
    pair.keeps(5000, [Some(1), None]);
    assert!(pair.atms[A].seen.is_forked);
}

#[test]
fn atms_that_are_in_touch_send_nothing_through_the_tie_breaker() {
    let mut pair = Pair::active(&[A, B]);
    let before = [A, B].map(|at| pair.atms[at].routed);
    pair.keeps(30_000, [Some(1), None]);
    assert_eq!([A, B].map(|at| pair.atms[at].routed), before);
}

#[test]
fn on_isolated_ports_the_backup_takes_over_only_when_the_active_atm_stops() {
    let mut pair = Pair::active(&[A, B]);
    pair.isolate_ports();
    pair.atms[A].has_neighbour = true;
    pair.keeps(10_000, [Some(1), None]);
    // A has had signs of B, so its neighbour cannot stand in for the tie-breaker (rule 14).
    pair.atms[A].reaches_tie_breaker = false;
    (pair.atms[A].hears_routed, pair.atms[B].hears_routed) = (false, false);
    pair.run(1000);
    assert_eq!(pair.epochs(), [None, Some(3)]);
}

#[test]
fn of_two_atms_that_start_on_isolated_ports_one_serves() {
    let mut pair = Pair::cold(&[A, B]);
    pair.isolate_ports();
    pair.run(5000);
    assert_eq!(pair.epochs().map(|it| it.is_some()), [true, false]);
}

#[test]
fn a_late_heartbeat_causes_no_fork() {
    let mut pair = Pair::active(&[A, B]);
    pair.is_connected = false;
    pair.keeps(190, [Some(1), None]);
    assert!(pair.atms[A].lease.standalone_lease().is_some());
    pair.is_connected = true;
    pair.keeps(1000, [Some(1), None]);
    assert!(!pair.atms[A].seen.is_forked);
    assert_eq!(pair.atms[A].lease.standalone_lease(), None);
}

#[test]
fn the_backup_takes_over_one_lease_wait_after_a_crash() {
    let mut pair = Pair::active(&[A, B]);
    pair.pause(A);
    pair.run(298);
    assert_eq!(pair.epochs(), [None, None]);
    pair.run(50);
    pair.keeps(5000, [None, Some(3)]);
}

#[test]
fn a_longer_lease_in_the_fork_delays_a_takeover_once() {
    let mut pair = Pair::active(&[A, B]);
    pair.pause(A);
    for _ in 0..1000 {
        // A fork also has the entries that are not applied yet, as after a restart.
        let seen = &mut pair.atms[B].seen;
        seen.longest_lease = if seen.is_forked { DEFAULT_LEASE } else { LEASE };
        pair.tick();
        if pair.epochs()[B].is_some() {
            assert!(pair.atms[A].lease.held_until() + (DEFAULT_LEASE - LEASE) <= pair.now);
        }
    }
    // The first attempt was in epoch 3.
    assert_eq!(pair.epochs(), [None, Some(5)]);
}

#[test]
fn requests_are_frequent_only_after_a_lost_reply_or_while_the_other_atm_is_heard() {
    let mut pair = Pair::active_with(&[A, B], DEFAULT_LEASE);
    pair.pause(A);
    assert!(pair.peak_frames(B) <= 10, "during the takeover");
    assert_eq!((pair.peak_frames(B), pair.epochs()), (4, [None, Some(3)]));
    pair.atms[B].rate_limit.interval = 2 * HEARTBEAT;
    assert_eq!(pair.peak_frames(B), 10);
    pair.atms[B].rate_limit.interval = Duration::ZERO;
    pair.run(500);
    assert_eq!(pair.peak_frames(B), 4);
    pair.atms[A].is_running = true;
    assert_eq!((pair.peak_frames(B), pair.epochs()), (10, [None, Some(3)]));
}

#[test]
fn lost_replies_only_delay_a_takeover() {
    // The first attempt, in epoch 3, ends when the replies to its probes are lost.
    for (interval_ms, epoch) in [(100, Some(5)), (200, None)] {
        let mut pair = Pair::active_with(&[A, B], DEFAULT_LEASE);
        pair.atms[B].rate_limit.interval = Duration::from_millis(interval_ms);
        pair.pause(A);
        pair.run(450);
        // Twenty replies are needed, which is twice as many as without a loss.
        pair.keeps(1400, [None, None]);
        pair.run(1000);
        pair.keeps(5000, [None, epoch]);
    }
}

#[test]
fn a_takeover_check_fails_at_the_rate_limits_that_stop_a_takeover() {
    let mut pair = Pair::active_with(&[A, B], DEFAULT_LEASE);
    // These are the limits of the test above.
    for (interval_ms, has_failed) in [(0, false), (100, false), (200, true), (0, false)] {
        pair.atms[B].rate_limit.interval = Duration::from_millis(interval_ms);
        pair.keeps(30_000, [Some(1), None]);
        let found = [A, B].map(|at| pair.atms[at].rules.has_failed_takeover_check());
        assert_eq!(found, [false, has_failed], "at {interval_ms} ms");
    }
}

#[test]
fn probes_leave_room_for_the_request_under_a_rate_limit() {
    let few = [5, 6, 7, 8, 10, 15].map(|rate| (rate, 3));
    for (rate, vips) in few.into_iter().chain([(7, 6), (10, 9), (15, 9)]) {
        let mut pair = Pair::rate_limited(rate, vips);
        pair.run(3000);
        pair.pause(A);
        pair.run(10_000);
        assert!(pair.epochs()[B].is_some(), "{vips} VIPs at {rate} a second");
    }
}

#[test]
fn a_takeover_check_finds_a_token_bucket_that_drops_every_other_request() {
    for (rate, has_failed) in [(3, true), (4, true), (5, true), (10, false), (15, false)] {
        let mut pair = Pair::rate_limited(rate, 1);
        pair.run(15_000);
        for _ in 0..30 {
            pair.keeps(1000, [Some(1), None]);
            let found = pair.atms[B].rules.has_failed_takeover_check();
            assert_eq!(found, has_failed, "at {rate} a second");
        }
        let mut spans = pair.atms[B].frames.windows(11);
        assert!(spans.all(|it| it[10] >= it[0] + Duration::from_secs(1)));
    }
}

#[test]
fn late_heartbeats_neither_hide_nor_clear_a_failed_takeover_check() {
    let mut pair = Pair::rate_limited(5, 1);
    for round in 0..8 {
        pair.run(5000);
        for is_heard in [false, true] {
            (pair.is_connected, pair.atms[B].hears_beacons) = (is_heard, is_heard);
            pair.run(300);
        }
        let found = pair.atms[B].rules.has_failed_takeover_check();
        assert!(found || round < 3, "in round {round}");
    }
}

#[test]
fn one_lost_request_a_second_fails_no_takeover_check() {
    let mut pair = Pair::rate_limited(1000, 1);
    for tenth in 0..600 {
        pair.atms[B].reaches_tie_breaker = tenth % 10 > 0;
        pair.run(100);
        assert!(!pair.atms[B].rules.has_failed_takeover_check());
    }
}

#[test]
fn replies_from_before_an_outage_do_not_shorten_the_wait() {
    let mut pair = Pair::active_with(&[A, B], DEFAULT_LEASE);
    pair.atms[B].rate_limit.interval = Duration::from_millis(100);
    pair.pause(A);
    pair.run(1900);
    pair.atms[B].reaches_tie_breaker = false;
    pair.run(300);
    pair.atms[B].reaches_tie_breaker = true;
    pair.keeps(1800, [None, None]);
}

#[test]
fn a_deaf_backup_never_takes_over_and_a_majority_ends_a_deaf_lease() {
    for (can_be_outvoted, epoch) in [(false, Some(1)), (true, None)] {
        let mut pair = Pair::active(&[A, B]);
        for atm in &mut pair.atms {
            (atm.hears_beacons, atm.seen.is_deaf) = (false, true);
            atm.seen.can_be_outvoted = can_be_outvoted;
        }
        pair.is_connected = false;
        pair.run(300);
        pair.keeps(20_000, [epoch, None]);
    }
}

#[test]
fn a_blocked_peer_port_changes_nothing() {
    let mut pair = Pair::active(&[A, B]);
    pair.is_connected = false;
    pair.keeps(20_000, [Some(1), None]);
}

#[test]
fn a_reply_that_waited_during_a_pause_renews_nothing() {
    for paused_ms in (200..420).step_by(17) {
        let mut pair = Pair::active(&[A, B]);
        pair.is_connected = false;
        pair.run(1000);
        while pair.atms[A].reply.is_none() {
            pair.tick();
        }
        pair.pause(A);
        pair.atms[A].hears_beacons = false;
        pair.run(paused_ms);
        pair.atms[A].is_running = true;
        pair.run(60);
        pair.atms[A].hears_beacons = true;
        pair.run(2000);
        assert_eq!(pair.epochs().iter().flatten().count(), 1, "{paused_ms}");
    }
}

#[test]
fn a_flapping_link_is_never_a_split_brain() {
    for (at, down_ms) in [A, B].into_iter().flat_map(|at| {
        let lengths = (10..600).step_by(43);
        lengths.map(move |ms| (at, ms))
    }) {
        let mut pair = Pair::active(&[A, B]);
        for up_ms in [30, 170, 420, 1000] {
            pair.cut(at, true);
            pair.run(down_ms);
            pair.cut(at, false);
            pair.run(up_ms);
        }
        assert_eq!(pair.epochs().iter().flatten().count(), 1, "{at} {down_ms}");
    }
}

#[test]
fn a_pair_that_loses_raft_and_the_tie_breaker_at_once_agrees_by_beacons() {
    for (is_eligible, delay) in [(true, 0), (true, 33), (true, 99), (false, 0)] {
        let mut pair = Pair::active_with(&[A, B], DEFAULT_LEASE);
        pair.atms[B].seen.is_eligible = is_eligible;
        pair.run(delay);
        pair.is_connected = false;
        pair.atms
            .iter_mut()
            .for_each(|it| it.reaches_tie_breaker = false);
        pair.keeps(5000, [Some(1), None]);

        // Acknowledgements that still arrive are about old renewals.
        pair.atms[B].hears_beacons = false;
        pair.atms[B].reaches_tie_breaker = true;
        pair.run(450);
        assert_eq!(pair.epochs(), [None, None]);
    }
}

#[test]
fn a_pair_without_raft_outlasts_a_later_loss_of_the_tie_breaker() {
    for blocked_ms in (500..1500).step_by(170) {
        let mut pair = Pair::active_with(&[A, B], DEFAULT_LEASE);
        pair.is_connected = false;
        pair.run(blocked_ms);
        pair.atms
            .iter_mut()
            .for_each(|it| it.reaches_tie_breaker = false);
        pair.keeps(2000, [Some(1), None]);
    }
}

#[test]
fn an_atm_that_reaches_the_tie_breaker_replaces_one_that_does_not() {
    let mut pair = Pair::active_with(&[A, B], DEFAULT_LEASE);
    (pair.is_connected, pair.atms[A].reaches_tie_breaker) = (false, false);
    pair.run(1200);
    pair.keeps(3000, [None, Some(3)]);
}

#[test]
fn an_acknowledgement_renews_nothing_in_a_larger_cluster() {
    let mut pair = Pair::active_with(&[A, B], DEFAULT_LEASE);
    pair.is_connected = false;
    for atm in &mut pair.atms {
        (atm.reaches_tie_breaker, atm.seen.can_be_outvoted) = (false, true);
    }
    pair.run(450);
    pair.keeps(3000, [None, None]);
}

#[test]
fn without_the_tie_breaker_nobody_serves_beside_a_silent_peer() {
    let mut pair = Pair::active(&[A, B]);
    for atm in &mut pair.atms {
        atm.reaches_tie_breaker = false;
    }
    pair.keeps(3000, [Some(1), None]);
    assert!(!pair.atms[A].rules.answers() && !pair.atms[B].rules.answers());
    pair.is_connected = false;
    pair.atms.iter_mut().for_each(|it| it.hears_beacons = false);
    pair.run(270);
    pair.keeps(3000, [None, None]);
    pair.atms[B].reaches_tie_breaker = true;
    pair.run(500);
    assert_eq!(pair.epochs(), [None, Some(3)]);
}

#[test]
fn only_an_atm_that_has_long_been_alone_outlasts_its_tie_breaker() {
    for (alone_ms, epoch) in [(0, None), (2000, None), (3000, Some(1))] {
        let mut pair = Pair::active(&[A, B]);
        pair.atms[A].has_neighbour = true;
        pair.pause(B);
        pair.run(alone_ms);
        pair.atms[A].reaches_tie_breaker = false;
        pair.run(270);
        pair.keeps(5000, [epoch, None]);

        // The other ATM returns, and reaches the tie-breaker.
        (pair.atms[B].is_running, pair.atms[B].beacons) = (true, Vec::new());
        pair.run(1500);
        assert_eq!(pair.epochs(), [None, Some(3)]);
    }
}

#[test]
fn a_vip_is_taken_only_when_nobody_answers_for_it() {
    let mut pair = Pair::active(&[A, B]);
    pair.is_vip_taken = true;
    pair.pause(A);
    pair.run(270);
    pair.keeps(3000, [None, None]);
    pair.is_vip_taken = false;
    pair.run(150);
    assert_eq!(pair.epochs(), [None, Some(3)]);
}

#[test]
fn of_two_that_start_together_the_one_without_a_fault_serves() {
    for (faulty, epochs) in [(None, [Some(2), None]), (Some(A), [None, Some(3)])] {
        let mut pair = Pair::cold(&[A, B]);
        if let Some(at) = faulty {
            pair.atms[at].seen.has_fault = true;
        }
        pair.run(2000);
        pair.keeps(3000, epochs);
    }
}

#[test]
fn of_two_that_serve_the_earlier_epoch_stops_within_a_heartbeat() {
    let mut pair = split();
    pair.atms.iter_mut().for_each(|it| it.hears_beacons = true);
    pair.run(100);
    pair.keeps(3000, [None, Some(3)]);
    assert!(pair.atms[A].lease.take_revocation());
    assert!(!pair.atms[A].seen.is_forked);
}

#[test]
fn the_later_epoch_stops_if_the_other_does_not_hear_it() {
    let mut pair = split();
    pair.atms[B].hears_beacons = true;
    pair.run(500);
    pair.keeps(3000, [Some(1), None]);
    let yielded = Change::Yielded(id(A), YieldReason::Unheard);
    assert_eq!(pair.atms[B].changes.last(), Some(&yielded));
}

fn split() -> Pair {
    let mut pair = Pair::active(&[A, B]);
    (pair.is_connected, pair.may_split) = (false, true);
    pair.atms.iter_mut().for_each(|it| it.hears_beacons = false);
    pair.run(1000);
    assert_eq!(pair.epochs(), [Some(1), Some(3)]);
    pair
}

#[test]
fn a_lone_atm_with_a_fault_yields_only_to_a_peer_without_one() {
    let mut pair = Pair::active(&[A, B]);
    pair.atms.iter_mut().for_each(|it| it.seen.has_fault = true);
    pair.run(1100);
    pair.is_connected = false;
    pair.keeps(3000, [Some(1), None]);
    pair.atms[B].seen.has_fault = false;
    pair.run(2000);
    pair.keeps(3000, [None, Some(3)]);
}

#[test]
fn a_leader_that_returns_in_its_old_term_gets_no_lease() {
    let mut pair = Pair::active(&[A, B]);
    pair.cut(A, true);
    pair.run(1000);
    // The Peer connection recovers before any beacon arrives.
    pair.is_connected = true;
    pair.keeps(1000, [None, Some(3)]);
    let leader = &pair.atms[A].lease;
    assert_eq!(leader.standalone_member(LEASE, pair.now), Some(id(B)));
    // A's epoch must not resume after B stops serving.
    pair.atms[B].reaches_tie_breaker = false;
    pair.run(270);
    pair.keeps(1000, [None, None]);
    assert_eq!(pair.atms[A].lease.used_epoch(), Epoch(3));
}

#[test]
fn the_lease_continues_in_the_next_epoch_of_the_group() {
    let mut pair = Pair::active(&[A, B]);
    pair.is_connected = false;
    pair.run(1000);
    pair.atms[A].lease.ownership_begun(1, Epoch(2), LEASE);
    pair.keeps(500, [Some(2), None]);
    pair.is_connected = true;
    pair.keeps(200, [Some(2), None]);
    pair.atms[A].seen.is_forked = false;
    pair.atms[A].reaches_tie_breaker = false;
    pair.keeps(2000, [Some(2), None]);
}

#[test]
fn a_switchover_keeps_the_fork_until_another_atm_leads() {
    let mut pair = Pair::active(&[A, B]);
    let as_backup = Instant::BOOT + Duration::from_secs(50);
    pair.atms[A]
        .lease
        .append_received(Duration::ZERO, as_backup);
    pair.is_connected = false;
    pair.run(1000);
    pair.is_connected = true;
    pair.run(200);
    pair.atms[A].lease.ownership_ended(pair.now);
    pair.keeps(1000, [None, None]);
    assert!(pair.atms[A].seen.is_forked);
    pair.atms[A].lease.append_received(Duration::ZERO, pair.now);
    pair.tick();
    assert!(!pair.atms[A].seen.is_forked);
}

#[test]
fn an_atm_that_has_voted_for_another_does_not_begin_to_renew() {
    let mut pair = Pair::active(&[A, B]);
    pair.atms[A].lease.vote_granted(2, pair.now);
    pair.pause(B);
    pair.run(270);
    assert_eq!(pair.epochs(), [None, None]);
}

#[test]
fn a_sole_voter_and_its_learner_never_both_serve() {
    let mut pair = Pair::active(&[A]);
    pair.pause(B);
    pair.keeps(2000, [Some(1), None]);
    assert!(!pair.atms[A].seen.is_forked);
    pair.cut(A, true);
    pair.atms[B] = Atm::start(B, &[A], LEASE, pair.now);
    pair.atms[B].hears_beacons = false;
    pair.run(3000);
    pair.cut(A, false);
    pair.keeps(3000, [None, Some(3)]);
}

#[test]
fn a_sole_voter_does_without_a_tie_breaker_that_it_knows_to_be_dead() {
    let mut pair = Pair::active(&[A]);
    pair.atms[A].reaches_tie_breaker = false;
    pair.keeps(1500, [Some(1), None]);
    pair.pause(B);
    pair.keeps(5000, [Some(1), None]);
}

#[test]
fn a_majority_waits_for_a_lone_lease_to_expire() {
    let start = Instant::BOOT + Duration::from_secs(100);
    let mut atm = Atm::start(A, &[0, 1, 2], LEASE, start);
    atm.lease.elected(1, start);
    atm.lease.ownership_begun(1, Epoch(9), LEASE);
    atm.lease.renewal_heard(id(2), Epoch(5), LEASE, start);
    for (after_ms, holds) in [(10, false), (290, false), (300, true)] {
        let now = start + Duration::from_millis(after_ms);
        let round = atm.lease.start_round(1, now);
        atm.lease
            .response_received(round, id(B), StandaloneReport::default(), now);
        assert_eq!(atm.lease.lease(now).is_some(), holds, "{after_ms}");
        let (role, _) = atm.rules.role(&atm.lease, now);
        assert_eq!(role, Role::Leads);
    }
}

#[test]
fn a_lone_atm_yields_to_a_majority() {
    let mut pair = Pair::active(&[A, B]);
    pair.pause(B);
    pair.run(1000);
    pair.atms[A].beacons.push(Beacon {
        node: id(2),
        role: Role::Leads,
        epoch: Epoch(0),
        lease: LEASE,
        is_ready: true,
        sent: Instant::BOOT,
        acknowledges: None,
    });
    pair.keeps(200, [None, None]);
}

#[test]
fn a_leader_whose_clock_stood_still_stops_and_its_lone_successor_goes_on() {
    // The leader stops at its next heartbeat or, without the Peer port, at its next renewal.
    for (is_connected, overlap_ms) in [(true, 100), (false, 136)] {
        let mut pair = Pair::active(&[A, B]);
        pair.pause(A);
        pair.run(2000);
        assert_eq!(pair.epochs(), [None, Some(3)]);
        (pair.atms[A].lost, pair.atms[A].is_running) = (Duration::from_secs(2), true);
        (pair.is_connected, pair.may_split) = (is_connected, true);
        assert_eq!(pair.epochs(), [Some(1), Some(3)]);
        pair.run(overlap_ms);
        pair.keeps(2000, [None, Some(3)]);
        assert!(pair.atms[A].lease.take_superseded());
    }
}

#[test]
fn a_lone_successor_yields_to_a_leader_that_goes_on_leading() {
    let mut pair = Pair::active(&[A, B]);
    pair.pause(A);
    pair.run(2000);
    for expected in [Some(3), Some(3), Some(3), None] {
        pair.atms[B].beacons.push(Beacon {
            node: id(A),
            role: Role::Leads,
            epoch: Epoch(1),
            lease: LEASE,
            is_ready: true,
            sent: Instant::BOOT,
            acknowledges: None,
        });
        pair.keeps(100, [None, expected]);
    }
}

#[test]
fn a_forged_beacon_does_not_end_the_lease_of_a_quorum() {
    let mut pair = Pair::active(&[A, B]);
    for role in [Role::Serves, Role::Leads, Role::Wants] {
        pair.atms[A].beacons.push(Beacon {
            node: id(7),
            role,
            epoch: Epoch(u64::MAX),
            lease: Duration::from_secs(1_000_000),
            is_ready: true,
            sent: Instant::BOOT,
            acknowledges: None,
        });
        pair.keeps(1000, [Some(1), None]);
    }
}

#[test]
fn no_two_members_begin_the_same_epoch() {
    for members in 2..=7 {
        for used in 0..20 {
            let next = (0..members).map(|at| next_epoch(Epoch(used), at, members).0);
            let next: BTreeSet<u64> = next.collect();
            assert_eq!(next, (used + 1..=used + members).collect());
            assert_eq!(next_epoch(Epoch(used), 1, members).0 % members, 1);
        }
    }
}

#[test]
fn a_lapsed_fork_outlasts_a_leader_that_does_not_claim() {
    let mut pair = Pair::active(&[A, B]);
    pair.pause(A);
    pair.run(1000);
    pair.cut(B, true);
    pair.run(1000);
    assert_eq!(pair.epochs(), [None, None]);
    for (age, is_kept) in [(LEASE, true), (Duration::ZERO, false)] {
        pair.atms[B].lease.append_received(age, pair.now);
        pair.run(10);
        assert_eq!(pair.atms[B].seen.is_forked, is_kept, "{age:?}");
    }
}
