//! Opens connections to other hosts of the cluster, using TLS if this host has keys.

use std::io;
use std::net::{IpAddr, SocketAddr};

use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpSocket;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::host::{Caller, Keyring, RpcConnection};

/// A byte stream, with or without TLS.
pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Returns a channel that connects on first use and reconnects after each failure.
pub(super) fn connect(endpoint: &Endpoint, from: Option<IpAddr>, keyring: &Keyring) -> Channel {
    let keyring = keyring.clone();
    endpoint.connect_with_connector_lazy(tower::service_fn(move |uri: Uri| {
        let keyring = keyring.clone();
        async move { open(&uri, from, &keyring).await.map(TokioIo::new) }
    }))
}

async fn open(uri: &Uri, from: Option<IpAddr>, keyring: &Keyring) -> io::Result<Box<dyn Stream>> {
    let to = uri
        .authority()
        .ok_or_else(|| io::Error::other("an endpoint has a host"))?;
    let to: SocketAddr = to.as_str().parse().map_err(io::Error::other)?;
    let plain = async || {
        let socket = if to.is_ipv4() {
            TcpSocket::new_v4()?
        } else {
            TcpSocket::new_v6()?
        };
        from.map_or(Ok(()), |from| socket.bind((from, 0).into()))?;
        let stream = socket.connect(to).await?;
        stream.set_nodelay(true)?;
        Ok::<_, io::Error>(stream)
    };
    let stream = plain().await?;
    let Some(keys) = keyring.now() else {
        return Ok(Box::new(stream));
    };
    let other = Caller::Host(stream.peer_addr()?.ip());
    match keys.connect(stream).await {
        Ok((issued, stream)) => {
            // Stop replicating to an ATM as soon as its certificate is revoked.
            let revoked = keyring.revocation(&issued.serial).cancelled_owned();
            Ok(Box::new(
                RpcConnection::new(stream, other, ()).until(revoked),
            ))
        }
        // While TLS is being rolled out, the peer may not have keys yet. Retry without TLS.
        Err(error) if has_ended(&error) && !keyring.requires_tls() => Ok(Box::new(plain().await?)),
        Err(error) if has_ended(&error) => Err(io::Error::other(
            "the peer closed the connection: it has no cluster.key, or refuses this address; see its log",
        )),
        Err(error) => Err(error),
    }
}

/// Returns true if the peer closed or reset the connection without a TLS alert.
fn has_ended(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe
    )
}
