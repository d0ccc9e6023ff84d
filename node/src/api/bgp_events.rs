//! Records the failures of every ATM's BGP session as events.

use std::sync::Arc;
use std::time::Duration;

use model::command::{Command, Control};
use model::health::EventKind;
use model::state::State;
use proto::peer::v1::BgpSession;
use tracing::debug;

use crate::cluster::Node;
use crate::timing::next_poll;

/// The polling interval for BGP sessions, and the timeout for a commit.
const INTERVAL: Duration = Duration::from_secs(1);

/// Records the events while this ATM is active. Never returns.
pub(super) async fn record(node: Arc<Node>) {
    loop {
        next_poll(&*node.clock, INTERVAL).await;
        let Some(own) = node.local.bgp().filter(|_| node.has_leader_lease()) else {
            continue;
        };
        let mut sessions = vec![(node.local.name.clone(), own)];
        for peer in node.local.peer_table.statuses() {
            sessions.extend(peer.bgp.clone().map(|it| (peer.name.clone(), it)));
        }
        for (atm, session) in sessions {
            let Some((kind, text)) = node.read(|state| missing_event(state, &atm, &session)) else {
                continue;
            };
            let at_ms = node.unix_ms();
            let event = Command::Control(Control::Note { at_ms, kind, text });
            if let Err(error) = node.propose(&event, INTERVAL).await {
                debug!(%error, "event not committed");
                break;
            }
        }
    }
}

/// Returns an event if the session has changed since its last event. The event log is the only
/// state, so a failover neither duplicates nor loses events.
fn missing_event(state: &State, atm: &str, session: &BgpSession) -> Option<(EventKind, String)> {
    let subject = format!("{atm}: ");
    let was_down = state.events().since(0).fold(false, |was_down, event| {
        let is = |kind| event.kind == kind && event.text.starts_with(&subject);
        is(EventKind::BgpDown) || (was_down && !is(EventKind::BgpUp))
    });
    if was_down && session.is_usable() {
        let text = format!("{subject}its BGP session with {} works again", session.peer);
        return Some((EventKind::BgpUp, text));
    }
    let has_failed = !was_down && !session.error.is_empty();
    has_failed.then(|| (EventKind::BgpDown, subject + &session.error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_outage_of_a_session_gives_two_events() {
        use EventKind::{BgpDown, BgpUp};
        let mut state = State::default();
        for (atm, step, error, expected) in [
            ("atm1", "connecting", "", None),
            ("atm1", "established", "", None),
            ("atm1", "idle", "it is down", Some(BgpDown)),
            ("atm1", "connecting", "it is refused", None),
            ("atm10", "established", "", None),
            ("atm1", "established", "", Some(BgpUp)),
            ("atm1", "established", "", None),
        ] {
            let session = BgpSession {
                state: step.to_owned(),
                error: error.to_owned(),
                ..Default::default()
            };
            let event = missing_event(&state, atm, &session);
            assert_eq!(event.as_ref().map(|(kind, _)| *kind), expected);
            if let Some((kind, text)) = event {
                let at_ms = 1;
                let _noted = state.apply(Command::Control(Control::Note { at_ms, kind, text }));
            }
        }
    }
}
