//! turmoil's TCP in the shape that tonic takes.

use std::io;
use std::net::SocketAddr;

use futures_util::future::BoxFuture;
use futures_util::stream;
use hyper_util::rt::TokioIo;
use node::{Caller, Connection, Listener};
use tonic::transport::server::Router;
use tonic::transport::{Channel, Endpoint, Uri};

use turmoil::net::TcpListener;

/// A channel that connects when it is first used.
pub(crate) fn connect(endpoint: &Endpoint) -> Channel {
    endpoint.connect_with_connector_lazy(tower::service_fn(|uri: Uri| async move {
        let address = uri
            .authority()
            .and_then(|authority| authority.as_str().parse::<SocketAddr>().ok())
            .ok_or_else(|| io::Error::other("a simulated host has an address"))?;
        let stream = turmoil::net::TcpStream::connect(address).await?;
        Ok::<_, io::Error>(TokioIo::new(stream))
    }))
}

/// An address that was taken, and who everybody is that connects there.
struct Taken(TcpListener, fn(SocketAddr) -> Caller);

/// Takes an address for other hosts, of which a simulated one knows the address.
pub(super) async fn listen(address: SocketAddr) -> io::Result<Box<dyn Listener>> {
    take(address, |from| Caller::Host(from.ip())).await
}

/// Takes an address in place of the socket for administrators.
pub(super) async fn listen_here(address: SocketAddr) -> io::Result<Box<dyn Listener>> {
    take(address, |_| Caller::User("operator".to_owned())).await
}

async fn take(address: SocketAddr, who: fn(SocketAddr) -> Caller) -> io::Result<Box<dyn Listener>> {
    let taken: Box<dyn Listener> = Box::new(Taken(TcpListener::bind(address).await?, who));
    Ok(taken)
}

impl Listener for Taken {
    fn serve(
        self: Box<Self>,
        services: Router,
    ) -> BoxFuture<'static, Result<(), tonic::transport::Error>> {
        let incoming = stream::unfold(*self, |taken| async move {
            let accepted = taken.0.accept().await;
            let accepted =
                accepted.map(|(stream, from)| Connection::new(stream, taken.1(from), ()));
            Some((accepted, taken))
        });
        Box::pin(services.serve_with_incoming(incoming))
    }
}
