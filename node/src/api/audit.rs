//! The audit log. Each change request is logged once, by the ATM that first receives it.

use serde::Serialize;
use serde_json::Value;
use tonic::{Request, Response, Status};
use tonic_types::StatusExt as _;
use tracing::info;

use super::relay;
use crate::cluster::rpc::access;

/// The maximum length of the arguments or the result in a line, in characters.
const TEXT_MAX: usize = 500;

/// A value that has a JSON form, in which the fields at their defaults can be left out.
pub(super) trait Message: Serialize + Default {}

impl<T: Serialize + Default> Message for T {}

/// A request in progress. Dropping it writes the audit line, so a caller cannot avoid the audit log
/// by disconnecting.
pub(super) struct Audit {
    /// The caller's name. `None` for a relayed request, which the relaying ATM logs instead.
    who: Option<String>,
    /// The name of the method.
    request: &'static str,
    arguments: String,
    outcome: (&'static str, String),
}

impl Audit {
    /// Starts auditing a call of the method `name`.
    pub(super) fn begin(name: &'static str, request: &Request<impl Message>) -> Self {
        Self::begin_as(name, request, request.get_ref())
    }

    /// Like [`Self::begin`], but logs `shown` instead of the request's message.
    pub(super) fn begin_as<T>(
        name: &'static str,
        request: &Request<T>,
        shown: &impl Message,
    ) -> Self {
        let who = access::who().unwrap_or_else(|| "a reload".to_owned());
        Self {
            who: (!relay::is_relayed(request)).then_some(who),
            request: name,
            arguments: describe(shown),
            outcome: ("abandoned", quote("unknown: see `atmctl events`")),
        }
    }

    /// Records the outcome and passes the response through.
    pub(super) fn end<R: Message>(
        mut self,
        call_result: Result<Response<R>, Status>,
    ) -> Result<Response<R>, Status> {
        self.outcome = match &call_result {
            Ok(response) => ("done", describe(response.get_ref())),
            Err(status) => ("failed", quote(&reason(status))),
        };
        call_result
    }
}

impl Drop for Audit {
    fn drop(&mut self) {
        let (outcome, result) = &self.outcome;
        if let Some(who) = &self.who {
            let (request, arguments) = (self.request, &self.arguments);
            info!(target: "audit", who, request, %arguments, %result, "{outcome}");
        }
    }
}

/// Returns why a call has failed. Of an error in a configuration, whose message may quote a secret,
/// it gives only the place and the code.
fn reason(status: &Status) -> String {
    let details = status.get_details_bad_request();
    let first = details.iter().flat_map(|it| &it.field_violations).next();
    match first.filter(|it| it.field.starts_with("source:")) {
        Some(error) => format!(
            "the configuration is invalid: {}: {}",
            error.field, error.reason
        ),
        None => status.message().to_owned(),
    }
}

/// Returns the JSON of `message` as the API takes it, on one line.
fn describe<T: Message>(message: &T) -> String {
    let [mut value, default] = [message, &T::default()].map(|it| serde_json::json!(it));
    if let Value::Object(fields) = &mut value {
        fields.retain(|name, field| default.get(name) != Some(field));
    }
    shorten(&value.to_string())
}

/// Quotes a text, so that a caller cannot forge a line of the log.
fn quote(text: &str) -> String {
    Value::from(shorten(text)).to_string()
}

fn shorten(text: &str) -> String {
    text.chars().take(TEXT_MAX).collect()
}

#[cfg(test)]
mod tests {
    use proto::admin::v1;

    use super::*;

    #[test]
    fn a_line_has_only_the_fields_that_were_set() {
        let request = v1::ApplyConfigRequest {
            comment: "a\nb".to_owned(),
            ..Default::default()
        };
        assert_eq!(describe(&request), r#"{"comment":"a\nb"}"#);
    }
}
