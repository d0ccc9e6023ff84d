//! Results as JSON. The names of the fields are a promise to programs: they may be added to, never changed.

mod status;

use std::collections::BTreeMap;

use conf::{Diagnostic, Severity as Grade};
use proto::admin::v1;
use serde::Serialize;
use tonic_types::FieldViolation;

pub(crate) use status::{Atm, BlockedClients, Claimant, Role, Server, ServerService, Status};

/// One frame of `explain`.
#[derive(Debug, Serialize)]
pub(crate) struct Frame<'a> {
    /// From 1.
    pub(crate) index: u64,
    pub(crate) verdict: &'a str,
    pub(crate) server: Option<&'a str>,
    pub(crate) reason: &'a str,
    pub(crate) emitted: u64,
    /// Where it came in, and where what was sent because of it went out.
    pub(crate) in_interface: Option<&'a str>,
    pub(crate) out_interface: Option<&'a str>,
}

/// `status --check`.
#[derive(Debug, Serialize)]
pub(crate) struct Checked {
    pub(crate) state: Severity,
    pub(crate) why: String,
}

/// How bad it is, as monitoring plugins say.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Severity {
    Ok,
    Warning,
    Critical,
    Unknown,
}

impl Severity {
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Ok => "OK",
            Self::Warning => "WARNING",
            Self::Critical => "CRITICAL",
            Self::Unknown => "UNKNOWN",
        }
    }

    pub(crate) fn code(self) -> u8 {
        match self {
            Self::Ok => 0,
            Self::Warning => 1,
            Self::Critical => 2,
            Self::Unknown => 3,
        }
    }
}

/// One line of `config history`.
#[derive(Debug, Serialize)]
pub(crate) struct AppliedVersion {
    pub(crate) version: u64,
    pub(crate) applied_by: String,
    pub(crate) applied_at_unix_ms: Option<u64>,
}

impl From<v1::AppliedVersion> for AppliedVersion {
    fn from(version: v1::AppliedVersion) -> Self {
        Self {
            version: version.version,
            applied_by: version.applied_by,
            applied_at_unix_ms: Some(version.applied_at_unix_ms).filter(|at| *at > 0),
        }
    }
}

/// `config diff`.
#[derive(Debug, Serialize)]
pub(crate) struct Difference {
    /// In the unified format.
    pub(crate) difference: String,
}

/// `server drain` and its like.
#[derive(Debug, Serialize)]
pub(crate) struct Ordered {
    pub(crate) server: String,
    pub(crate) service: Option<String>,
    pub(crate) changed: bool,
    pub(crate) connections: u64,
    pub(crate) idle_connections: u64,
    pub(crate) index: u64,
}

/// `client block` and `client unblock`.
#[derive(Debug, Serialize)]
pub(crate) struct BlockOrder {
    /// An address or a network.
    pub(crate) clients: String,
    pub(crate) changed: bool,
    /// `None`: they are let in.
    pub(crate) until_unix_ms: Option<u64>,
    pub(crate) index: u64,
}

impl From<v1::BlockClientsResponse> for BlockOrder {
    fn from(reply: v1::BlockClientsResponse) -> Self {
        Self {
            clients: reply.clients,
            changed: reply.changed,
            until_unix_ms: Some(reply.until_unix_ms).filter(|until| *until > 0),
            index: reply.index,
        }
    }
}

/// `client forget`.
#[derive(Debug, Serialize)]
pub(crate) struct ForgottenClients {
    /// An address or a network.
    pub(crate) clients: String,
    /// How many belonged to a server.
    pub(crate) forgotten: u64,
}

/// `client blocked`.
#[derive(Debug, Serialize)]
pub(crate) struct Blocked {
    pub(crate) blocked: Vec<BlockedClients>,
}

/// One line of `events`.
#[derive(Debug, Serialize)]
pub(crate) struct Event {
    pub(crate) number: u64,
    pub(crate) at_unix_ms: u64,
    pub(crate) kind: String,
    pub(crate) server: Option<String>,
    pub(crate) service: Option<String>,
    pub(crate) text: String,
}

impl From<v1::Event> for Event {
    fn from(event: v1::Event) -> Self {
        Self {
            number: event.number,
            at_unix_ms: event.at_unix_ms,
            kind: event.kind,
            server: filled(event.server),
            service: filled(event.service),
            text: event.text,
        }
    }
}

