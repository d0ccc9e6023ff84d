//! Stores measured cells, so that an interrupted run can resume.

use std::env;
use std::fmt;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::time::SystemTime;

use sha2::{Digest as _, Sha256};

use super::{Cell, Job, Options, Reuse};
use crate::lab::{ATMD, program};
use crate::run::RunError;
use crate::trial::Report;

/// The file of the saved cells, one JSON object on each line.
const CELLS_FILE: &str = "cells.jsonl";

/// The environment variables that change the settings of a lab's daemons.
const SETTINGS: [&str; 2] = ["ATM_PORT", "ATM_OFFLOAD"];

/// The saved cells in one directory. The directory stays locked until this value is dropped.
pub(super) struct Store<'a> {
    options: &'a Options,
    file: File,
    /// The cells of earlier runs, the oldest first.
    saved: Vec<Cell>,
    /// The fingerprint of the programs.
    programs: String,
}

impl<'a> Store<'a> {
    pub(super) fn open(options: &'a Options) -> Result<Self, RunError> {
        fs::create_dir_all(&options.dir).map_err(RunError::file("create", &options.dir))?;
        let path = options.dir.join(CELLS_FILE);
        let file = OpenOptions::new().create(true).append(true).open(&path);
        let file = file.map_err(RunError::file("open", &path))?;
        file.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => RunError::InUse(options.dir.clone()),
            TryLockError::Error(error) => RunError::file("lock", &path)(error),
        })?;
        let saved = fs::read_to_string(&path).map_err(RunError::file("read", &path))?;
        Ok(Self {
            options,
            file,
            // An interruption may have left an incomplete line.
            saved: saved.lines().flat_map(serde_json::from_str).collect(),
            programs: fingerprint(&identify_programs()?),
        })
    }

    /// Returns the saved result of `job`, or `None` if it must be measured. A result that disagrees
    /// with the known failures is never reused.
    pub(super) fn reusable(&self, job: Job<'_>) -> Option<&Cell> {
        let cell = self.saved.iter().rfind(|cell| job.is(cell))?;
        let is_current = match self.options.reuse {
            Reuse::Same => cell.build == self.build(job),
            Reuse::Any => cell.build.ends_with(&self.inputs(job)),
            Reuse::None => false,
        };
        (is_current && self.is_expected(cell)).then_some(cell)
    }

    /// Saves a result. If it is unexpected, moves its logs aside so that later runs do not
    /// overwrite them.
    pub(super) fn save(&self, job: Job<'_>, report: Report) -> Result<Cell, RunError> {
        let cell = Cell::new(job, self.build(job), report);
        let line = serde_json::to_string(&cell).map_err(io::Error::other);
        // Write the newline first, in case the file ends with an incomplete line.
        let written = line.and_then(|line| (&self.file).write_all(format!("\n{line}").as_bytes()));
        written.map_err(RunError::file("write", self.options.dir.join(CELLS_FILE)))?;
        if !self.is_expected(&cell) {
            let dir = job.dir(&self.options.dir);
            let kept = dir.with_extension(format!("unexpected-{}", cell.report.fault_at_ns));
            fs::rename(&dir, kept).map_err(RunError::file("rename", &dir))?;
        }
        Ok(cell)
    }

    fn is_expected(&self, cell: &Cell) -> bool {
        let known = self.options.known.as_ref();
        known.is_none_or(|known| cell.differences(known).is_empty())
    }

    fn build(&self, job: Job<'_>) -> String {
        format!("{}-{}", self.programs, self.inputs(job))
    }

    fn inputs(&self, job: Job<'_>) -> String {
        fingerprint(&(job.shape, self.options.hold, SETTINGS.map(env::var_os)))
    }
}

/// Returns the size and modification time of `atmd` and of this program.
fn identify_programs() -> Result<Vec<(u64, SystemTime)>, RunError> {
    let own = env::current_exe().map_err(RunError::file("find", "this program"))?;
    let identify = |path: PathBuf| {
        let facts = fs::metadata(&path).and_then(|it| Ok((it.len(), it.modified()?)));
        facts.map_err(RunError::file("read", path))
    };
    [program(ATMD)?, own].into_iter().map(identify).collect()
}

fn fingerprint(inputs: &impl fmt::Debug) -> String {
    let digest = Sha256::digest(format!("{inputs:?}"));
    let first = digest.iter().take(8);
    first.map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::super::tests::all_shapes;
    use super::super::{KnownFailures, SHAPES, Suite};
    use super::*;
    use crate::trial::Shape;

    #[test]
    fn a_saved_cell_is_reused_only_for_the_same_build_and_file() {
        in_directory(|options, job| {
            fs::write(options.dir.join(CELLS_FILE), "{\"shape\":\"torn").unwrap();
            let mut older = Store::open(options).unwrap();
            older.programs = "older".to_owned();
            older.save(job, Report::default()).unwrap();
            drop(older);
            assert_eq!(reused(options, job), [false, true, false]);
            Store::open(options)
                .unwrap()
                .save(job, Report::default())
                .unwrap();
            assert_eq!(reused(options, job), [true, true, false]);
            let shape = &Shape::read(job.shape.name(), SHAPES[1].1).unwrap();
            assert_eq!(reused(options, Job { shape, ..job }), [false; 3]);
        });
    }

    #[test]
    fn an_unexpected_cell_keeps_its_logs_and_is_measured_again() {
        in_directory(|options, job| {
            fs::create_dir_all(job.dir(&options.dir)).unwrap();
            let failed = vec!["served".to_owned()];
            let report = Report {
                failed,
                ..Report::default()
            };
            Store::open(options).unwrap().save(job, report).unwrap();
            assert_eq!(reused(options, job), [false; 3]);
            assert!(
                options
                    .dir
                    .join("pair/crash-active-atm.unexpected-0")
                    .exists()
            );
        });
    }

    #[test]
    fn a_second_run_in_one_directory_is_refused() {
        in_directory(|options, _| {
            let _first = Store::open(options).unwrap();
            assert!(matches!(Store::open(options), Err(RunError::InUse(_))));
        });
    }

    fn in_directory(test: fn(&Options, Job<'_>)) {
        if program(ATMD).is_err() {
            return crate::lab::skipped("atmd is not built");
        }
        let (dir, shapes) = (tempfile::tempdir().unwrap(), all_shapes());
        let options = Options {
            dir: dir.path().to_owned(),
            jobs: 1,
            reuse: Reuse::Same,
            known: Some(KnownFailures::default()),
            hold: None,
            previous: None,
        };
        test(&options, Job::all(Suite::Faults, &shapes)[0]);
    }

    fn reused(options: &Options, job: Job<'_>) -> [bool; 3] {
        [Reuse::Same, Reuse::Any, Reuse::None].map(|reuse| {
            let options = Options {
                reuse,
                ..options.clone()
            };
            Store::open(&options).unwrap().reusable(job).is_some()
        })
    }
}
