//! The Unix socket for local administrators. File permissions control access, and the kernel
//! identifies the connecting user.

use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt, chown};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream;
use nix::unistd::{Group, Uid, User};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tonic::transport::server::Router;

use super::Caller;
use super::Listener;
use super::connection::RpcConnection;

/// Members of this group, if it exists, may use the socket in addition to root.
const GROUP: &str = "atm";

/// The connection limit, enough for operators and monitoring programs. Further clients wait.
const SLOTS_MAX: usize = 256;

/// The delay after a failed accept.
const PAUSE: Duration = Duration::from_millis(100);

/// Binds the socket, replacing a stale one. Fails if another process is still listening on it.
pub(super) async fn bind(path: &Path) -> io::Result<UnixListener> {
    let is_left_over = path
        .symlink_metadata()
        .is_ok_and(|there| there.file_type().is_socket());
    if is_left_over {
        if UnixStream::connect(path).await.is_ok() {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        std::fs::remove_file(path)?;
    } else if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory)?;
    }
    // The umask lets only the owner connect until the permissions are set below.
    let listener = UnixListener::bind(path)?;
    if let Ok(Some(group)) = Group::from_name(GROUP) {
        chown(path, None, Some(group.gid.as_raw()))?;
    }
    std::fs::set_permissions(path, PermissionsExt::from_mode(0o660))?;
    Ok(listener)
}

/// Returns the name of the user at the other end of a connection.
fn user(stream: &UnixStream) -> io::Result<String> {
    let uid = stream.peer_cred()?.uid();
    let user = User::from_uid(Uid::from_raw(uid)).ok().flatten();
    Ok(user.map_or_else(|| format!("uid {uid}"), |user| user.name))
}

impl Listener for UnixListener {
    fn serve(
        self: Box<Self>,
        services: Router,
    ) -> BoxFuture<'static, Result<(), tonic::transport::Error>> {
        let slots = Arc::new(Semaphore::new(SLOTS_MAX));
        let incoming = stream::unfold((*self, slots), |(listener, slots)| async move {
            let slot = Arc::clone(&slots).acquire_owned().await.ok()?;
            let (stream, user) = loop {
                let accepted = listener.accept().await;
                match accepted.and_then(|(stream, _)| Ok((user(&stream)?, stream))) {
                    Ok((user, stream)) => break (stream, user),
                    // Avoid a busy loop while file descriptors are exhausted.
                    Err(_) => tokio::time::sleep(PAUSE).await,
                }
            };
            let connection = RpcConnection::new(stream, Caller::User(user), slot);
            Some((Ok::<_, io::Error>(connection), (listener, slots)))
        });
        Box::pin(services.serve_with_incoming(incoming))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_socket_that_nobody_serves_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run/admin.sock");
        let first = bind(&path).await.unwrap();
        let mode = path.metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o660);
        let second = bind(&path).await.map(drop).unwrap_err();
        assert_eq!(second.kind(), io::ErrorKind::AddrInUse);
        drop(first);
        // A child that another test has forked keeps the socket open until it calls exec.
        let closed = async {
            while UnixStream::connect(&path).await.is_ok() {
                tokio::time::sleep(PAUSE).await;
            }
        };
        let closed = tokio::time::timeout(Duration::from_secs(30), closed).await;
        closed.expect("the first socket is closed");
        bind(&path).await.unwrap();
        std::fs::remove_file(&path).unwrap();
        std::fs::write(&path, "somebody's file").unwrap();
        assert!(bind(&path).await.is_err());
        assert_eq!(std::fs::read(&path).unwrap(), b"somebody's file");
    }
}
