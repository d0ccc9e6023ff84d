//! Runs an external program as a health check: `<program> <ip> <port> <socktype>`.
//!
//! Invariant: the program's whole process group is killed when the call ends, unless the program
//! has [`Privileges::Full`] and has exited by itself.

mod owners;
mod rights;

use std::convert::Infallible;
use std::fmt;
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, Signal, kill_process_group, pidfd_open};
use serde::{Deserialize, Serialize};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncReadExt as _, Interest};
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};

pub use rights::Privileges;

use crate::built_in::Target;
use crate::text::quoted;

/// The time to wait for a killed program to exit. A process blocked on a disk or file server may
/// never exit, so after this time it is reaped in the background.
const REAP_TIME_MAX: Duration = Duration::from_secs(1);

/// Limits the number of daemons whose output is still being read.
static DAEMONS: Semaphore = Semaphore::const_new(256);

/// Resource limits for an external program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramLimits {
    /// The maximum run time.
    pub time: Duration,
    /// The number of output bytes to keep. Further output is read and discarded, so the program
    /// never blocks on a full pipe.
    pub output_bytes: usize,
}

impl ProgramLimits {
    /// Returns limits with the given run time and 4 KiB of output, enough for an error message.
    #[must_use]
    pub fn within(time: Duration) -> Self {
        Self {
            time,
            output_bytes: 4096,
        }
    }
}

/// A program's standard output and standard error, interleaved as written.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Output {
    /// The output, truncated to `ProgramLimits::output_bytes`.
    pub bytes: Vec<u8>,
    /// The number of output bytes that were discarded because of the limit.
    pub dropped: u64,
}

/// The length from which an argument is [withheld](ProgramExit::without).
const SECRET_BYTES_MIN: usize = 6;

/// The result of running a program. Displays as one line.
#[derive(Debug, Serialize, Deserialize)]
pub enum ProgramExit {
    /// The program exited. Status 0 means that the service is healthy.
    Exited { code: i32, output: Output },
    /// The program was killed by a signal that this process did not send.
    Signalled { signal: i32, output: Output },
    /// The program was killed at the time limit.
    TimedOut { output: Output },
    /// The program could not be started or monitored.
    #[serde(skip)]
    NotStarted(io::Error),
}

impl ProgramExit {
    /// Returns true if the program exited with status 0.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        matches!(self, Self::Exited { code: 0, .. })
    }

    /// Returns true if the program exited, with any status, and its captured output contains
    /// `text`.
    #[must_use]
    pub fn has_printed(&self, text: &[u8]) -> bool {
        let Self::Exited { output, .. } = self else {
            return false;
        };
        text.is_empty() || output.bytes.windows(text.len()).any(|part| part == text)
    }

    /// Removes the configured `args` from the output. They may be secret, and error messages often
    /// repeat them. A short one is left, because it would also match parts of other words.
    #[must_use]
    pub fn without(mut self, args: &[String]) -> Self {
        if let Self::Exited { output, .. }
        | Self::Signalled { output, .. }
        | Self::TimedOut { output } = &mut self
        {
            let mut secrets = Vec::from_iter(args.iter().filter(|it| it.len() >= SECRET_BYTES_MIN));
            // One argument may contain another.
            secrets.sort_by_key(|it| std::cmp::Reverse(it.len()));
            let text = String::from_utf8_lossy(&output.bytes).into_owned();
            let hide = |text: String, secret: &String| text.replace(secret, "***");
            output.bytes = secrets.into_iter().fold(text, hide).into_bytes();
        }
        self
    }
}

impl fmt::Display for ProgramExit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let output = match self {
            Self::Exited { code, output } => {
                write!(f, "exit status {code}")?;
                output
            }
            Self::Signalled { signal, output } => {
                write!(f, "ended by signal {signal}")?;
                output
            }
            Self::TimedOut { output } => {
                f.write_str("killed at the time limit")?;
                output
            }
            Self::NotStarted(error) => return write!(f, "cannot be started: {error}"),
        };
        match output.bytes.trim_ascii() {
            [] => Ok(()),
            program_output => write!(f, ": {}", quoted(program_output)),
        }
    }
}

