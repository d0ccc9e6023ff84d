//! The HTTP endpoints: metrics and probes on one port, and the console on another.
//!
//! Invariant: no failure here stops the process or keeps it from starting. A port that cannot be
//! opened only raises a notice.

mod console;
mod metrics;
mod server;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::api::AdminService;
use crate::cluster::rpc::access::{Access, Sessions};
use crate::host::Host;
use crate::rules::Rules;
use crate::settings::Settings;
use server::{HttpResponse, Request};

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
    /// Serializes metrics scrapes, and holds the earliest time at which the next scrape may start.
    pub(crate) scraping: Mutex<Option<Instant>>,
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
            async move { server::serve(stream, |request| web.probe(request)).await }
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
            address.set_ip(self.own_address().unwrap_or(address.ip()));
        }
        self.sessions.address.get_or_init(|| address);
        let serve_connection = |stream, from| Arc::clone(self).serve_connection(stream, from);
        server::accept(
            listener,
            &self.settings.access,
            &self.access.thread,
            serve_connection,
        )
        .await
    }

    fn own_address(&self) -> Option<IpAddr> {
        let mut atms = self.access.file.atms().into_iter();
        atms.find_map(|(name, address)| (name == self.access.name).then_some(address))
    }

    async fn listen(&self, setting: &str, address: SocketAddr) -> Option<TcpListener> {
        loop {
            let (name, readiness) = (&self.access.name, &self.access.readiness);
            match self.host.listen_web(address) {
                Err(error) if error.kind() != io::ErrorKind::Unsupported => {
                    let why = format!(
                        "{name} cannot listen on {address} (see `{setting}` in atmd.toml): {error}"
                    );
                    readiness.notice(setting, [why].into());
                }
                listener => {
                    readiness.notice(setting, [].into());
                    return listener.ok();
                }
            }
            sleep(INTERVAL).await;
        }
    }

    async fn report_health(&self) {
        let mut reported = None;
        loop {
            let status = self
                .readiness()
                .map_or(ServingStatus::NotServing, |()| ServingStatus::Serving);
            if reported.replace(status) != Some(status) {
                for service in ["", "atm.admin.v1.AdminService"] {
                    self.health.set_service_status(service, status).await;
                }
            }
            sleep(INTERVAL).await;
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
            "/readyz" => (server::TEXT, self.readiness().map(ok)),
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

    /// The liveness probe. It fails only if a restart would help, so losing other ATMs does not
    /// fail it.
    async fn liveness(&self) -> Result<(), String> {
        let Ok(api) = self.admin.api() else {
            return Ok(());
        };
        match tokio::time::timeout(ENGINE_MAX, api.dataplane.engine().barrier()).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) | Err(_) => Err("the packet engine does not answer".to_owned()),
        }
    }

    /// The readiness probe. An ATM is ready if it is active or follows a leader, has caught up, and
    /// has no fault.
    fn readiness(&self) -> Result<(), String> {
        let api = self
            .admin
            .api()
            .map_err(|_| "this ATM belongs to no group yet")?;
        let follows = api
            .node
            .lease
            .silence()
            .is_some_and(|silence| silence < api.node.timing.detection);
        if !api.node.is_active() && !follows {
            return Err("this ATM is not active and has no contact with a leader".to_owned());
        }
        if !api.node.has_caught_up() {
            return Err("this ATM has not caught up with its group yet".to_owned());
        }
        api.node.fault().map_or(Ok(()), Err)
    }
}
