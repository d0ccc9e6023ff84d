//! The daemon's fatal errors, with their messages and exit codes.

use std::error::Error;
use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};

use trust::KeyError;

use crate::cluster::peer::bootstrap::BootstrapError;
use crate::cluster::peer::identity::DataDirError;
use crate::cluster::raft::{SnapshotError, StoreError};
use crate::cluster_file::ClusterFileError;
use crate::host::KeyringError;
use crate::host::realtime::RealtimeError;
use crate::host::user::UserError;
use crate::real_server::agent::ServerError;
use crate::real_server::role::ServerRoleError;
use crate::settings::SettingsError;

/// The reason why the daemon failed to start or had to stop. It displays as one sentence.
#[derive(Debug)]
pub struct Failure(pub(crate) ExitReason);

#[derive(Debug, thiserror::Error)]
pub(crate) enum ExitReason {
    #[error("{}", with_causes(.0))]
    Settings(#[from] SettingsError),
    #[error("{}", with_causes(.0))]
    ClusterFile(#[from] ClusterFileError),
    #[error(
        "this host is neither an ATM nor a server in the configuration: set name in atmd.toml (or \
         --name) to the host of an AddAtm or Server line"
    )]
    NoPart,
    /// The configuration lists none of this host's current addresses.
    #[error(
        "this host is neither an ATM nor a server in the configuration, or does not have its \
         address yet: see `ip address`, or set name in atmd.toml"
    )]
    NoAddress,
    /// The data directory belongs to the ATM at this address.
    #[error(
        "this host was the ATM at {0}, and does not have that address yet: see `ip address`; if it \
         is no longer that ATM, move its data directory away"
    )]
    NoAtmAddress(IpAddr),
    #[error(
        "there is nothing to recover: the data directory of {0} has no configuration that was in \
         force"
    )]
    NothingToRecover(String),
    /// `--recover` named an ATM other than the one that owns the data directory.
    #[error(
        "this host is the ATM {0}: run `atmd --recover {0}` to make a new group of what it has"
    )]
    OtherAtm(String),
    /// `--recover` found a host that still answers for this VIP, at this MAC address.
    #[error(
        "the host at {1} answers for {0}: an old ATM still runs; stop all of them first, for good"
    )]
    StillServed(IpAddr, String),
    /// `--recover` could not probe the VIPs.
    #[error("cannot check whether another host answers for the VIPs: {0}")]
    NotProbed(io::Error),
    #[error(
        "cannot tell which interface of this host to use ({0}): set `interfaces` in atmd.toml to \
         those towards clients and servers"
    )]
    NoInterface(String),
    #[error(
        "no interface in atmd.toml has an IPv4 address, which {0} in the configuration needs: add \
         one (ip addr add), or use only IPv6 VIPs and servers"
    )]
    NoIpv4(IpAddr),
    /// Only `--check` fails for this reason.
    #[error(
        "the configuration names programs that this host cannot run: {}; install them, and make \
         them executable",
        .0.join(", ")
    )]
    MissingPrograms(Vec<String>),
    /// `--check` found a program or a login file that atmd.toml does not allow.
    #[error("this host will not use {0}")]
    NotAllowed(String),
    #[error("not reloaded: {0}")]
    NotReloaded(String),
    #[error("cannot found a group: {0}")]
    NotFounded(String),
    #[error("cannot clean up: {0}")]
    NotCleaned(String),
    #[error("{}", with_causes(.0))]
    DataDir(#[from] DataDirError),
    #[error("{}", with_causes(.0))]
    Store(#[from] StoreError),
    #[error("{}", with_causes(.0))]
    Snapshot(#[from] SnapshotError),
    /// A listening address is in use or is not local.
    #[error(
        "cannot listen on {0}: {1}; stop what uses it, or change peer_listen or admin_socket in \
         atmd.toml"
    )]
    Listen(String, io::Error),
    /// `peer_listen` and this ATM's address in `AtmPool` use different IP versions.
    #[error(
        "peer_listen in atmd.toml is {0}, but the other hosts call this ATM at {1}: write that \
         address, or [::] for all addresses"
    )]
    ListenVersion(SocketAddr, IpAddr),
    #[error("{}", with_causes(.0))]
    Key(#[from] KeyringError),
    #[error("{}", with_causes(.0))]
    Engine(#[from] dataplane::StartError),
    #[error("{}", with_causes(.0))]
    Bootstrap(#[from] BootstrapError),
    #[error("{}", with_causes(.0))]
    Realtime(#[from] RealtimeError),
    #[error("{}", with_causes(.0))]
    User(#[from] UserError),
    #[error("{}", with_causes(.0))]
    ServerRole(#[from] ServerRoleError),
    #[error("cannot set up threads or signal handlers: {0}")]
    Runtime(io::Error),
    #[error("the packet engine ended: {0}")]
    EngineEnded(String),
    #[error("the server role ended: {0}; start atmd again, and it will clean up")]
    ServerEnded(String),
    /// Raft stopped unexpectedly, for example after a failed write.
    #[error("consensus ended: {0}")]
    ConsensusEnded(String),
}

impl Failure {
    /// Wraps a failure to set up threads or signal handlers.
    pub fn runtime(error: io::Error) -> Self {
        Self(ExitReason::Runtime(error))
    }

    /// Returns true if the daemon should restart at once. That is the case when its ATM was removed
    /// from the cluster, or the cluster never formed, or the ATM's address came late.
    pub(super) fn needs_restart(&self) -> bool {
        matches!(
            self.0,
            ExitReason::Bootstrap(
                BootstrapError::Left
                    | BootstrapError::NeverStarted
                    | BootstrapError::AddressArrived
            )
        )
    }

    /// Returns the exit code from sysexits.h: 78 (`EX_CONFIG`), 77 (`EX_NOPERM`), 69
    /// (`EX_UNAVAILABLE`), 71 (`EX_OSERR`) or 70 (`EX_SOFTWARE`).
    pub fn exit_code(&self) -> u8 {
        self.0.exit_code()
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<E: Into<ExitReason>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self(error.into())
    }
}

impl ExitReason {
    fn exit_code(&self) -> u8 {
        match self {
            // systemd never restarts after 78, so that code must not cover a cause that can pass.
            Self::Settings(SettingsError::Read { source, .. })
            | Self::ClusterFile(ClusterFileError::Read { source, .. })
            | Self::Store(StoreError::Open { source, .. })
            | Self::Snapshot(SnapshotError::File { source, .. })
            | Self::Key(
                KeyringError::Invalid(_, KeyError::File { source, .. })
                | KeyringError::State { error: source, .. },
            ) if is_temporary(source) => 69,
            // The name server may be down, and the next start sets a damaged snapshot aside.
            Self::ClusterFile(ClusterFileError::Unresolved(_))
            | Self::Snapshot(SnapshotError::Damaged { .. }) => 69,
            Self::Settings(_)
            | Self::ClusterFile(_)
            | Self::NoPart
            | Self::ListenVersion(..)
            | Self::MissingPrograms(_)
            | Self::NotAllowed(_)
            | Self::NotReloaded(_)
            | Self::NotFounded(_)
            | Self::NothingToRecover(_)
            | Self::OtherAtm(_)
            | Self::DataDir(
                DataDirError::Foreign { .. }
                | DataDirError::Damaged { .. }
                | DataDirError::Unreadable { .. }
                | DataDirError::Newer { .. },
            )
            | Self::Store(_)
            | Self::Key(KeyringError::Invalid(..) | KeyringError::State { .. })
            | Self::Snapshot(_) => 78,
            // These errors may be temporary: the key file may not be mounted yet, and the other
            // ATMs may accept the certificates later.
            Self::Key(KeyringError::Missing { .. } | KeyringError::OtherAuthority { .. }) => 69,
            Self::Bootstrap(BootstrapError::DataDir(_)) | Self::NotCleaned(_) => 69,
            Self::Bootstrap(_) => 78,
            Self::DataDir(DataDirError::Io { source, .. })
                if source.kind() == io::ErrorKind::PermissionDenied =>
            {
                77
            }
            Self::Listen(_, source) if source.kind() == io::ErrorKind::PermissionDenied => 77,
            Self::Engine(dataplane::StartError::NotPermitted) | Self::Realtime(_) => 77,
            Self::User(error) => error.exit_code(),
            Self::ServerRole(error) => error.exit_code(),
            Self::DataDir(_) | Self::Listen(..) | Self::Engine(_) => 69,
            Self::StillServed(..) | Self::NotProbed(..) => 69,
            Self::NoAddress | Self::NoAtmAddress(_) => 69,
            // The address may be assigned later, for example by DHCP.
            Self::NoIpv4(_) | Self::NoInterface(_) => 69,
            Self::Runtime(_) => 71,
            Self::EngineEnded(_) | Self::ServerEnded(_) | Self::ConsensusEnded(_) => 70,
        }
    }
}

/// Returns true if the system failed, rather than the file's name, permissions or contents.
fn is_temporary(error: &io::Error) -> bool {
    use io::ErrorKind::{IsADirectory, NotADirectory, NotFound, PermissionDenied};
    let wrong_file = [NotFound, PermissionDenied, IsADirectory, NotADirectory];
    error.raw_os_error().is_some() && !wrong_file.contains(&error.kind())
}

/// Formats an error, followed by its causes.
fn with_causes(error: &dyn Error) -> String {
    let mut message = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        // Errors from toml and tonic already include their cause, so do not repeat it.
        let text = error.to_string();
        if !message.contains(&text) {
            message = format!("{message}: {text}");
        }
        cause = error.source();
    }
    message
}

impl From<ServerError> for ExitReason {
    fn from(error: ServerError) -> Self {
        match error {
            ServerError::NoPart => Self::NoPart,
            ServerError::Role(error) => Self::ServerRole(error),
            ServerError::Ended(reason) => Self::ServerEnded(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use rustix::io::Errno;

    use super::*;

    #[test]
    fn only_an_error_that_cannot_pass_is_final() {
        let files: [fn(PathBuf, io::Error) -> Failure; 6] = [
            |path, source| SettingsError::Read { path, source }.into(),
            |path, source| ClusterFileError::Read { path, source }.into(),
            |path, source| StoreError::Open { path, source }.into(),
            |path, source| SnapshotError::File { path, source }.into(),
            |path, error| KeyringError::State { path, error }.into(),
            |path, source| {
                KeyringError::Invalid("k".into(), KeyError::File { path, source }).into()
            },
        ];
        for fail in files {
            let code = |error| fail("file".into(), error).exit_code();
            for errno in [Errno::IO, Errno::NOSPC, Errno::ROFS, Errno::STALE] {
                assert_eq!(code(errno.into()), 69, "{errno}");
            }
            assert_eq!(code(Errno::NOENT.into()), 78);
            assert_eq!(code(io::Error::other("a newer format")), 78);
        }
        let unresolved = ClusterFileError::Unresolved(vec!["atm2".into()]);
        assert_eq!(Failure::from(unresolved).exit_code(), 69);
    }
}
