//! QUIC with a real server and clients, which send batches of datagrams with GSO.

use std::future::Future;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use quinn::rustls::RootCertStore;
use quinn::rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use quinn::{ClientConfig, Connection, Endpoint, EndpointConfig, ServerConfig, TokioRuntime};
use tokio::runtime::{Builder, Runtime};

use super::checks::{inside, text};
use super::configuration::Ports;
use super::rig::Rig;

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
    pub(super) fn open(rig: &Rig, limit: Duration) -> Result<Self, String> {
        let runtime = runtime().map_err(text)?;
        let mut open = Vec::new();
        for target in rig.targets_at(Ports::QUIC) {
            let any: IpAddr = match target {
                SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
                SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
            };
            for _ in 0..SESSIONS {
                let socket = inside(rig, || UdpSocket::bind((any, 0)))?.map_err(text)?;
                let connecting = connect(&runtime, socket, target).map_err(text)?;
                let connection = within(&runtime, limit, async { connecting.await.map_err(text) })?;
                open.push((connection, None));
            }
        }
        Ok(Self { runtime, open })
    }

    /// Checks that each connection gets its data echoed by the same server as before.
    pub(super) fn exchange(&mut self, limit: Duration) -> Result<(), String> {
        for (connection, server) in &mut self.open {
            let met = within(&self.runtime, limit, exchange(connection))?;
            match server {
                Some(before) if *before != met => {
                    return Err(format!(
                        "a QUIC connection of {before} was answered by {met}"
                    ));
                }
                _ => *server = Some(met),
            }
        }
        Ok(())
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

async fn exchange(connection: &Connection) -> Result<String, String> {
    let payload = vec![b'.'; BYTES];
    let (mut to, mut from) = connection.open_bi().await.map_err(text)?;
    to.write_all(&payload).await.map_err(text)?;
    to.finish().map_err(text)?;
    let reply = from.read_to_end(BYTES + 100).await.map_err(text)?;
    let name = reply.strip_suffix(&payload[..]);
    let name = name.and_then(|name| name.strip_suffix(b" "));
    let name = name.ok_or_else(|| format!("{} bytes came back changed", reply.len()))?;
    Ok(String::from_utf8_lossy(name).into_owned())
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

fn within<T>(
    runtime: &Runtime,
    limit: Duration,
    work: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    let done = async { tokio::time::timeout(limit, work).await };
    let late = |_| format!("QUIC: no answer within {limit:?}");
    runtime.block_on(done).map_err(late)?
}
