//! Runs `Up` and `Down` scripts while this ATM is active.
//!
//! A log entry is committed before a script starts and after it ends. The process remembers the
//! runs that it started until their end is committed, and includes them in its health reports. A
//! switchover during a script therefore does not start it a second time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use checks::program::{Call, Privileges, ProgramLimits};
use model::Instant;
use model::health::judge::GRACE;
use model::health::{ScriptRun, ScriptStep};
use model::ids::{Epoch, NodeId};
use tokio::task::{self, JoinSet};
use tracing::{info, warn};

use super::check::check_target;
use crate::host::{Programs, Run};

/// The timeout for a script, long enough to restart a service and wait for it to come up.
const TIME_MAX: Duration = Duration::from_secs(60);

/// Limits concurrent scripts, because each may start something expensive.
const RUNNING_MAX: usize = 8;

/// The runs that one ATM has started, each with a description of its exit once it has ended.
pub(super) type Statuses = BTreeMap<u64, Option<String>>;

#[derive(Default)]
pub(super) struct Scripts {
    tasks: JoinSet<String>,
    /// Maps each task to the ID of its script run.
    running: BTreeMap<task::Id, u64>,
    /// The runs that this process started.
    mine: Statuses,
    /// The runs that other ATMs have reported in the current epoch.
    peers: BTreeMap<NodeId, Statuses>,
}

/// This ATM's current period as the active ATM.
#[derive(Clone, Copy, Debug)]
pub(super) struct ActivePeriod {
    pub(super) me: NodeId,
    pub(super) epoch: Epoch,
    /// The time at which this ATM started judging in this epoch.
    pub(super) since: Instant,
}

impl Scripts {
    /// Discards the other ATMs' reports, which belong to an earlier epoch.
    pub(super) fn begin_ownership(&mut self) {
        self.peers.clear();
    }

    /// Stores the status of the runs that another ATM started.
    pub(super) fn receive(&mut self, from: NodeId, statuses: Statuses) {
        self.peers.insert(from, statuses);
    }

    /// Returns the status of the runs that this ATM started.
    pub(super) fn statuses(&self) -> Statuses {
        self.mine.clone()
    }

    /// Forgets finished runs that are not in `live`, because their end has been committed.
    pub(super) fn forget_all_but(&mut self, live: &BTreeSet<u64>) {
        self.mine
            .retain(|run, ended| ended.is_none() || live.contains(run));
    }

    /// Returns the script steps to propose. At most [`RUNNING_MAX`] scripts run at once, and the
    /// scripts for each service run in order. A run that becomes obsolete before it starts is
    /// skipped.
    pub(super) fn next(
        &mut self,
        runs: &BTreeMap<u64, ScriptRun>,
        is_obsolete: impl Fn(&ScriptRun) -> bool,
        period: ActivePeriod,
        now: Instant,
    ) -> Vec<(u64, ScriptStep)> {
        self.forget_all_but(&runs.keys().copied().collect());
        let mut busy = BTreeSet::new();
        let mut found = Vec::new();
        let mut running = self.mine.values().filter(|ended| ended.is_none()).count();
        for (number, run) in runs {
            if !busy.insert((run.server.as_str(), run.service.as_str())) {
                continue;
            }
            match self.next_step(*number, run, period, now) {
                Some(ScriptStep::Begin) if run.begun.is_none() && is_obsolete(run) => {
                    let now_it_is = if run.up { "down" } else { "up" };
                    let why = format!("not run: the service is {now_it_is} again");
                    found.push((*number, ScriptStep::End(why)));
                }
                Some(ScriptStep::Begin) if running >= RUNNING_MAX => {}
                Some(ScriptStep::Begin) => {
                    running += 1;
                    found.push((*number, ScriptStep::Begin));
                }
                Some(end @ ScriptStep::End(_)) => found.push((*number, end)),
                None => {}
            }
        }
        found
    }

    fn next_step(
        &self,
        number: u64,
        run: &ScriptRun,
        period: ActivePeriod,
        now: Instant,
    ) -> Option<ScriptStep> {
        let describe = |ended: &Option<String>| ended.clone().map(ScriptStep::End);
        if let Some(mine) = self.mine.get(&number) {
            return describe(mine);
        }
        let Some(begun) = run.begun else {
            return Some(ScriptStep::Begin);
        };
        if begun.node == period.me {
            // The log assigns the run to this ATM, which has no record of starting it. Either the
            // daemon restarted, or the proposal was committed after it timed out.
            return Some(ScriptStep::Begin);
        }
        match self.peers.get(&begun.node) {
            Some(statuses) => match statuses.get(&number) {
                Some(status) => describe(status),
                // The ATM that was assigned the run has restarted, or never started the script.
                None => Some(ScriptStep::Begin),
            },
            None => (now >= period.since + GRACE).then_some(ScriptStep::Begin),
        }
    }

    /// Starts a script after its `Begin` step has been committed.
    pub(super) fn start(&mut self, number: u64, run: &ScriptRun, programs: &Programs) {
        if self.mine.contains_key(&number) {
            return;
        }
        let (run, programs) = (run.clone(), programs.clone());
        self.spawn(number, async move {
            let target = check_target(run.address, run.port, run.protocol);
            let (program, server, service) = (run.program.path, run.server, run.service);
            let script = Run {
                path: program.clone(),
                rights: Privileges::Full(run.program.user),
                call: Call::for_target(&target),
                limits: ProgramLimits::within(TIME_MAX),
            };
            let ended = programs.run(script).await;
            if ended.is_healthy() {
                info!(program, server, service, up = run.up, %ended, "script ended");
            } else {
                warn!(program, server, service, up = run.up, %ended, "script failed");
            }
            ended.to_string()
        });
    }

