//! Converts observations to and from their gRPC form, in which times are ages.

use std::time::Duration;

use model::Instant;
use proto::peer::v1::EndpointObservation;
use proto::peer::v1::endpoint_observation::Kind as WireKind;

use super::{Arrival, Endpoint, Failure, Kind, Observation, ProbeError};
use crate::cluster::peer::local_node::{address_from, address_to};
use crate::health::reports::cut;
use crate::timing::millis;

/// The code of [`ProbeError::Refused`] in `EndpointObservation::failure`.
const REFUSED: &str = "connection refused";

fn encode_error(error: &ProbeError) -> String {
    match error {
        ProbeError::Refused => REFUSED.to_owned(),
        ProbeError::NoReply | ProbeError::Other(_) => error.to_string(),
    }
}

pub(super) fn encode(endpoint: Endpoint, seen: Observation, now: Instant) -> EndpointObservation {
    let age = |at: Instant| millis(now.saturating_since(at));
    let kind = match endpoint.kind {
        Kind::Tcp => WireKind::Tcp,
        Kind::Udp => WireKind::Udp,
        Kind::Floating => WireKind::Floating,
        Kind::Atm => WireKind::Atm,
    };
    let (failing_ms, failure) = seen
        .failure
        .map(|it| (age(it.since), encode_error(&it.why)))
        .unzip();
    let arrival_ms = seen.arrival.as_ref().map(|it| age(it.at));
    let (server, dropped) = seen
        .arrival
        .map(|it| (it.server, it.dropped))
        .unwrap_or_default();
    let (stalled_ms, stalled_server) = seen.stalled.map(|(at, it)| (age(at), it)).unzip();
    EndpointObservation {
        address: address_to(&endpoint.address),
        port: endpoint.port.into(),
        kind: kind.into(),
        passed_ms: seen.passed.map(age),
        failing_ms,
        failure: failure.unwrap_or_default(),
        handshake_ms: seen.handshake.map(age),
        clients_failing_ms: seen.clients_failing.map(age),
        unanswered_ms: seen.unanswered.map(age),
        stalled_ms,
        stalled_server: stalled_server.unwrap_or_default(),
        arrival_ms,
        server,
        dropped,
    }
}

/// Returns `None` for an invalid address or port, and for an unknown kind.
pub(super) fn decode(wire: EndpointObservation, now: Instant) -> Option<(Endpoint, Observation)> {
    let time = |ms: Option<u64>| ms.map(|ms| now.saturating_sub(Duration::from_millis(ms)));
    let endpoint = Endpoint {
        address: address_from(&wire.address)?,
        kind: match wire.kind() {
            WireKind::Unspecified => return None,
            WireKind::Tcp => Kind::Tcp,
            WireKind::Udp => Kind::Udp,
            WireKind::Floating => Kind::Floating,
            WireKind::Atm => Kind::Atm,
        },
        port: wire.port.try_into().ok()?,
    };
    let why = match wire.failure.as_str() {
        REFUSED => ProbeError::Refused,
        _ => ProbeError::Other(cut(wire.failure)),
    };
    let (server, dropped) = (cut(wire.server), cut(wire.dropped));
    let observation = Observation {
        passed: time(wire.passed_ms),
        failure: time(wire.failing_ms).map(|since| Failure { since, why }),
        handshake: time(wire.handshake_ms),
        clients_failing: time(wire.clients_failing_ms),
        unanswered: time(wire.unanswered_ms),
        stalled: time(wire.stalled_ms).map(|since| (since, cut(wire.stalled_server))),
        arrival: time(wire.arrival_ms).map(|at| Arrival {
            at,
            server,
            dropped,
        }),
    };
    Some((endpoint, observation))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The text is what 0.2.0 sends and expects.
    #[test]
    fn a_refusal_reaches_the_other_atms_as_a_refusal() {
        let now = Instant::default();
        let endpoint = Endpoint {
            address: [10, 1, 0, 100].into(),
            kind: Kind::Tcp,
            port: 25,
        };
        for (why, text) in [
            (ProbeError::Refused, "connection refused"),
            (ProbeError::Other("no route".to_owned()), "no route"),
        ] {
            let failure = Some(Failure {
                since: now,
                why: why.clone(),
            });
            let sent = encode(
                endpoint,
                Observation {
                    failure,
                    ..Observation::default()
                },
                now,
            );
            assert_eq!(sent.failure, text);
            assert_eq!(decode(sent, now).unwrap().1.failure.unwrap().why, why);
        }
    }
}