/// `connections`.
#[derive(Debug, Serialize)]
pub(crate) struct Connections {
    /// How many there are in all.
    pub(crate) total: u64,
    pub(crate) connections: Vec<Connection>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Connection {
    pub(crate) protocol: String,
    pub(crate) client: String,
    pub(crate) vip: String,
    pub(crate) service: String,
    pub(crate) server: String,
    /// Absent: the active ATM could not be asked.
    pub(crate) state: Option<String>,
    pub(crate) idle_ms: Option<u64>,
    pub(crate) age_ms: Option<u64>,
}

/// `client sticky`.
#[derive(Debug, Serialize)]
pub(crate) struct StickyClients {
    /// How many there are in all.
    pub(crate) total: u64,
    pub(crate) clients: Vec<StickyClient>,
}

#[derive(Debug, Serialize)]
pub(crate) struct StickyClient {
    pub(crate) client: String,
    pub(crate) vip: String,
    pub(crate) service: String,
    pub(crate) server: String,
}

impl From<v1::StickyClient> for StickyClient {
    fn from(sticky: v1::StickyClient) -> Self {
        Self {
            client: sticky.client,
            vip: sticky.vip,
            service: sticky.service,
            server: sticky.server,
        }
    }
}

/// `server explain`.
#[derive(Debug, Serialize)]
pub(crate) struct Explained {
    pub(crate) server: String,
    /// Who answers.
    pub(crate) atm: String,
    pub(crate) conclusions: Vec<String>,
    pub(crate) facts: Vec<ServerFact>,
}

#[derive(Debug, Serialize)]
pub(crate) struct ServerFact {
    /// Absent: about the whole server.
    pub(crate) service: Option<String>,
    pub(crate) topic: String,
    pub(crate) effect: FactEffect,
    pub(crate) text: String,
}

/// On new connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum FactEffect {
    None,
    Limits,
    Blocks,
}

impl From<v1::ExplainServerResponse> for Explained {
    fn from(reply: v1::ExplainServerResponse) -> Self {
        use v1::server_fact::Effect;
        let fact = |fact: v1::ServerFact| ServerFact {
            effect: match fact.effect() {
                Effect::Unspecified | Effect::None => FactEffect::None,
                Effect::Limits => FactEffect::Limits,
                Effect::Blocks => FactEffect::Blocks,
            },
            service: filled(fact.service),
            topic: fact.topic,
            text: fact.text,
        };
        Self {
            server: reply.server,
            atm: reply.atm,
            conclusions: reply.conclusions,
            facts: reply.facts.into_iter().map(fact).collect(),
        }
    }
}

/// `failover`.
#[derive(Debug, Serialize)]
pub(crate) struct Failover {
    pub(crate) from: String,
    pub(crate) to: String,
    pub(crate) epoch: u64,
    pub(crate) elapsed_ms: u64,
}

/// `atm forget`.
#[derive(Debug, Serialize)]
pub(crate) struct Forgotten {
    pub(crate) name: String,
    /// Of the directory that is forgotten.
    pub(crate) incarnation: Option<String>,
}

/// `atm disable` and `atm enable`.
#[derive(Debug, Serialize)]
pub(crate) struct OrderedAtm {
    pub(crate) name: String,
    /// It may become active.
    pub(crate) enabled: bool,
    /// It was not so before.
    pub(crate) changed: bool,
}

/// `config show`.
#[derive(Debug, Serialize)]
pub(crate) struct Configuration {
    pub(crate) version: u64,
    pub(crate) applied_by: String,
    /// Those that can be shown.
    pub(crate) versions: Vec<u64>,
    pub(crate) hosts: Vec<Host>,
    pub(crate) source: String,
}

#[derive(Debug, Serialize)]
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) address: String,
}

/// `config export`.
#[derive(Debug, Serialize)]
pub(crate) struct Exported {
    pub(crate) versions: Vec<ExportedVersion>,
    pub(crate) atms: Vec<Atm>,
    pub(crate) servers: Vec<Server>,
    pub(crate) blocked: Vec<BlockedClients>,
}

/// One of its versions.
#[derive(Debug, Serialize)]
pub(crate) struct ExportedVersion {
    pub(crate) version: u64,
    pub(crate) applied_by: String,
    pub(crate) applied_at_unix_ms: Option<u64>,
    pub(crate) hosts: Vec<Host>,
    pub(crate) source: String,
}

