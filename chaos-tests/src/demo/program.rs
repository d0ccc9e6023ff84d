//! Runs a Python program on the client and reads its events, one JSON line each.

use std::fs;
use std::marker::PhantomData;
use std::path::Path;
use std::time::Duration;

use serde::de::DeserializeOwned;

use crate::cluster::{ClusterError, wait_until};
use crate::lab::{Condition, Lab, LabError, Signal};

/// A running program that prints events of type `T`.
pub(super) struct Program<'a, T> {
    lab: &'a Lab,
    name: &'static str,
    event_type: PhantomData<T>,
}

impl<'a, T: DeserializeOwned> Program<'a, T> {
    pub(super) fn start(
        lab: &'a Lab,
        name: &'static str,
        text: &str,
        args: &[&str],
    ) -> Result<Self, ClusterError> {
        let argv = [&[python(), "-u", "-c", text], args].concat();
        lab.host("client")?.spawn(name, argv, &[])?;
        Ok(Self {
            lab,
            name,
            event_type: PhantomData,
        })
    }

    /// Returns the events printed so far.
    pub(super) fn events(&self) -> Result<Vec<T>, ClusterError> {
        let log = self.lab.host("client")?.log(self.name);
        let cannot = || LabError::io(format!("understand {}", log.display()));
        let output = fs::read_to_string(&log).map_err(cannot())?;
        // The last line may be incomplete.
        let whole = output.rfind('\n').map_or("", |end| &output[..end]);
        let events: Result<_, serde_json::Error> =
            whole.lines().map(serde_json::from_str).collect();
        Ok(events.map_err(|error| cannot()(error.into()))?)
    }

    /// Sends SIGTERM, waits up to `limit` for the exit, and returns all events.
    pub(super) fn finish(self, limit: Duration) -> Result<Vec<T>, ClusterError> {
        self.lab.signal("client", self.name, Signal::TERM)?;
        wait_until(&format!("the end of {}", self.name), limit, || {
            match self.lab.condition("client", self.name) {
                Ok(Condition::Dead) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })?;
        self.events()
    }
}

/// Prefers Debian's Python, which starts faster than a version manager's shim.
pub(super) fn python() -> &'static str {
    let debian = "/usr/bin/python3";
    if Path::new(debian).is_file() {
        debian
    } else {
        "python3"
    }
}