/// The arguments and input for a program.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Call {
    pub arguments: Vec<String>,
    /// The standard input. Must not exceed 4096 bytes, the minimum capacity of a pipe (pipe(7)).
    pub input: String,
    /// The value of the `ATM_EPOCH` environment variable, or `None` to leave it unset.
    pub epoch: Option<u64>,
}

impl Call {
    /// Builds a call with the arguments `<ip> <port> <socktype>` and no input.
    #[must_use]
    pub fn for_target(target: &Target) -> Self {
        Self {
            arguments: vec![
                target.address.to_string(),
                target.port.to_string(),
                target.transport.socktype().to_string(),
            ],
            ..Self::default()
        }
    }
}

/// Runs `program` with the arguments and input of `call`, in a new process group.
///
/// The whole group gets SIGKILL when the time limit passes, the future is dropped, or a restricted
/// program exits. A program that has not exited one second later is abandoned.
///
/// `program` must be an absolute path. It is not run if a user other than root or this process's
/// user could replace it.
///
/// The working directory is `/`, and the environment contains only `PATH` and the call's epoch.
/// Requires pidfds (Linux 5.3) and a tokio runtime with IO and time enabled.
pub async fn run_with(
    program: &Path,
    rights: &Privileges,
    call: Call,
    limits: &ProgramLimits,
) -> ProgramExit {
    let mut running = match Running::start(program, rights, call).await {
        Ok(running) => running,
        Err(error) => return ProgramExit::NotStarted(error),
    };
    let may_start_daemons = matches!(rights, Privileges::Full(_));
    let ended = running.supervise(limits, may_start_daemons).await;
    if may_start_daemons && let Ok(permit) = DAEMONS.try_acquire() {
        // A daemon may have inherited the pipe, and would get SIGPIPE if nobody read from it.
        let mut output = running.program_output;
        tokio::spawn(async move {
            let _closed = tokio::io::copy(&mut output, &mut tokio::io::sink()).await;
            drop(permit);
        });
    }
    ended
}

struct Running {
    group: Group,
    /// A pidfd that becomes readable when the program exits. Polling it does not reap the process,
    /// so the PID cannot be reused yet.
    ended: AsyncFd<OwnedFd>,
    program_output: pipe::Receiver,
}

impl Running {
    /// Starts the program from a new thread, so that dropping privileges and blocking on a file
    /// server or directory service affect only that thread.
    async fn start(program: &Path, rights: &Privileges, call: Call) -> io::Result<Self> {
        let (program, rights) = (program.to_owned(), rights.clone());
        let runtime = Handle::current();
        let (sender, started) = oneshot::channel();
        let starter = thread::Builder::new().name("program".to_owned());
        starter.spawn(move || {
            let _entered = runtime.enter();
            let command = owners::check(&program).and_then(|()| rights.command(&program));
            // If the caller was cancelled, the send fails and drops the `Running`, which kills the
            // program.
            let _ = sender.send(command.and_then(|command| Self::spawn(command, &call)));
        })?;
        started.await.map_err(io::Error::other)?
    }

    fn spawn(mut command: Command, call: &Call) -> io::Result<Self> {
        let input = if call.input.is_empty() {
            Stdio::null()
        } else {
            let (input, mut feed) = io::pipe()?;
            feed.write_all(call.input.as_bytes())?;
            input.into()
        };
        let (read, write) = io::pipe()?;
        let program_output = pipe::Receiver::from_owned_fd(read.into())?;
        command
            .args(&call.arguments)
            .env_clear()
            .env("PATH", rights::search_path())
            .envs(call.epoch.map(|epoch| (rights::EPOCH, epoch.to_string())))
            .current_dir("/")
            .stdin(input)
            .stdout(write.try_clone()?)
            .stderr(write)
            .process_group(0)
            .kill_on_drop(true);
        let group = Group(command.spawn().map_err(add_permission_hint)?);
        let pid = group.pid().ok_or_else(|| io::Error::other("no process"))?;
        let pidfd = pidfd_open(pid, PidfdFlags::empty())?;
        Ok(Self {
            group,
            ended: watched(pidfd)?,
            program_output,
        })
    }

