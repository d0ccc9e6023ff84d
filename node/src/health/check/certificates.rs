//! Remembers when the servers' certificates expire, and reports those that are due.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use checks::{Outcome, Tls};
use model::health::{Check, CheckSpec, CheckTarget};
use parking_lot::Mutex;

use super::super::local_failures::describe;
use super::runner::{Runner, runner};
use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind};

const DAY: Duration = Duration::from_hours(24);

/// Let's Encrypt's clients renew 30 days ahead, so a certificate that gets this close is stuck.
const NOTICE_DAYS: u32 = 14;

/// The expiry of each certificate, by target and port.
#[derive(Default)]
pub(super) struct Certificates(Mutex<BTreeMap<CheckTarget, BTreeMap<u16, SystemTime>>>);

impl Certificates {
    /// A check that fails before its handshake changes nothing, unless the port is closed.
    pub(super) fn note(&self, target: &CheckTarget, port: u16, outcome: &Outcome) {
        let mut all = self.0.lock();
        let is_closed = |it: &checks::CheckFailure| it.step.name == "connect" && it.was_answered();
        if let Some(expires) = outcome.expires {
            all.entry(target.clone()).or_default().insert(port, expires);
        } else if outcome.result.as_ref().is_err_and(is_closed)
            && let Some(ports) = all.get_mut(target)
        {
            ports.remove(&port);
        }
    }

    /// Forgets the ports that no check with TLS goes to any more.
    pub(super) fn keep(&self, specs: &BTreeMap<CheckTarget, CheckSpec>) {
        self.0.lock().retain(|target, ports| {
            let Some(spec) = specs.get(target) else {
                return false;
            };
            let added = spec.added.iter().map(|it| &it.check);
            let all = added.chain([&spec.check]).chain(&spec.further);
            ports.retain(|port, _| all.clone().any(|check| uses_tls(check, *port)));
            true
        });
    }

    pub(super) fn report(&self, node: &Node) {
        let now = SystemTime::UNIX_EPOCH + Duration::from_millis(node.unix_ms());
        let due = self.due(now);
        let findings = node.read(|state| {
            let named = due.iter().map(|(target, kind, detail)| {
                (*kind, Finding::new(describe(state, target), detail))
            });
            Vec::from_iter(named)
        });
        for kind in [Kind::CertificateExpired, Kind::CertificateExpires] {
            let own = findings.iter().filter(|it| it.0 == kind);
            node.local.monitor.observe(kind, own.map(|it| it.1.clone()));
        }
    }

    /// Returns the condition and its detail for each server and service whose earliest certificate
    /// is due.
    fn due(&self, now: SystemTime) -> Vec<(CheckTarget, Kind, String)> {
        let mut earliest = BTreeMap::new();
        for (target, ports) in &*self.0.lock() {
            for (port, at) in ports.iter().filter(|it| *it.1 <= now + DAY * NOTICE_DAYS) {
                let key = CheckTarget::new(target.server, &target.service);
                let known = earliest.entry(key).or_insert((*at, *port));
                *known = (*at, *port).min(*known);
            }
        }
        let judged = earliest.into_iter().map(|(target, (at, port))| {
            let Ok(left) = at.duration_since(now) else {
                return (target, Kind::CertificateExpired, format!("port {port}"));
            };
            let detail = match left.as_secs().div_ceil(DAY.as_secs()) {
                0 | 1 => format!("port {port} expires within a day"),
                days => format!("port {port} expires within {days} days"),
            };
            (target, Kind::CertificateExpires, detail)
        });
        judged.collect()
    }
}

fn uses_tls(check: &Check, wanted: u16) -> bool {
    matches!(check, Check::Service { port, .. } if *port == wanted)
        && matches!(runner(check), Runner::BuiltIn(_, options) if options.tls != Tls::None)
}

#[cfg(test)]
mod tests {
    use conf::Agent;
    use model::ids::ServerId;

    use super::super::tests::{local, service_check};
    use super::*;

    #[test]
    fn a_certificate_is_a_notice_for_14_days_and_then_a_warning() {
        let (certificates, now) = (Certificates::default(), SystemTime::now());
        let target = CheckTarget::new(ServerId(1), "web");
        let see = |expires| {
            let result = Ok(());
            certificates.note(&target, 443, &Outcome { result, expires });
            let due = certificates.due(now).into_iter();
            Vec::from_iter(due.map(|(_, kind, detail)| kind.rule().render("", "web on a", &detail)))
        };
        assert_eq!(see(Some(now + DAY * 15)), [""; 0]);
        let notice = "the certificate of web on a at port 443 expires within 14 days: renew it";
        assert_eq!(see(Some(now + DAY * 14)), [notice]);
        let warning = "the certificate of web on a at port 443 has expired: renew it";
        assert_eq!(see(Some(now - DAY)), [warning]);
        assert_eq!(see(None), [warning]);
        for (agent, stays) in [(Agent::Http, true), (Agent::Connect, false)] {
            let spec = local(service_check(agent, None, 443, None), None);
            certificates.keep(&[(target.clone(), spec)].into());
            assert_eq!(certificates.due(now).len(), usize::from(stays));
        }
    }
}
