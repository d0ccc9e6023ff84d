//! Runs Rust code inside a host's network namespace.

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::time::Duration;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::error::LabError;

/// Runs `work` on a thread in the network namespace `namespace`.
///
/// Sockets opened by `work` stay in that namespace wherever they are used afterwards. A panic in
/// `work` propagates to the caller.
pub fn in_namespace<T: Send>(
    namespace: &str,
    work: impl FnOnce() -> T + Send,
) -> Result<T, LabError> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            enter(namespace)?;
            Ok(work())
        });
        thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Returns a function that permanently moves its calling thread into `namespace` and connects to
/// `to`.
pub fn connector(
    namespace: &str,
    to: SocketAddr,
    limit: Duration,
) -> impl Fn() -> io::Result<TcpStream> + Clone + Send + Sync + 'static + use<> {
    thread_local! {
        static INSIDE: Cell<bool> = const { Cell::new(false) };
    }
    let namespace = namespace.to_owned();
    move || {
        if !INSIDE.get() {
            enter(&namespace).map_err(io::Error::other)?;
            INSIDE.set(true);
        }
        TcpStream::connect_timeout(&to, limit)
    }
}

/// Moves the calling thread into `namespace` permanently.
pub(crate) fn enter(namespace: &str) -> Result<(), LabError> {
    let path = Path::new("/run/netns").join(namespace);
    let file = File::open(&path).map_err(LabError::io(format!("open {}", path.display())))?;
    move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))
        .map_err(|e| LabError::io(format!("enter the network namespace {namespace}"))(e.into()))
}
