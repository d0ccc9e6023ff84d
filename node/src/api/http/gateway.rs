//! Exposes the Admin service as JSON, by translating each request into a gRPC call (ADR-0039).
//!
//! Invariant: HTTP request headers are never passed to the gRPC call, and the call is subject to
//! the same access control as calls on a gRPC port.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Bytes, Frame};
use hyper::http::uri::PathAndQuery;
use hyper::{Method, StatusCode};
use prost::bytes::{Buf, BufMut};
use proto::admin::v1::admin_service_server::{AdminServiceServer, SERVICE_NAME};
use proto::admin::{JSON_METHODS, JsonMethod};
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Status, Streaming};

use super::Web;
use super::console::Credential;
use super::failure::Failure;
use super::server::{self, HttpResponse, JSON, Request};
use crate::cluster::rpc::access::Checked;
use crate::host::ConnectionInfo;

/// The interval at which an idle stream rechecks its caller's credentials.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An idle stream sends whitespace as a keepalive after this many credential checks. JSON parsers
/// ignore it, but it keeps proxies from closing the connection and lets TCP detect a dead client.
const CHECKS_PER_KEEPALIVE: u32 = 10;

impl Web {
    /// Serves `/api/v1/NAME`.
    pub(super) async fn call(
        &self,
        name: &str,
        credential: Credential,
        request: Request,
    ) -> Result<HttpResponse, Failure> {
        let caller = credential.caller(&self.sessions)?;
        let method = find_method(name, &request)?;
        // Deny these calls to a session token, because they grant access that outlives the session.
        if credential.is_token() && ["OpenConsole", "CreateToken"].contains(&name) {
            let why = "a token cannot create another one: use a certificate, or atmctl on an ATM";
            return Err(Status::permission_denied(why).into());
        }
        let path = format!("/{SERVICE_NAME}/{name}");
        // Check the role first, so that only an admin can make this ATM read a large body.
        let bytes_max = self.access.authorize(&caller, &path)?;
        let body = server::read_json(request, bytes_max).await?;
        let message = (method.parse_request)(&body).map_err(|error| {
            Status::invalid_argument(format!("the body is not a valid {name}Request: {error}"))
        })?;
        let mut call = tonic::Request::new(message);
        call.extensions_mut().insert(ConnectionInfo::new(caller));

        let service = Checked::new(AdminServiceServer::new(self.admin.clone()), &self.access);
        let mut client = Grpc::new(service).max_decoding_message_size(usize::MAX);
        let target = PathAndQuery::try_from(path.as_str());
        let target = target.map_err(|error| Status::internal(error.to_string()))?;
        // On the wire, a single response is a stream with one message.
        let response = client
            .server_streaming(call, target, JsonCodec(method))
            .await?;
        let mut lines = response.into_inner();
        if !method.is_stream {
            let line = lines.message().await?;
            let line = line.ok_or_else(|| Status::internal("the call had no response"))?;
            return Ok(server::response(StatusCode::OK, JSON, line));
        }
        let (access, sessions) = (self.access.clone(), self.sessions.clone());
        let check = move || {
            access
                .authorize(&credential.caller(&sessions)?, &path)
                .map(drop)
        };
        Ok(stream_lines(lines, check))
    }
}

fn find_method(name: &str, request: &Request) -> Result<&'static JsonMethod, Failure> {
    let Some(method) = JSON_METHODS.iter().find(|method| method.name == name) else {
        let names: Vec<_> = JSON_METHODS.iter().map(|method| method.name).collect();
        let why = format!("there is no such call: try {}", names.join(", "));
        return Err(Status::not_found(why).into());
    };
    let is_get = method.is_read_only && request.method() == Method::GET;
    if !is_get && request.method() != Method::POST {
        let allowed = if method.is_read_only {
            "GET, POST"
        } else {
            "POST"
        };
        return Err(Failure::wrong_method(allowed));
    }
    if request.uri().query().is_some() {
        let why = "a URL cannot have parameters: send them as a JSON object, with POST";
        return Err(Status::invalid_argument(why).into());
    }
    Ok(method)
}

/// Streams `lines` until the stream ends or an error comes from it or from `check`. The error is
/// sent as the last line.
fn stream_lines(
    lines: Streaming<Bytes>,
    check: impl Fn() -> Result<(), Status> + Send + 'static,
) -> HttpResponse {
    let frames = stream::unfold(Some((lines, check)), |open| async move {
        let (mut lines, check) = open?;
        for _ in 0..CHECKS_PER_KEEPALIVE {
            let next = timeout(CHECK_INTERVAL, lines.message()).await;
            let next = check().and_then(|()| next.ok().transpose());
            match next {
                Ok(Some(line)) => return Some((line?, Some((lines, check)))),
                Ok(None) => {}
                Err(status) => return Some((Failure::from(status).last_line(), None)),
            }
        }
        Some((Bytes::from_static(b" "), Some((lines, check))))
    });
    let body = StreamBody::new(frames.map(|bytes| Ok::<_, Infallible>(Frame::data(bytes))));
    server::with_body(StatusCode::OK, "application/x-ndjson", body.boxed_unsync())
}

/// Sends a request that is already encoded, and decodes each response into a line of JSON.
#[derive(Clone, Copy)]
struct JsonCodec(&'static JsonMethod);

impl Codec for JsonCodec {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for JsonCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put_slice(&message);
        Ok(())
    }
}

impl Decoder for JsonCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        let message = from.copy_to_bytes(from.remaining());
        let mut line = (self.0.print_response)(&message).map_err(Status::internal)?;
        line.push(b'\n');
        Ok(Some(line.into()))
    }
}
