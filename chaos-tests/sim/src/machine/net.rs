//! Adapts turmoil's TCP to tonic.

use std::io;
use std::net::SocketAddr;

use futures_util::future::BoxFuture;
use futures_util::stream;
use hyper_util::rt::TokioIo;
use node::{Caller, Listener, RpcConnection};
use tokio::sync::watch;
use tonic::transport::server::Router;
use tonic::transport::{Channel, Endpoint, Uri};
use turmoil::net::TcpListener;

use super::Conditions;

/// Returns a channel that connects on first use. `conditions` are those of the calling machine.
pub(crate) fn connect(
    endpoint: &Endpoint,
    conditions: Option<watch::Receiver<Conditions>>,
) -> Channel {
    endpoint.connect_with_connector_lazy(tower::service_fn(move |uri: Uri| {
        let is_blocked = conditions
            .as_ref()
            .is_some_and(|it| it.borrow().cannot_connect);
        async move {
            if is_blocked {
                std::future::pending::<()>().await;
            }
            let address = uri
                .authority()
                .and_then(|authority| authority.as_str().parse::<SocketAddr>().ok())
                .ok_or_else(|| io::Error::other("a simulated host has an address"))?;
            let stream = turmoil::net::TcpStream::connect(address).await?;
            Ok::<_, io::Error>(TokioIo::new(stream))
        }
    }))
}

/// A bound socket, and a function that identifies callers by their address.
struct SimListener(TcpListener, fn(SocketAddr) -> Caller);

/// Listens for other hosts, and identifies each by its IP address.
pub(super) async fn listen(address: SocketAddr) -> io::Result<Box<dyn Listener>> {
    bind(address, |from| Caller::Host(from.ip())).await
}

/// Listens in place of the admin socket, and treats every caller as a local user.
pub(super) async fn listen_unix(address: SocketAddr) -> io::Result<Box<dyn Listener>> {
    bind(address, |_| Caller::User("operator".to_owned())).await
}

async fn bind(
    address: SocketAddr,
    identify: fn(SocketAddr) -> Caller,
) -> io::Result<Box<dyn Listener>> {
    let listener: Box<dyn Listener> =
        Box::new(SimListener(TcpListener::bind(address).await?, identify));
    Ok(listener)
}

impl Listener for SimListener {
    fn serve(
        self: Box<Self>,
        services: Router,
    ) -> BoxFuture<'static, Result<(), tonic::transport::Error>> {
        let incoming = stream::unfold(*self, |listener| async move {
            let accepted = listener.0.accept().await;
            let accepted =
                accepted.map(|(stream, from)| RpcConnection::new(stream, listener.1(from), ()));
            Some((accepted, listener))
        });
        Box::pin(services.serve_with_incoming(incoming))
    }
}
