//! Decides which checks one server gets for one service.
//!
//! Invariant: for a file that 0.2.0 accepts, a service has checks unless it says `none`, and they
//! go to the VIPs as `Config::is_checked_at_vips` says. The replicated state depends on both.

use conf::{
    AddCheck, Agent, AgentOptions, CheckTls, Config, Ports, Program, Protocol, Service,
    is_built_in_program,
};

use super::targets::{AddedCheck, Check};

/// A longer run of adjacent ports is a range, at which a server may listen only now and then.
/// `Ports` does not tell `80,81,82` from `80-82`.
const ADJACENT_PORTS_MAX: usize = 4;

/// Servers connect from this port, but do not listen on it (RFC 959 §5.2).
const FTP_DATA: u16 = 20;

/// The ports of SSH and MySQL, whose servers ban a host that speaks another protocol.
const TOUCHY_PORTS: [u16; 2] = [22, 3306];

/// The ports that IANA assigns to the checks' protocols over TLS.
const TLS_PORTS: [u16; 8] = [443, 465, 563, 636, 853, 990, 993, 995];

pub(super) struct ServiceChecks {
    pub(super) own: Check,
    pub(super) is_at_vips: bool,
    pub(super) added: Vec<AddedCheck>,
    pub(super) further: Vec<Check>,
}

impl ServiceChecks {
    /// Returns `None` if the service is not checked. `server_port` is the server's `port=`.
    pub(super) fn new(
        config: &Config,
        service: &Service,
        server_port: Option<u16>,
    ) -> Option<Self> {
        let lines = service.checks.iter();
        let mut added = Vec::from_iter(lines.map(|it| added(config, service, it, server_port)));
        let is_at_vips = config.is_checked_at_vips(service);
        if service.agent == Agent::None {
            let first = added.iter().position(|it| it.is_at_vip).unwrap_or(0);
            let own = (first < added.len()).then(|| added.remove(first))?;
            return Some(Self {
                own: own.check,
                is_at_vips: is_at_vips && own.is_at_vip,
                added,
                further: Vec::new(),
            });
        }
        let own = Check::Service {
            agent: service.agent.clone(),
            program: program_of(config, &service.agent).cloned(),
            tls: service.tls,
            options: service.agent_options.clone(),
            protocol: service.checked_protocol(),
            port: service.checked_port(server_port),
            service_port: service.checked_port(None),
        };
        Some(Self {
            own,
            is_at_vips,
            added,
            further: further(config, service, server_port),
        })
    }

    /// Replaces the checks with that of a sorry server, which needs only an open port.
    pub(super) fn of_fallback(self, service: &Service, server_port: Option<u16>) -> Self {
        let mut ports = service.ports.each();
        let port = ports.find(|it| *it != FTP_DATA).unwrap_or(FTP_DATA);
        Self {
            own: connect(service.protocol, server_port.unwrap_or(port), port),
            is_at_vips: self.is_at_vips,
            added: Vec::new(),
            further: Vec::new(),
        }
    }
}

fn added(
    config: &Config,
    service: &Service,
    line: &AddCheck,
    server_port: Option<u16>,
) -> AddedCheck {
    let is_balanced = line.protocol == service.protocol && service.ports.contains(line.port);
    let wants_vip = line.options.at_vip;
    AddedCheck {
        check: Check::Service {
            agent: line.agent.clone(),
            program: program_of(config, &line.agent).cloned(),
            tls: line.tls,
            options: line.options.clone(),
            protocol: line.protocol,
            port: server_port.filter(|_| is_balanced).unwrap_or(line.port),
            service_port: line.port,
        },
        is_at_vip: is_balanced && wants_vip.unwrap_or_else(|| is_built_in(config, &line.agent)),
    }
}

/// Returns the checks of the single ports that have no check yet.
fn further(config: &Config, service: &Service, server_port: Option<u16>) -> Vec<Check> {
    // A standby cannot stand in for the primary, so there is nobody to compare with.
    if service.is_single_writer() {
        return Vec::new();
    }
    let (protocol, own_port) = (service.protocol, service.checked_port(None));
    let is_own_balanced =
        service.checked_protocol() == protocol && service.ports.contains(own_port);
    let is_checked = |port: u16| {
        let mut lines = service.checks.iter();
        (is_own_balanced && port == own_port)
            || lines.any(|it| it.protocol == protocol && it.port == port)
    };
    // A check at a port of its own may speak another protocol, and a program may have effects.
    let is_reusable = is_own_balanced && is_built_in(config, &service.agent);
    let check_of = |service_port: u16| {
        let port = server_port.unwrap_or(service_port);
        let has_tls = TLS_PORTS.contains(&service_port);
        // The operator has not agreed to send the password to this port in the clear.
        let is_exposed = service.agent_options.login.is_some() && !has_tls;
        if !is_reusable || is_exposed || TOUCHY_PORTS.contains(&service_port) {
            return connect(protocol, port, service_port);
        }
        let is_bare = service.agent == Agent::Connect && !service.agent_options.exchanges_text();
        let by_port = (protocol == Protocol::Tcp && !is_bare).then_some(CheckTls::Implicit);
        Check::Service {
            agent: service.agent.clone(),
            program: program_of(config, &service.agent).cloned(),
            tls: if has_tls { by_port } else { service.tls },
            options: service.agent_options.clone(),
            protocol,
            port,
            service_port,
        }
    };
    let unchecked = single_ports(&service.ports).filter(|port| !is_checked(*port));
    unchecked.map(check_of).collect()
}

fn single_ports(ports: &Ports) -> impl Iterator<Item = u16> + '_ {
    let short = ports.ranges().filter(|it| it.len() <= ADJACENT_PORTS_MAX);
    short.flatten().filter(|port| *port != FTP_DATA)
}

fn connect(protocol: Protocol, port: u16, service_port: u16) -> Check {
    Check::Service {
        agent: Agent::Connect,
        program: None,
        tls: None,
        options: AgentOptions::default(),
        protocol,
        port,
        service_port,
    }
}

/// Returns the `Check` program of the `UserCheck` block with this check's name.
fn program_of<'a>(config: &'a Config, agent: &Agent) -> Option<&'a Program> {
    let Agent::User(name) = agent else {
        return None;
    };
    let block = config.user_checks.iter().find(|it| it.name == *name);
    block.map(|it| &it.check)
}

fn is_built_in(config: &Config, agent: &Agent) -> bool {
    program_of(config, agent).is_none_or(|it| is_built_in_program(&it.path))
}
