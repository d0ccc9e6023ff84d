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
use tokio_stream::StreamExt;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::codegen::BoxStream;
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
    /// If set, the streams of lists stay open after their last page.
    pub(crate) endless: bool,
    pub(crate) switchover: v1::SwitchoverResponse,
    pub(crate) forgotten: v1::ForgetAtmResponse,
    pub(crate) revoked: v1::RevokeKeyResponse,
    pub(crate) atm_state: v1::SetAtmStateResponse,
    pub(crate) shown: v1::GetConfigResponse,
    /// A concurrent writer's version, which replaces `shown` just before the first attempt to
    /// change it.
    pub(crate) newer: Option<v1::GetConfigResponse>,
    pub(crate) paths: Vec<v1::TrafficPath>,
    pub(crate) applied: v1::ApplyConfigResponse,
    pub(crate) counters: v1::GetCountersResponse,
    pub(crate) digest: v1::GetDigestResponse,
    pub(crate) traced: Vec<Event>,
    pub(crate) events: Vec<v1::ListEventsResponse>,
    pub(crate) server_state: v1::SetServerStateResponse,
    pub(crate) blocked: v1::BlockClientsResponse,
    pub(crate) lifted: v1::LiftBanResponse,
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

    pub(crate) fn silent() -> Self {
        Self {
            silent: true,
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
    Switchover(v1::SwitchoverRequest),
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
    LiftBan(v1::LiftBanRequest),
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

    async fn answer_pages<Q, A: Clone + Send + Sync + 'static>(
        &self,
        request: Request<Q>,
        call: impl FnOnce(Q) -> Call,
        pages: &[A],
    ) -> Result<Response<BoxStream<A>>, Status> {
        let pages = self.answer(request, call, &pages.to_vec()).await?;
        let pages = tokio_stream::iter(pages.into_inner().into_iter().map(Ok));
        Ok(Response::new(if self.script.endless {
            Box::pin(pages.chain(tokio_stream::pending()))
        } else {
            Box::pin(pages)
        }))
    }
}

/// The return type that `async_trait` gives to a method. It does not look into macro calls.
type Reply<'a, A> = Pin<Box<dyn Future<Output = Result<Response<A>, Status>> + Send + 'a>>;

/// Defines methods that record a [`Call`] and return a field of the [`Script`].
macro_rules! scripted {
    ($($name:ident($request:ident) -> $response:ident: $call:expr, $field:ident;)*) => {$(
        fn $name<'s: 'a, 'a>(&'s self, request: Request<v1::$request>) -> Reply<'a, v1::$response>
        where
            Self: 'a,
        {
            Box::pin(self.answer(request, $call, &self.script.$field))
        }
    )*};
}

/// Defines methods that no test here calls, each with the reason.
macro_rules! unused {
    ($($name:ident($request:ident) -> $response:ident: $reason:literal;)*) => {$(
        fn $name<'s: 'a, 'a>(&'s self, _: Request<v1::$request>) -> Reply<'a, v1::$response>
        where
            Self: 'a,
        {
            Box::pin(async { Err(Status::unimplemented($reason)) })
        }
    )*};
}

#[tonic::async_trait]
impl AdminService for Service {
    type ListConnectionsStream = BoxStream<v1::ListConnectionsResponse>;
    type ListStickyClientsStream = BoxStream<v1::ListStickyClientsResponse>;
    type FollowConnectionsStream = BoxStream<v1::FollowConnectionsResponse>;
    type TraceStream = BoxStream<v1::TraceResponse>;
    type ListEventsStream = BoxStream<v1::ListEventsResponse>;

