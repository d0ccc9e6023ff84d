//! Collects this ATM's named counters from the forwarding core, the engine and the replicator,
//! and adds up those of several ATMs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use dataplane::{EngineSnapshot, ReceiveCounters};
use dataplane_core::{Event, Verdict};
use model::state::State;
use proto::admin::v1;
use tonic::Status;

use super::fan_out::{Answer, Link};
use super::relay::{READ_TIMEOUT, remote};
use super::usage::{AtmUsage, Usage};
use super::{Api, convert, errors};
use crate::cluster::raft::plausible;
use crate::timing::poll_until;

/// The time to wait for this ATM to reach `min_revision`. A follower learns of a commit from the
/// next heartbeat.
const REVISION_WAIT: Duration = Duration::from_millis(600);

/// Returns all counters. The request's filter applies only to the per-service and per-server
/// counters.
pub(super) async fn of_this_atm(
    api: &Api,
    request: &v1::GetCountersRequest,
) -> Result<v1::GetCountersResponse, Status> {
    let (node, dataplane) = (&api.node, &api.dataplane);
    let is_current = || node.read(|state| state.events().last()) >= request.min_revision;
    if !poll_until(REVISION_WAIT, is_current).await {
        return Err(errors::try_again("it has not applied the latest change"));
    }
    let (state, _) = node.state_machine.state();
    convert::known_service(&state, &request.service)?;
    let server = convert::server_name(&state, &request.server);
    convert::known_server(&state, &server)?;
    let snapshot = dataplane.engine().snapshot().await;
    let snapshot = snapshot.map_err(|error| errors::try_again(error.to_string()))?;
    let own = AtmUsage::own(node, &state, &snapshot);
    let is_wanted = |of_service: &str, of_server: &str| {
        (request.service.is_empty() || of_service == request.service)
            && (server.is_empty() || of_server == server)
    };
    let rows = match request.omit_by_service {
        true => Vec::new(),
        false => snapshot.verdicts.by_service(),
    };
    let by_service = rows.iter().map(|row| convert::service_counter(&state, row));
    let by_service = by_service.filter(|row| is_wanted(&row.service, &row.server));
    let mut by_path = own.rows(&state);
    by_path.retain(|row| is_wanted(&row.service, &row.server));
    Ok(v1::GetCountersResponse {
        atm: node.local.name.clone(),
        counters: by_name(api, &snapshot, &own),
        by_service: by_service.collect(),
        by_interface: dataplane.by_interface(&node.local.name, &snapshot.ifaces),
        by_path,
        shares: Vec::new(),
        hashing_service_ids: own.hashing_ids(),
        floating: own.floating,
    })
}

fn by_name(api: &Api, snapshot: &EngineSnapshot, own: &AtmUsage) -> BTreeMap<String, u64> {
    let (engine, verdicts) = (api.dataplane.engine(), &snapshot.verdicts);
    let mut counters = BTreeMap::new();
    let mut add = |name: &str, value: u64| counters.insert(name.to_owned(), value);
    for verdict in Verdict::ALL {
        let name = verdict.name();
        add(name, verdicts.verdict(verdict));
        if let Verdict::Drop(reason) = verdict
            && verdicts.held_dropped(reason) != 0
        {
            add(&format!("held-{name}"), verdicts.held_dropped(reason));
        }
    }
    for event in Event::ALL {
        add(event.name(), verdicts.event(event));
    }
    let received = snapshot.ifaces.iter().map(|iface| iface.missed);
    let received = received.reduce(ReceiveCounters::plus).unwrap_or_default();
    for (name, value) in received.named() {
        add(&format!("receive-{name}"), value);
    }
    for count in dataplane::Count::ALL {
        let value = engine.stats().count(count);
        add(&format!("send-{}", count.name()), value);
    }
    if let Some(refused) = engine.firewall_refused() {
        add("receive-firewall", refused);
    }
    if let Some(dropped) = engine.gate_dropped() {
        add("send-gate-dropped", dropped);
    }
    if let Some(lost) = engine.offload_lost() {
        add("send-offload-lost", lost);
    }
    add("connections-refused", crate::host::listener::refused());
    add("calls-refused", crate::cluster::rpc::access::refused());
    add("messages-refused", plausible::refused());
    for (name, value) in [
        ("replicator-entries", &api.replicator.entries),
        ("replicator-committed", &api.replicator.committed),
        ("replicator-notes", &api.replicator.notes),
        ("replicator-refused", &api.replicator.refused),
        ("replicator-not-stuck", &api.replicator.not_stuck),
        ("replicator-settled", &api.replicator.hash_commits),
    ] {
        add(name, value.load(Ordering::Relaxed));
    }
    let silence_us = u64::try_from(api.node.lease.longest_silence().as_micros());
    add("leader-silence-max-us", silence_us.unwrap_or(u64::MAX));
    add("engine-connections", snapshot.connections as u64);
    add("engine-pending", snapshot.pending as u64);
    add(super::usage::UNREPLICATED, own.unreplicated);
    counters
}

