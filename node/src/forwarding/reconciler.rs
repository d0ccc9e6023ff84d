//! Applies the latest desired value to one part of the host, in a separate task (ADR-0044).
//!
//! Invariant: passes run one at a time and are never cancelled, so an older value never replaces a
//! newer one. Values that are replaced during a pass are skipped.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

/// The deadline for one pass. `nft` needs well under a second for the largest configuration, but a
/// busy host must not look faulty.
pub(super) const DEADLINE: Duration = Duration::from_secs(5);

/// The longest pause between two passes.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// A handle to the task, which ends when this is dropped.
pub(super) struct Reconciler<T> {
    wanted: watch::Sender<Goal<T>>,
    progress: watch::Receiver<Progress<T>>,
    _task: AbortOnDropHandle<()>,
}

/// A desired value. Each change increments the generation.
#[derive(Clone, Default)]
struct Goal<T> {
    generation: u64,
    value: Arc<T>,
}

/// The state that a reconciler has reached.
#[derive(Clone, Default)]
pub(super) struct Progress<T> {
    reached: Goal<T>,
    released: Goal<T>,
    /// Set by a missed deadline. Cleared when a pass finishes on time or no work remains.
    pub(super) is_late: bool,
}

impl<T> Progress<T> {
    /// Returns the value of the last completed pass.
    pub(super) fn reached(&self) -> &T {
        &self.reached.value
    }

    /// Returns the latest value that has been applied to the host or is overdue.
    pub(super) fn released(&self) -> &T {
        &self.released.value
    }

    fn release(&mut self, goal: Goal<T>) {
        if goal.generation > self.released.generation {
            self.released = goal;
        }
    }
}

impl<T: Clone + Default + Send + Sync + 'static> Reconciler<T> {
    /// Starts the task, which calls `apply` after each change. To bound CPU use, it then sleeps for
    /// `pause_factor` times the duration of the call.
    pub(super) fn spawn<F: Future<Output = ()> + Send + 'static>(
        pause_factor: u32,
        apply: impl Fn(Arc<T>) -> F + Send + 'static,
    ) -> Self {
        let (wanted, mut goals) = watch::channel(Goal::<T>::default());
        let (reports, progress) = watch::channel(Progress::default());
        let task = tokio::spawn(async move {
            while goals.changed().await.is_ok() {
                let (goal, begun) = (goals.borrow_and_update().clone(), Instant::now());
                let pass = apply(Arc::clone(&goal.value));
                run_pass(pass, DEADLINE, release_overdue(goals.clone(), &reports)).await;
                let is_late = begun.elapsed() >= DEADLINE && goals.has_changed().unwrap_or(false);
                reports.send_modify(|progress| {
                    (progress.reached, progress.is_late) = (goal.clone(), is_late);
                    progress.release(goal);
                });
                sleep((begun.elapsed() * pause_factor).min(PAUSE_MAX)).await;
            }
        });
        Self {
            wanted,
            progress,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Updates the desired value without waiting. If `change` returns true, a pass is scheduled.
    pub(super) fn update(&self, change: impl FnOnce(&mut T) -> bool) {
        self.wanted.send_if_modified(|goal| {
            let is_changed = change(Arc::make_mut(&mut goal.value));
            goal.generation += u64::from(is_changed);
            is_changed
        });
    }

    pub(super) fn wanted(&self) -> Arc<T> {
        Arc::clone(&self.wanted.borrow().value)
    }

    pub(super) fn progress(&self) -> watch::Receiver<Progress<T>> {
        self.progress.clone()
    }

    /// Waits, without a timeout, until all pending changes have been applied to the host.
    pub(super) async fn reached(&self) {
        let (generation, mut progress) = (self.wanted.borrow().generation, self.progress());
        // The wait cannot fail, because the task lives as long as `self`.
        let _never_closed = progress
            .wait_for(|it| it.reached.generation >= generation)
            .await;
    }
}

/// Runs `pass` to its end. If that takes longer than `deadline`, `overdue` runs beside the rest.
pub(crate) async fn run_pass<T>(
    pass: impl Future<Output = T>,
    deadline: Duration,
    overdue: impl Future,
) -> T {
    let mut pass = pin!(pass);
    tokio::select! {
        biased;
        reached = &mut pass => reached,
        _ = sleep(deadline).then(|()| overdue) => pass.await,
    }
}

/// Releases each new goal immediately while a pass is overdue. Returns when the [`Reconciler`] is
/// dropped.
async fn release_overdue<T: Clone>(
    mut goals: watch::Receiver<Goal<T>>,
    reports: &watch::Sender<Progress<T>>,
) {
    goals.mark_changed();
    while goals.changed().await.is_ok() {
        let goal = goals.borrow_and_update().clone();
        reports.send_modify(|progress| {
            progress.is_late = true;
            progress.release(goal);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a reconciler whose value is the duration of its pass in seconds.
    fn reconciler() -> Reconciler<u64> {
        Reconciler::spawn(0, |seconds| sleep(Duration::from_secs(*seconds)))
    }

    /// Requests `value`, and returns the progress after `ms` milliseconds.
    async fn want(reconciler: &Reconciler<u64>, value: u64, ms: u64) -> (u64, bool) {
        reconciler.update(|wanted| std::mem::replace(wanted, value) != value);
        sleep(Duration::from_millis(ms)).await;
        let progress = reconciler.progress.borrow();
        (*progress.released(), progress.is_late)
    }

    #[tokio::test(start_paused = true)]
    async fn a_value_that_is_replaced_during_a_pass_is_skipped() {
        let reconciler = reconciler();
        assert_eq!(want(&reconciler, 1, 100).await, (0, false));
        assert_eq!(want(&reconciler, 60, 100).await, (0, false));
        assert_eq!(want(&reconciler, 2, 1000).await, (1, false));
        assert_eq!(want(&reconciler, 2, 2000).await, (2, false));
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_pass_releases_every_value_and_takes_none_back() {
        let reconciler = reconciler();
        assert_eq!(want(&reconciler, 10, 4900).await, (0, false));
        assert_eq!(want(&reconciler, 10, 200).await, (10, true));
        assert_eq!(want(&reconciler, 8, 100).await, (8, true));
        assert_eq!(want(&reconciler, 8, 6000).await, (8, true));
        reconciler.reached().await;
        assert_eq!(want(&reconciler, 8, 0).await, (8, false));
    }
}
