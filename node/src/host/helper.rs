//! The helper: a child process that stays root, and does the six things that the daemon cannot do
//! as an unprivileged user (ADR-0028).
//!
//! Invariant: the helper never touches the network, and trusts nothing in a [`Request`]. It reads
//! atmd.toml itself.
//!
//! The two processes share a `SOCK_SEQPACKET` pair as their standard input. A request is one JSON
//! message, and carries the socket for its reply. Closing that socket cancels the request.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use std::{env, process, thread};

use checks::Login;
use checks::program::ProgramExit;
use rustix::io::retry_on_intr;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};
use rustix::process::{Pid, geteuid, getppid};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::spawn_blocking;
use trust::Authority;

use super::host_filter::LEGACY_LISTS;
use super::{ProcessState, Programs, Run, socket};
use crate::settings::{DEFAULT_PATH, Settings, SettingsError};
use crate::telemetry::print_line;

/// The environment variable that is set if standard input is connected to a helper. The variable
/// and the connection survive the `exec` with which the daemon restarts itself.
pub(super) const VARIABLE: &str = "ATMD_HAS_HELPER";

/// The directory that exists if systemd is the init system (sd_booted(3)).
const SYSTEMD: &str = "/run/systemd/system";

/// The size limit of a message. It fits a program's input or output, escaped as JSON.
const MESSAGE_BYTES_MAX: usize = 128 * 1024;

/// The helper's limit on concurrent requests. The daemon runs at most 136 programs.
const REQUESTS_MAX: usize = 256;

/// The timeout for sending a request to the helper. It also applies to the reply, unless the
/// request runs a program.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
enum Request {
    Run(Run),
    ReadLogin(String),
    /// Looks for a process by name. With `hidepid`, the daemon sees only its own processes.
    FindProcess(String),
    /// Opens atmd.toml, a configuration, key or certificate that it names, or a list of the tables
    /// of iptables, for reading. The reply carries the descriptor.
    OpenFile(PathBuf),
    /// Binds the socket `admin_socket` of atmd.toml. The reply carries the descriptor.
    OpenSocket,
    /// Replaces the CA in the key file with the one in this PEM text.
    ReplaceAuthority(String),
}

/// A result, or the OS error number and the text of an error.
type Reply<T> = Result<T, (Option<i32>, String)>;

/// A message and the descriptor that came with it.
type Received<T> = (T, Option<OwnedFd>);

/// Returns true if this process has a helper, to which its standard input is connected.
pub(super) fn exists() -> bool {
    env::var_os(VARIABLE).is_some()
}

/// Opens atmd.toml, clusterserver.conf, a key or a certificate, even if only root may read it.
pub(super) fn open_file(path: &Path) -> io::Result<File> {
    match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && exists() => {
            ask_for_descriptor(&Request::OpenFile(path.to_owned())).map(File::from)
        }
        opened => opened,
    }
}

/// Reads all of a file that [`open_file`] can open.
pub(crate) fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open_file(path)?.read_to_end(&mut bytes)?;
    Ok(bytes)
}

impl Settings {
    /// Reads and validates a settings file, through the helper if only root may read it. If
    /// there is no file at the default path, all settings have their defaults.
    ///
    /// # Errors
    ///
    /// Fails if the file is a pipe or cannot be read or parsed, or if a value is invalid.
    pub fn load(path: &Path) -> Result<Self, SettingsError> {
        // The helper and the daemon both read the file, and would take a drained pipe for defaults.
        if path.metadata().is_ok_and(|it| it.file_type().is_fifo()) {
            return Err(SettingsError::Value {
                path: path.to_owned(),
                what: "atmd reads its settings more than once: name a file, not a pipe".to_owned(),
            });
        }
        let bytes = match read_file(path) {
            Err(error)
                if error.kind() == io::ErrorKind::NotFound && path == Path::new(DEFAULT_PATH) =>
            {
                Ok(Vec::new())
            }
            bytes => bytes,
        };
        let bytes = bytes.map_err(|source| SettingsError::Read {
            path: path.to_owned(),
            source,
        })?;
        Self::parse(path, &conf::decode(&bytes))
    }
}

/// Binds the admin socket. `path` must be the `admin_socket` setting.
pub(super) async fn open_socket(path: &Path) -> io::Result<UnixListener> {
    if !exists() {
        return socket::bind(path).await;
    }
    let listener = ask_for_descriptor(&Request::OpenSocket)?;
    UnixListener::from_std(listener.into())
}

