//! QUIC with a real server and clients, which send batches of datagrams with GSO.

use std::future::Future;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, LazyLock};

use chaos_tests::cluster::SETTLE_MAX;
use quinn::rustls::RootCertStore;
use quinn::rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use quinn::{ClientConfig, Connection, Endpoint, EndpointConfig, ServerConfig, TokioRuntime};
use tokio::runtime::{Builder, Runtime};

use super::checks::targets;
use super::configuration::Ports;
use crate::fixture::TestCluster;

/// The name of every server, in its certificate.
const NAME: &str = "quic.my.org";
/// Size of each echo: dozens of full datagrams.
const BYTES: usize = 100_000;
/// Connections to each virtual address.
const SESSIONS: usize = 4;

/// The certificate and private key that all servers share.
static IDENTITY: LazyLock<(CertificateDer<'static>, PrivatePkcs8KeyDer<'static>)> =
    LazyLock::new(|| {
        let made = rcgen::generate_simple_self_signed([NAME.to_owned()]);
        let made = made.expect("a fixed name makes a certificate");
        (made.cert.into(), made.signing_key.serialize_der().into())
    });

/// A running server, which stops when dropped.
pub(super) struct QuicServer(#[expect(dead_code, reason = "it runs")] Runtime);

impl QuicServer {
    /// Echoes what clients send to `address`, prefixed with `name` and a space.
    pub(super) fn start(address: SocketAddr, name: &str) -> io::Result<Self> {
        let (certificate, key) = &*IDENTITY;
        let key = PrivateKeyDer::Pkcs8(key.clone_key());
        let config = ServerConfig::with_single_cert(vec![certificate.clone()], key);
        let config = config.map_err(io::Error::other)?;
        let runtime = runtime()?;
        let endpoint = endpoint(&runtime, Some(config), UdpSocket::bind(address)?)?;
        runtime.spawn(serve(endpoint, name.into()));
        Ok(Self(runtime))
    }
}

async fn serve(endpoint: Endpoint, name: Arc<str>) {
    while let Some(incoming) = endpoint.accept().await {
        let name = Arc::clone(&name);
        // Ignore errors here, because the client detects them.
        tokio::spawn(async move {
            let Ok(connection) = incoming.await else {
                return;
            };
            while let Ok((mut to, mut from)) = connection.accept_bi().await {
                let payload = from.read_to_end(BYTES).await.unwrap_or_default();
                let _ = to
                    .write_all(&[name.as_bytes(), b" ", &payload].concat())
                    .await;
                let _ = to.finish();
            }
        });
    }
}

/// Open connections of the client, and the server of each.
pub(super) struct Sessions {
    runtime: Runtime,
    open: Vec<(Connection, Option<String>)>,
}

impl Sessions {
    /// Opens several connections to each VIP.
    pub(super) fn open(cluster: &TestCluster) -> Self {
        let runtime = runtime().unwrap();
        let mut open = Vec::new();
        for target in targets(cluster, Ports::QUIC) {
            let any: IpAddr = match target {
                SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
                SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
            };
            for _ in 0..SESSIONS {
                let socket = cluster
                    .inside("client", || UdpSocket::bind((any, 0)))
                    .unwrap();
                let connecting = connect(&runtime, socket, target).unwrap();
                open.push((within(&runtime, connecting).unwrap(), None));
            }
        }
        Self { runtime, open }
    }

    /// Checks that each connection gets its data echoed by the same server as before.
    pub(super) fn exchange(&mut self) {
        for (connection, server) in &mut self.open {
            let met = within(&self.runtime, exchange(connection));
            assert_eq!(*server.get_or_insert_with(|| met.clone()), met);
        }
    }
}

fn connect(runtime: &Runtime, socket: UdpSocket, to: SocketAddr) -> io::Result<quinn::Connecting> {
    let mut trusted = RootCertStore::empty();
    trusted.add(IDENTITY.0.clone()).map_err(io::Error::other)?;
    let config = ClientConfig::with_root_certificates(Arc::new(trusted));
    let endpoint = endpoint(runtime, None, socket)?;
    let config = config.map_err(io::Error::other)?;
    let _inside = runtime.enter();
    let connecting = endpoint.connect_with(config, to, NAME);
    connecting.map_err(io::Error::other)
}

async fn exchange(connection: &Connection) -> String {
    let payload = vec![b'.'; BYTES];
    let (mut to, mut from) = connection.open_bi().await.unwrap();
    to.write_all(&payload).await.unwrap();
    to.finish().unwrap();
    let reply = from.read_to_end(BYTES + 100).await.unwrap();
    let name = reply.strip_suffix(&payload[..]);
    let name = name.and_then(|name| name.strip_suffix(b" "));
    String::from_utf8_lossy(name.expect("an intact echo")).into_owned()
}

fn runtime() -> io::Result<Runtime> {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build()
}

fn endpoint(
    runtime: &Runtime,
    server: Option<ServerConfig>,
    socket: UdpSocket,
) -> io::Result<Endpoint> {
    let _inside = runtime.enter();
    let config = EndpointConfig::default();
    Endpoint::new(config, server, socket, Arc::new(TokioRuntime))
}

fn within<T>(runtime: &Runtime, work: impl Future<Output = T>) -> T {
    let done = async { tokio::time::timeout(SETTLE_MAX, work).await };
    runtime.block_on(done).expect("a reply by QUIC")
}
