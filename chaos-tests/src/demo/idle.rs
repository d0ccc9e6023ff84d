//! IMAP sessions in IDLE (RFC 2177), as an example of connections that stay silent for a long time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::Deserialize;

use super::clients::VIP_NAME;
use super::program::Program;
use crate::cluster::{ClusterError, wait_until};
use crate::lab::Lab;

const IDLE_PY: &str = include_str!("../../mail/idle.py");

/// Two sessions for each IMAP server.
pub(super) const SESSIONS: usize = 4;

const USER: &str = "idle";

/// Time limit for opening or closing all sessions.
const OPEN_MAX: Duration = Duration::from_secs(30);

/// An event that idle.py prints.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(tag = "event", rename_all = "lowercase")]
enum Event {
    Idle {
        session: usize,
        server: String,
    },
    /// The server reported `count` mails.
    Exists {
        session: usize,
        count: usize,
    },
    /// The session answered a command after idling.
    Answered {
        session: usize,
    },
    Closed {
        session: usize,
    },
}

pub(super) struct Sessions<'a>(Program<'a, Event>);

impl<'a> Sessions<'a> {
    /// Opens the sessions through the VIP and waits until all are idle.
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

    /// Returns the number of sessions on each server.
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

    /// Returns how many open sessions were notified of at least `count` mails.
    pub(super) fn notified(&self, count: usize) -> Result<usize, ClusterError> {
        Ok(notified(&self.0.events()?, count))
    }

    /// Ends IDLE and returns how many sessions then answered a command.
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