/// Replaces the CA in the key file. `path` must be the `key` setting.
pub(super) async fn replace_authority(path: &Path, new: Authority) -> io::Result<()> {
    match exists() {
        true => ask(Request::ReplaceAuthority(new.to_pem()), TIMEOUT).await,
        false => write_authority(path.to_owned(), new.to_pem()).await,
    }
}

/// Writes only a CA, and only over another one, so that the daemon cannot choose a file's content.
async fn write_authority(path: PathBuf, text: String) -> io::Result<()> {
    let write = move || Authority::from_pem(&text)?.replace(&path);
    spawn_blocking(write).await?.map_err(io::Error::other)
}

/// Waits until the helper has exited. Never returns in a process without a helper.
pub(crate) async fn ended() -> io::Error {
    if !exists() {
        return std::future::pending().await;
    }
    let (sender, ended) = oneshot::channel();
    // The helper sends nothing more on this socket, so the call returns only when it is closed.
    let watch = move || drop(sender.send(receive::<()>(io::stdin()).err()));
    match thread::Builder::new().name("helper".into()).spawn(watch) {
        Ok(_detached) => ended.await.ok().flatten().unwrap_or_else(closed),
        Err(error) => error,
    }
}

pub(super) async fn run(run: Run) -> ProgramExit {
    let time = run.limits.time.saturating_add(TIMEOUT);
    let ended = ask(Request::Run(run), time).await;
    ended.unwrap_or_else(ProgramExit::NotStarted)
}

pub(super) async fn read_login(path: &str) -> io::Result<Login> {
    ask(Request::ReadLogin(path.to_owned()), TIMEOUT).await
}

pub(super) async fn find_process(name: &str) -> io::Result<ProcessState> {
    ask(Request::FindProcess(name.to_owned()), TIMEOUT).await
}

async fn ask<T: DeserializeOwned>(request: Request, time: Duration) -> io::Result<T> {
    let socket = watched(spawn_blocking(move || submit(&request)).await??)?;
    let reply = socket.async_io(Interest::READABLE, || receive(&socket));
    let (reply, _) = tokio::time::timeout(time, reply).await??;
    from_reply(reply)
}

/// Asks for a descriptor, and blocks until it arrives.
fn ask_for_descriptor(request: &Request) -> io::Result<OwnedFd> {
    let socket = submit(request)?;
    set_socket_timeout(&socket, Timeout::Recv, Some(TIMEOUT))?;
    let (reply, opened) = receive(&socket)?;
    from_reply::<()>(reply)?;
    opened.ok_or_else(|| io::Error::other("no descriptor came from the helper"))
}

/// Sends a request, and returns the socket on which its reply will arrive.
fn submit(request: &Request) -> io::Result<OwnedFd> {
    let (ours, theirs) = pair()?;
    send(io::stdin(), request, Some(theirs.as_fd()))?;
    Ok(ours)
}

/// Starts the helper with this process's arguments, and returns the daemon's end of the connection
/// once the helper is ready.
pub(super) fn start() -> io::Result<OwnedFd> {
    if let Some(invocation) = systemd_invocation().filter(|_| geteuid().is_root()) {
        match start_in_own_unit(&invocation) {
            Ok(connection) => return Ok(connection),
            Err(error) => print_line(format_args!(
                "atmd: programs will run in the sandbox of atmd.service, because systemd-run \
                 cannot start the helper ({error}): install and start dbus, or look for \
                 a denial by SELinux"
            )),
        }
    }
    let mut command = Command::new("/proc/self/exe");
    command.arg0("atmd-helper");
    start_with(command)
}

/// Returns the ID of this run of the unit, if systemd has started this very process.
pub(super) fn systemd_invocation() -> Option<String> {
    let is_child_of_systemd = getppid() == Some(Pid::INIT) && Path::new(SYSTEMD).exists();
    env::var("INVOCATION_ID")
        .ok()
        .filter(|_| is_child_of_systemd)
}

/// Starts the helper in a transient unit, so that programs see the real host, not the sandbox.
fn start_in_own_unit(invocation: &str) -> io::Result<OwnedFd> {
    let mut command = Command::new("systemd-run");
    command
        .args(["--quiet", "--collect", "--pipe"])
        .arg(format!("--unit=atmd-helper-{invocation}-{}", process::id()))
        .arg("--description=ATM, runs the configured programs")
        // The daemons that scripts have started outlive the helper.
        .arg("--property=KillMode=process")
        // The helper is still needed while the host shuts down, and it exits with the daemon.
        .arg("--property=DefaultDependencies=no")
        // needrestart would restart this unit for one of those daemons, and so end atmd.
        .arg("--property=RefuseManualStop=yes")
        .arg(env::current_exe()?);
    start_with(command)
}

