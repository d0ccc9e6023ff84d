//! The [`Host`] of a witness, which votes and stores the log but never handles packets.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dataplane::network::RouteTable;
use dataplane::{Clock, EngineConfig, Handle, LeaseCell, Port, StartError, SyncEvents};
use dataplane_core::{Interface, MacAddr};
use futures_util::future::BoxFuture;
use tonic::transport::{Channel, Endpoint};

use super::Keyring;
use crate::rules::Rules;

use super::{
    ConnectOptions, Host, HostFirewall, IfaceView, Listener, LogContents, LogDisk, LogLimits,
    Pings, Routes, StaticNetwork, View,
};

/// The packet engine's polling interval. On a witness, the engine only applies table updates.
const ENGINE_STEP: Duration = Duration::from_millis(20);

/// Wraps a host so that it opens no network interface and installs no firewall rules.
pub(crate) struct WitnessHost(pub(crate) Arc<dyn Host>);

struct NullPort;

impl Port for NullPort {
    fn receive(&self) -> Option<(Vec<u8>, Duration)> {
        None
    }

    fn send(&self, _: &[u8]) {}
}

/// Returns a network state with no routes or addresses.
fn empty_network() -> StaticNetwork {
    StaticNetwork(View {
        ifaces: vec![IfaceView::default()],
        routes: Arc::new(RouteTable::default()),
        own: Vec::new(),
    })
}

impl Host for WitnessHost {
    fn name(&self) -> String {
        self.0.name()
    }

    fn reserves_low_ports(&self) -> bool {
        self.0.reserves_low_ports()
    }

    fn addresses(&self) -> Vec<IpAddr> {
        self.0.addresses()
    }

    fn clock(&self) -> Arc<dyn Clock> {
        self.0.clock()
    }

    fn random(&self) -> u64 {
        self.0.random()
    }

    fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        self.0.run_blocking(work)
    }

    fn connect(&self, endpoint: &Endpoint, options: ConnectOptions, keyring: &Keyring) -> Channel {
        self.0.connect(endpoint, options, keyring)
    }

    fn watch_filter(&self) -> Box<dyn FnMut() -> bool + Send> {
        self.0.watch_filter()
    }

    fn listen<'a>(
        &'a self,
        address: SocketAddr,
        rules: &'a Rules,
        keyring: &'a Keyring,
        known: [&'a [IpAddr]; 2],
    ) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        self.0.listen(address, rules, keyring, known)
    }

    fn listen_unix<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        self.0.listen_unix(path)
    }

    fn listen_web(&self, address: SocketAddr) -> io::Result<tokio::net::TcpListener> {
        self.0.listen_web(address)
    }

    fn disk_usage(&self, directory: &Path) -> Option<(u64, u64)> {
        self.0.disk_usage(directory)
    }

    fn probe_disk(&self, directory: &Path) -> BoxFuture<'static, io::Result<()>> {
        self.0.probe_disk(directory)
    }

    fn open_log(
        &self,
        directory: &Path,
        may_create: bool,
    ) -> io::Result<(Box<dyn LogDisk>, LogContents)> {
        self.0.open_log(directory, may_create)
    }

    fn spawn_thread(&self, name: &str, work: BoxFuture<'static, ()>) -> io::Result<()> {
        self.0.spawn_thread(name, work)
    }

    fn log_limits(&self) -> LogLimits {
        self.0.log_limits()
    }

    fn routes(&self, _: &[String], _: Option<Ipv6Addr>) -> io::Result<Box<dyn Routes>> {
        Ok(Box::new(empty_network()))
    }

    fn firewall(&self, _: &[String]) -> Box<dyn HostFirewall> {
        Box::new(empty_network())
    }

    fn pings(&self) -> Option<Pings> {
        self.0.pings()
    }

    fn start_engine(
        &self,
        mut config: EngineConfig,
        lease: Arc<LeaseCell>,
    ) -> Result<(Handle, SyncEvents), StartError> {
        let interface = Interface {
            mac: MacAddr([0; 6]),
            address: None,
            prefix_len: 32,
            address6: None,
            link_local: None,
            mtu: 1500,
        };
        config.ifaces = vec!["".into()];
        let port: Arc<dyn Port> = Arc::new(NullPort);
        let (handle, events, mut stepper) =
            dataplane::start_stepped(config, &[(interface, port)], self.clock(), lease)?;
        tokio::spawn(async move {
            loop {
                // Each step applies only some of the pending sync records.
                while stepper.is_due() {
                    if !stepper.step() {
                        return;
                    }
                    tokio::task::yield_now().await;
                }
                tokio::time::sleep(ENGINE_STEP).await;
            }
        });
        Ok((handle, events))
    }
}

#[cfg(test)]
mod tests {
    use dataplane::{OffloadMode, PortKind};
    use dataplane_core::Limits;
    use model::connections::{ConnectionChange, ConnectionKey};
    use model::ids::{ServerId, VirtualServiceId};
    use tokio::time::Instant;

    use super::*;
    use crate::host::Linux;

    #[tokio::test(start_paused = true)]
    async fn a_witness_takes_records_as_fast_as_they_come() {
        let config = EngineConfig {
            ifaces: Vec::new(),
            port: PortKind::Ring,
            offload: OffloadMode::Off,
            has_services: true,
            limits: Limits { pending_max: 1 },
        };
        let host = WitnessHost(Arc::new(Linux));
        let (engine, _events) = host.start_engine(config, Arc::default()).unwrap();
        let open = |port| {
            let key = ConnectionKey {
                client: std::net::Ipv4Addr::LOCALHOST.into(),
                port,
                service: VirtualServiceId(1),
                vip_port: 80,
            };
            ConnectionChange::Open(key, ServerId(1).into())
        };
        let begun = Instant::now();
        engine
            .commit((0..50_000).map(open).collect())
            .await
            .unwrap();
        assert_eq!(engine.connections().await, Ok(50_000));
        assert!(begun.elapsed() <= 2 * ENGINE_STEP, "{:?}", begun.elapsed());
    }
}
