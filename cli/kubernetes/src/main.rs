//! `atm-kubernetes` serves Kubernetes Services of type LoadBalancer with a cluster of ATMs.
//!
//! `plan` makes every decision and does no IO. `controller` carries the decisions out, through
//! `atm` and `kubernetes`. The process stores nothing (ADR-0043).

mod atm;
mod controller;
mod kubernetes;
mod plan;

use std::error::Error;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;
use tracing::{error, info};

use crate::atm::Atm;
use crate::kubernetes::Kubernetes;
use crate::plan::{Reservation, Settings};

/// Serves Kubernetes Services of type LoadBalancer with a cluster of ATMs.
///
/// Finds the API server as kubectl does, or else by the service account of its pod.
#[derive(Parser)]
#[command(version)]
struct Args {
    /// The ATMs, separated by commas. The default port is 7410
    #[arg(
        long,
        env = "ATM_ENDPOINTS",
        required = true,
        value_name = "HOST[:PORT]"
    )]
    #[arg(value_delimiter = ',', value_parser = atm::parse_endpoint)]
    endpoints: Vec<String>,
    /// The part's certificate, from `atmctl pki issue --role part NAME`
    #[arg(long, env = "ATM_KEY", value_name = "FILE")]
    key: PathBuf,
    /// Serve the Services with this loadBalancerClass
    #[arg(long, env = "ATM_CLASS", default_value = plan::CLASS)]
    class: String,
    /// Also serve the Services without a loadBalancerClass
    #[arg(long, env = "ATM_DEFAULT_CLASS")]
    default_class: bool,
    /// Take over the part from another cluster, which must be gone
    #[arg(long, env = "ATM_ADOPT")]
    adopt: bool,
    /// The port at which kube-proxy answers /healthz on each node
    #[arg(
        long,
        env = "ATM_NODE_CHECK_PORT",
        default_value_t = 10256,
        value_name = "PORT"
    )]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    node_check_port: u16,
    /// Reserve an address, a network or FIRST-LAST for a namespace. Separate several by commas
    #[arg(long, env = "ATM_RESERVE", value_name = "NAMESPACE=RANGE")]
    #[arg(value_delimiter = ',')]
    reserve: Vec<Reservation>,
    /// The most ports that the Services of one namespace may have [default: no limit]
    #[arg(long, env = "ATM_PORTS_PER_NAMESPACE", value_name = "NUMBER")]
    ports_per_namespace: Option<usize>,
    /// Accept TCP connections at this port once an ATM has accepted the certificate, for a
    /// readiness probe
    #[arg(long, env = "ATM_READY_PORT", value_name = "PORT")]
    ready_port: Option<u16>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let args = Args::parse();
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_target(false)
        .init();
    match run(args).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            error!(%error, "cannot start");
            ExitCode::FAILURE
        }
    }
}

async fn run(args: Args) -> Result<(), Box<dyn Error>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let atm = Atm::new(args.endpoints, args.key)?;
    let kubernetes = Kubernetes::new(kube::Client::try_default().await?);
    let settings = Settings {
        class: args.class,
        default_class: args.default_class,
        adopts: args.adopt,
        node_check_port: args.node_check_port,
        reservations: args.reserve,
        ports_per_namespace: args.ports_per_namespace,
    };
    info!(version = env!("CARGO_PKG_VERSION"), ?settings, "starting");
    // Each write is atomic, so the controller can safely stop between any two writes.
    tokio::select! {
        Err(error) = report_readiness(atm.clone(), args.ready_port) => return Err(error.into()),
        () = controller::run(atm, kubernetes, settings) => return Err("a watch has ended".into()),
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    info!("stopping; the ATMs keep forwarding");
    Ok(())
}

/// Keeps a rollout with a wrong certificate or wrong endpoints from replacing controllers that
/// work.
async fn report_readiness(mut atm: Atm, port: Option<u16>) -> Result<(), String> {
    let Some(port) = port else { return Ok(()) };
    while atm.read(false).await.is_err() {
        sleep(Duration::from_secs(1)).await;
    }
    // The first address covers both IP versions, but fails if the kernel has no IPv6.
    let any = [Ipv6Addr::UNSPECIFIED.into(), Ipv4Addr::UNSPECIFIED.into()];
    let listener = TcpListener::bind(&any.map(|it| SocketAddr::new(it, port))[..]).await;
    let listener = listener.map_err(|error| format!("--ready-port {port}: {error}"))?;
    loop {
        if listener.accept().await.is_err() {
            sleep(Duration::from_secs(1)).await;
        }
    }
}
