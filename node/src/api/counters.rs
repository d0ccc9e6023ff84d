//! Collects this ATM's named counters from the forwarding core, the engine and the replicator.

use dataplane::ReceiveCounters;
use dataplane_core::{Event, Verdict};
use proto::admin::v1;
use tonic::Status;

use super::{convert, errors};
use crate::cluster::Node;
use crate::forwarding::dataplane::Dataplane;
use crate::forwarding::replicator::ReplicatorCounters;

/// Returns all counters. The request's filter applies only to the per-service and per-server
/// counters.
pub(crate) async fn counters(
    node: &Node,
    dataplane: &Dataplane,
    replicator: &ReplicatorCounters,
    request: &v1::GetCountersRequest,
) -> Result<v1::GetCountersResponse, Status> {
    let (state, _) = node.state_machine.state();
    convert::known_service(&state, &request.service)?;
    let server = convert::server_name(&state, &request.server);
    convert::known_server(&state, &server)?;
    let engine = dataplane.engine();
    let snapshot = engine
        .snapshot()
        .await
        .map_err(|error| errors::try_again(error.to_string()))?;
    let counter = |name: String, value: u64| (name, value);
    let verdicts = &snapshot.verdicts;
    let mut counters: Vec<_> = Verdict::ALL
        .iter()
        .map(|verdict| counter(verdict.name().into(), verdicts.verdict(*verdict)))
        .collect();
    for verdict in Verdict::ALL {
        if let Verdict::Drop(reason) = verdict
            && verdicts.held_dropped(reason) != 0
        {
            counters.push(counter(
                format!("held-{}", verdict.name()),
                verdicts.held_dropped(reason),
            ));
        }
    }
    counters.extend(
        Event::ALL
            .iter()
            .map(|event| counter(event.name().into(), verdicts.event(*event))),
    );
    let received = snapshot.ifaces.iter().map(|iface| iface.missed);
    let received = received.reduce(ReceiveCounters::plus).unwrap_or_default();
    let received = received.named().into_iter();
    counters.extend(received.map(|(name, value)| counter(format!("receive-{name}"), value)));
    for count in dataplane::Count::ALL {
        counters.push(counter(
            format!("send-{}", count.name()),
            engine.stats().count(count),
        ));
    }
    if let Some(dropped) = engine.gate_dropped() {
        counters.push(counter("send-gate-dropped".into(), dropped));
    }
    counters.extend(
        engine
            .offload_lost()
            .map(|lost| counter("send-offload-lost".into(), lost)),
    );
    counters.push(counter(
        "connections-refused".into(),
        crate::host::listener::refused(),
    ));
    counters.push(counter(
        "calls-refused".into(),
        crate::cluster::rpc::access::refused(),
    ));
    counters.push(counter(
        "messages-refused".into(),
        crate::cluster::raft::plausible::refused(),
    ));

    let read =
        |value: &std::sync::atomic::AtomicU64| value.load(std::sync::atomic::Ordering::Relaxed);
    counters.push(counter(
        "replicator-entries".into(),
        read(&replicator.entries),
    ));
    counters.push(counter(
        "replicator-committed".into(),
        read(&replicator.committed),
    ));
    counters.push(counter(
        "replicator-refused".into(),
        read(&replicator.refused),
    ));
    counters.push(counter(
        "replicator-not-stuck".into(),
        read(&replicator.not_stuck),
    ));
    counters.push(counter(
        "replicator-settled".into(),
        read(&replicator.settled),
    ));
    counters.push(counter(
        "leader-silence-max-us".into(),
        u64::try_from(node.lease.longest_silence().as_micros()).unwrap_or(u64::MAX),
    ));
    counters.push(counter(
        "engine-connections".into(),
        snapshot.connections as u64,
    ));
    counters.push(counter("engine-pending".into(), snapshot.pending as u64));
    let names = convert::NameTable::new(&state);
    let rows = verdicts.by_service();
    let by_service = rows.iter().map(|row| convert::service_counter(&names, row));
    let wanted = |row: &v1::ServiceCounter| {
        (request.service.is_empty() || row.service == request.service)
            && (request.server.is_empty() || row.server == request.server)
    };
    Ok(v1::GetCountersResponse {
        atm: node.local.name.clone(),
        counters: counters.into_iter().collect(),
        by_service: by_service.filter(wanted).collect(),
        by_interface: dataplane.by_interface(&snapshot.ifaces),
    })
}
