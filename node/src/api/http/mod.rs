//! The HTTP endpoints: metrics and probes on one port, the console and the API on another.
//!
//! Invariant: no failure here stops the process or keeps it from starting. A port that cannot be
//! opened only raises a notice.

mod certificate;
mod console;
mod failure;
mod gateway;
mod metrics;
mod scrape;
mod server;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use proto::admin::v1;
use proto::admin::v1::admin_service_server::AdminService as _;
use proto::admin::v1::assessment::Level;
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::api::AdminService;
use crate::cluster::monitor::Kind;
use crate::cluster::rpc::access::{Access, Sessions};
use crate::host::Host;
use crate::rules::Rules;
use crate::settings::Settings;
use crate::timing::next_poll;
use server::{HalfClose, HttpResponse, Request};

const METRICS_PORT: u16 = 9410;
/// The default console port, the same as in TurboLinux Cluster Server.
const CONSOLE_PORT: u16 = 910;

/// The interval between attempts to open a port, and between updates of the gRPC health status.
const INTERVAL: Duration = Duration::from_secs(1);

/// The engine is considered hung if it takes longer than this to respond.
const ENGINE_MAX: Duration = Duration::from_secs(5);

/// The state that both HTTP ports share.
pub(crate) struct Web {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) settings: Settings,
    pub(crate) access: Arc<Access>,
    pub(crate) admin: AdminService,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) health: HealthReporter,
    /// Serializes the scrapes, and holds the earliest start of the next one.
    pub(crate) scraping: Mutex<Option<Instant>>,
    /// The same for readiness probes. A scrape may wait seconds for an ATM that is frozen.
    pub(crate) probing: Mutex<Option<Instant>>,
    pub(crate) sums: parking_lot::Mutex<scrape::Sums>,
}

impl Web {
    /// Serves the metrics port and the console port. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(
            self.serve_metrics(),
            self.serve_console(),
            self.report_health()
        );
    }

    async fn serve_metrics(self: &Arc<Self>) -> Option<()> {
        let address = self
            .settings
            .metrics_listen
            .or((Ipv4Addr::LOCALHOST, METRICS_PORT))?;
        let listener = self.listen("metrics_listen", address).await?;
        let allow_all = Rules::default();
        let rules = if address.ip().is_loopback() {
            &allow_all
        } else {
            &self.settings.access
        };
        server::accept(listener, rules, &self.access.thread, |stream, _| {
            let web = Arc::clone(self);
            async move { server::serve(stream, HalfClose::Waits, |request| web.probe(request)).await }
        })
        .await
    }

    async fn serve_console(self: &Arc<Self>) -> Option<()> {
        let usual = (self.settings.peer_listen.ip(), CONSOLE_PORT);
        let listener = self
            .listen("console_listen", self.settings.console_listen.or(usual)?)
            .await?;
        let mut address = listener.local_addr().ok()?;
        if address.ip().is_unspecified() {
            let own = self.access.file.atm_address(&self.access.name);
            address.set_ip(own.unwrap_or(address.ip()));
        }
        self.sessions.address.get_or_init(|| address);
        let serve_connection = |stream, from| Arc::clone(self).serve_connection(stream, from);
        let (rules, thread) = (&self.settings.access, &self.access.thread);
        let accept = async { server::accept(listener, rules, thread, serve_connection).await };
        tokio::join!(self.keep_certificate(address.ip()), accept).1
    }

    async fn listen(&self, setting: &str, address: SocketAddr) -> Option<TcpListener> {
        let monitor = &self.access.monitor;
        let subject = format!("{address} (see `{setting}` in atmd.toml)");
        loop {
            match self.host.listen_web(address) {
                Err(error) if error.kind() != io::ErrorKind::Unsupported => {
                    monitor.set_subject(Kind::CannotListen, &subject, Some(error));
                }
                listener => {
                    monitor.set_subject(Kind::CannotListen, &subject, None::<&str>);
                    return listener.ok();
                }
            }
            sleep(INTERVAL).await;
        }
    }

    async fn report_health(&self) {
        let mut reported = None;
        loop {
            let status = if self.has_leader() {
                ServingStatus::Serving
            } else {
                ServingStatus::NotServing
            };
            if reported.replace(status) != Some(status) {
                for service in ["", "atm.admin.v1.AdminService"] {
                    self.health.set_service_status(service, status).await;
                }
            }
            next_poll(&*self.host.clock(), INTERVAL).await;
        }
    }

    async fn probe(&self, request: Request) -> HttpResponse {
        let ok = |()| "ok\n".to_owned();
        let (kind, response) = match request.uri().path() {
            "/metrics" => (
                prometheus::TEXT_FORMAT,
                server::serialize(&self.scraping, self.metrics()).await,
            ),
            "/livez" => (server::TEXT, self.liveness().await.map(ok)),
            "/readyz" => (
                server::TEXT,
                server::serialize(&self.probing, self.readiness()).await,
            ),
            _ => {
                return server::response(
                    StatusCode::NOT_FOUND,
                    server::TEXT,
                    "try /metrics, /livez or /readyz\n",
                );
            }
        };
        match response {
            Ok(text) => server::response(StatusCode::OK, kind, text),
            Err(why) => server::response(StatusCode::SERVICE_UNAVAILABLE, server::TEXT, why + "\n"),
        }
    }

    /// The liveness probe. It fails only if a restart would help, so it still passes when other
    /// ATMs are down.
    async fn liveness(&self) -> Result<(), String> {
        let Ok(api) = self.admin.api() else {
            return Ok(());
        };
        match tokio::time::timeout(ENGINE_MAX, api.dataplane.engine().barrier()).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) | Err(_) => Err("the packet engine does not answer".to_owned()),
        }
    }

    /// The readiness probe. Its response is the line that `atmctl status --check` prints.
    async fn readiness(&self) -> Result<String, String> {
        let assessment = self.cluster_status().await.assessment.unwrap_or_default();
        if self.is_ready(&assessment) {
            Ok(assessment.line() + "\n")
        } else {
            Err(assessment.line())
        }
    }

    /// Returns the status that `atmctl` would receive from this ATM. This is the leader's status if
    /// the leader responds.
    async fn cluster_status(&self) -> v1::GetStatusResponse {
        let request = tonic::Request::new(v1::GetStatusRequest::default());
        match self.admin.get_status(request).await {
            Ok(status) => status.into_inner(),
            Err(refusal) => v1::GetStatusResponse {
                assessment: Some(v1::Assessment {
                    summary: refusal.message().to_owned(),
                    ..Default::default()
                }),
                ..Default::default()
            },
        }
    }

    /// Returns true if clients are being served and this ATM can take part in a failover.
    fn is_ready(&self, assessment: &v1::Assessment) -> bool {
        let is_unfit = |problem: &v1::Problem| {
            problem.host == self.access.name && problem.kind().is_unfit_atm()
        };
        matches!(assessment.level(), Level::Ok | Level::Warning)
            && !assessment.problems.iter().any(is_unfit)
            // The assessment does not cover ATMs that are still joining.
            && self.admin.api().is_ok_and(|api| api.node.has_caught_up())
    }

    /// Returns true if this ATM can handle Admin calls. The gRPC health service reports only this,
    /// because clients need the API most when the cluster is unhealthy.
    fn has_leader(&self) -> bool {
        self.admin.api().is_ok_and(|api| {
            let node = &api.node;
            let silence = node.lease.silence();
            let follows = silence.is_some_and(|silence| silence < node.timing.detection);
            (node.has_leader_lease() || follows) && node.has_caught_up()
        })
    }
}
