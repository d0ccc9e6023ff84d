//! A test double for the admin service, which returns scripted responses and records its calls.

use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, mpsc};
use std::thread::{self, JoinHandle};

use proto::admin::v1;
use proto::admin::v1::admin_service_server::{AdminService, AdminServiceServer};
use proto::admin::v1::trace_response::Event;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_stream::{Stream, StreamExt};
use tonic::transport::Server;
use tonic::{Code, Request, Response, Status};

/// The responses that the double returns.
#[derive(Clone, Debug, Default)]
pub(crate) struct Script {
    /// If set, every call fails with this status.
    pub(crate) refusal: Option<Status>,
    /// If set, every call hangs.
    pub(crate) silent: bool,
    pub(crate) status: v1::GetStatusResponse,
    pub(crate) connections: Vec<v1::ListConnectionsResponse>,
    pub(crate) sticky: Vec<v1::ListStickyClientsResponse>,
    pub(crate) explained: v1::ExplainServerResponse,
    /// If set, the streams of connections and events stay open after their last page.
    pub(crate) endless: bool,
    pub(crate) failover: v1::FailoverResponse,
    pub(crate) forgotten: v1::ForgetAtmResponse,
    pub(crate) revoked: v1::RevokeKeyResponse,
    pub(crate) atm_state: v1::SetAtmStateResponse,
    pub(crate) shown: v1::GetConfigResponse,
    /// A version that another writer applies just before the first attempt to change `shown`.
    pub(crate) newer: Option<v1::GetConfigResponse>,
    pub(crate) paths: Vec<v1::TrafficPath>,
    pub(crate) applied: v1::ApplyConfigResponse,
    pub(crate) counters: v1::GetCountersResponse,
    pub(crate) digest: v1::GetDigestResponse,
    pub(crate) traced: Vec<Event>,
    pub(crate) events: Vec<v1::ListEventsResponse>,
    pub(crate) server_state: v1::SetServerStateResponse,
    pub(crate) blocked: v1::BlockClientsResponse,
    pub(crate) forgotten_clients: v1::ForgetClientsResponse,
    /// The error that ends the trace stream. Without one, the stream stays open.
    pub(crate) trace_end: Option<(Code, String)>,
}

impl Script {
    pub(crate) fn refusing(code: Code, message: &str) -> Self {
        Self {
            refusal: Some(Status::new(code, message)),
            ..Self::default()
        }
    }
}

/// A recorded request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Call {
    Status,
    Connections(v1::ListConnectionsRequest),
    Sticky(v1::ListStickyClientsRequest),
    Explain(v1::ExplainServerRequest),
    Failover(v1::FailoverRequest),
    Forget(v1::ForgetAtmRequest),
    Revoke(v1::RevokeKeyRequest),
    SetAtmState(v1::SetAtmStateRequest),
    Show(v1::GetConfigRequest),
    Apply(v1::ApplyConfigRequest),
    Counters(v1::GetCountersRequest),
    Digest,
    Trace(v1::TraceRequest),
    Events(v1::ListEventsRequest),
    AdminState(v1::SetServerStateRequest),
    Block(v1::BlockClientsRequest),
    ForgetClients(v1::ForgetClientsRequest),
}

/// A running double, which stops when dropped.
pub(crate) struct Double {
    pub(crate) address: SocketAddr,
    log: Log,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// The recorded requests, each with its `grpc-timeout` header.
type Log = Arc<Mutex<Vec<(Call, Option<String>)>>>;

impl Double {
    pub(crate) fn start(script: Script) -> Self {
        let (stop, stopped) = oneshot::channel();
        let (bound, address) = mpsc::channel();
        let log = Log::default();
        let service = Service {
            script,
            log: Arc::clone(&log),
        };
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async {
                let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
                bound.send(listener.local_addr().unwrap()).unwrap();
                let serving = Server::builder()
                    .add_service(AdminServiceServer::new(service))
                    .serve_with_incoming(TcpListenerStream::new(listener));
                tokio::select! {
                    served = serving => served.unwrap(),
                    _ = stopped => {}
                }
            });
        });
        Self {
            address: address.recv().unwrap(),
            log,
            stop: Some(stop),
            thread: Some(thread),
        }
    }

    pub(crate) fn calls(&self) -> Vec<Call> {
        let log = self.log.lock().unwrap();
        log.iter().map(|(call, _)| call.clone()).collect()
    }

    pub(crate) fn deadlines(&self) -> Vec<Option<String>> {
        let log = self.log.lock().unwrap();
        log.iter().map(|(_, deadline)| deadline.clone()).collect()
    }
}

impl Drop for Double {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let ended = thread.join();
            assert!(ended.is_ok() || thread::panicking());
        }
    }
}

struct Service {
    script: Script,
    log: Log,
}

