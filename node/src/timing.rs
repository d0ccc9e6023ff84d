//! Derives the Raft and lease timeouts from HeartBeatDelay and MaxLostHeartbeats.

use std::sync::OnceLock;
use std::time::Duration;

use conf::AtmPool;
use dataplane::{Clock, SystemClock};
use model::Instant;
use tokio::time::{Sleep, sleep, sleep_until};

/// The cap on the grace period for a late heartbeat. A backup waits MaxLostHeartbeats x
/// HeartBeatDelay, plus a fifth of a heartbeat up to this cap, before it suspects the leader.
const ALLOWANCE_MAX: Duration = Duration::from_millis(50);

/// Bounds on the head start that a backup's early election (`failover::suspicion`) gets over
/// openraft's election timeout. The head start is a quarter of the detection time, enough for two
/// round trips and two syncs.
const HEAD_START_MIN: Duration = Duration::from_millis(20);
const HEAD_START_MAX: Duration = Duration::from_millis(100);

/// The shortest period of the polls of an idle ATM. The periods of its other polls are multiples.
pub(crate) const TICK: Duration = Duration::from_millis(500);

/// The period of the polls that read a file. Each needs a blocking thread, and so several wakeups.
pub(crate) const FILE_POLL: Duration = Duration::from_secs(5);

/// The width of a slot in the second level of tokio's timer wheel. The runtime wakes at the start
/// of a timer's slot, and again at its deadline unless that is the same time.
const SLOT: Duration = Duration::from_millis(64);

/// The time from which the daemon's runtime counts its slots. A simulation has none.
pub(crate) static RUNTIME_START: OnceLock<tokio::time::Instant> = OnceLock::new();

/// Sleeps until `clock` reaches the next multiple of `period`, so that all polls whose periods
/// divide each other share one wakeup. The sleep takes between 1/4 and 5/4 of the period, and up to
/// a [`SLOT`] more.
pub(crate) fn next_poll(clock: &dyn Clock, period: Duration) -> Sleep {
    sleep_until(poll_interval(clock, period).wakeup())
}

/// Sleeps for about a second, and wakes with the daemon's polls.
pub fn next_second() -> Sleep {
    next_poll(&SystemClock, Duration::from_secs(1))
}

/// Returns an interval whose ticks share their wakeups with [`next_poll`]. Unlike that sleep, it is
/// not postponed by the other branches of a `select!`.
pub(crate) fn poll_interval(clock: &dyn Clock, period: Duration) -> PollInterval {
    let due = tokio::time::Instant::now() + until_multiple(clock.now(), period);
    PollInterval { due, period }
}

pub(crate) struct PollInterval {
    due: tokio::time::Instant,
    period: Duration,
}

impl PollInterval {
    /// Waits for the next tick. Missed ticks are skipped. Cancelling the wait loses no tick.
    pub(crate) async fn tick(&mut self) {
        sleep_until(self.wakeup()).await;
        let missed = self.due.elapsed().as_nanos() / self.period.as_nanos();
        self.due += Duration::from_nanos_u128((missed + 1) * self.period.as_nanos());
    }

    fn wakeup(&self) -> tokio::time::Instant {
        match self.period >= TICK {
            true => at_slot(self.due),
            false => self.due,
        }
    }
}

/// Changes a pause of two ticks or more, so that it ends with an earlier poll.
pub(crate) fn end_at_tick(clock: &dyn Clock, pause: Duration) -> Duration {
    if pause < 2 * TICK {
        return pause;
    }
    let past = u128::from((clock.now() + pause).as_nanos()) % TICK.as_nanos();
    let now = tokio::time::Instant::now();
    let end = at_slot(now + pause.saturating_sub(Duration::from_nanos_u128(past)));
    (end - now).min(pause)
}

/// Postpones `deadline` to the start of a [`SLOT`].
fn at_slot(deadline: tokio::time::Instant) -> tokio::time::Instant {
    RUNTIME_START.get().map_or(deadline, |start| {
        let offset = (deadline - *start).as_nanos();
        *start + Duration::from_nanos_u128(offset.next_multiple_of(SLOT.as_nanos()))
    })
}

fn until_multiple(now: Instant, period: Duration) -> Duration {
    // Skip a multiple that is near, in case the previous sleep has ended just before it.
    let past = u128::from((now + period / 4).as_nanos()) % period.as_nanos();
    (period + period / 4).saturating_sub(Duration::from_nanos_u128(past))
}

/// The timeouts of this process. They are fixed at startup, so a configuration change takes effect
/// when atmd restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Timing {
    /// The heartbeat interval, HeartBeatDelay.
    pub(crate) heartbeat: Duration,
    /// The time without heartbeats after which a backup suspects the leader.
    pub(crate) detection: Duration,
    /// openraft's `election_timeout_min`.
    election_min: Duration,
    /// openraft's `election_timeout_max`, and how long a voter refuses votes after an append.
    pub(crate) election_max: Duration,
    /// The duration of the lease after each acknowledged heartbeat round.
    pub(crate) lease: Duration,
}

