//! Turns the text of a request into a version. A text that was taken from a stored version keeps
//! what that version had: its addresses, its values, and the right to its old mistakes.

use conf::{Diagnostic, Severity};
use model::ids::ConfigNumber;
use model::state::State;
use proto::admin::v1;
use tonic::Status;

use crate::api::{convert, errors};
use crate::cluster::Node;
use crate::cluster_file::{ClusterFile, ClusterFileError, KnownHosts};

/// The stored version that a new one continues.
#[derive(Default)]
struct Predecessor {
    source: String,
    known: KnownHosts,
    has_former_defaults: bool,
}

impl Predecessor {
    /// Reads the version `from`, or the current one if that is 0.
    fn find(state: &State, from: u64) -> Result<Self, Status> {
        let Some(current) = state.current() else {
            return Ok(Self::default());
        };
        let number = match from {
            0 => current.number,
            _ => ConfigNumber(from),
        };
        let version = state.versions().get(&number);
        let version = version.ok_or_else(|| Status::not_found(format!("no version {number}")))?;
        let mut last = (*current.hosts).clone();
        // A rollback must not send the ATMs to addresses that they have left.
        let atms = &current.file.atm_pool.atms;
        let is_atm = |name: &str| atms.iter().any(|it| it.host.name() == Some(name));
        let hosts = version.hosts.iter().filter(|(name, _)| !is_atm(name));
        last.extend(hosts.map(|(name, address)| (name.clone(), *address)));
        let are_kept = from != 0;
        Ok(Self {
            source: version.source.clone(),
            known: KnownHosts { last, are_kept },
            has_former_defaults: state.origin(number).is_none(),
        })
    }
}

/// Validates `source` and resolves its names. `from` is the request's `from_version`.
pub(super) async fn prepare(
    node: &Node,
    source: String,
    from: u64,
) -> Result<(ClusterFile, Vec<v1::Warning>), Status> {
    let before = node.read(|state| Predecessor::find(state, from))?;
    let parsed = ClusterFile::parse("source", source, &before.known).await;
    let parsed = parsed.map_err(|error| match error {
        ClusterFileError::Invalid { errors, .. } => errors::invalid_config(&errors),
        ClusterFileError::Read { .. }
        | ClusterFileError::Unresolved(_)
        | ClusterFileError::Local { .. } => Status::failed_precondition(error.to_string()),
    })?;
    let mut file = parsed.file;
    let is_same_text = file.source == before.source;
    let is_derived = from != 0 || is_same_text;
    refuse_broken_services(&parsed.warnings, is_derived.then_some(&before.source))?;
    let mut warnings = Vec::from_iter(parsed.warnings.iter().map(convert::warning));
    let kept = parsed.kept_addresses.into_iter();
    warnings.extend(kept.map(|why| convert::general_warning("address-kept", why)));
    if from == 0 && drops_former_defaults(&node.state_machine.state().0, &file) {
        let what = "the check times, `fall=` or heartbeats that this file leaves out had other \
                    defaults in the version in force: see CHANGELOG.md for how to keep them";
        warnings.push(convert::general_warning("defaults-changed", what.into()));
    }
    if !before.has_former_defaults {
        return Ok((file, warnings));
    }
    let is_in_force = node.read(|state| {
        let version = state.versions().values().next_back();
        version.is_some_and(|it| it.source == file.source && it.hosts == file.hosts)
    });
    let written_out = conf::keep_former_defaults(&before.source, &file.source);
    if written_out == file.source || (from == 0 && !is_in_force) {
        return Ok((file, warnings));
    }
    let checked = conf::check("source", &written_out);
    let errors = &checked.diagnostics;
    file.config = checked
        .config
        .ok_or_else(|| errors::invalid_config(errors))?;
    if !is_in_force {
        file.source = written_out;
    }
    Ok((file, warnings))
}

/// Returns true if `file` changes a value that the last file had by a former default. The edits
/// since then have written that value out, so the current version does not show it.
fn drops_former_defaults(state: &State, file: &ClusterFile) -> bool {
    let number = state.last_file();
    let last = state.versions().get(&number);
    let Some(last) = last.filter(|_| state.origin(number).is_none()) else {
        return false;
    };
    let current = state.versions().values().next_back();
    !current.is_some_and(|it| it.source == file.source && it.hosts == file.hosts)
        && conf::keep_former_defaults(&last.source, &file.source) != file.source
}

/// Fails if a service cannot work, unless it has the same fault in the `stored` text.
fn refuse_broken_services(found: &[Diagnostic], stored: Option<&String>) -> Result<(), Status> {
    let mut broken = Vec::from_iter(found.iter().filter(|it| it.code.breaks_service()).cloned());
    if let Some(stored) = stored.filter(|_| !broken.is_empty()) {
        for old in conf::check("", stored).diagnostics {
            // Each old fault excuses one new one, because a message need not name its service.
            if let Some(at) = broken.iter().position(|it| it.message == old.message) {
                broken.remove(at);
            }
        }
    }
    for found in &mut broken {
        found.severity = Severity::Error;
    }
    match broken.is_empty() {
        true => Ok(()),
        false => Err(errors::invalid_config(&broken)),
    }
}

#[cfg(test)]
mod tests {
    use model::command::{Command, Control};
    use model::state::origin::Origin;

    use super::*;

    #[test]
    fn the_first_file_after_an_upgrade_drops_former_defaults_even_after_an_edit() {
        let old = "AtmPool\nAddAtm 10.0.0.1\nHeartBeatDelay 2\nEndAtmPool\n";
        let (edited, new) = (conf::keep_former_defaults(old, old), format!("{old}#\n"));
        let file = ClusterFile {
            config: conf::check("", &new).config.unwrap(),
            source: new,
            hosts: [].into(),
        };
        let mut state = State::default();
        for (text, by, drops) in [
            (old, "0.2.0".to_owned(), true),
            (edited.as_str(), Origin::Edit.sign("a"), true),
            (old, Origin::File.sign("a"), false),
        ] {
            let control = Control::apply_text(text, [].into(), None, &by).unwrap();
            state.apply(Command::Control(control));
            assert_eq!(drops_former_defaults(&state, &file), drops, "{by}");
        }
    }

    #[test]
    fn only_the_faults_of_the_stored_version_are_excused() {
        let text = |services: &[u16]| {
            let line = |port| format!("Service s{port} tcp:{port} http tls=starttls\n");
            let lines = String::from_iter(services.iter().map(line));
            format!("Services\n{lines}EndServices\nAtmPool\nAddAtm 10.0.0.1\nEndAtmPool\n")
        };
        let accepts = |new: &[u16], stored: Option<String>| {
            let found = conf::check("", &text(new)).diagnostics;
            refuse_broken_services(&found, stored.as_ref()).is_ok()
        };
        assert!(!accepts(&[80], None));
        assert!(accepts(&[80], Some(text(&[80]))));
        assert!(!accepts(&[80, 81], Some(text(&[80]))));
    }
}