impl Service {
    async fn answer<Q, A: Clone>(
        &self,
        request: Request<Q>,
        call: impl FnOnce(Q) -> Call,
        answer: &A,
    ) -> Result<Response<A>, Status> {
        let deadline = request.metadata().get("grpc-timeout");
        let deadline = deadline.map(|value| value.to_str().unwrap().to_owned());
        let call = call(request.into_inner());
        self.log.lock().unwrap().push((call, deadline));
        if self.script.silent {
            std::future::pending::<()>().await;
        }
        match &self.script.refusal {
            Some(status) => Err(status.clone()),
            None => Ok(Response::new(answer.clone())),
        }
    }
}

#[tonic::async_trait]
impl AdminService for Service {
    type ListConnectionsStream =
        Pin<Box<dyn Stream<Item = Result<v1::ListConnectionsResponse, Status>> + Send>>;
    type ListStickyClientsStream =
        Pin<Box<dyn Stream<Item = Result<v1::ListStickyClientsResponse, Status>> + Send>>;
    type TraceStream = Pin<Box<dyn Stream<Item = Result<v1::TraceResponse, Status>> + Send>>;
    type ListEventsStream =
        Pin<Box<dyn Stream<Item = Result<v1::ListEventsResponse, Status>> + Send>>;

    async fn list_events(
        &self,
        request: Request<v1::ListEventsRequest>,
    ) -> Result<Response<Self::ListEventsStream>, Status> {
        let pages = self
            .answer(request, Call::Events, &self.script.events)
            .await?
            .into_inner();
        let pages = tokio_stream::iter(pages.into_iter().map(Ok));
        Ok(Response::new(if self.script.endless {
            Box::pin(pages.chain(tokio_stream::pending()))
        } else {
            Box::pin(pages)
        }))
    }

    async fn set_server_state(
        &self,
        request: Request<v1::SetServerStateRequest>,
    ) -> Result<Response<v1::SetServerStateResponse>, Status> {
        self.answer(request, Call::AdminState, &self.script.server_state)
            .await
    }

    async fn block_clients(
        &self,
        request: Request<v1::BlockClientsRequest>,
    ) -> Result<Response<v1::BlockClientsResponse>, Status> {
        self.answer(request, Call::Block, &self.script.blocked)
            .await
    }

    async fn forget_clients(
        &self,
        request: Request<v1::ForgetClientsRequest>,
    ) -> Result<Response<v1::ForgetClientsResponse>, Status> {
        self.answer(request, Call::ForgetClients, &self.script.forgotten_clients)
            .await
    }

    async fn get_status(
        &self,
        request: Request<v1::GetStatusRequest>,
    ) -> Result<Response<v1::GetStatusResponse>, Status> {
        self.answer(request, |_| Call::Status, &self.script.status)
            .await
    }

    async fn list_connections(
        &self,
        request: Request<v1::ListConnectionsRequest>,
    ) -> Result<Response<Self::ListConnectionsStream>, Status> {
        let lists = self
            .answer(request, Call::Connections, &self.script.connections)
            .await?
            .into_inner();
        let lists = tokio_stream::iter(lists.into_iter().map(Ok));
        Ok(Response::new(if self.script.endless {
            Box::pin(lists.chain(tokio_stream::pending()))
        } else {
            Box::pin(lists)
        }))
    }

    async fn list_sticky_clients(
        &self,
        request: Request<v1::ListStickyClientsRequest>,
    ) -> Result<Response<Self::ListStickyClientsStream>, Status> {
        let lists = self
            .answer(request, Call::Sticky, &self.script.sticky)
            .await?
            .into_inner();
        let lists = tokio_stream::iter(lists.into_iter().map(Ok));
        Ok(Response::new(Box::pin(lists)))
    }

    async fn explain_server(
        &self,
        request: Request<v1::ExplainServerRequest>,
    ) -> Result<Response<v1::ExplainServerResponse>, Status> {
        self.answer(request, Call::Explain, &self.script.explained)
            .await
    }

    async fn failover(
        &self,
        request: Request<v1::FailoverRequest>,
    ) -> Result<Response<v1::FailoverResponse>, Status> {
        self.answer(request, Call::Failover, &self.script.failover)
            .await
    }

    async fn get_config(
        &self,
        request: Request<v1::GetConfigRequest>,
    ) -> Result<Response<v1::GetConfigResponse>, Status> {
        let is_change = |call: &Call| matches!(call, Call::Apply(request) if !request.dry_run);
        let was_tried = self.log.lock().unwrap().iter().any(|it| is_change(&it.0));
        let newer = self.script.newer.as_ref().filter(|_| was_tried);
        self.answer(request, Call::Show, newer.unwrap_or(&self.script.shown))
            .await
    }