    fn spawn(&mut self, number: u64, script: impl Future<Output = String> + Send + 'static) {
        self.mine.insert(number, None);
        let id = self.tasks.spawn(script).id();
        self.running.insert(id, number);
    }

    /// Waits until a script exits, and records the result.
    pub(super) async fn ended(&mut self) {
        let (id, how) = match self.tasks.join_next_with_id().await {
            Some(Ok(ended)) => ended,
            Some(Err(error)) => {
                warn!(%error, "a script's task failed");
                (error.id(), format!("result unknown: {error}"))
            }
            None => std::future::pending().await,
        };
        if let Some(number) = self.running.remove(&id) {
            self.mine.insert(number, Some(how));
        }
    }
}

#[cfg(test)]
mod tests {
    use conf::{Program, Protocol};
    use model::health::Begun;

    use super::*;

    const HERE: ActivePeriod = ActivePeriod {
        me: NodeId(1),
        epoch: Epoch(5),
        since: Instant::from_nanos(1_000_000_000),
    };

    fn run(service: &str, begun: Option<(u64, u64)>) -> ScriptRun {
        ScriptRun {
            program: Program {
                path: "/bin/true".to_owned(),
                user: Program::SCRIPT_USER.to_owned(),
            },
            up: false,
            server: "s1".to_owned(),
            service: service.to_owned(),
            address: "192.0.2.1".parse().unwrap(),
            port: 25,
            protocol: Protocol::Tcp,
            begun: begun.map(|(epoch, node)| Begun {
                epoch: Epoch(epoch),
                node: NodeId(node),
            }),
        }
    }

    fn next(
        scripts: &mut Scripts,
        runs: &[(u64, ScriptRun)],
        after: u64,
    ) -> Vec<(u64, ScriptStep)> {
        let runs = runs.iter().cloned().collect();
        let now = HERE.since + Duration::from_secs(after);
        scripts.next(&runs, |run| run.service == "back", HERE, now)
    }

    #[test]
    fn a_pending_run_is_dropped_when_its_service_recovers() {
        let mut scripts = Scripts::default();
        let runs = [
            (1, run("back", None)),
            (2, run("back", Some((4, 1)))),
            (3, run("a", None)),
        ];
        let dropped = ScriptStep::End("not run: the service is up again".to_owned());
        let found = next(&mut scripts, &runs, 0);
        assert_eq!(found, [(1, dropped), (3, ScriptStep::Begin)]);
        let found = next(&mut scripts, &runs[1..], 0);
        assert_eq!(
            found[0],
            (2, ScriptStep::Begin),
            "it may have done half its work"
        );
    }

    #[test]
    fn runs_of_one_service_start_in_order() {
        let mut scripts = Scripts::default();
        let runs = [
            (1, run("a", None)),
            (2, run("a", None)),
            (3, run("b", None)),
        ];
        let found = next(&mut scripts, &runs, 0);
        assert_eq!(found, [(1, ScriptStep::Begin), (3, ScriptStep::Begin)]);
        scripts.mine.insert(1, None);
        scripts.mine.insert(3, Some("exit status 0".to_owned()));
        let found = next(&mut scripts, &runs, 0);
        assert_eq!(found, [(3, ScriptStep::End("exit status 0".to_owned()))]);
        scripts.mine.insert(1, Some("exit status 1".to_owned()));
        let found = next(&mut scripts, &runs[1..2], 0);
        assert_eq!(found, [(2, ScriptStep::Begin)], "the first has ended");
        assert!(
            scripts.statuses().is_empty(),
            "the log has the ends of both"
        );
    }

    #[tokio::test]
    async fn a_run_ends_if_its_task_panics() {
        let mut scripts = Scripts::default();
        let runs = [(1, run("a", Some((5, 1)))), (2, run("a", None))];
        scripts.spawn(1, async { panic!("on purpose") });
        assert_eq!(next(&mut scripts, &runs, 0), [], "it runs");
        scripts.ended().await;
        let describe = next(&mut scripts, &runs, 0);
        assert!(
            matches!(&describe[..], [(1, ScriptStep::End(how))] if how.starts_with("result unknown: ")),
            "{describe:?}"
        );
    }

    #[test]
    fn only_so_many_run_at_once() {
        let mut scripts = Scripts::default();
        let runs: Vec<_> = (0..20).map(|n| (n, run(&n.to_string(), None))).collect();
        assert_eq!(next(&mut scripts, &runs, 0).len(), RUNNING_MAX);
        scripts.mine.extend((0..6).map(|n| (n, None)));
        assert_eq!(next(&mut scripts, &runs, 0).len(), RUNNING_MAX - 6);
    }

    #[test]
    fn the_atm_that_started_a_run_reports_its_outcome() {
        let begun = [(7, run("a", Some((4, 2))))];
        let status = |ended: Option<&str>| Statuses::from([(7, ended.map(str::to_owned))]);
        for (what, statuses, after, expected) in [
            ("it says nothing yet", None, 1, None),
            ("it cannot be asked", None, 6, Some(ScriptStep::Begin)),
            ("it runs there", Some(status(None)), 60, None),
            (
                "it ended there",
                Some(status(Some("exit status 3"))),
                1,
                Some(ScriptStep::End("exit status 3".to_owned())),
            ),
            (
                "it was restarted",
                Some(Statuses::new()),
                1,
                Some(ScriptStep::Begin),
            ),
        ] {
            let mut scripts = Scripts::default();
            if let Some(statuses) = statuses {
                scripts.receive(NodeId(2), statuses);
            }
            let found = next(&mut scripts, &begun, after);
            assert_eq!(
                found.into_iter().next().map(|(_, next)| next),
                expected,
                "{what}"
            );
        }
    }
}
