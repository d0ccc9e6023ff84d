//! IMAP sessions that wait in IDLE (RFC 2177): connections on which nothing is said for long.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::Deserialize;

use super::clients::VIP_NAME;
use super::program::Program;
use crate::cluster::{ClusterError, wait_until};
use crate::lab::Lab;

const IDLE_PY: &str = include_str!("../../mail/idle.py");

/// Two for each server of IMAP.
pub(super) const SESSIONS: usize = 4;

/// The mailbox that they watch.
const USER: &str = "idle";

/// To open all of them, or to end them, on a loaded machine.
const OPEN_MAX: Duration = Duration::from_secs(30);

/// What a session tells.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(tag = "event", rename_all = "lowercase")]
enum Event {
    Idle {
        session: usize,
        server: String,
    },
    /// There are so many mails.
    Exists {
        session: usize,
        count: usize,
    },
    /// It answered a command after all that waiting.
    Answered {
        session: usize,
    },
    /// Its connection is gone.
    Closed {
        session: usize,
    },
}

/// The sessions.
pub(super) struct Sessions<'a>(Program<'a, Event>);

impl<'a> Sessions<'a> {
    /// Opens them through the VIP; all wait when this returns.
    pub(super) fn open(lab: &'a Lab) -> Result<Self, ClusterError> {
        let args = [VIP_NAME, USER, &SESSIONS.to_string()];
        let sessions = Self(Program::start(lab, "idle", IDLE_PY, &args)?);
        wait_until("every session waits in IDLE", OPEN_MAX, || {
            let servers = sessions.servers().map_err(|error| error.to_string())?;
            let waiting: usize = servers.values().sum();
            (waiting == SESSIONS)
                .then_some(())
                .ok_or(format!("{servers:?}"))
        })?;
        Ok(sessions)
    }

    /// How many each server has.
    pub(super) fn servers(&self) -> Result<BTreeMap<String, usize>, ClusterError> {
        let mut servers = BTreeMap::new();
        for event in self.0.events()? {
            if let Event::Idle { server, .. } = event {
                let name = server.split('.').next().unwrap_or_default();
                *servers.entry(name.to_owned()).or_default() += 1;
            }
        }
        Ok(servers)
    }

    /// How many were told of `count` mails at least and are still open.
    pub(super) fn notified(&self, count: usize) -> Result<usize, ClusterError> {
        Ok(notified(&self.0.events()?, count))
    }

    /// Ends the waiting; how many sessions then answered a command.
    pub(super) fn finish(self) -> Result<usize, ClusterError> {
        let events = self.0.finish(OPEN_MAX)?;
        let answered = |event: &&Event| matches!(event, Event::Answered { .. });
        Ok(events.iter().filter(answered).count())
    }
}

fn notified(events: &[Event], wanted: usize) -> usize {
    let mut sessions = BTreeSet::new();
    for event in events {
        match event {
            Event::Exists { session, count } if *count >= wanted => {
                sessions.insert(*session);
            }
            Event::Closed { session } => {
                sessions.remove(session);
            }
            Event::Idle { .. } | Event::Exists { .. } | Event::Answered { .. } => {}
        }
    }
    sessions.len()
}
