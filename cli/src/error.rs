//! The errors of `atmctl`, with their messages and exit codes.

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use dataplane_replay::CaptureError;

use crate::endpoint::Endpoint;
use crate::output;

/// An error that ends a command. Each variant calls for a different remedy.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CliError {
    /// The cluster rejected the request, and nothing was changed.
    #[error("refused: {0}")]
    Refused(String),
    /// The configuration file has errors, which have already been printed.
    #[error("{file}: the configuration is invalid")]
    Invalid { file: String },
    #[error("cannot read {}: {}", path.display(), without_errno(source))]
    File { path: PathBuf, source: io::Error },
    /// A packet capture is unreadable or damaged.
    #[error("cannot read {}: {source}", path.display())]
    Capture { path: PathBuf, source: CaptureError },
    /// The `--hosts` file is invalid.
    #[error("{}:{line}: {why}", path.display())]
    Hosts {
        path: PathBuf,
        line: usize,
        why: String,
    },
    /// The options contradict each other or the configuration.
    #[error("{0}")]
    Usage(String),
    #[error("cannot write {}: {}", path.display(), without_errno(source))]
    Write { path: PathBuf, source: io::Error },
    /// The connection failed, or no response arrived in time.
    #[error("cannot reach {endpoint}: {why} (is atmd running there? --endpoint names another ATM)")]
    Unreachable { endpoint: Endpoint, why: String },
    /// The ATM responded but cannot serve the request, for example because it has no quorum.
    #[error("the cluster is unavailable: {why} (endpoint: {endpoint})")]
    Unavailable { endpoint: Endpoint, why: String },
    /// A change was sent, but its outcome is unknown.
    #[error(
        "{why} (endpoint: {endpoint}); the change may still have been made: see `atmctl \
         status` and `atmctl config show`"
    )]
    Unknown { endpoint: Endpoint, why: String },
    /// A command of several steps, such as `join`, failed. The text says what it has left.
    #[error("{0}")]
    Setup(String),
    /// `config edit` ended without a new version.
    #[error("nothing was applied: {0}")]
    NotApplied(String),
    /// `drill` found a fault, or could not test anything.
    #[error("{0}")]
    Drill(String),
    /// `atmctl wait` or `server drain --wait` timed out.
    #[error("timed out after {}: {why}", humantime::format_duration(*.time))]
    NotYet {
        time: std::time::Duration,
        why: String,
    },
    /// The command has printed its result, and exits with this code.
    #[error("exit code {0}")]
    Checked(u8),
    #[error("cannot write the output: {}", without_errno(.0))]
    Output(io::Error),
    #[error("cannot start: {0}")]
    Runtime(io::Error),
}

/// Describes an error as strerror(3) does.
pub(crate) fn without_errno(error: &io::Error) -> String {
    let errno = error.raw_os_error().map(nix::errno::Errno::from_raw);
    errno.map_or_else(|| error.to_string(), |it| it.desc().to_owned())
}

/// Exit codes from sysexits.h.
const EX_UNAVAILABLE: u8 = 69;
const EX_OSERR: u8 = 71;
const EX_IOERR: u8 = 74;

impl CliError {
    /// Prints the error to stderr and returns the exit code.
    pub(crate) fn report(&self) -> ExitCode {
        if !matches!(self, Self::Checked(_)) {
            let error = self.to_string();
            output::log(format_args!("error: {}", output::printable(&error)));
        }
        ExitCode::from(self.code())
    }

    fn code(&self) -> u8 {
        match self {
            Self::Refused(_)
            | Self::Setup(_)
            | Self::Drill(_)
            | Self::Invalid { .. }
            | Self::NotApplied(_)
            | Self::NotYet { .. } => 1,
            Self::File { .. } | Self::Capture { .. } | Self::Hosts { .. } | Self::Usage(_) => 2,
            Self::Unreachable { .. } | Self::Unavailable { .. } | Self::Unknown { .. } => {
                EX_UNAVAILABLE
            }
            Self::Output(_) | Self::Write { .. } => EX_IOERR,
            Self::Runtime(_) => EX_OSERR,
            Self::Checked(code) => *code,
        }
    }
}
