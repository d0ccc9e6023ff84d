//! Streams the dataplane's verdicts live, with names and wall-clock times added.

use std::net::IpAddr;
use std::sync::Arc;

use dataplane::{Decision, TraceError, TraceFilter, Traced};
use futures_util::{StreamExt, stream};
use model::state::State;
use proto::admin::v1;
use proto::admin::v1::trace_response::Event;
use tonic::Status;

use super::convert::{self, Names};
use super::fan_out::{self, Link};
use super::lists::Pages;
use super::relay::{Client, READ_TIMEOUT};
use super::{Api, clients, errors};
use crate::cluster::Node;

/// The response stream of `Trace`.
pub(super) type Decisions = Pages<v1::TraceResponse>;

/// Traces the matching frames until the client disconnects or the engine stops.
pub(super) async fn trace(
    node: &Arc<Node>,
    request: &v1::TraceRequest,
) -> Result<Decisions, Status> {
    let (state, _) = node.state_machine.state();
    let filter = filter(&state, request)?;
    let trace = node.engine.trace(filter).await;
    let trace = trace.map_err(|error| match error {
        TraceError::TooMany => Status::resource_exhausted(error.to_string()),
        TraceError::Gone => errors::try_again(error.to_string()),
    })?;
    let begun = Event::Started(node.local.name.clone());
    let traced = stream::unfold(trace, |mut trace| async move {
        let traced = trace.next().await?;
        Some((traced, trace))
    });
    let (node, mut state) = (Arc::clone(node), state.for_forwarding());
    let events = traced.map(move |traced| match traced {
        Traced::Missed(missed) => Event::Missed(missed),
        Traced::Decision(decision) => {
            // Copy the state only when the configuration changes. Copying it for every frame
            // would be too slow.
            if node.state_machine.watch().borrow().generation != state.generation() {
                state = node.state_machine.state().0.for_forwarding();
            }
            Event::Frame(Box::new(frame(&state, &decision, &node)))
        }
    });
    let events = stream::iter([begun]).chain(events);
    let replies = events.map(|event| Ok(v1::TraceResponse { event: Some(event) }));
    Ok(replies.boxed())
}

/// Traces all forwarding ATMs, interleaving their frames in order of arrival at this ATM.
pub(super) async fn trace_all(api: &Api, request: &v1::TraceRequest) -> Result<Decisions, Status> {
    let (node, fan_out) = (&api.node, &api.forwarders.fan_out);
    // Fail instead of falling back to a local trace on a backup, which would show no frames.
    let own = async {
        if node.read(|state| filter(state, request).map(|_| fan_out.is_forwarder(state)))? {
            return trace(node, request).await;
        }
        let why = "no forwarding ATM can be traced: it does not answer, or has too many traces";
        Err(errors::try_again(why))
    };
    let call = |mut client: Client, request| async move {
        let decisions = client.trace(request).await?;
        Ok(decisions.map(StreamExt::boxed))
    };
    let limits = (Link::Own, READ_TIMEOUT);
    let answers = fan_out.ask_forwarders(request.clone(), limits, call, own);
    let (mut traced, mut silent, mut streams) = (Vec::new(), Vec::new(), Vec::new());
    for (atm, answer) in answers.await? {
        match answer {
            Ok(decisions) => {
                traced.push(atm.clone());
                streams.push(events_of(atm, decisions));
            }
            Err(why) => silent.push(Event::SilentAtm(fan_out::silent(&atm, &why))),
        }
    }
    let first = std::iter::once(Event::Started(traced.join(", "))).chain(silent);
    let events = stream::iter(first).chain(stream::select_all(streams));
    let replies = events.map(|event| Ok(v1::TraceResponse { event: Some(event) }));
    Ok(replies.boxed())
}

/// Passes on the frames of one ATM's trace, and reports the end of that trace.
fn events_of(atm: String, decisions: Decisions) -> stream::BoxStream<'static, Event> {
    let events = stream::unfold(Some((atm, decisions)), |open| async move {
        let (atm, mut decisions) = open?;
        let why = loop {
            match decisions.next().await {
                Some(Ok(reply)) => {
                    let event = match reply.event {
                        Some(event @ (Event::Frame(_) | Event::Missed(_))) => event,
                        Some(Event::Started(_) | Event::SilentAtm(_)) | None => continue,
                    };
                    return Some((event, Some((atm, decisions))));
                }
                Some(Err(status)) => break fan_out::reason(&status),
                None => break "its dataplane has stopped".to_owned(),
            }
        };
        Some((Event::SilentAtm(fan_out::silent(&atm, &why)), None))
    });
    events.boxed()
}

