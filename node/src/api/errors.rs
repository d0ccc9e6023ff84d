//! gRPC errors with machine-readable details, as specified in `proto/atm/admin/v1/admin.proto`.

use std::time::Duration;

use conf::{Code as Kind, Diagnostic, Severity};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, FieldViolation, StatusExt};

/// The suggested retry delay, long enough for a quorum of ATMs to elect a new leader.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The size limit for the violations in an error's details. Details are sent in a base64-encoded
/// header, which makes them a third larger, and many clients reject headers over 8 KiB.
const VIOLATIONS_BYTES_MAX: usize = 4096;

/// Error messages are truncated to this many bytes, because they may quote a whole line of the
/// configuration file.
const TEXT_BYTES_MAX: usize = 400;

/// Builds an error that tells the client that nothing was changed and a retry is safe.
pub(super) fn try_again(why: impl Into<String>) -> Status {
    let details = ErrorDetails::with_retry_info(Some(RETRY_AFTER));
    Status::with_error_details(Code::Unavailable, why, details)
}

/// Builds a `FailedPrecondition` error that programs can tell from the others by its `reason`.
pub(super) fn with_reason(reason: &str, why: String) -> Status {
    let details = ErrorDetails::with_error_info(reason, "atm.admin.v1", []);
    Status::with_error_details(Code::FailedPrecondition, why, details)
}

/// Builds an `InvalidArgument` error for one field of the request.
pub(super) fn invalid_field(field: &str, why: &str) -> Status {
    let details = ErrorDetails::with_bad_request_violation(field, why);
    Status::with_error_details(Code::InvalidArgument, format!("{field}: {why}"), details)
}

/// Reports the errors in the request's `source` field. Warnings in `found` are left out.
pub(super) fn invalid_config(found: &[Diagnostic]) -> Status {
    let errors = found
        .iter()
        .filter(|found| found.severity == Severity::Error);
    let mut violations: Vec<_> = errors
        .map(|error| {
            let place = format!("source:{}:{}", error.line, error.column);
            violation(place, error.code, description(error))
        })
        .collect();
    let count = violations.len();
    let mut why = "the configuration is invalid".to_owned();
    if let Some(first) = violations.first() {
        let what = first.description.lines().next().unwrap_or_default();
        why.push_str(&format!(": {}: {what}", first.field));
    }
    if count > 1 {
        why.push_str(&format!(" (the first of {count} errors)"));
    }
    let mut bytes = 0;
    violations.retain(|violation| {
        bytes += violation.field.len() + violation.reason.len() + violation.description.len();
        bytes <= VIOLATIONS_BYTES_MAX
    });
    if violations.len() < count {
        let more = format!(
            "errors that are left out here: {}",
            count - violations.len()
        );
        violations.push(violation("source".to_owned(), Kind::TooManyProblems, more));
    }
    let details = ErrorDetails::with_bad_request(violations);
    Status::with_error_details(Code::InvalidArgument, why, details)
}

fn violation(field: String, kind: Kind, description: String) -> FieldViolation {
    FieldViolation {
        field,
        reason: kind.as_str().to_uppercase().replace('-', "_"),
        description,
        localized_message: None,
    }
}

fn description(error: &Diagnostic) -> String {
    let cut = |text: &str| text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned();
    let what = cut(&error.message);
    match error.help.as_ref().or(error.label.as_ref()) {
        Some(hint) => format!("{what}\n{}", cut(hint)),
        None => what,
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    fn violations(status: &Status) -> Vec<FieldViolation> {
        assert_eq!(status.code(), Code::InvalidArgument);
        status.get_details_bad_request().unwrap().field_violations
    }

    #[test]
    fn each_error_of_a_configuration_is_a_violation_at_its_place() {
        let source =
            "NetworkMask 255.255.255.0\nServices\n  Servce web tcp:80 connect\nEndServices\n";
        let found = conf::check("a file", source).diagnostics;
        let errors: Vec<_> = found
            .iter()
            .filter(|found| found.severity == Severity::Error)
            .collect();
        let status = invalid_config(&found);
        let violations = violations(&status);
        assert_eq!(violations.len(), errors.len());
        let (typo, error) = violations
            .iter()
            .zip(errors)
            .find(|(violation, _)| violation.reason == "UNKNOWN_KEYWORD")
            .unwrap();
        assert_eq!(typo.field, "source:3:3");
        assert_eq!(
            typo.description,
            format!("{}\ndid you mean `Service`?", error.message)
        );
        assert!(status.message().contains(&violations[0].field), "{status}");
    }

    #[test]
    fn an_error_fits_into_a_header_that_clients_take() {
        // Build the largest possible report: the maximum number of errors, each with a
        // maximum-length text of four-byte characters.
        let word = "\u{10ffff}".repeat(1000);
        let source = format!("{word}\n").repeat(200);
        let found = conf::check("a file", &source).diagnostics;
        let errors = found
            .iter()
            .filter(|found| found.severity == Severity::Error);
        assert!(errors.clone().any(|error| error.message.len() > 4000));
        let status = invalid_config(&found);
        let violations = violations(&status);
        let last = &violations.last().unwrap();
        let listed = violations.len() - 1;
        assert_eq!(
            (last.field.as_str(), last.description.clone()),
            (
                "source",
                format!("errors that are left out here: {}", errors.count() - listed)
            )
        );
        let headers = status.into_http::<()>().into_parts().0.headers;
        let bytes: usize = headers
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len() + 32)
            .sum();
        assert!(bytes < 8192, "{bytes}");
    }
}
