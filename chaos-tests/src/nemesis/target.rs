//! Fault targets: roles that are resolved to hosts at the time of injection. No I/O.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A set of hosts, written as `active`, `backup(2)`, `atm3` and so on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Target {
    /// The ATM that holds the lease.
    Active,
    /// The n-th backup in configuration order, counted from 1.
    Backup(u16),
    /// The n-th ATM of the configuration, counted from 1.
    Atm(u16),
    AllAtms,
    /// Every ATM that the fault's other targets do not name.
    OtherAtms,
    /// The largest minority of the ATMs, without the active one.
    Minority,
    /// Every ATM outside [`Self::Minority`], including the active one.
    Majority,
    /// The largest minority that includes the active ATM. With one or two ATMs, just the active
    /// one.
    ActiveMinority,
    /// Every ATM but [`Self::ActiveMinority`].
    BackupMajority,
    /// The n-th server of the configuration, counted from 1.
    Server(u16),
    AllServers,
    /// Every host that is not an ATM.
    NonAtms,
    Host(String),
}

/// A target and the hosts that it was resolved to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resolved {
    pub target: Target,
    /// Host names, in the order of the lab.
    pub hosts: Vec<String>,
}

/// The hosts of a lab by role.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roster {
    /// ATM hosts, in configuration order.
    pub atms: Vec<String>,
    /// Server hosts, in configuration order.
    pub servers: Vec<String>,
    pub hosts: Vec<String>,
    /// The ATM that holds the lease, if known.
    pub active: Option<String>,
}

/// An error in parsing or resolving a target.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TargetError {
    #[error("{0}: no ATM is known to be active")]
    NoActive(Target),
    #[error("{0} is not a host in this lab")]
    Nobody(Target),
    #[error(
        "{0:?} is not a target; use active, backup(n), atm(n), all-atms, other-atms, minority, majority, active-minority, \
         backup-majority, server(n), all-servers, non-atms, or the name of a host"
    )]
    Unknown(String),
}

impl Target {
    /// Returns whether this target depends on which ATM is active.
    pub fn needs_active(&self) -> bool {
        match self {
            Self::Active
            | Self::Backup(_)
            | Self::Minority
            | Self::Majority
            | Self::ActiveMinority
            | Self::BackupMajority => true,
            Self::Atm(_)
            | Self::AllAtms
            | Self::OtherAtms
            | Self::Server(_)
            | Self::AllServers
            | Self::NonAtms
            | Self::Host(_) => false,
        }
    }

    /// Returns the maximum number of ATMs, out of `atms`, that this target can match. A named host
    /// counts as one ATM.
    pub fn atms_max(&self, atms: usize) -> usize {
        let minority = minority_of(atms);
        match self {
            Self::Active | Self::Backup(_) | Self::Atm(_) | Self::Host(_) => 1,
            Self::AllAtms | Self::OtherAtms => atms,
            Self::Minority => minority,
            Self::Majority => atms - minority,
            Self::ActiveMinority => minority.max(1),
            Self::BackupMajority => atms - minority.max(1),
            Self::Server(_) | Self::AllServers | Self::NonAtms => 0,
        }
    }
}

/// Returns the size of the largest minority of `atms`.
pub(crate) fn minority_of(atms: usize) -> usize {
    atms.saturating_sub(1) / 2
}

impl Roster {
    /// Resolves each of `targets` to its hosts.
    pub fn resolve(&self, targets: &[Target]) -> Result<Vec<Resolved>, TargetError> {
        let mut resolved: Vec<Resolved> = Vec::new();
        for target in targets {
            let hosts = if *target == Target::OtherAtms {
                Vec::new()
            } else {
                self.hosts_of(target)?
            };
            resolved.push(Resolved {
                target: target.clone(),
                hosts,
            });
        }
        let named: Vec<String> = resolved.iter().flat_map(|r| r.hosts.clone()).collect();
        for others in &mut resolved {
            if others.target == Target::OtherAtms {
                others.hosts = without(&self.atms, &named);
            }
        }
        Ok(resolved)
    }

