//! Takes a server out of rotation and puts it back. It keeps serving its open connections.

use serde::{Deserialize, Serialize};

use super::inject::{Injection, Undo};
use crate::cluster::{Cluster, ClusterError, CommandOutput, SETTLE_MAX, wait_until};

/// The prefix with which a fault comments out a configuration line.
const REMOVED: &str = "# removed: ";

/// Replacements for the lab's ping settings, as (old, new). They detect a dead server within
/// seconds.
const PINGS: [(&str, &str); 2] = [
    ("CheckServerFrequency 30\n", "CheckServerFrequency 1\n"),
    ("CheckServerTimeout 10\n", "CheckServerTimeout 1\n"),
];

const MUTE: &str = "table inet mute { chain out { type filter hook output priority 0; \
                    icmp type echo-reply drop; icmpv6 type echo-reply drop; }; }";

/// The reason why a server gets no new connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Absence {
    Drained,
    /// A new configuration version omits the server. Healing adds it back.
    Removed,
    /// The server stops answering pings, and the ping interval is shortened so that the ATMs detect
    /// it.
    Dead,
}

impl Absence {
    pub const ALL: [Self; 3] = [Self::Drained, Self::Removed, Self::Dead];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Drained => "drained-server",
            Self::Removed => "removed-server",
            Self::Dead => "dead-server",
        }
    }

    /// Returns how long the ATMs may keep using the server after the injection.
    pub(super) const fn detection_ms(self) -> u64 {
        match self {
            Self::Drained | Self::Removed => 0,
            // The interval and the timeout in `PINGS`.
            Self::Dead => 2_000,
        }
    }

    /// Takes server number `server` out of rotation. Servers are numbered from 1.
    pub(super) fn begin(
        self,
        server: u16,
        injection: &Injection<'_>,
        undo: &mut Undo,
    ) -> Result<(), ClusterError> {
        let name = format!("serv{server}");
        let server = name.clone();
        undo.push(move |nemesis| self.set(nemesis.cluster(self.name())?, &server, false));
        self.set(injection.nemesis.cluster(self.name())?, &name, true)
    }

    fn set(self, cluster: &Cluster, server: &str, is_out: bool) -> Result<(), ClusterError> {
        match self {
            Self::Drained => {
                let verb = if is_out { "drain" } else { "enable" };
                at_any_atm(cluster, |host| {
                    cluster.atmctl(host, &["server", verb, server])
                })
            }
            Self::Removed => edit(cluster, |text| with_removal(text, server, is_out)),
            Self::Dead => {
                let rules = match is_out {
                    true => MUTE,
                    false => "table inet mute; delete table inet mute",
                };
                cluster.lab().host(server)?.capture_stdout(["nft", rules])?;
                edit(cluster, |text| {
                    let replace = |text: String, (slow, fast): (&str, &str)| match is_out {
                        true => text.replace(slow, fast),
                        false => text.replace(fast, slow),
                    };
                    PINGS.into_iter().fold(text.to_owned(), replace)
                })
            }
        }
    }
}

/// Applies `change` to the current configuration, without overwriting any other change.
fn edit(cluster: &Cluster, change: impl Fn(&str) -> String) -> Result<(), ClusterError> {
    let edit = || at_any_atm(cluster, |host| cluster.edit(host, &change));
    cluster.edits().during(edit)
}

/// Runs `command` on each ATM in turn until it succeeds.
fn at_any_atm(
    cluster: &Cluster,
    command: impl Fn(&str) -> Result<CommandOutput, ClusterError>,
) -> Result<(), ClusterError> {
    let mut hosts = cluster.atms().into_iter().cycle();
    wait_until("a change of a server", SETTLE_MAX, || {
        match command(&hosts.next().unwrap_or_default()) {
            Ok(output) if output.code == Some(0) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
}

/// Comments out the lines that name `server`, or restores them.
fn with_removal(text: &str, server: &str, is_removed: bool) -> String {
    let change = |line: &str| {
        if !line.split_whitespace().any(|word| word == server) {
            return format!("{line}\n");
        }
        let prefix = if is_removed { REMOVED } else { "" };
        format!("{prefix}{}\n", line.strip_prefix(REMOVED).unwrap_or(line))
    };
    text.lines().map(change).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::fast_configuration;
    use crate::lab::read_configuration;

    #[test]
    fn the_labs_configuration_can_be_changed_and_restored() {
        let text = fast_configuration(3, 3).unwrap();
        let removed = with_removal(&text, "serv2", true);
        let config = read_configuration("removed", &removed).unwrap();
        assert_eq!(config.servers.len(), 2);
        assert_eq!(with_removal(&removed, "serv2", true), removed);
        assert_eq!(with_removal(&removed, "serv2", false), text);
        assert!(PINGS.iter().all(|(slow, _)| text.contains(slow)), "{text}");
    }
}
