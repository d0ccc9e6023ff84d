//! The lab's errors.

use std::error::Error;
use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use super::privileges::Unavailable;

#[derive(Debug, thiserror::Error)]
pub enum LabError {
    #[error("no namespaces: {0}")]
    Unavailable(#[from] Unavailable),
    #[error("cannot {what}")]
    Io {
        what: String,
        #[source]
        source: io::Error,
    },
    #[error("{command} failed ({status}): {stderr}")]
    Command {
        command: String,
        status: String,
        stderr: String,
    },
    #[error("configuration: {0}")]
    Plan(#[from] PlanError),
    #[error("no host named {name}; this lab has {known}")]
    NoHost { name: String, known: String },
    #[error("no process {process} was started on {host}")]
    NoProcess { host: String, process: String },
    #[error("{process} on {host} (pid {pid}) is not running; `restart` starts it again")]
    NotRunning {
        host: String,
        process: String,
        pid: u32,
    },
    #[error("processes {pids:?} on {host} survived SIGKILL; /proc/PID/stack shows where they hang")]
    Survived { host: String, pids: Vec<u32> },
    #[error("{process} on {host} is already running as pid {pid}")]
    AlreadyRunning {
        host: String,
        process: String,
        pid: u32,
    },
    #[error("{process} on {host} ended at once; the end of {log}:\n{tail}", log = log.display())]
    EndedAtOnce {
        host: String,
        process: String,
        log: PathBuf,
        tail: String,
    },
    #[error("cut-peers and cut-clients apply to ATMs, and {0} is not an ATM")]
    NotAnAtm(String),
    #[error("a lab (prefix {prefix}) is already up in {dir}; end it with `lab down --dir {dir}`", dir = dir.display())]
    AlreadyUp { dir: PathBuf, prefix: String },
    #[error("no lab in {dir}; bring one up with `lab up --dir {dir}`", dir = dir.display())]
    NoLab { dir: PathBuf },
    #[error("{path} is not the record of a lab: {reason}", path = path.display())]
    Record { path: PathBuf, reason: String },
    #[error("no {name} in {dir}; build it, or name its directory in ATM_BIN_DIR", dir = dir.display())]
    MissingBinary { name: String, dir: PathBuf },
    #[error("the package {0} is missing; as root: apt-get install {0}")]
    MissingPackage(&'static str),
    #[error("{command} on {host} took longer than {limit:?} and was killed")]
    ExecTimeout {
        host: String,
        command: String,
        limit: Duration,
    },
    #[error("a lab records at most {0} processes")]
    TooManyProcesses(usize),
    #[error(
        "{0:?} is not a valid name: use 1 to 32 letters, digits, - or _; for an impairment, lower-case letters, digits and _"
    )]
    BadName(String),
    #[error(
        "the bridge cannot delay frames: build the lab with the userspace switch (Builder::switch)"
    )]
    NeedsSwitch,
    #[error(
        "a lab with the userspace switch is only for the process that builds it, and cannot persist"
    )]
    SwitchElsewhere,
    #[error("the userspace switch is one network: a lab with routers needs the kernel's bridges")]
    NeedsBridge,
    #[error("{host} cannot be a machine of its own; the end of {log}:\n{tail}", log = log.display())]
    NoMachine {
        host: String,
        log: PathBuf,
        tail: String,
    },
    #[error("{host} has no interface {interface}")]
    NoInterface { host: String, interface: String },
    #[error("{0} is not a router in this lab")]
    NotARouter(String),
    #[error("{0} of a million frames duplicated are more than {max}", max = super::DUPLICATE_PPM_MAX)]
    TooManyCopies(u32),
}

impl LabError {
    /// Returns the exit code from sysexits(3): 69 if unavailable, 78 for a bad configuration,
    /// otherwise 1.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Unavailable(_) | Self::NoLab { .. } | Self::MissingPackage(_) => 69,
            Self::Plan(_) => 78,
            Self::Io { .. }
            | Self::Command { .. }
            | Self::NoHost { .. }
            | Self::NoProcess { .. }
            | Self::NotRunning { .. }
            | Self::Survived { .. }
            | Self::AlreadyRunning { .. }
            | Self::EndedAtOnce { .. }
            | Self::NotAnAtm(_)
            | Self::AlreadyUp { .. }
            | Self::Record { .. }
            | Self::MissingBinary { .. }
            | Self::ExecTimeout { .. }
            | Self::TooManyProcesses(_)
            | Self::BadName(_)
            | Self::NeedsSwitch
            | Self::SwitchElsewhere
            | Self::NeedsBridge
            | Self::NoInterface { .. }
            | Self::NotARouter(_)
            | Self::NoMachine { .. }
            | Self::TooManyCopies(_) => 1,
        }
    }

    /// Wraps an [`io::Error`] for `map_err`. `what` follows the word "cannot" in the message.
    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source }
    }
}

/// Formats `error` with its causes, skipping those that its message already includes.
pub fn with_causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        let message = inner.to_string();
        if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
        cause = inner.source();
    }
    text
}

/// The reason why a configuration cannot be laid out as a lab.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error("the file is not valid:\n{0}")]
    Invalid(String),
    #[error("{address} and {other} are in different /24 networks, and the lab is one /24")]
    TwoNetworks { address: Ipv4Addr, other: Ipv4Addr },
    #[error("in a routed lab, {0} needs a /24 to itself, in which .254 is left for the router")]
    SharedNetwork(Ipv4Addr),
    #[error("a routed lab can have no {0}")]
    NotRouted(&'static str),
    #[error("no host of the lab can have {0}: write fd00:10:1::11 for the host 10.1.0.11")]
    Ipv6Host(String),
    #[error("a path MTU of {0} bytes asked for; a router of the lab has {min} to {max}", min = super::PATH_MTU_MIN, max = super::PATH_MTU_MAX)]
    PathMtu(u16),
    #[error("{address} would belong to both {first} and {second}")]
    SharedAddress {
        address: Ipv4Addr,
        first: String,
        second: String,
    },
    #[error("no address left in the /24 of the lab")]
    NetworkFull,
    #[error("two hosts would be called {0}")]
    SharedName(String),
    #[error("no host {0} that could have one more name")]
    NoHost(String),
    #[error("{0} ATMs asked for; a cluster has 1 to {max}", max = super::ATMS_MAX)]
    Atms(usize),
    #[error("{0} servers asked for; the lab has 1 to {max}", max = super::SERVERS_MAX)]
    Servers(usize),
    #[error("{0} networks asked for; the lab has 1 to {max}", max = super::NETWORKS_MAX)]
    Networks(usize),
}
