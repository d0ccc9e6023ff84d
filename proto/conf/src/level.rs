//! Finds what a configuration uses of format level 3 (ADR-0050).

use std::collections::BTreeSet;

use super::types::{Agent, Config, Protocol, Service};

impl Config {
    /// Names all that release 0.2.0 could not read, or would take for something else.
    #[must_use]
    pub fn uses_of_level_3(&self) -> BTreeSet<String> {
        let mut uses = BTreeSet::new();
        for service in &self.services {
            let own = self.uses_of_service(service);
            uses.extend(own.map(|what| format!("{what} of service {}", service.name)));
        }
        let added = self.server_pools.iter().flat_map(|pool| &pool.servers);
        let mut limited = added.clone();
        let limited = limited.find(|it| it.offers.iter().any(|it| it.max_connections.is_some()));
        uses.extend(limited.map(|it| format!("`max-connections=` of server {}", it.server)));
        let backups = added.filter(|it| it.is_backup);
        uses.extend(backups.map(|it| format!("`backup` of server {}", it.server)));
        uses
    }

    fn uses_of_service(&self, service: &Service) -> impl Iterator<Item = &'static str> {
        let (agent, options) = (&service.agent, &service.agent_options);
        let has_plain_name = agent.has_plain_name() && self.user_check(agent).is_none();
        let is_one_way = *agent == Agent::Connect
            && service.protocol == Protocol::Udp
            && !options.exchanges_text();
        let expects_record =
            options.expect.is_some() && self.built_in_name(agent) == Some("dnsAgent");
        let uses = [
            (!service.checks.is_empty(), "`AddCheck`"),
            (
                service.check_protocol.is_some(),
                "the protocol in `check-port=`",
            ),
            (has_plain_name, "the check"),
            (is_one_way, "`connect` without `send=`"),
            (expects_record, "`expect=`"),
            (options.query.is_some(), "`query=`"),
            (options.query_type.is_some(), "`query-type=`"),
            (options.database.is_some(), "`database=`"),
            (options.verify.is_some(), "`verify=`"),
            (service.uses_all_backups, "`backups=`"),
            (service.logs_one_in.is_some(), "`log=`"),
            (
                service.fallbacks.len() > 1,
                "the second server in `fallback=`",
            ),
            (service.mask6.is_some(), "the second length in `mask=`"),
            (service.sticky_group.is_some(), "`sticky-group=`"),
        ];
        let used = uses.into_iter().filter(|(is_used, _)| *is_used);
        used.map(|(_, what)| what)
    }
}