/// Adds the helper's arguments to `command`, runs it, and waits until the helper is ready.
fn start_with(mut command: Command) -> io::Result<OwnedFd> {
    let (ours, theirs) = pair()?;
    command.arg("--helper").args(env::args_os().skip(1));
    let mut child = command.stdin(theirs).stdout(Stdio::null()).spawn()?;
    // The command holds the helper's end, which has to close if the helper fails.
    drop(command);
    if let Err(error) = receive::<()>(&ours) {
        let _only_reaped = child.kill().and_then(|()| child.wait());
        return Err(error);
    }
    set_socket_timeout(&ours, Timeout::Send, Some(TIMEOUT))?;
    Ok(ours)
}

/// Serves the daemon until it exits, then kills the programs that are still running. `path` is the
/// file that the settings came from.
pub(crate) fn serve(settings: Settings, path: &Path) -> io::Result<()> {
    // Ignore errors, because only monitoring tools use the process name.
    let _ = rustix::thread::set_name(c"atmd-helper");
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(1).enable_all().build()?;
    let entered = runtime.enter();
    // Ignore these signals: they are meant for the daemon, which needs its helper while it shuts
    // down. The handlers stay installed after the streams are dropped.
    for kind in [
        SignalKind::terminate(),
        SignalKind::interrupt(),
        SignalKind::hangup(),
    ] {
        drop(signal(kind)?);
    }
    drop(entered);
    let (daemon, settings) = (io::stdin(), Arc::new(settings));
    send(&daemon, &(), None)?;
    super::startup_pages::release_startup_pages();
    let slots = Arc::new(Semaphore::new(REQUESTS_MAX));
    while let Ok(slot) = runtime.block_on(Arc::clone(&slots).acquire_owned()) {
        let (request, socket) = match receive(&daemon) {
            Ok((request, Some(socket))) => (request, socket),
            // The daemon detects a dropped request when its reply socket closes.
            Ok((_, None)) => continue,
            Err(error) if error.kind() == io::ErrorKind::InvalidData => continue,
            Err(_closed) => break,
        };
        let (settings, path) = (Arc::clone(&settings), path.to_owned());
        runtime.spawn(async move {
            let _cancelled = respond(request, socket, &settings, &path).await;
            drop(slot);
        });
    }
    runtime.shutdown_timeout(TIMEOUT);
    Ok(())
}

async fn respond(
    request: Request,
    socket: OwnedFd,
    settings: &Settings,
    settings_path: &Path,
) -> io::Result<()> {
    let (mut socket, programs) = (watched(socket)?, Programs::new(settings));
    let opened: io::Result<OwnedFd> = match request {
        Request::Run(run) => {
            let ended = tokio::select! {
                ended = programs.run(run) => ended,
                _closed = socket.read_u8() => return Ok(()),
            };
            if let ProgramExit::NotStarted(error) = ended {
                return send(&socket, &to_reply::<()>(Err(error)), None);
            }
            return send(&socket, &to_reply(Ok(ended)), None);
        }
        Request::ReadLogin(path) => {
            let login = programs.read_login(&path).await;
            return send(&socket, &to_reply(login), None);
        }
        Request::FindProcess(name) => {
            let found = Programs::find_process(&name).await;
            return send(&socket, &to_reply(found), None);
        }
        Request::ReplaceAuthority(text) => {
            let written = write_authority(settings.key.clone(), text).await;
            return send(&socket, &to_reply(written), None);
        }
        Request::OpenFile(path) => {
            let is_named = [&settings.console_certificate, &settings.console_key]
                .into_iter()
                .flatten()
                .chain([&settings.key, &settings.cluster_config])
                .any(|named| *named == path);
            let is_list = LEGACY_LISTS.iter().any(|list| path == Path::new(list));
            if is_named || is_list || path == settings_path {
                spawn_blocking(move || File::open(path))
                    .await?
                    .map(OwnedFd::from)
            } else {
                Err(rustix::io::Errno::ACCESS.into())
            }
        }
        Request::OpenSocket => {
            let bound = socket::bind(&settings.admin_socket).await;
            bound.and_then(UnixListener::into_std).map(OwnedFd::from)
        }
    };
    match opened {
        Ok(opened) => send(&socket, &to_reply(Ok(())), Some(opened.as_fd())),
        Err(error) => send(&socket, &to_reply::<()>(Err(error)), None),
    }
}