/// Adds up the counters of all forwarding ATMs.
pub(super) async fn of_all_atms(
    api: &Api,
    request: &v1::GetCountersRequest,
) -> Result<v1::GetCountersResponse, Status> {
    let (fan_out, own) = (&api.forwarders.fan_out, of_this_atm(api, request));
    let limits = (Link::Kept, READ_TIMEOUT);
    let answers = fan_out.ask_forwarders(request.clone(), limits, remote!(get_counters), own);
    let answers = answers.await?;
    Ok(v1::GetCountersResponse {
        atm: api.node.local.name.clone(),
        ..add_up(&api.node.state_machine.state().0, answers)
    })
}

fn add_up(state: &State, answers: Vec<Answer<v1::GetCountersResponse>>) -> v1::GetCountersResponse {
    let mut sum = v1::GetCountersResponse::default();
    // The rows keep the order in which the ATMs list them.
    let mut positions = BTreeMap::<[String; 4], usize>::new();
    let mut parts = Vec::new();
    for (atm, answer) in answers {
        let part = answer.as_ref().map(|it| Arc::new(AtmUsage::reported(it)));
        parts.push((atm, part.map_err(String::clone)));
        let Ok(answer) = answer else { continue };
        for (name, value) in answer.counters {
            let is_maximum = name.contains("-max");
            let total = sum.counters.entry(name).or_default();
            *total = match is_maximum {
                true => value.max(*total),
                false => value.saturating_add(*total),
            };
        }
        for row in answer.by_service {
            let labels = [&row.service, &row.vip, &row.server, &row.verdict].map(String::clone);
            let position = *positions.entry(labels).or_insert(sum.by_service.len());
            match sum.by_service.get_mut(position) {
                Some(total) => total.value = total.value.saturating_add(row.value),
                None => sum.by_service.push(row),
            }
        }
        sum.by_interface.extend(answer.by_interface);
        for (address, traffic) in answer.floating {
            sum.floating.entry(address).or_default().include(&traffic);
        }
    }
    let usage = Usage { parts };
    let total = usage.sum();
    sum.hashing_service_ids = total.hashing_ids();
    sum.by_path = total.rows(state);
    sum.shares = usage.shares();
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_add_up_but_maxima_do_not() {
        let answer = |atm: &str, value: u64| {
            let names = ["transmit", "leader-silence-max-us"];
            let traffic = v1::Traffic {
                opened: value,
                ..Default::default()
            };
            let response = v1::GetCountersResponse {
                counters: names.map(|name| (name.to_owned(), value)).into(),
                floating: [("10.0.0.100".to_owned(), traffic)].into(),
                by_service: vec![v1::ServiceCounter {
                    value,
                    ..Default::default()
                }],
                ..Default::default()
            };
            (atm.to_owned(), Ok(response))
        };
        let silent = ("c".to_owned(), Err("why".to_owned()));
        let answers = vec![answer("a", 2), answer("b", 5), silent];
        let sum = add_up(&State::default(), answers);
        assert_eq!(Vec::from_iter(sum.counters.into_values()), [5, 7]);
        assert_eq!((sum.by_service.len(), sum.by_service[0].value), (1, 7));
        assert_eq!(sum.floating["10.0.0.100"].opened, 7);
        assert_eq!((sum.shares.len(), &*sum.shares[2].error), (3, "why"));
    }
}
