//! Sends each server the cluster's verdicts on its services, for `atmctl status` on that server.

use std::collections::BTreeMap;
use std::net::IpAddr;

use model::health::HOST;
use model::state::State;
use proto::server::v1;

/// The maximum number of services listed. The list, its failure reasons and the plan must fit in
/// `NODE_MESSAGE_MAX`.
const SERVICES_MAX: usize = 256;

/// Lists the services of the servers at `address`.
pub(super) fn services(state: &State, address: Option<IpAddr>) -> Vec<v1::ServiceState> {
    let pools = state
        .current()
        .map_or(&[][..], |it| &it.config.server_pools);
    let mut found = Vec::new();
    for (id, server) in state.servers() {
        if Some(server.address) != address || !server.configured {
            continue;
        }
        let lines = pools.iter().flat_map(|pool| &pool.servers);
        let lines = lines.filter(|line| line.server == server.name);
        let offers = lines.flat_map(|line| &line.offers);
        let weights: BTreeMap<&String, u16> = offers.map(|it| (&it.service, it.weight)).collect();
        found.extend(weights.into_iter().map(|(service, configured)| {
            let (mode, weight) = state.availability().admin_state(*id, service);
            let outage =
                (state.health().outage(*id, HOST)).or_else(|| state.health().outage(*id, service));
            v1::ServiceState {
                server: server.name.clone(),
                name: service.clone(),
                healthy: state.availability().is_healthy(*id, service),
                failure: outage.map(|(_, outage)| outage.reason),
                mode: mode.as_str().to_owned(),
                weight: weight.unwrap_or(configured).into(),
            }
        }));
    }
    found.truncate(SERVICES_MAX);
    found
}
