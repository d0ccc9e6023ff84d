//! Decides which `Notify` program runs next.
//!
//! Invariants: the calls of one queue run one after another. A role change never shares a queue
//! with an event, and a promotion that has not begun is withdrawn when the role is lost.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use checks::program::Call;
use conf::{Notify, NotifyState, Program};
use model::health::EventKind;

/// The maximum number of waiting calls per queue.
const WAITING_MAX: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum QueueKey {
    /// The role changes of all lines with `on=`. They must run in order, because one program may
    /// undo the work of another.
    Hooks,
    /// The role changes of the program at this path, if its line has no `on=`.
    Roles(String),
    /// The events of the program with this path.
    Events(String),
}

/// A call of a program.
#[derive(Debug)]
pub(super) struct Job {
    /// The role to report, or `None` if the call reports an event.
    state: Option<NotifyState>,
    pub(super) program: Program,
    /// The arguments of `args=`, with which those of the call begin.
    pub(super) args: Vec<String>,
    pub(super) ignores_status: bool,
    pub(super) call: Call,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Job>,
    is_running: bool,
    /// The paths of the programs whose latest run has failed.
    failed: BTreeSet<String>,
}

/// The waiting and running calls of all programs.
#[derive(Default)]
pub(super) struct Queues {
    /// The `Notify` lines, each with the latest role that it has been offered.
    lines: Vec<(Notify, Option<NotifyState>)>,
    queues: BTreeMap<QueueKey, Queue>,
}

impl Queues {
    /// Replaces the `Notify` lines, and discards the queued calls of removed programs.
    pub(super) fn set_lines(&mut self, lines: &[Notify]) {
        if self.lines.iter().map(|(line, _)| line).eq(lines) {
            return;
        }
        let offered = |line: &Notify| {
            let known = self.lines.iter().find(|(old, _)| {
                old.program == line.program && old.args == line.args && old.states == line.states
            });
            (line.clone(), known.and_then(|(_, state)| *state))
        };
        self.lines = lines.iter().map(offered).collect();
        let is_kept = |path: &String| lines.iter().any(|line| line.program.path == *path);
        let may_run = |job: &Job| lines.iter().any(|line| line.program == job.program);
        self.queues.retain(|_, queue| {
            queue.waiting.retain(may_run);
            queue.failed.retain(is_kept);
            // Keep a running program's queue, so that re-adding it cannot start a second instance.
            queue.is_running || !queue.waiting.is_empty() || !queue.failed.is_empty()
        });
    }

    pub(super) const fn has_lines(&self) -> bool {
        !self.lines.is_empty()
    }

    /// Queues a call for each line that runs on `state` and has not been offered it yet. Returns
    /// the number of old calls that had to be dropped.
    pub(super) fn push_role(&mut self, state: NotifyState, call: impl Fn() -> Call) -> u64 {
        let mut dropped = 0;
        for (line, offered) in &mut self.lines {
            let before = offered.replace(state);
            if before == Some(state) {
                continue;
            }
            let key = match line.states.is_empty() {
                true => QueueKey::Roles(line.program.path.clone()),
                false => QueueKey::Hooks,
            };
            let queue = self.queues.entry(key).or_default();
            if state != NotifyState::Master {
                let is_current = |job: &Job| job.state != Some(NotifyState::Master);
                queue.waiting.retain(is_current);
            }
            // Clear a failure from the previous role: the program may not run again for months.
            if before.is_some() && !line.states.is_empty() {
                queue.failed.remove(&line.program.path);
            }
            if line.runs_on(state) {
                dropped += queue.push(line, Some(state), call());
            }
        }
        dropped
    }

    /// Queues a call for each line that asks for events of this kind. Returns the number of old
    /// calls that had to be dropped.
    pub(super) fn push_event(&mut self, kind: EventKind, call: impl Fn() -> Call) -> u64 {
        let mut dropped = 0;
        for (line, _) in &self.lines {
            let mut wanted = line.events.iter();
            if wanted.any(|name| name == "all" || name == kind.as_str()) {
                let key = QueueKey::Events(line.program.path.clone());
                dropped += self.queues.entry(key).or_default().push(line, None, call());
            }
        }
        dropped
    }

    /// Takes the next call from each idle queue, and marks that queue as running.
    pub(super) fn start(&mut self) -> Vec<(QueueKey, Job)> {
        let idle = self.queues.iter_mut().filter(|(_, it)| !it.is_running);
        let started = idle.filter_map(|(key, queue)| {
            let job = queue.waiting.pop_front()?;
            queue.is_running = true;
            Some((key.clone(), job))
        });
        started.collect()
    }

    /// Records the end of the running call of a queue.
    pub(super) fn finish(&mut self, key: QueueKey, path: String, has_failed: bool) {
        let is_configured = self.lines.iter().any(|(it, _)| it.program.path == path);
        let queue = self.queues.entry(key).or_default();
        queue.is_running = false;
        if has_failed && is_configured {
            queue.failed.insert(path);
        } else {
            queue.failed.remove(&path);
        }
    }

    /// Discards all calls. The caller must already have killed the running ones.
    pub(super) fn clear(&mut self) {
        self.queues.clear();
    }

