//! Carries an ATM's conditions in its Hello response.

use failover::condition::{Condition, Conditions, Effect, Kind, Status};
use model::Instant;
use proto::peer::v1;

use crate::cluster::peer::local_node::{address_from, address_to};

/// Writes `conditions` into a Hello response.
pub(crate) fn write(conditions: &Conditions, reply: &mut v1::HelloResponse) {
    let encode = |it: &Condition| v1::Condition {
        kind: it.kind.name().to_owned(),
        effect: it.kind.effect().name().to_owned(),
        subject: it.subject.clone(),
        is_suspected: it.status == Status::Suspected,
        text: it.text.clone(),
        addresses: it.addresses.iter().map(address_to).collect(),
    };
    reply.conditions = conditions.all().iter().map(encode).collect();
}

/// Reads the conditions in a Hello response, which lack [`Condition::since`]. A kind from a newer
/// version keeps its effect, except that an unknown degradation is only a warning.
pub(crate) fn read(reply: &v1::HelloResponse) -> Conditions {
    let decode = |it: &v1::Condition| Condition {
        kind: Kind::from_name(&it.kind).unwrap_or_else(|| unknown_kind(&it.effect)),
        subject: it.subject.clone(),
        status: match it.is_suspected {
            true => Status::Suspected,
            false => Status::Raised,
        },
        since: Instant::BOOT,
        text: it.text.clone(),
        addresses: it.addresses.iter().filter_map(address_from).collect(),
    };
    reply.conditions.iter().map(decode).collect()
}

fn unknown_kind(effect: &str) -> Kind {
    if effect == Effect::Advice.name() {
        Kind::UnknownAdvice
    } else if effect == Effect::Warning.name() || effect == Effect::Degraded.name() {
        Kind::UnknownWarning
    } else {
        Kind::UnknownFault
    }
}

#[cfg(test)]
mod tests {
    use failover::monitor::{Finding, Monitor};

    use super::*;

    /// Returns a condition of each effect, and a suspected one.
    fn sample() -> Conditions {
        let mut monitor = Monitor::new("atm1".to_owned());
        let kinds = [Kind::NoCarrier, Kind::Stopping, Kind::DiskFailed];
        for kind in kinds.into_iter().chain([Kind::Mtu, Kind::NoKeys]) {
            monitor.observe(kind, vec![Finding::new("a", kind.name())], Instant::BOOT);
        }
        let mut impaired = Finding::suspected();
        impaired.addresses.insert([10, 0, 0, 100].into());
        monitor.observe(Kind::LocalCheckFailure, vec![impaired], Instant::BOOT);
        monitor.conditions()
    }

    #[test]
    fn conditions_arrive_as_they_were_sent() {
        let mut reply = v1::HelloResponse::default();
        write(&sample(), &mut reply);
        assert_eq!(read(&reply), sample());
    }

    #[test]
    fn a_kind_of_a_later_release_keeps_its_effect() {
        let mut reply = v1::HelloResponse::default();
        write(&sample(), &mut reply);
        for condition in &mut reply.conditions {
            condition.kind = "new".to_owned();
        }
        let found = read(&reply);
        assert_eq!(found.fault(), sample().fault());
        assert_eq!(found.warnings().count(), sample().warnings().count());
        assert_eq!(found.notices().count(), sample().notices().count());
    }
}