    fn hosts_of(&self, target: &Target) -> Result<Vec<String>, TargetError> {
        let nobody = || TargetError::Nobody(target.clone());
        let active = || {
            let known = self.active.clone().filter(|host| self.atms.contains(host));
            known.ok_or_else(|| TargetError::NoActive(target.clone()))
        };
        let backups = || active().map(|active| without(&self.atms, &[active]));
        let minority = minority_of(self.atms.len());
        let active_minority = || {
            let active = active()?;
            let companions = backups()?.into_iter().take(minority.saturating_sub(1));
            let chosen: Vec<String> = companions.chain([active]).collect();
            let in_order = self.atms.iter().filter(|atm| chosen.contains(atm));
            Ok::<_, TargetError>(in_order.cloned().collect::<Vec<_>>())
        };
        let hosts = match target {
            Target::Active => vec![active()?],
            Target::Backup(n) => vec![nth(&backups()?, *n).ok_or_else(nobody)?],
            Target::Atm(n) => vec![nth(&self.atms, *n).ok_or_else(nobody)?],
            Target::AllAtms | Target::OtherAtms => self.atms.clone(),
            // Take the last backups: `Backup(1)` is the likeliest successor and stays in the
            // majority.
            Target::Minority => backups()?.into_iter().rev().take(minority).rev().collect(),
            Target::Majority => without(&self.atms, &self.hosts_of(&Target::Minority)?),
            Target::ActiveMinority => active_minority()?,
            Target::BackupMajority => without(&self.atms, &active_minority()?),
            Target::Server(n) => vec![nth(&self.servers, *n).ok_or_else(nobody)?],
            Target::AllServers => self.servers.clone(),
            Target::NonAtms => without(&self.hosts, &self.atms),
            Target::Host(name) if self.hosts.contains(name) => vec![name.clone()],
            Target::Host(_) => return Err(nobody()),
        };
        Ok(hosts)
    }
}

fn nth(hosts: &[String], n: u16) -> Option<String> {
    hosts.get(usize::from(n).checked_sub(1)?).cloned()
}

fn without(all: &[String], some: &[String]) -> Vec<String> {
    let rest = all.iter().filter(|host| !some.contains(host));
    rest.cloned().collect()
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Active => f.write_str("active"),
            Self::Backup(n) => write!(f, "backup({n})"),
            Self::Atm(n) => write!(f, "atm({n})"),
            Self::AllAtms => f.write_str("all-atms"),
            Self::OtherAtms => f.write_str("other-atms"),
            Self::Minority => f.write_str("minority"),
            Self::Majority => f.write_str("majority"),
            Self::ActiveMinority => f.write_str("active-minority"),
            Self::BackupMajority => f.write_str("backup-majority"),
            Self::Server(n) => write!(f, "server({n})"),
            Self::AllServers => f.write_str("all-servers"),
            Self::NonAtms => f.write_str("non-atms"),
            Self::Host(name) => f.write_str(name),
        }
    }
}

impl FromStr for Target {
    type Err = TargetError;

    fn from_str(text: &str) -> Result<Self, TargetError> {
        let unknown = || TargetError::Unknown(text.to_owned());
        let counted = |host_name: &str| {
            let number = text
                .strip_prefix(host_name)?
                .strip_prefix('(')?
                .strip_suffix(')')?;
            number.parse::<u16>().ok().filter(|n| *n > 0)
        };
        if let Some(n) = counted("backup") {
            return Ok(Self::Backup(n));
        }
        if let Some(n) = counted("atm") {
            return Ok(Self::Atm(n));
        }
        if let Some(n) = counted("server") {
            return Ok(Self::Server(n));
        }
        Ok(match text {
            "active" => Self::Active,
            "all-atms" => Self::AllAtms,
            "other-atms" => Self::OtherAtms,
            "minority" => Self::Minority,
            "majority" => Self::Majority,
            "active-minority" => Self::ActiveMinority,
            "backup-majority" => Self::BackupMajority,
            "all-servers" => Self::AllServers,
            "non-atms" => Self::NonAtms,
            name if !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric()) => {
                Self::Host(name.to_owned())
            }
            _ => return Err(unknown()),
        })
    }
}

impl TryFrom<String> for Target {
    type Error = TargetError;

    fn try_from(text: String) -> Result<Self, TargetError> {
        text.parse()
    }
}

impl From<Target> for String {
    fn from(target: Target) -> Self {
        target.to_string()
    }
}
impl<S: AsRef<str> + ?Sized> From<&S> for Target {
    fn from(host: &S) -> Self {
        Self::Host(host.as_ref().to_owned())
    }
}