/// Builds the dataplane's filter from a request, resolving service names to their current IDs.
fn filter(state: &State, request: &v1::TraceRequest) -> Result<TraceFilter, Status> {
    let vip: IpAddr = request.vip.parse().map_err(|_| {
        errors::invalid_field("vip", &format!("{:?} is not an IP address", request.vip))
    })?;
    if !state.services().values().any(|entry| entry.vip == vip) {
        let version = state.config_number();
        return Err(Status::not_found(format!(
            "{vip} is not a VIP in version {version}"
        )));
    }
    let client = clients::client_filter(&request.client)?;
    convert::known_service(state, &request.service)?;
    let services: Vec<_> = state
        .services()
        .iter()
        .filter(|(_, entry)| entry.vip == vip)
        .filter(|(_, entry)| request.service.is_empty() || entry.name == request.service)
        .map(|(id, _)| *id)
        .collect();
    if services.is_empty() {
        return Err(Status::not_found(format!(
            "{vip} does not offer the service {}",
            request.service
        )));
    }
    Ok(TraceFilter {
        vip,
        client,
        services,
        only_services: !request.service.is_empty(),
    })
}

fn frame(state: &State, decision: &Decision, node: &Node) -> v1::TracedFrame {
    let (summary, clock) = (decision.summary(), &node.clock);
    let (source_port, destination_port) = summary.ports.unwrap_or_default();
    let address = |address: Option<IpAddr>| address.map_or_else(String::new, |ip| ip.to_string());
    let age = clock.now().saturating_since(decision.at);
    let unix = clock.since_1970().saturating_sub(age);
    let names = Names::new(state, decision.labels.service, decision.labels.server);
    v1::TracedFrame {
        at_unix_ns: u64::try_from(unix.as_nanos()).unwrap_or(u64::MAX),
        length: u32::try_from(decision.length()).unwrap_or(u32::MAX),
        source: address(summary.source),
        destination: address(summary.destination),
        source_port: source_port.into(),
        destination_port: destination_port.into(),
        protocol: summary.protocol.unwrap_or_default(),
        flags: summary.flags.unwrap_or_default(),
        summary: summary.text,
        verdict: decision.verdict.name().into(),
        service: names.service,
        server: names.server,
        reason: decision.verdict.why().into(),
        atm: node.local.name.clone(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use model::command::{Command, Control, Response};
    use tonic::Code;

    use super::*;

    const CONFIG: &str = "\
        NetworkMask 255.255.255.0\n\
        Services\n  Service web tcp:80 connect\n  Service dns udp:53 none\n  Service mail tcp:25 none\nEndServices\n\
        Servers\n  Server near 10.9.0.11 tunnel\nEndServers\n\
        ServerPool Pool\n  AddServer near web/1 dns/1\nEndServerPool\n\
        ServerPool Mail\n  AddServer near mail/1\nEndServerPool\n\
        AtmPool ATMs\n  AddAtm 10.9.0.2\nEndAtmPool\n\
        VirtualHost www.my.org\n  Address 10.9.0.100\n  AddAtmPool ATMs\n  AddServerPool Pool\nEndVirtualHost\n\
        VirtualHost mail.my.org\n  Address 10.9.0.101\n  AddAtmPool ATMs\n  AddServerPool Mail\nEndVirtualHost\n";

    fn state() -> State {
        let mut state = State::default();
        let applied = state.apply(Command::Control(
            Control::apply_text(CONFIG, BTreeMap::new(), None, "10.9.0.2").unwrap(),
        ));
        assert!(matches!(applied, Response::Applied(_)), "{applied:?}");
        state
    }

    fn request(vip: &str, client: &str, service: &str) -> v1::TraceRequest {
        v1::TraceRequest {
            vip: vip.into(),
            client: client.into(),
            service: service.into(),
            local: false,
        }
    }

    #[test]
    fn a_filter_resolves_service_names_to_ids() {
        let state = state();
        let all = filter(&state, &request("10.9.0.100", "192.0.2.0/24", "")).unwrap();
        assert_eq!((all.services.len(), all.only_services), (2, false));
        assert_eq!(all.client.unwrap().to_string(), "192.0.2.0/24");
        let web = filter(&state, &request("10.9.0.100", "", "web")).unwrap();
        assert!(web.only_services);
        let names: Vec<_> = web
            .services
            .iter()
            .map(|id| &state.services()[id].name)
            .collect();
        assert_eq!(names, ["web"]);
    }

    #[test]
    fn what_cannot_be_traced_is_refused_by_name() {
        let state = state();
        for (asked, code, why) in [
            (
                request("web", "", ""),
                Code::InvalidArgument,
                "vip: \"web\" is not an IP address",
            ),
            (
                request("10.9.0.1", "", ""),
                Code::NotFound,
                "10.9.0.1 is not a VIP in version 1",
            ),
            (
                request("10.9.0.100", "10.0.0.0/33", ""),
                Code::InvalidArgument,
                "client: \"33\" is not a prefix length from 0 to 32",
            ),
            (
                request("10.9.0.100", "", "ftp"),
                Code::NotFound,
                "no service named ftp in version 1",
            ),
            (
                request("10.9.0.100", "", "mail"),
                Code::NotFound,
                "10.9.0.100 does not offer the service mail",
            ),
        ] {
            let status = filter(&state, &asked).unwrap_err();
            assert_eq!((status.code(), status.message()), (code, why));
        }
    }
}
