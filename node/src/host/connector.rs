//! Opens connections to other hosts of the cluster, using TLS if this host has certificates.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::Duration;

use dataplane::network;
use hyper_util::rt::TokioIo;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream};
use tonic::transport::{Channel, Endpoint, Uri};

use super::coalesce::Coalescing;
use crate::host::{Caller, Keyring, RpcConnection};

/// The source ports that identify the daemon of a host without a certificate. Binding them needs
/// CAP_NET_BIND_SERVICE. As in rcmd(3), lower ports are excluded, because an FTP server connects
/// from port 20 to any address that its client names.
pub(super) const PRIVILEGED_PORTS: RangeInclusive<u16> = 512..=1023;

/// This process's source ports. As in the NFS client, the crowded lower range is avoided.
const SOURCE_PORTS: RangeInclusive<u16> = 665..=1023;

/// The ports in [`SOURCE_PORTS`] that a service on this host may want to bind later: Kerberos,
/// spamd, DNS over TLS, rsync, the console, rndc, FTPS, IMAPS and POP3S.
const SERVICE_PORTS: [u16; 11] = [749, 750, 783, 853, 873, 910, 953, 989, 990, 993, 995];

/// A byte stream, with or without TLS.
pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// The socket options of an outgoing connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConnectOptions {
    /// The source address, which defaults to the kernel's choice.
    pub from: Option<IpAddr>,
    /// The connection fails if its data stays unacknowledged for this long (RFC 5482).
    pub ack_timeout: Option<Duration>,
}

/// Returns a channel that connects on first use and reconnects after each failure.
pub(super) fn connect(endpoint: &Endpoint, options: ConnectOptions, keyring: &Keyring) -> Channel {
    let keyring = keyring.clone();
    endpoint.connect_with_connector_lazy(tower::service_fn(move |uri: Uri| {
        let keyring = keyring.clone();
        async move {
            let stream = open(&uri, options, &keyring).await?;
            Ok::<_, io::Error>(TokioIo::new(Coalescing::new(stream)))
        }
    }))
}

async fn open(
    uri: &Uri,
    options: ConnectOptions,
    keyring: &Keyring,
) -> io::Result<Box<dyn Stream>> {
    let to = uri
        .authority()
        .ok_or_else(|| io::Error::other("an endpoint has a host"))?;
    let to: SocketAddr = to.as_str().parse().map_err(io::Error::other)?;
    // Ignore a source address that is not local. The configuration may list a new address before it
    // is assigned to this host, or one that a NAT router translates.
    let from = options.from.filter(|from| network::is_local(*from));
    let limit = |stream: TcpStream| {
        SockRef::from(&stream).set_tcp_user_timeout(options.ack_timeout)?;
        Ok::<_, io::Error>(stream)
    };
    let distrust = keyring.distrust();
    let Some(keys) = keyring.now() else {
        return Ok(Box::new(limit(connect_privileged(from, to).await?)?));
    };
    let stream = limit(connect_from(from, 0, to).await?)?;
    let other = Caller::Host(stream.peer_addr()?.ip());
    match keys.connect(stream).await {
        Ok((issued, stream)) => {
            // Stop replicating to an ATM as soon as its certificate is revoked.
            let revoked = keyring.revocation(&issued.serial);
            let end = async move {
                distrust.run_until_cancelled(revoked.cancelled()).await;
            };
            Ok(Box::new(RpcConnection::new(stream, other, ()).until(end)))
        }
        // While TLS is being rolled out, the peer may not have certificates yet. Retry without TLS.
        Err(error) if has_ended(&error) && !keyring.requires_tls() => {
            Ok(Box::new(limit(connect_privileged(from, to).await?)?))
        }
        Err(error) if has_ended(&error) => Err(io::Error::other(
            "the peer closed the connection: it has no cluster.key, or refuses this address; see its log",
        )),
        Err(error) => Err(error),
    }
}

/// Connects from a privileged port. If this process may not bind one, it uses any port, so that the
/// peer can either accept this host as trusted or explain how to fix the problem.
async fn connect_privileged(from: Option<IpAddr>, to: SocketAddr) -> io::Result<TcpStream> {
    // Start at a random port, because the peer may still hold a connection from an earlier process.
    let random = usize::try_from(RandomState::new().hash_one(()) >> 48).unwrap_or(0);
    let ports = SOURCE_PORTS.cycle().skip(random % SOURCE_PORTS.len());
    let ports = ports.take(SOURCE_PORTS.len());
    let mut in_use = io::ErrorKind::AddrInUse.into();
    for port in ports.filter(|port| !SERVICE_PORTS.contains(port)) {
        let error = match connect_from(from, port, to).await {
            Ok(stream) => return Ok(stream),
            Err(error) => error,
        };
        if error.kind() == io::ErrorKind::PermissionDenied {
            return connect_from(from, 0, to).await;
        }
        // `bind` fails if the port has a listener, and `connect` fails if the port is already
        // connected to this peer.
        if ![io::ErrorKind::AddrInUse, io::ErrorKind::AddrNotAvailable].contains(&error.kind()) {
            return Err(error);
        }
        in_use = error;
    }
    Err(in_use)
}

/// Connects from an address and a port. `None` and 0 leave the choice to the kernel.
async fn connect_from(from: Option<IpAddr>, port: u16, to: SocketAddr) -> io::Result<TcpStream> {
    let (socket, any) = match to {
        SocketAddr::V4(_) => (TcpSocket::new_v4()?, Ipv4Addr::UNSPECIFIED.into()),
        SocketAddr::V6(_) => (TcpSocket::new_v6()?, Ipv6Addr::UNSPECIFIED.into()),
    };
    if from.is_some() || port != 0 {
        // Privileged ports are scarce, so allow a port to be used for several peers and reused in
        // TIME_WAIT.
        socket.set_reuseaddr(port != 0)?;
        socket.bind(SocketAddr::new(from.unwrap_or(any), port))?;
    }
    let stream = socket.connect(to).await?;
    tune(&stream)?;
    Ok(stream)
}

/// Prepares a connection for small messages on which a lease depends.
pub(super) fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    // With the usual backoff from 200 ms, three losses of one segment outlast the default lease.
    // Without backoff, that takes five. See Documentation/networking/tcp-thin.rst in Linux.
    SockRef::from(stream).set_tcp_thin_linear_timeouts(true)
}

/// Returns true if the peer closed or reset the connection without a TLS alert.
pub(super) fn has_ended(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe
    )
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn closed_connections_do_not_use_up_the_privileged_ports() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to = listener.local_addr().unwrap();
        let first = connect_from(None, *SOURCE_PORTS.start(), to).await;
        if first.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
            let _ = writeln!(io::stderr(), "skipped: only root has privileged ports");
            return;
        }
        for _ in 0..3 * SOURCE_PORTS.len() {
            // The side that closes first keeps the port in TIME_WAIT.
            drop(connect_privileged(None, to).await.unwrap());
            let (mut accepted, from) = listener.accept().await.unwrap();
            assert!(PRIVILEGED_PORTS.contains(&from.port()), "{from}");
            assert!(!SERVICE_PORTS.contains(&from.port()), "{from}");
            accepted.read_u8().await.unwrap_err();
        }
    }
}
