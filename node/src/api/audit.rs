//! The audit log. Each change request is logged once, by the ATM that first receives it.

use std::fmt::Debug;

use tonic::{Request, Response, Status};
use tracing::info;

use super::relay;
use crate::cluster::rpc::access;

/// The maximum length of the request or the result in a line, in characters.
const TEXT_MAX: usize = 500;

/// A request in progress. Dropping it writes the audit line, so a caller cannot avoid the audit log
/// by disconnecting.
pub(super) struct Audit {
    /// The caller's name. `None` for a relayed request, which the relaying ATM logs instead.
    who: Option<String>,
    request: String,
    outcome: (&'static str, String),
}

impl Audit {
    pub(super) fn begin(request: &Request<impl Debug>) -> Self {
        Self::begin_as(request, request.get_ref())
    }

    /// Starts auditing a request, logging `shown` instead of the request's message.
    pub(super) fn begin_as<T>(request: &Request<T>, shown: &impl Debug) -> Self {
        let who = access::who().unwrap_or_else(|| "a reload".to_owned());
        Self {
            who: (!relay::is_relayed(request)).then_some(who),
            request: shorten(&format!("{shown:?}")),
            outcome: ("abandoned", "unknown: see `atmctl events`".to_owned()),
        }
    }

    /// Records the outcome and passes the response through.
    pub(super) fn end<R: Debug>(
        mut self,
        call_result: Result<Response<R>, Status>,
    ) -> Result<Response<R>, Status> {
        self.outcome = match &call_result {
            Ok(response) => ("done", shorten(&format!("{:?}", response.get_ref()))),
            Err(status) => ("failed", shorten(status.message())),
        };
        call_result
    }
}

impl Drop for Audit {
    fn drop(&mut self) {
        let (outcome, result) = &self.outcome;
        if let Some(who) = &self.who {
            info!(target: "audit", who, request = self.request, result, "{outcome}");
        }
    }
}

fn shorten(text: &str) -> String {
    text.chars().take(TEXT_MAX).collect()
}
