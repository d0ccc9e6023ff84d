//! Carries an ATM's conditions in its Hello response.
//!
//! Version 0.1.0 has seven fields in place of the list. [`legacy`] converts them, and can go with
//! format level 1.

use failover::condition::{Condition, Conditions, Effect, Kind, Status};
use model::Instant;
use proto::peer::v1;

use crate::cluster::peer::local_node::{address_from, address_to};

/// Writes `conditions` into a Hello response. `is_legacy` is true if the caller runs 0.1.0.
pub(crate) fn write(conditions: &Conditions, is_legacy: bool, reply: &mut v1::HelloResponse) {
    let encode = |it: &Condition| v1::Condition {
        kind: it.kind.name().to_owned(),
        effect: it.kind.effect().name().to_owned(),
        subject: it.subject.clone(),
        is_suspected: it.status == Status::Suspected,
        text: it.text.clone(),
        addresses: it.addresses.iter().map(address_to).collect(),
    };
    match is_legacy {
        true => legacy::write(conditions, reply),
        false => reply.conditions = conditions.all().iter().map(encode).collect(),
    }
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
    let listed = reply.conditions.iter().map(decode);
    listed.chain(legacy::read(reply)).collect()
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

mod legacy {
    use proto::peer::v1::fault::Need;

    use super::{Condition, Conditions, Effect, Instant, Kind, Status, v1};
    use super::{address_from, address_to};

    /// The first kind of each need stands for it. Any other fault is sent as a tracked check.
    const NEEDS: [(Kind, Need); 21] = [
        (Kind::Ineligible, Need::Permission),
        (Kind::NoIpv4, Need::Ipv4),
        (Kind::NoCarrier, Need::Link),
        (Kind::AddressLost, Need::Link),
        (Kind::LinkSilent, Need::Link),
        (Kind::NoPacketPort, Need::Port),
        (Kind::EngineStalled, Need::Engine),
        (Kind::PeerPortClosed, Need::PeerPort),
        (Kind::NoNewConnections, Need::PeerPort),
        (Kind::FloatingRefused, Need::Floating),
        (Kind::FloatingBlocked, Need::Floating),
        (Kind::TrackedDown, Need::Tracked),
        (Kind::FirewallStuck, Need::Firewall),
        (Kind::NoServers, Need::Servers),
        (Kind::Stopping, Need::Running),
        (Kind::TrackedPending, Need::Checked),
        (Kind::BgpDown, Need::Bgp),
        (Kind::Loss, Need::LowLoss),
        (Kind::LocalCheckFailure, Need::AllServers),
        (Kind::DiskFailed, Need::Disk),
        (Kind::DiskSlow, Need::FastDisk),
    ];

    pub(super) fn write(conditions: &Conditions, reply: &mut v1::HelloResponse) {
        let need = |kind: Kind| {
            let known = NEEDS.iter().find(|it| it.0 == kind);
            i32::from(known.map_or(Need::Tracked, |it| it.1))
        };
        let fitness = conditions.fitness();
        let faults = fitness.faults.into_iter().map(|(kind, why)| v1::Fault {
            need: need(kind),
            why,
        });
        let warnings = conditions.warnings().map(|it| v1::Warning {
            topic: it.kind.name().to_owned(),
            text: it.text.clone(),
        });
        reply.fault = conditions.fault().unwrap_or_default();
        reply.vote_fault = conditions.vote_fault().unwrap_or_default();
        reply.notices = conditions.notices().map(|it| it.text.clone()).collect();
        reply.warnings = warnings.collect();
        reply.faults = faults.collect();
        reply.doubts = fitness.unproven.into_iter().map(need).collect();
        reply.impaired_addresses = fitness.impaired.iter().map(address_to).collect();
    }

    pub(super) fn read(reply: &v1::HelloResponse) -> Vec<Condition> {
        let kind = |need: i32| {
            let known = NEEDS.iter().find(|it| i32::from(it.1) == need);
            known.map_or(Kind::UnknownFault, |it| it.0)
        };
        let condition = |kind, status, text: &str| {
            let addresses = reply.impaired_addresses.iter().filter_map(address_from);
            let addresses = addresses.filter(|_| kind == Kind::LocalCheckFailure);
            Condition {
                kind,
                subject: String::new(),
                status,
                since: Instant::BOOT,
                text: text.to_owned(),
                addresses: addresses.collect(),
            }
        };
        let faults = reply.faults.iter();
        let mut all = Vec::from_iter(faults.map(|it| (kind(it.need), it.why.as_str())));
        // A degradation is among the warnings too, and every warning among the notices.
        let warnings = reply.warnings.iter().map(|it| {
            let known = Kind::from_name(&it.topic).filter(|it| it.effect() == Effect::Warning);
            (known.unwrap_or(Kind::UnknownWarning), it.text.as_str())
        });
        let notices = reply.notices.iter();
        for (kind, text) in warnings.chain(notices.map(|it| (Kind::UnknownAdvice, it.as_str()))) {
            if all.iter().all(|it| it.1 != text) {
                all.push((kind, text));
            }
        }
        let raised = all.into_iter();
        let raised = raised.map(|(kind, text)| condition(kind, Status::Raised, text));
        let doubts = reply.doubts.iter();
        let suspected = doubts.map(|it| condition(kind(*it), Status::Suspected, ""));
        raised.chain(suspected).collect()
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
        write(&sample(), false, &mut reply);
        assert_eq!(read(&reply), sample());
    }

    #[test]
    fn the_fields_of_the_first_release_have_the_same_effects() {
        let mut reply = v1::HelloResponse::default();
        write(&sample(), true, &mut reply);
        assert_eq!(reply.fault, "no-carrier has no carrier");
        assert_eq!(reply.vote_fault, "atm1 cannot vote: disk-fault");
        let summary = |it: Conditions| {
            let notices = it.notices().map(|it| (it.kind.effect(), it.text.clone()));
            (it.fitness(), Vec::from_iter(notices))
        };
        assert_eq!(summary(read(&reply)), summary(sample()));
    }

    #[test]
    fn a_kind_of_a_later_release_keeps_its_effect() {
        let mut reply = v1::HelloResponse::default();
        write(&sample(), false, &mut reply);
        for condition in &mut reply.conditions {
            condition.kind = "new".to_owned();
        }
        let found = read(&reply);
        assert_eq!(found.fault(), sample().fault());
        assert_eq!(found.warnings().count(), sample().warnings().count());
        assert_eq!(found.notices().count(), sample().notices().count());
    }
}
