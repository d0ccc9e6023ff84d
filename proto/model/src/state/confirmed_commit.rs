//! Confirmed commit: a new configuration version is reverted unless an operator confirms it in
//! time.

use std::sync::Arc;

use conf::Config;

use crate::command::{Refusal, Response};
use crate::config::entries::ConfirmedCommit;
use crate::health::EventKind;
use crate::ids::ConfigNumber;
use crate::state::origin::REVERT;
use crate::state::{ConfigVersion, State};

impl State {
    /// Returns the pending confirmed commit, if the current version awaits confirmation.
    pub const fn confirmed_commit(&self) -> Option<&ConfirmedCommit> {
        self.catalog.confirmed_commit.as_ref()
    }

    pub(crate) fn try_config(
        &mut self,
        version: ConfigVersion,
        config: Arc<Config>,
        expected: Option<ConfigNumber>,
        within_ms: u64,
    ) -> Result<Response, Refusal> {
        let until_ms = version.at_ms.saturating_add(within_ms);
        let confirmed_commit = self.catalog.confirmed_commit.clone().or_else(|| {
            let current = self.current()?;
            let before = (
                ConfigVersion::clone(self.catalog.versions.get(&current.number)?),
                Arc::clone(&current.file),
            );
            Some(ConfirmedCommit {
                until_ms,
                reverts_to: current.number,
                before,
            })
        });
        let applied = self.apply_config(version, config, expected)?;
        self.catalog.confirmed_commit = confirmed_commit.map(|confirmed_commit| ConfirmedCommit {
            until_ms,
            ..confirmed_commit
        });
        Ok(applied)
    }

    pub(crate) fn end_confirmed_commit(
        &mut self,
        expected: ConfigNumber,
        confirmed_by: Option<String>,
        at_ms: u64,
    ) -> Result<Response, Refusal> {
        let current = self.config_number();
        if expected != current {
            return Err(Refusal::OtherVersion { expected, current });
        }
        let Some(commit) = self.catalog.confirmed_commit.clone() else {
            return Ok(Response::Noted(false));
        };
        let (response, kind, text) = if let Some(by) = confirmed_by {
            self.catalog.confirmed_commit = None;
            let text = format!("version {current}, by {by}");
            (Response::Noted(true), EventKind::ConfigConfirmed, text)
        } else {
            let (mut version, config) = commit.before;
            version.by = format!("{REVERT}{}", commit.reverts_to);
            version.at_ms = at_ms;
            let applied = self.apply_config(version, config, None)?;
            let text = format!("nobody confirmed version {current} in time");
            (applied, EventKind::ConfigReverted, text)
        };
        self.health.events.add(at_ms, kind, ("", ""), text);
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, Control};

    /// Applies a command after encoding and decoding both the command and the state, as replication
    /// to another ATM would.
    fn apply(state: &mut State, control: Control) -> Response {
        *state = State::decode(&state.encode()).unwrap();
        state.apply(Command::decode(&Command::Control(control).encode(state.level())).unwrap())
    }

    fn version(connections: u32, within_ms: u64) -> Control {
        let text =
            format!("AtmPool a\nAddAtm 10.0.0.1\nNumConnections {connections}\nEndAtmPool\n");
        Control::apply_text(text, [].into(), None, "test")
            .unwrap()
            .awaiting_confirmation(within_ms)
    }

    fn end(version: u64, by: Option<&str>) -> Control {
        Control::EndConfirmedCommit {
            version: ConfigNumber(version),
            confirmed_by: by.map(Into::into),
            at_ms: 9,
        }
    }

    #[test]
    fn consecutive_unconfirmed_versions_revert_to_the_last_confirmed_one() {
        let state = &mut State::default();
        for change in [
            version(1000, 0),
            version(2000, 5),
            end(2, Some("me")),
            end(2, None),
        ] {
            apply(state, change);
        }
        assert_eq!(
            (state.catalog().connections_max(), state.confirmed_commit()),
            (2000, None)
        );
        apply(state, version(3000, 5));
        apply(state, version(4000, 5));
        assert!(matches!(apply(state, end(3, None)), Response::Refused(_)));
        assert_eq!(
            apply(state, end(4, None)),
            Response::Applied(ConfigNumber(5))
        );
        assert!(matches!(
            apply(state, end(4, Some("late"))),
            Response::Refused(_)
        ));
        assert_eq!(
            (state.catalog().connections_max(), state.confirmed_commit()),
            (2000, None)
        );
    }

    #[test]
    fn a_change_at_a_revision_happens_once() {
        let state = &mut State::default();
        apply(state, version(1000, 0));
        let change = version(2000, 0).at_revision(state.events().last());
        assert_eq!(
            apply(state, change.clone()),
            Response::Applied(ConfigNumber(2))
        );
        assert!(matches!(
            apply(state, change),
            Response::Refused(Refusal::OtherRevision { .. })
        ));
    }
}