    async fn apply_config(
        &self,
        request: Request<v1::ApplyConfigRequest>,
    ) -> Result<Response<v1::ApplyConfigResponse>, Status> {
        let expected = request.get_ref().expected_version;
        let reply = self
            .answer(request, Call::Apply, &self.script.applied)
            .await;
        match &self.script.newer {
            Some(newer) if ![0, newer.version].contains(&expected) => Err(Status::aborted("old")),
            Some(_) | None => reply,
        }
    }

    async fn forget_atm(
        &self,
        request: Request<v1::ForgetAtmRequest>,
    ) -> Result<Response<v1::ForgetAtmResponse>, Status> {
        self.answer(request, Call::Forget, &self.script.forgotten)
            .await
    }

    async fn reload_config(
        &self,
        _: Request<v1::ReloadConfigRequest>,
    ) -> Result<Response<v1::ReloadConfigResponse>, Status> {
        Err(Status::unimplemented("only atmd calls this"))
    }

    async fn get_part(
        &self,
        _: Request<v1::GetPartRequest>,
    ) -> Result<Response<v1::GetPartResponse>, Status> {
        Err(Status::unimplemented("a lab tests this"))
    }

    async fn change_part(
        &self,
        _: Request<v1::ChangePartRequest>,
    ) -> Result<Response<v1::ChangePartResponse>, Status> {
        Err(Status::unimplemented("a lab tests this"))
    }

    async fn confirm_config(
        &self,
        _: Request<v1::ConfirmConfigRequest>,
    ) -> Result<Response<v1::ConfirmConfigResponse>, Status> {
        Err(Status::unimplemented("a lab tests this"))
    }

    async fn get_traffic(
        &self,
        _: Request<v1::GetTrafficRequest>,
    ) -> Result<Response<v1::GetTrafficResponse>, Status> {
        Ok(Response::new(v1::GetTrafficResponse {
            paths: self.script.paths.clone(),
            ..Default::default()
        }))
    }

    async fn get_report(
        &self,
        _: Request<v1::GetReportRequest>,
    ) -> Result<Response<v1::GetReportResponse>, Status> {
        Err(Status::unimplemented("a lab tests this"))
    }

    async fn open_console(
        &self,
        _: Request<v1::OpenConsoleRequest>,
    ) -> Result<Response<v1::OpenConsoleResponse>, Status> {
        Err(Status::unimplemented("a lab tests this"))
    }

    async fn revoke_key(
        &self,
        request: Request<v1::RevokeKeyRequest>,
    ) -> Result<Response<v1::RevokeKeyResponse>, Status> {
        self.answer(request, Call::Revoke, &self.script.revoked)
            .await
    }

    async fn create_token(
        &self,
        _: Request<v1::CreateTokenRequest>,
    ) -> Result<Response<v1::CreateTokenResponse>, Status> {
        Err(Status::unimplemented("a lab tests this"))
    }

    async fn list_tokens(
        &self,
        _: Request<v1::ListTokensRequest>,
    ) -> Result<Response<v1::ListTokensResponse>, Status> {
        Err(Status::unimplemented("a lab tests this"))
    }

    async fn revoke_token(
        &self,
        _: Request<v1::RevokeTokenRequest>,
    ) -> Result<Response<v1::RevokeTokenResponse>, Status> {
        Err(Status::unimplemented("a lab tests this"))
    }

    async fn admit_host(
        &self,
        _: Request<v1::AdmitHostRequest>,
    ) -> Result<Response<v1::AdmitHostResponse>, Status> {
        Err(Status::unimplemented("a lab tests this"))
    }

    async fn set_atm_state(
        &self,
        request: Request<v1::SetAtmStateRequest>,
    ) -> Result<Response<v1::SetAtmStateResponse>, Status> {
        self.answer(request, Call::SetAtmState, &self.script.atm_state)
            .await
    }

    async fn get_counters(
        &self,
        request: Request<v1::GetCountersRequest>,
    ) -> Result<Response<v1::GetCountersResponse>, Status> {
        self.answer(request, Call::Counters, &self.script.counters)
            .await
    }

    async fn get_digest(
        &self,
        request: Request<v1::GetDigestRequest>,
    ) -> Result<Response<v1::GetDigestResponse>, Status> {
        self.answer(request, |_| Call::Digest, &self.script.digest)
            .await
    }

    async fn trace(
        &self,
        request: Request<v1::TraceRequest>,
    ) -> Result<Response<Self::TraceStream>, Status> {
        let events = self
            .answer(request, Call::Trace, &self.script.traced)
            .await?
            .into_inner();
        let replies = events
            .into_iter()
            .map(|event| Ok(v1::TraceResponse { event: Some(event) }));
        let replies = tokio_stream::iter(replies);
        Ok(Response::new(match self.script.trace_end.clone() {
            Some((code, message)) => {
                let end = Err(Status::new(code, message));
                Box::pin(replies.chain(tokio_stream::once(end)))
            }
            None => Box::pin(replies.chain(tokio_stream::pending())),
        }))
    }
}
