//! What an operator will want to know one day: who changed what.

use std::time::Duration;

use dataplane::Clock;
use model::command::{Command, Control};
use model::health::EventKind;
use tracing::debug;

use crate::cluster::raft::{Raft, StateMachine};
use crate::timing::unix_ms;

/// A note that is not committed by then is lost: nothing depends on it.
const NOTE_TIMEOUT: Duration = Duration::from_secs(2);

/// Writes something that happened into the log. Nobody waits for it.
pub(crate) fn note(
    raft: &Raft,
    machine: &StateMachine,
    clock: &dyn Clock,
    kind: EventKind,
    text: String,
) {
    let at_ms = unix_ms(clock);
    let stored = machine.stored(&Command::Control(Control::Note { at_ms, kind, text }));
    let raft = raft.clone();
    tokio::spawn(async move {
        let write = raft.client_write(stored);
        match tokio::time::timeout(NOTE_TIMEOUT, write).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => debug!(%error, "a note is not committed"),
            Err(_) => debug!("a note is not committed in time"),
        }
    });
}
