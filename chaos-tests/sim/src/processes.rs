//! Runs each seed in a process of its own, because only the first run in a process is reproducible.

use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};

use model::planted::Bug;
use serde_json::Value;

use crate::{Options, Result};

/// The result of a run in another process.
pub(crate) struct Outcome {
    /// The JSON line that the process printed.
    pub(crate) summary: Value,
    /// The name of the checker and the message, for each violation.
    pub(crate) violations: Vec<(String, String)>,
}

impl Options {
    /// Returns the command line of this run, without the program.
    pub(crate) fn arguments(&self, bug: Option<Bug>) -> Vec<String> {
        let options = [
            ("--seed", Some(self.seed.to_string())),
            ("--ms", self.stays.is_none().then(|| self.ms.to_string())),
            (
                "--shape",
                Some(self.shape.clone()).filter(|it| !it.is_empty()),
            ),
            ("--stays", self.stays.map(|kind| kind.to_string())),
            ("--on", self.stays.map(|_| self.on.to_string())),
            (
                "--schedule",
                self.schedule.as_ref().map(|it| it.display().to_string()),
            ),
            ("--bug", bug.map(|bug| bug.to_string())),
        ];
        let given = options
            .into_iter()
            .filter_map(|(name, value)| Some([name.to_owned(), value?]));
        let mut arguments = vec!["run".to_owned()];
        arguments.extend(given.flatten());
        arguments.extend(self.verbose.then(|| "--verbose".to_owned()));
        arguments
    }

    /// Runs this seed in a new process. Fails if the process prints no summary.
    pub(crate) fn run_process(&self, bug: Option<Bug>) -> Result<Outcome> {
        // Use /proc/self/exe, because a rebuild may replace the binary and its planted bugs.
        let (mut command, arguments) = (Command::new("/proc/self/exe"), self.arguments(bug));
        let output = command.args(&arguments).stderr(Stdio::inherit()).output()?;
        let summary: Value = serde_json::from_slice(&output.stdout).map_err(|_| {
            format!(
                "`sim {}` printed no summary ({})",
                arguments.join(" "),
                output.status
            )
        })?;
        let violations = summary["violations"].as_array().into_iter().flatten();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let violations = violations
            .map(|it| (text(&it["checker"]), text(&it["message"])))
            .collect();
        Ok(Outcome {
            summary,
            violations,
        })
    }
}

/// Calls `work` for each item on `jobs` threads, and returns the results in any order. No new items
/// are started after an error.
pub(crate) fn in_parallel<I: Iterator + Send, T: Send>(
    jobs: usize,
    items: I,
    work: impl Fn(I::Item) -> Result<T> + Sync,
) -> Result<Vec<T>> {
    let shared = Mutex::new((items, Vec::new()));
    let lock = || shared.lock().unwrap_or_else(PoisonError::into_inner);
    let next = || {
        let (items, results) = &mut *lock();
        items.next().filter(|_| results.iter().all(Result::is_ok))
    };
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                while let Some(item) = next() {
                    let result = work(item);
                    lock().1.push(result);
                }
            });
        }
    });
    std::mem::take(&mut lock().1).into_iter().collect()
}