/// `config apply`.
#[derive(Debug, Serialize)]
pub(crate) struct Applied {
    /// `None`: refused.
    pub(crate) version: Option<u64>,
    /// Raft index at which it was committed; `None`: nothing was committed.
    pub(crate) index: Option<u64>,
    pub(crate) unchanged: bool,
    /// What becomes of the ATMs.
    pub(crate) members: Vec<String>,
    pub(crate) problems: Vec<Problem>,
}

/// One element of `config check`, and of the problems of `config apply`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Problem {
    /// `error` or `warning`.
    pub(crate) severity: Grade,
    /// Its stable name.
    pub(crate) code: String,
    pub(crate) file: String,
    /// From 1; `None`: it has no place in the file.
    pub(crate) line: Option<u64>,
    /// From 1, in characters.
    pub(crate) column: Option<u64>,
    pub(crate) message: String,
    pub(crate) hint: Option<String>,
}

/// `counters`.
#[derive(Debug, Serialize)]
pub(crate) struct Counters {
    /// Whose they are.
    pub(crate) atm: String,
    pub(crate) counters: BTreeMap<String, u64>,
    pub(crate) by_service: Vec<ServiceCounter>,
    pub(crate) by_interface: Vec<InterfaceCounters>,
}

/// The frames of one interface.
#[derive(Debug, Serialize)]
pub(crate) struct InterfaceCounters {
    pub(crate) interface: String,
    pub(crate) received: u64,
    pub(crate) sent: u64,
    /// The kernel had no room for them, they were too long, or of another VLAN.
    pub(crate) missed: u64,
}

/// Frames about one virtual service and server that ended in one verdict.
#[derive(Debug, Serialize)]
pub(crate) struct ServiceCounter {
    /// `None`: about none.
    pub(crate) service: Option<String>,
    /// With the port.
    pub(crate) vip: Option<String>,
    /// `None`: about none, or it was not known yet.
    pub(crate) server: Option<String>,
    pub(crate) verdict: String,
    pub(crate) value: u64,
}

/// One decision of `trace`.
#[derive(Debug, Serialize)]
pub(crate) struct TracedFrame {
    /// Nanoseconds since 1970.
    pub(crate) at_unix_ns: u64,
    pub(crate) summary: String,
    /// Bytes, Ethernet header included.
    pub(crate) length: u32,
    pub(crate) source: Option<String>,
    pub(crate) source_port: Option<u32>,
    pub(crate) destination: Option<String>,
    pub(crate) destination_port: Option<u32>,
    pub(crate) protocol: Option<String>,
    /// Of TCP.
    pub(crate) flags: Option<String>,
    pub(crate) verdict: String,
    pub(crate) service: Option<String>,
    pub(crate) server: Option<String>,
    pub(crate) reason: String,
}

/// Decisions of `trace` that are not told, events of `events` that are not kept any more.
#[derive(Debug, Serialize)]
pub(crate) struct Missed {
    pub(crate) missed: u64,
}

/// `digest`.
#[derive(Debug, Serialize)]
pub(crate) struct Digest {
    /// Whose it is.
    pub(crate) atm: String,
    /// The last entry that it has applied.
    pub(crate) applied_index: u64,
    /// Of the canonical bytes of the replicated state, in hexadecimal digits.
    pub(crate) sha256: String,
}

/// `server setup`.
#[derive(Debug, Serialize)]
pub(crate) struct ServerCommands {
    /// Its `Server` line.
    pub(crate) server: String,
    /// For a shell.
    pub(crate) commands: String,
}

/// `version`.
#[derive(Debug, Serialize)]
pub(crate) struct Version {
    pub(crate) version: &'static str,
}

impl Problem {
    /// A warning of the cluster about `file`.
    pub(crate) fn from_warning(warning: v1::Warning, file: &str) -> Self {
        let from_1 = |number: u32| (number > 0).then(|| u64::from(number));
        Self {
            severity: Grade::Warning,
            file: file.to_owned(),
            line: from_1(warning.line),
            column: from_1(warning.column),
            code: warning.code,
            message: warning.message,
            hint: filled(warning.hint),
        }
    }

