//! Compares a new version with the cluster's format level (ADR-0050).

use conf::Config;
use model::level::Level;
use model::state::State;
use proto::admin::v1;
use tonic::Status;

use crate::api::convert;

/// Refuses an option at whose log entry an ATM of an older release would stop, or that it would
/// take for something else.
pub(super) fn check(state: &State, config: &Config) -> Result<(), Status> {
    if state.level() < Level::THIRD {
        // What the version in force has, an edit may keep.
        let known = state.current().map(|it| it.file.uses_of_level_3());
        let mut uses = config.uses_of_level_3().into_iter();
        if let Some(option) = uses.find(|it| known.as_ref().is_none_or(|all| !all.contains(it))) {
            return Err(Status::failed_precondition(format!(
                "{option} needs format level {}: first upgrade and start every ATM, or leave the \
                 option out",
                Level::THIRD
            )));
        }
    }
    Ok(())
}

/// Warns of each service whose IPv6 clients lose their servers, because `config` ends the meaning
/// that a short `mask=` had before the upgrade (ADR-0064).
pub(super) fn warn_of_masks(state: &State, config: &Config) -> Vec<v1::Warning> {
    if state.level() < Level::THIRD || state.catalog().splits_masks() {
        return Vec::new();
    }
    let at_stake = config.services.iter().filter_map(|service| {
        let mask = service
            .mask
            .filter(|it| *it <= 32 && service.mask6.is_none())?;
        let used = state.sticky().counts().keys();
        let mut used = used.filter_map(|(id, _)| state.services().get(id));
        let name = &service.name;
        used.any(|it| it.vip.is_ipv6() && it.name == *name).then(|| {
            format!(
                "from this version on, `mask={mask}` of {name} applies only to IPv4, and its IPv6 \
                 clients are scheduled again; `mask={mask},{mask}` keeps them where they are"
            )
        })
    });
    let warning = |what| convert::general_warning("mask-changed", what);
    at_stake.map(warning).collect()
}

#[cfg(test)]
mod tests {
    use model::command::{Command, Control};
    use model::ids::NodeId;
    use model::state::MemberEntry;

    use super::*;

    fn file(service: &str) -> String {
        format!(
            "Services\nService web {service}\nEndServices\nAtmPool\nAddAtm 10.0.0.1\nEndAtmPool\n"
        )
    }

    fn refusal(reads: Level, before: &str, after: &str) -> Option<String> {
        let mut state = State::default();
        let first = Control::apply_text(file(before), [].into(), None, "").unwrap();
        let member = MemberEntry {
            reads,
            ..MemberEntry::default()
        };
        let node = NodeId(1);
        for control in [first, Control::Register { node, member }] {
            state.apply(Command::Control(control));
        }
        let config = conf::check("", &file(after)).config.unwrap();
        Some(check(&state, &config).err()?.message().to_owned())
    }

    #[test]
    fn an_option_waits_for_its_level() {
        let plain = "tcp:80 connect";
        let why = refusal(Level::SECOND, plain, "tcp:80 smtp").unwrap();
        assert!(why.contains("web needs format level 3"), "{why}");
        assert_eq!(refusal(Level::THIRD, plain, "tcp:80 smtp"), None);
    }

    #[test]
    fn an_edit_may_keep_what_the_version_in_force_has() {
        let refusal = |after| refusal(Level::SECOND, "udp:514 connect", after);
        assert_eq!(refusal("udp:514,515 connect"), None);
        assert!(refusal("udp:514 connect check-port=tcp:514").is_some());
    }
}