    /// Returns true if a role change is running or waiting.
    pub(super) fn is_changing_role(&self) -> bool {
        self.queues.iter().any(|(key, queue)| {
            !matches!(key, QueueKey::Events(_)) && (queue.is_running || !queue.waiting.is_empty())
        })
    }

    /// Returns the paths of the programs whose latest run has failed.
    pub(super) fn failed(&self) -> impl Iterator<Item = &String> {
        self.queues.values().flat_map(|queue| &queue.failed)
    }
}

impl Queue {
    /// Queues a call, with the `Notify` line's own arguments first. Returns 1 if the oldest queued
    /// call had to be dropped.
    fn push(&mut self, line: &Notify, state: Option<NotifyState>, mut call: Call) -> u64 {
        call.arguments = [line.args.clone(), call.arguments].concat();
        self.waiting.push_back(Job {
            state,
            program: line.program.clone(),
            args: line.args.clone(),
            ignores_status: line.ignores_status,
            call,
        });
        let is_full = self.waiting.len() > WAITING_MAX;
        u64::from(is_full && self.waiting.pop_front().is_some())
    }
}

#[cfg(test)]
mod tests {
    use NotifyState::{Backup, Fault, Master};

    use super::*;

    fn line(path: &str, states: &[NotifyState], args: &[&str]) -> Notify {
        Notify {
            program: Program {
                path: path.to_owned(),
                user: "root".to_owned(),
            },
            events: Vec::new(),
            ignores_status: false,
            states: states.to_vec(),
            args: args.iter().map(|arg| (*arg).to_owned()).collect(),
        }
    }

    fn call(word: &str) -> Call {
        Call {
            arguments: vec![word.to_owned()],
            ..Call::default()
        }
    }

    fn enter(queues: &mut Queues, state: NotifyState) {
        queues.push_role(state, || call(state.as_str()));
    }

    /// Starts the next calls and returns their command lines.
    fn start(queues: &mut Queues) -> Vec<String> {
        let command = |job: Job| format!("{} {}", job.program.path, job.call.arguments.join(" "));
        let started = queues.start().into_iter();
        started.map(|(_, job)| command(job)).collect()
    }

    fn hooks() -> Queues {
        let mut queues = Queues::default();
        queues.set_lines(&[
            line("/promote", &[Master], &["now"]),
            line("/demote", &[Backup, Fault], &[]),
        ]);
        queues
    }

    /// <https://github.com/acassen/keepalived/issues/1055>
    #[test]
    fn a_demotion_does_not_overtake_the_promotion_by_another_program() {
        let mut queues = hooks();
        enter(&mut queues, Master);
        enter(&mut queues, Master);
        assert_eq!(start(&mut queues), ["/promote now master"]);
        enter(&mut queues, Fault);
        assert!(start(&mut queues).is_empty());
        queues.finish(QueueKey::Hooks, "/promote".to_owned(), false);
        assert!(queues.is_changing_role());
        assert_eq!(start(&mut queues), ["/demote fault"]);
        queues.finish(QueueKey::Hooks, "/demote".to_owned(), false);
        assert!(!queues.is_changing_role());
    }

    #[test]
    fn a_promotion_never_begins_after_the_role_is_lost() {
        let mut queues = hooks();
        enter(&mut queues, Backup);
        assert_eq!(start(&mut queues), ["/demote backup"]);
        enter(&mut queues, Master);
        enter(&mut queues, Fault);
        queues.finish(QueueKey::Hooks, "/demote".to_owned(), false);
        assert_eq!(start(&mut queues), ["/demote fault"]);
    }

    #[test]
    fn a_role_change_does_not_wait_for_events() {
        let (mut queues, mut pager) = (Queues::default(), line("/page", &[], &[]));
        pager.events = vec!["all".to_owned()];
        queues.set_lines(&[pager]);
        let push = |_| queues.push_event(EventKind::ServerDown, || call("event"));
        assert_eq!((0..WAITING_MAX + 2).map(push).sum::<u64>(), 2);
        assert_eq!(start(&mut queues), ["/page event"]);
        assert!(!queues.is_changing_role());
        enter(&mut queues, Master);
        assert_eq!(start(&mut queues), ["/page master"]);
    }

    #[test]
    fn a_new_version_runs_only_its_new_lines() {
        let (mut queues, old) = (Queues::default(), line("/old", &[], &[]));
        queues.set_lines(std::slice::from_ref(&old));
        enter(&mut queues, Master);
        assert_eq!(start(&mut queues), ["/old master"]);
        queues.finish(QueueKey::Roles("/old".to_owned()), "/old".to_owned(), false);
        queues.set_lines(&[line("/new", &[], &[]), old]);
        enter(&mut queues, Master);
        assert_eq!(start(&mut queues), ["/new master"]);
    }

    #[test]
    fn a_failed_promotion_is_reported_until_the_role_changes() {
        let mut queues = hooks();
        enter(&mut queues, Master);
        start(&mut queues);
        queues.finish(QueueKey::Hooks, "/promote".to_owned(), true);
        enter(&mut queues, Master);
        assert_eq!(queues.failed().collect::<Vec<_>>(), ["/promote"]);
        enter(&mut queues, Backup);
        assert_eq!(queues.failed().count(), 0);
    }
}