    scripted! {
        set_server_state(SetServerStateRequest) -> SetServerStateResponse:
            Call::AdminState, server_state;
        block_clients(BlockClientsRequest) -> BlockClientsResponse: Call::Block, blocked;
        lift_ban(LiftBanRequest) -> LiftBanResponse: Call::LiftBan, lifted;
        forget_clients(ForgetClientsRequest) -> ForgetClientsResponse:
            Call::ForgetClients, forgotten_clients;
        get_status(GetStatusRequest) -> GetStatusResponse: |_| Call::Status, status;
        explain_server(ExplainServerRequest) -> ExplainServerResponse: Call::Explain, explained;
        switchover(SwitchoverRequest) -> SwitchoverResponse: Call::Switchover, switchover;
        forget_atm(ForgetAtmRequest) -> ForgetAtmResponse: Call::Forget, forgotten;
        revoke_key(RevokeKeyRequest) -> RevokeKeyResponse: Call::Revoke, revoked;
        set_atm_state(SetAtmStateRequest) -> SetAtmStateResponse: Call::SetAtmState, atm_state;
        get_counters(GetCountersRequest) -> GetCountersResponse: Call::Counters, counters;
        get_digest(GetDigestRequest) -> GetDigestResponse: |_| Call::Digest, digest;
    }

    unused! {
        reload_config(ReloadConfigRequest) -> ReloadConfigResponse: "only atmd calls this";
        add_server(AddServerRequest) -> AddServerResponse: "atmctl edits the text itself";
        remove_server(RemoveServerRequest) -> RemoveServerResponse: "atmctl edits the text itself";
        list_top_clients(ListTopClientsRequest) -> ListTopClientsResponse: "a lab tests this";
        preview_config(PreviewConfigRequest) -> PreviewConfigResponse: "a lab tests this";
        change_own_server(ChangeOwnServerRequest) -> ChangeOwnServerResponse: "a lab tests this";
        start_drill(StartDrillRequest) -> StartDrillResponse: "a lab tests this";
        get_part(GetPartRequest) -> GetPartResponse: "a lab tests this";
        change_part(ChangePartRequest) -> ChangePartResponse: "a lab tests this";
        confirm_config(ConfirmConfigRequest) -> ConfirmConfigResponse: "a lab tests this";
        get_report(GetReportRequest) -> GetReportResponse: "a lab tests this";
        open_console(OpenConsoleRequest) -> OpenConsoleResponse: "a lab tests this";
        create_token(CreateTokenRequest) -> CreateTokenResponse: "a lab tests this";
        list_tokens(ListTokensRequest) -> ListTokensResponse: "a lab tests this";
        revoke_token(RevokeTokenRequest) -> RevokeTokenResponse: "a lab tests this";
        rotate_authority(RotateAuthorityRequest) -> RotateAuthorityResponse: "a lab tests this";
        admit_host(AdmitHostRequest) -> AdmitHostResponse: "a lab tests this";
    }

    async fn list_events(
        &self,
        request: Request<v1::ListEventsRequest>,
    ) -> Result<Response<Self::ListEventsStream>, Status> {
        self.answer_pages(request, Call::Events, &self.script.events)
            .await
    }

    async fn follow_connections(
        &self,
        _: Request<v1::FollowConnectionsRequest>,
    ) -> Result<Response<Self::FollowConnectionsStream>, Status> {
        Err(Status::unimplemented("a lab tests this"))
    }

    async fn list_connections(
        &self,
        request: Request<v1::ListConnectionsRequest>,
    ) -> Result<Response<Self::ListConnectionsStream>, Status> {
        self.answer_pages(request, Call::Connections, &self.script.connections)
            .await
    }

    async fn list_sticky_clients(
        &self,
        request: Request<v1::ListStickyClientsRequest>,
    ) -> Result<Response<Self::ListStickyClientsStream>, Status> {
        self.answer_pages(request, Call::Sticky, &self.script.sticky)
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

    async fn get_traffic(
        &self,
        _: Request<v1::GetTrafficRequest>,
    ) -> Result<Response<v1::GetTrafficResponse>, Status> {
        Ok(Response::new(v1::GetTrafficResponse {
            paths: self.script.paths.clone(),
            ..Default::default()
        }))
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
