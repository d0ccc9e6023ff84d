//! Derives the two conditions of a Service. `Accepted` says whether all of its spec is in effect,
//! and `Ready` whether its clients are served.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::ResourceExt;
use proto::admin::v1::part_service_status::State;
use proto::admin::v1::{PartServiceStatus, PartVirtualHost};
use serde_json::json;

use super::{Context, Note, Step};

pub(super) const ACCEPTED: &str = "atm.internal/Accepted";
pub(super) const READY: &str = "atm.internal/Ready";

const SERVING: &str = "Serving";
const UNVERIFIED: &str = "Unverified";
const PENDING: &str = "Pending";
const FAILING: &str = "Failing";
const ATMS_UNREACHABLE: &str = "AtmsUnreachable";

/// Keeps the message of `Accepted` and the number of events small.
const PROBLEMS_MAX: usize = 10;

/// The ATMs' statuses of the part's services, by the name of the virtual host.
#[derive(Default)]
pub(crate) struct Statuses(BTreeMap<String, Vec<PartServiceStatus>>);

impl Statuses {
    pub(crate) fn new(statuses: Vec<PartServiceStatus>) -> Self {
        let mut by_host = BTreeMap::<_, Vec<_>>::new();
        for status in statuses {
            let of_host = by_host.entry(status.virtual_host.clone());
            of_host.or_default().push(status);
        }
        Self(by_host)
    }

    /// Returns the worst state of any port at any address of `host`, and its problem.
    fn judge(&self, host: &PartVirtualHost) -> (State, &str) {
        let known = self.0.get(&host.name).map_or(&[][..], Vec::as_slice);
        let states = host.services.iter().flat_map(|service| {
            host.addresses.iter().map(|vip| {
                let mut known = known.iter();
                let found = known.find(|it| it.service == service.name && it.vip == *vip);
                found.map_or((State::Pending, ""), |it| (it.state(), &it.problem))
            })
        });
        states.max().unwrap_or_default()
    }
}

/// The conditions of a Service as they are being updated, and the events that this causes.
pub(super) struct Conditions {
    pub(super) all: Vec<Condition>,
    pub(super) notes: Vec<Note>,
    now: Time,
}

impl Conditions {
    pub(super) fn new(service: &Service, now: Time) -> Self {
        Self {
            all: conditions(service).to_vec(),
            notes: Vec::new(),
            now,
        }
    }

    /// Sets `Accepted`. Each problem that it did not list before causes an event.
    pub(super) fn set_problems(&mut self, mut problems: Vec<Note>) {
        problems.drain(..problems.len().saturating_sub(PROBLEMS_MAX));
        let messages = Vec::from_iter(problems.iter().map(|it| it.message.as_str())).join("; ");
        let known = self.find(ACCEPTED).map(|it| it.message.clone());
        match problems.last() {
            Some(last) => self.set(ACCEPTED, "False", last.reason, messages),
            None => self.set(ACCEPTED, "True", "Accepted", messages),
        }
        problems.retain(|note| !known.as_ref().is_some_and(|it| it.contains(&note.message)));
        self.notes.extend(problems);
    }

    /// Sets `Ready` to false. A new reason causes an event, unless one has just said the same.
    pub(super) fn set_obstacle(&mut self, obstacle: Note) {
        let is_new = self
            .find(READY)
            .is_none_or(|it| it.reason != obstacle.reason);
        self.set(READY, "False", obstacle.reason, obstacle.message.clone());
        if is_new && !self.notes.contains(&obstacle) {
            self.notes.push(obstacle);
        }
    }

    /// Sets `Ready` from the ATMs' evidence about `host`. `is_moved` is true if its addresses are
    /// new, so that the previous condition says nothing about them.
    pub(super) fn set_evidence(
        &mut self,
        host: &PartVirtualHost,
        is_moved: bool,
        context: &Context<'_>,
    ) {
        let previous = self.find(READY).filter(|_| !is_moved);
        let previous = previous.map_or("", |it| it.reason.as_str());
        let was_ready = [SERVING, UNVERIFIED].contains(&previous);
        let was_failing = [FAILING, ATMS_UNREACHABLE].contains(&previous);
        match context.statuses.map(|it| it.judge(host)) {
            None if was_ready || was_failing => {}
            // Evidence is missing for a moment after each failover.
            Some((State::Pending, _)) if was_ready => {}
            None | Some((State::Pending | State::Unspecified, _)) => {
                let message = "no client or probe has got through yet";
                self.set(READY, "Unknown", PENDING, message.to_owned());
            }
            Some((State::Failing, _)) if previous == FAILING && !context.may_reword => {}
            Some((State::Failing, problem)) => {
                // The ATMs know nothing of pods.
                let message = match problem.contains("refused") {
                    true => format!("check the Service's targetPort: {problem}"),
                    false => problem.to_owned(),
                };
                self.set_obstacle(Note::warning(FAILING, message));
            }
            Some((state @ (State::Serving | State::Unverified), _)) => {
                let (reason, message) = match state == State::Serving {
                    true => (SERVING, "clients or probes get through"),
                    false => (
                        UNVERIFIED,
                        "it has nodes and pods, but the ATMs cannot probe it",
                    ),
                };
                if !was_ready {
                    self.notes.push(Note::normal(reason, message.to_owned()));
                }
                self.set(READY, "True", reason, message.to_owned());
            }
        }
    }

    fn find(&self, kind: &str) -> Option<&Condition> {
        self.all.iter().find(|it| it.type_ == kind)
    }

    fn set(&mut self, kind: &str, status: &str, reason: &str, message: String) {
        let unchanged = self.find(kind).filter(|it| it.status == status);
        let since = unchanged.map_or(&self.now, |it| &it.last_transition_time);
        let condition = Condition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message,
            last_transition_time: since.clone(),
            observed_generation: None,
        };
        match self.all.iter_mut().find(|it| it.type_ == kind) {
            Some(present) => *present = condition,
            None => self.all.push(condition),
        }
    }
}

/// Plans the status of a Service while the controller cannot reach the ATMs.
pub(crate) fn unreachable(service: &Service, why: &str, now: Time) -> Step {
    let mut conditions = Conditions::new(service, now);
    if conditions
        .find(READY)
        .is_some_and(|it| it.reason == ATMS_UNREACHABLE)
    {
        return Step::default();
    }
    let message = format!("the controller cannot reach the ATMs: {why}");
    conditions.set(READY, "Unknown", ATMS_UNREACHABLE, message.clone());
    Step {
        change: None,
        patch: Some(json!({
            "metadata": {"resourceVersion": service.resource_version()},
            "status": {"conditions": conditions.all},
        })),
        notes: vec![Note::warning(ATMS_UNREACHABLE, message)],
    }
}

pub(super) fn conditions(service: &Service) -> &[Condition] {
    let status = service.status.as_ref();
    status
        .and_then(|it| it.conditions.as_deref())
        .unwrap_or_default()
}
