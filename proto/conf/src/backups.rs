//! Validates backup servers, and `backups=`.

use std::collections::BTreeMap;

use super::code::Code;
use super::diagnostic::Finding;
use super::places::ConfigPath;
use super::types::Config;

pub(super) fn check(config: &Config, report: &mut dyn FnMut(Finding<ConfigPath>)) {
    let mut first_backups = BTreeMap::new();
    for (p, pool) in config.server_pools.iter().enumerate() {
        let servers = pool.servers.iter().enumerate();
        for (s, added) in servers.filter(|(_, it)| it.is_backup) {
            for (o, offer) in added.offers.iter().enumerate() {
                let place = ConfigPath::Offer(p, s, o);
                first_backups.entry(&offer.service).or_insert(place);
            }
        }
    }
    for (i, service) in config.services.iter().enumerate() {
        let name = &service.name;
        match first_backups.get(name) {
            Some(place) if service.is_single_writer() => {
                let message = format!("`{name}` has `standby=`, so its check chooses the server");
                report(
                    Finding::error(Code::StandbyNotPossible, *place, message)
                        .related(ConfigPath::Service(i), "the service")
                        .help(
                            "remove `backup`: a standby gets no connections until it is promoted",
                        ),
                );
            }
            None if service.uses_all_backups => {
                let message = format!("`backups=` has no effect, because `{name}` has no backup");
                let place = ConfigPath::ServiceBackups(i);
                report(
                    Finding::warning(Code::OptionWithoutEffect, place, message)
                        .help("add `backup` to an `AddServer` line, or remove the option"),
                );
            }
            Some(_) | None => {}
        }
    }
}