fn to_reply<T>(result: io::Result<T>) -> Reply<T> {
    result.map_err(|error| (error.raw_os_error(), error.to_string()))
}

fn from_reply<T>(reply: Reply<T>) -> io::Result<T> {
    reply.map_err(|(number, text)| match number {
        Some(number) => io::Error::from_raw_os_error(number),
        None => io::Error::other(text),
    })
}

fn pair() -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = SocketFlags::CLOEXEC;
    Ok(socketpair(
        AddressFamily::UNIX,
        SocketType::SEQPACKET,
        flags,
        None,
    )?)
}

/// Registers a socket with the runtime.
fn watched(socket: OwnedFd) -> io::Result<UnixStream> {
    let socket = std::os::unix::net::UnixStream::from(socket);
    socket.set_nonblocking(true)?;
    UnixStream::from_std(socket)
}

fn send(
    socket: impl AsFd,
    message: &impl Serialize,
    descriptor: Option<BorrowedFd<'_>>,
) -> io::Result<()> {
    let bytes = serde_json::to_vec(message)?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if descriptor.is_some() {
        control.push(SendAncillaryMessage::ScmRights(descriptor.as_slice()));
    }
    let bytes = [IoSlice::new(&bytes)];
    retry_on_intr(|| sendmsg(&socket, &bytes, &mut control, SendFlags::NOSIGNAL))?;
    Ok(())
}

/// Receives one message. Fails with `InvalidData` if it is malformed or too long.
fn receive<T: DeserializeOwned>(socket: impl AsFd) -> io::Result<Received<T>> {
    let mut bytes = vec![0; MESSAGE_BYTES_MAX];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = retry_on_intr(|| {
        let mut buffers = [IoSliceMut::new(&mut bytes)];
        recvmsg(&socket, &mut buffers, &mut control, RecvFlags::CMSG_CLOEXEC)
    })?;
    if received.bytes == 0 {
        return Err(closed());
    }
    let mut descriptor = None;
    if let Some(RecvAncillaryMessage::ScmRights(mut all)) = control.drain().next() {
        descriptor = all.next();
    }
    // The parser's own error would quote the message, which may hold a password.
    let message = serde_json::from_slice(&bytes[..received.bytes]);
    let message = message.map_err(|_quoting| io::ErrorKind::InvalidData)?;
    Ok((message, descriptor))
}

fn closed() -> io::Error {
    let why = "the connection to atmd-helper has closed";
    io::Error::new(io::ErrorKind::UnexpectedEof, why)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use checks::program::{Call, Privileges, ProgramLimits};

    use super::*;

    /// Simulates a compromised daemon that sends arbitrary requests.
    #[tokio::test]
    async fn requests_get_no_more_than_the_settings_allow() {
        let key = tempfile::NamedTempFile::new().unwrap();
        fs::write(&key, "name:secret").unwrap();
        let settings = toml::from_str(&format!("key = {:?}", key.path())).unwrap();
        let ask = async |request| -> io::Result<Option<OwnedFd>> {
            let (ours, theirs) = pair()?;
            respond(request, theirs, &settings, Path::new("/atmd.toml")).await?;
            let (reply, opened) = receive(&ours)?;
            from_reply::<()>(reply).map(|()| opened)
        };
        let opened = ask(Request::OpenFile(key.path().to_owned())).await.unwrap();
        let text = io::read_to_string(File::from(opened.unwrap())).unwrap();
        assert_eq!(text, "name:secret");

        let shell = Run {
            path: "/bin/sh".to_owned(),
            rights: Privileges::Full("root".to_owned()),
            call: Call {
                input: "id".to_owned(),
                ..Call::default()
            },
            limits: ProgramLimits::within(TIMEOUT),
        };
        for (request, named) in [
            (Request::OpenFile("/etc/passwd".into()), "Permission denied"),
            (
                Request::ReadLogin(key.path().display().to_string()),
                "`logins = ",
            ),
            (Request::Run(shell), "`programs = "),
            (
                Request::ReplaceAuthority("#!/bin/sh".into()),
                "no certificate",
            ),
            (
                Request::ReplaceAuthority(Authority::create().unwrap().to_pem()),
                "no certificate",
            ),
        ] {
            let error = ask(request).await.unwrap_err().to_string();
            assert!(error.contains(named), "{error}");
        }
    }
}