    async fn supervise(&mut self, limits: &ProgramLimits, may_start_daemons: bool) -> ProgramExit {
        let mut output = Output::default();
        let ended = tokio::select! {
            biased;
            ended = self.ended.readable() => Some(ended.map(drop)),
            () = tokio::time::sleep(limits.time) => None,
            never = collect_output(&mut self.program_output, &mut output, limits.output_bytes) => match never {},
        };
        if !(may_start_daemons && matches!(ended, Some(Ok(())))) {
            self.group.kill();
        }
        let reaped = tokio::time::timeout(REAP_TIME_MAX, self.group.0.wait()).await;
        drain(&self.program_output, &mut output, limits.output_bytes);
        match (ended, reaped) {
            (Some(Err(error)), _) | (_, Ok(Err(error))) => ProgramExit::NotStarted(error),
            (Some(Ok(())), Ok(Ok(status))) => outcome(status, output),
            (None, _) | (_, Err(_)) => ProgramExit::TimedOut { output },
        }
    }
}

fn add_permission_hint(error: io::Error) -> io::Error {
    if error.kind() != io::ErrorKind::PermissionDenied {
        return error;
    }
    let why = format!("{error}: the user that it runs as must be able to read and run it");
    io::Error::new(error.kind(), why)
}

#[expect(
    deprecated,
    reason = "its successor is unsafe for types that lie about their descriptor, which OwnedFd does not"
)]
fn watched(pidfd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::with_interest(pidfd, Interest::READABLE)
}

fn outcome(status: ExitStatus, output: Output) -> ProgramExit {
    match (status.code(), status.signal()) {
        (Some(code), _) => ProgramExit::Exited { code, output },
        (None, signal) => ProgramExit::Signalled {
            signal: signal.unwrap_or_default(),
            output,
        },
    }
}

/// Collects the program's output. Never returns, because a program can close its output and keep
/// running.
async fn collect_output(
    program_output: &mut pipe::Receiver,
    output: &mut Output,
    bytes_max: usize,
) -> Infallible {
    let mut chunk = [0; 4096];
    loop {
        match program_output.read(&mut chunk).await {
            Ok(count @ 1..) => output.add(&chunk[..count], bytes_max),
            Ok(0) | Err(_) => std::future::pending().await,
        }
    }
}

/// Reads what is left in the pipe, without waiting for other processes that still hold the write
/// end.
fn drain(program_output: &pipe::Receiver, output: &mut Output, bytes_max: usize) {
    let mut chunk = [0; 4096];
    while output.bytes.len() < bytes_max {
        match program_output.try_read(&mut chunk) {
            Ok(count @ 1..) => output.add(&chunk[..count], bytes_max),
            Ok(0) | Err(_) => return,
        }
    }
}

impl Output {
    fn add(&mut self, bytes: &[u8], bytes_max: usize) {
        let room = bytes_max.saturating_sub(self.bytes.len());
        let (kept, dropped) = bytes.split_at(room.min(bytes.len()));
        self.bytes.extend_from_slice(kept);
        self.dropped = self.dropped.saturating_add(dropped.len() as u64);
    }
}

/// A program's process group. The group is killed before its leader is reaped, so the group ID
/// cannot have been reused.
struct Group(Child);

impl Group {
    /// Returns the leader's PID, or `None` once it has been reaped.
    fn pid(&self) -> Option<Pid> {
        let id = i32::try_from(self.0.id()?).ok()?;
        Pid::from_raw(id)
    }

    fn kill(&self) {
        if let Some(pid) = self.pid() {
            // The kill fails only if the processes have already exited or changed user. Nothing can
            // be done in either case.
            let _ended_already = kill_process_group(pid, Signal::KILL);
        }
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.kill();
    }
}
