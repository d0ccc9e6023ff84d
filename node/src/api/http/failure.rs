//! The HTTP form of an error, as docs/API.md describes it.

use hyper::StatusCode;
use hyper::body::Bytes;
use hyper::header::{self, HeaderName, HeaderValue};
use serde_json::{Value, json};
use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::server::{self, HttpResponse, JSON};

/// A gRPC error and its HTTP status.
pub(super) struct Failure {
    http: StatusCode,
    status: Status,
    /// The value of the `Allow` header.
    allowed: Option<&'static str>,
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self {
            http: translate(status.code()).0,
            status,
            allowed: None,
        }
    }
}

impl Failure {
    /// Builds an `INVALID_ARGUMENT` error for which HTTP has a more specific status than 400.
    pub(super) fn invalid(http: StatusCode, why: impl Into<String>) -> Self {
        let failure = Self::from(Status::invalid_argument(why));
        Self { http, ..failure }
    }

    pub(super) fn wrong_method(allowed: &'static str) -> Self {
        let why = format!("the HTTP method must be {}", allowed.replace(',', " or"));
        Self {
            allowed: Some(allowed),
            ..Self::invalid(StatusCode::METHOD_NOT_ALLOWED, why)
        }
    }

    pub(super) fn into_response(self) -> HttpResponse {
        let mut response = server::response(self.http, JSON, format!("{}\n", self.to_json()));
        let mut set = |name: HeaderName, value| drop(response.headers_mut().insert(name, value));
        if let Some(allowed) = self.allowed {
            set(header::ALLOW, HeaderValue::from_static(allowed));
        }
        if let Some(delay) = self
            .status
            .get_details_retry_info()
            .and_then(|it| it.retry_delay)
        {
            set(header::RETRY_AFTER, delay.as_secs().max(1).into());
        }
        if self.http == StatusCode::UNAUTHORIZED {
            set(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
            // Close the connection, because a client can present a different certificate only in a
            // new handshake.
            set(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }

    /// Formats the error for a stream whose HTTP status has already been sent.
    pub(super) fn last_line(&self) -> Bytes {
        format!("{}\n", json!({ "error": self.to_json() })).into()
    }

    fn to_json(&self) -> Value {
        let bad = self.status.get_details_bad_request().into_iter();
        let violations = bad.flat_map(|bad| bad.field_violations).map(
            |it| json!({ "field": it.field, "reason": it.reason, "description": it.description }),
        );
        json!({
            "code": translate(self.status.code()).1,
            "message": self.status.message(),
            "violations": Vec::from_iter(violations),
        })
    }
}

/// Returns the HTTP status and the name of a gRPC code. The mapping follows google/rpc/code.proto,
/// with two exceptions: non-standard HTTP statuses are avoided, and `OUT_OF_RANGE` means "too
/// large".
fn translate(code: Code) -> (StatusCode, &'static str) {
    match code {
        Code::Ok => (StatusCode::OK, "OK"),
        Code::InvalidArgument => (StatusCode::BAD_REQUEST, "INVALID_ARGUMENT"),
        Code::FailedPrecondition => (StatusCode::BAD_REQUEST, "FAILED_PRECONDITION"),
        Code::Unauthenticated => (StatusCode::UNAUTHORIZED, "UNAUTHENTICATED"),
        Code::PermissionDenied => (StatusCode::FORBIDDEN, "PERMISSION_DENIED"),
        Code::NotFound => (StatusCode::NOT_FOUND, "NOT_FOUND"),
        Code::Aborted => (StatusCode::CONFLICT, "ABORTED"),
        Code::AlreadyExists => (StatusCode::CONFLICT, "ALREADY_EXISTS"),
        Code::OutOfRange => (StatusCode::PAYLOAD_TOO_LARGE, "OUT_OF_RANGE"),
        Code::ResourceExhausted => (StatusCode::TOO_MANY_REQUESTS, "RESOURCE_EXHAUSTED"),
        Code::Internal => (StatusCode::INTERNAL_SERVER_ERROR, "INTERNAL"),
        Code::Unknown => (StatusCode::INTERNAL_SERVER_ERROR, "UNKNOWN"),
        Code::DataLoss => (StatusCode::INTERNAL_SERVER_ERROR, "DATA_LOSS"),
        Code::Unimplemented => (StatusCode::NOT_IMPLEMENTED, "UNIMPLEMENTED"),
        Code::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE"),
        Code::Cancelled => (StatusCode::GATEWAY_TIMEOUT, "CANCELLED"),
        Code::DeadlineExceeded => (StatusCode::GATEWAY_TIMEOUT, "DEADLINE_EXCEEDED"),
    }
}