    /// An error that the cluster found in `file`; `admin.proto` says how it is written.
    pub(crate) fn from_violation(violation: FieldViolation, file: &str) -> Self {
        let mut place = violation.field.split(':').skip(1).map(str::parse);
        let mut number = || place.next()?.ok();
        let (line, column) = (number(), number());
        let (message, hint) = match violation.description.split_once('\n') {
            Some((message, hint)) => (message.to_owned(), Some(hint.to_owned())),
            None => (violation.description, None),
        };
        Self {
            severity: Grade::Error,
            code: violation.reason.to_lowercase().replace('_', "-"),
            file: file.to_owned(),
            line,
            column,
            message,
            hint,
        }
    }
}

impl From<&Diagnostic> for Problem {
    fn from(found: &Diagnostic) -> Self {
        Self {
            severity: found.severity,
            code: found.code.to_string(),
            file: found.file.clone(),
            line: u64::try_from(found.line).ok(),
            column: u64::try_from(found.column).ok(),
            message: found.message.clone(),
            hint: found.help.clone(),
        }
    }
}

impl From<v1::Connection> for Connection {
    fn from(connection: v1::Connection) -> Self {
        Self {
            protocol: connection.protocol,
            client: connection.client,
            vip: connection.vip,
            service: connection.service,
            server: connection.server,
            idle_ms: (!connection.state.is_empty()).then_some(connection.idle_ms),
            age_ms: (!connection.state.is_empty()).then_some(connection.age_ms),
            state: filled(connection.state),
        }
    }
}

impl From<v1::FailoverResponse> for Failover {
    fn from(reply: v1::FailoverResponse) -> Self {
        Self {
            from: reply.from,
            to: reply.to,
            epoch: reply.epoch,
            elapsed_ms: reply.elapsed_ms,
        }
    }
}

impl From<v1::ForgetAtmResponse> for Forgotten {
    fn from(reply: v1::ForgetAtmResponse) -> Self {
        Self {
            name: reply.name,
            incarnation: filled(reply.incarnation),
        }
    }
}

impl From<v1::GetConfigResponse> for Configuration {
    fn from(reply: v1::GetConfigResponse) -> Self {
        Self {
            version: reply.version,
            applied_by: reply.applied_by,
            versions: reply.versions,
            hosts: converted(reply.hosts),
            source: reply.source,
        }
    }
}

impl From<v1::HostAddress> for Host {
    fn from(host: v1::HostAddress) -> Self {
        Self {
            name: host.name,
            address: host.address,
        }
    }
}

impl From<v1::GetCountersResponse> for Counters {
    fn from(reply: v1::GetCountersResponse) -> Self {
        let counters = reply.counters.into_iter();
        Self {
            atm: reply.atm,
            counters: counters
                .map(|counter| (counter.name, counter.value))
                .collect(),
            by_service: converted(reply.by_service),
            by_interface: converted(reply.by_interface),
        }
    }
}

impl From<v1::InterfaceCounters> for InterfaceCounters {
    fn from(counters: v1::InterfaceCounters) -> Self {
        Self {
            interface: counters.interface,
            received: counters.received,
            sent: counters.sent,
            missed: counters.missed,
        }
    }
}

impl From<v1::ServiceCounter> for ServiceCounter {
    fn from(counter: v1::ServiceCounter) -> Self {
        Self {
            service: filled(counter.service),
            vip: filled(counter.vip),
            server: filled(counter.server),
            verdict: counter.verdict,
            value: counter.value,
        }
    }
}

impl From<v1::TracedFrame> for TracedFrame {
    fn from(frame: v1::TracedFrame) -> Self {
        let port = |port: u32| (port > 0).then_some(port);
        Self {
            at_unix_ns: frame.at_unix_ns,
            summary: frame.summary,
            length: frame.length,
            source: filled(frame.source),
            source_port: port(frame.source_port),
            destination: filled(frame.destination),
            destination_port: port(frame.destination_port),
            protocol: filled(frame.protocol),
            flags: filled(frame.flags),
            verdict: frame.verdict,
            service: filled(frame.service),
            server: filled(frame.server),
            reason: frame.reason,
        }
    }
}

impl From<v1::GetDigestResponse> for Digest {
    fn from(reply: v1::GetDigestResponse) -> Self {
        Self {
            atm: reply.atm,
            applied_index: reply.applied_index,
            sha256: reply
                .sha256
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect(),
        }
    }
}

fn filled(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

fn converted<T, U: From<T>>(from: Vec<T>) -> Vec<U> {
    from.into_iter().map(U::from).collect()
}
