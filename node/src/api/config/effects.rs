//! Reports the effects of a new configuration, with the open connections that each concerns.

use model::config::effects::{ADMIN_STATE_ENDED, Effect, Scope, effects};
use model::health::Mode;
use model::server::Resolved;
use model::state::State;
use proto::admin::v1;
use tonic::Status;

use crate::api::Api;
use crate::api::convert::Loads;
use crate::cluster_file::ClusterFile;

/// Lists what `file` would change. Counting the connections takes a call to each forwarding ATM.
pub(super) async fn list(api: &Api, file: &ClusterFile, counts: bool) -> Vec<v1::Effect> {
    let state = api.node.read(State::for_forwarding);
    let Some(current) = state.current() else {
        return Vec::new();
    };
    let before = Resolved {
        config: &current.file,
        hosts: &current.hosts,
    };
    let all = effects(before, file.resolved(), &|server, service| {
        let (mode, weight) = state.health().admin_state(server, service);
        (mode != Mode::Enabled, weight)
    });
    let mut loads = None;
    if counts && all.iter().any(|it| it.scope.is_some()) {
        let usage = api.forwarders.usage().await;
        let is_complete = usage.parts.iter().all(|(_, it)| it.is_ok());
        loads = is_complete.then(|| usage.sum().loads);
    }
    let describe = |Effect { kind, text, scope }| v1::Effect {
        kind: kind.to_owned(),
        text,
        connections: (scope.zip(loads.as_ref())).map(|(it, loads)| count(&state, loads, &it)),
    };
    all.into_iter().map(describe).collect()
}

/// Fails if a rename would undo a drain, which is a later change like any in the text.
pub(super) fn refuse_ended_admin_states(effects: &[v1::Effect]) -> Result<(), Status> {
    let ended = effects.iter().find(|it| it.kind == ADMIN_STATE_ENDED);
    ended.map_or(Ok(()), |it| {
        Err(Status::failed_precondition(format!(
            "{}; write the weight into the file (0 for a drain), or use `atmctl config apply \
             --force` if you mean that",
            it.text
        )))
    })
}

fn count(state: &State, loads: &Loads, scope: &Scope) -> u64 {
    let selected = loads.iter().filter(|((service, server), _)| {
        let entries = state
            .services()
            .get(service)
            .zip(state.servers().get(server));
        entries.is_some_and(|(service, server)| scope.has(service, server))
    });
    selected.map(|(_, load)| u64::from(load.live)).sum()
}
