//! Tells the program of a part which of its services work. Its certificate cannot read the status,
//! so this has only the problems that concern those services.

use std::collections::BTreeMap;

use proto::admin::v1::assessment::Level;
use proto::admin::v1::evidence::State as Evidence;
use proto::admin::v1::part_service_status::State;
use proto::admin::v1::problem::Kind;
use proto::admin::v1::{GetStatusResponse, PartServiceStatus, VirtualServiceStatus};

/// Returns the state of each service of `part` at each VIP. `status` must have its assessments.
pub(in crate::api) fn service_statuses(
    status: &GetStatusResponse,
    part: &str,
) -> Vec<PartServiceStatus> {
    let own = status.parts.iter().filter(|it| it.name == part);
    let assessments = own.flat_map(|it| &it.assessment).chain(&status.assessment);
    // The subject is a service, a VIP, or empty for the whole cluster.
    let mut problems = BTreeMap::new();
    for problem in assessments.flat_map(|it| &it.problems) {
        if problem.level() == Level::Critical || problem.kind() == Kind::Unverified {
            let subject = problem.subject.as_str();
            problems.entry(subject).or_insert(&problem.text);
        }
    }
    let judge = |service: &VirtualServiceStatus| {
        let subject = super::subject(service);
        let wider = problems.get("").or_else(|| problems.get(&*service.vip));
        let evidence = service.evidence.as_ref().map(|it| it.state());
        match (wider, problems.get(&*subject), evidence.unwrap_or_default()) {
            (None, Some(_), Evidence::Pending) if service.servers_accepting > 0 => {
                (State::Pending, None)
            }
            (None, Some(_), Evidence::NoProbe) if service.servers_accepting > 0 => {
                (State::Unverified, None)
            }
            (Some(text), ..) | (None, Some(text), _) => (State::Failing, Some(*text)),
            (None, None, Evidence::Handshake | Evidence::Probe) => (State::Serving, None),
            (None, None, _) => (State::Unverified, None),
        }
    };
    let hosts = status.virtual_hosts.iter().filter(|it| it.part == part);
    let services = hosts.flat_map(|host| host.services.iter().map(move |it| (host, it)));
    let last_name = |name: &str| name.rsplit('/').next().unwrap_or_default().to_owned();
    let statuses = services.map(|(host, service)| {
        let (state, problem) = judge(service);
        PartServiceStatus {
            virtual_host: last_name(&host.name),
            service: last_name(&service.name),
            vip: service.vip.clone(),
            state: state.into(),
            problem: problem.cloned().unwrap_or_default(),
        }
    });
    statuses.collect()
}
