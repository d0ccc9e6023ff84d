//! The `AddCheck` line, which gives a service a further health check.

use super::types::{Agent, AgentOptions, CheckTls, Protocol, Service};

/// A line of the form `AddCheck <service> tcp:<port>|udp:<port> <agent> [key=value ...]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddCheck {
    pub protocol: Protocol,
    pub port: u16,
    /// Never [`Agent::None`].
    pub agent: Agent,
    pub tls: Option<CheckTls>,
    /// These have no `standby`, because only a service's own check tells the role.
    pub options: AgentOptions,
}

/// What a `Service` line and an `AddCheck` line both say about a check.
#[derive(Clone, Copy, Debug)]
pub struct CheckLine<'a> {
    pub protocol: Protocol,
    pub agent: &'a Agent,
    pub tls: Option<CheckTls>,
    pub options: &'a AgentOptions,
}

impl AddCheck {
    #[must_use]
    pub const fn line(&self) -> CheckLine<'_> {
        CheckLine {
            protocol: self.protocol,
            agent: &self.agent,
            tls: self.tls,
            options: &self.options,
        }
    }
}

impl Service {
    /// Returns the check on the `Service` line.
    #[must_use]
    pub fn own_check(&self) -> CheckLine<'_> {
        CheckLine {
            protocol: self.checked_protocol(),
            agent: &self.agent,
            tls: self.tls,
            options: &self.agent_options,
        }
    }

    /// Returns the service's own check, and then those of its `AddCheck` lines.
    pub fn check_lines(&self) -> impl Iterator<Item = CheckLine<'_>> {
        std::iter::once(self.own_check()).chain(self.checks.iter().map(AddCheck::line))
    }
}
