//! The audit log: one line for each request to change something, on the ATM that was asked.

use std::fmt::Debug;

use tonic::{Request, Response, Status};
use tracing::info;

use super::relay;
use crate::cluster::rpc::access;

/// The longest request or result in a line, in characters.
const TEXT_MAX: usize = 500;

/// A request under way. Dropping it writes its line, so a caller cannot escape by hanging up.
pub(super) struct Audit {
    /// `None`: another ATM passed the request on, and writes the line.
    who: Option<String>,
    request: String,
    outcome: (&'static str, String),
}

impl Audit {
    /// Notes a request.
    pub(super) fn begin(request: &Request<impl Debug>) -> Self {
        Self::begin_as(request, request.get_ref())
    }

    /// Notes a request that the line shows as `shown`.
    pub(super) fn begin_as<T>(request: &Request<T>, shown: &impl Debug) -> Self {
        let who = access::who().unwrap_or_else(|| "a reload".to_owned());
        Self {
            who: (!relay::is_relayed(request)).then_some(who),
            request: shorten(&format!("{shown:?}")),
            outcome: ("abandoned", "unknown: see `atmctl events`".to_owned()),
        }
    }

    /// Notes the answer, and returns it.
    pub(super) fn end<R: Debug>(
        mut self,
        answer: Result<Response<R>, Status>,
    ) -> Result<Response<R>, Status> {
        self.outcome = match &answer {
            Ok(response) => ("done", shorten(&format!("{:?}", response.get_ref()))),
            Err(status) => ("failed", shorten(status.message())),
        };
        answer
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