impl Timing {
    /// Computes the timeouts for an ATM pool.
    pub(crate) fn from_pool(pool: &AtmPool) -> Self {
        let lost = pool.heartbeat_delay * pool.max_lost_heartbeats;
        let detection = lost + (pool.heartbeat_delay / 5).min(ALLOWANCE_MAX);
        // Unless a quorum suspects the leader sooner, openraft starts an election `election_max`
        // plus a random time in `election_min..election_max` after the last append. The two values
        // therefore sum to `election_delay`, and the gap between them makes split votes unlikely.
        let election_delay = detection + (detection / 4).clamp(HEAD_START_MIN, HEAD_START_MAX);
        let election_min =
            (election_delay * 2 / 5).max(pool.heartbeat_delay + Duration::from_millis(5));
        let election_max =
            (election_delay - election_delay * 2 / 5).max(election_min + Duration::from_millis(10));
        Self {
            heartbeat: pool.heartbeat_delay,
            detection,
            election_min,
            election_max,
            // With lease duration L and clock drift bound e, a new leader waits L x (1 + e)/(1 - e)
            // for the old lease to expire. Since 0.9 x 1.105 < 1, that wait ends before the
            // earliest election, so it never delays a failover after a crash.
            lease: lost * 9 / 10,
        }
    }

    /// Builds the openraft configuration.
    pub(crate) fn raft_config(&self, log: LogLimits) -> openraft::Config {
        let millis = |duration| millis(duration).max(1);
        openraft::Config {
            cluster_name: "atm".into(),
            // The lease lasts 0.9 x MaxLostHeartbeats x HeartBeatDelay. At this shorter interval,
            // it outlasts one lost heartbeat fewer than MaxLostHeartbeats.
            heartbeat_interval: millis(self.heartbeat * 5 / 6),
            election_timeout_min: millis(self.election_min),
            election_timeout_max: millis(self.election_max),
            // The default of 200 ms is far too short for a snapshot with a million connections.
            install_snapshot_timeout: 30_000,
            // We trigger snapshots by log size, because entries vary a thousandfold in size.
            snapshot_policy: openraft::SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: log.entries,
            purge_batch_size: 256,
            // Pre-vote prevents an ATM that rejoins after a partition from deposing a healthy
            // leader.
            enable_pre_vote: Some(true),
            // A restarted leader has lost its lease state, so it must win a new election.
            enable_leader_restore: Some(false),
            // Disabled because `HeartbeatPause` handles quorum loss, after waiting for
            // MaxLostHeartbeats.
            quorum_loss_probe_interval: None,
            // A leader that is being removed switches over first. openraft must not transfer
            // leadership on its own.
            removed_leader_step_down: openraft::StepDownPolicy::Never,
            // A follower that has lost log entries is rejected at startup, but the leader must keep
            // running even if it encounters such a follower.
            allow_log_reversion: Some(true),
            ..openraft::Config::default()
        }
    }
}

/// Waits for the effect of an operator's command, which no single channel announces. Returns false
/// if `is_done` is still false after `limit`.
pub(crate) async fn poll_until(limit: Duration, is_done: impl Fn() -> bool) -> bool {
    let done = async {
        while !is_done() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(limit, done).await.is_ok()
}

/// Returns the wall-clock time in milliseconds since the Unix epoch, for event timestamps.
pub(crate) fn unix_ms(clock: &dyn Clock) -> u64 {
    millis(clock.since_1970())
}

/// Converts a duration for a field that ends in `_ms`.
pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Limits on how much of the Raft log is kept in addition to the snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLimits {
    /// The log size in bytes that triggers a snapshot.
    pub bytes: u64,
    /// The maximum number of entries kept after a snapshot, so that a lagging ATM can catch up.
    /// Their total size is also limited by `bytes`.
    pub entries: u64,
}

impl Default for LogLimits {
    /// Returns limits that hold about one second of a very busy cluster's log.
    fn default() -> Self {
        Self {
            bytes: 4 * 1024 * 1024,
            entries: 1000,
        }
    }
}

#[cfg(test)]
mod tests {
    use failover::lease::lease_wait;

    use super::*;

    #[test]
    fn polls_end_at_multiples_of_their_period_and_none_comes_twice() {
        let ms = Duration::from_millis;
        for (now, end) in [(0, 200), (3, 200), (149, 200), (199, 400), (200, 400)] {
            assert_eq!(
                ms(now) + until_multiple(Instant::BOOT + ms(now), ms(200)),
                ms(end)
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_interval_skips_missed_ticks_and_keeps_its_phase() {
        let (begun, period) = (tokio::time::Instant::now(), Duration::from_millis(100));
        let due = begun + period;
        let mut interval = PollInterval { due, period };
        let mut ticks = Vec::new();
        for pause in [0, 30, 350, 0] {
            sleep(Duration::from_millis(pause)).await;
            interval.tick().await;
            ticks.push(begun.elapsed().as_millis());
        }
        assert_eq!(ticks, [100, 200, 550, 600]);
    }

    #[test]
    fn a_lease_is_waited_out_before_the_first_election() {
        for (heartbeat, lost) in [(10, 2), (50, 3), (1000, 3), (60_000, 100)] {
            let checked = conf::check(
                "x",
                &format!(
                    "AtmPool a\nAddAtm 10.0.0.1\nHeartBeatDelay {heartbeat}ms\nMaxLostHeartbeats {lost}\nEndAtmPool\n"
                ),
            );
            let timing = Timing::from_pool(
                &checked
                    .config
                    .unwrap_or_else(|| panic!("{:?}", checked.diagnostics))
                    .atm_pool,
            );
            assert!(lease_wait(timing.lease) < timing.detection, "{timing:?}");
            // A backup's early election must start before openraft's election timeout.
            assert!(
                timing.election_min + timing.election_max >= timing.detection + HEAD_START_MIN,
                "{timing:?}"
            );
            assert!(
                timing.raft_config(LogLimits::default()).validate().is_ok(),
                "{timing:?}"
            );
        }
    }
}
