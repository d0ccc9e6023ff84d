//! Warns of the options of a `Service` or `AddCheck` line that have no effect.

use super::super::add_check::CheckLine;
use super::super::code::Code;
use super::super::combinations::{CONFLICTS, With};
use super::super::diagnostic::Finding;
use super::super::ports::Ports;
use super::super::types::{Agent, CheckTls, Protocol, Service};
use super::Checker;
use super::options::LineOptions;

/// The ports at which a check may use TLS without `tls=`.
const TLS_PORTS: [u16; 8] = [443, 465, 563, 636, 853, 990, 993, 995];

/// The check of a line, and where it goes.
pub(super) struct Checked<'c> {
    pub(super) line: CheckLine<'c>,
    pub(super) ports: Ports,
    pub(super) may_use_vip: bool,
}

impl<'a> Checker<'a> {
    pub(super) fn warn_of_conflicts(
        &mut self,
        service: &Service,
        checked: &Checked<'_>,
        options: &LineOptions<'a>,
    ) {
        let built_in = self.draft.built_in_name(checked.line.agent);
        for &(option, with, help) in CONFLICTS {
            let (key, wanted) = option.split_at(option.find('=').map_or(option.len(), |at| at + 1));
            let value = options.get(key);
            let value =
                value.filter(|it| wanted.is_empty() || it.text.eq_ignore_ascii_case(wanted));
            let Some(value) = value else { continue };
            if let Some(circumstance) = describe(with, service, checked, built_in) {
                let message = format!("`{option}` has no effect {circumstance}");
                let code = match (option, with) {
                    ("sticky", With::PerPacket) => Code::PerPacketNotPossible,
                    _ => Code::OptionWithoutEffect,
                };
                let finding = Finding::warning(code, value.span(), message);
                self.reader.findings.push(finding.help(help));
            }
        }
    }
}

/// Returns the circumstance in words, if it holds. `built_in` is `None` for a custom program.
fn describe(
    with: With,
    service: &Service,
    checked: &Checked<'_>,
    built_in: Option<&str>,
) -> Option<String> {
    let CheckLine { agent, options, .. } = checked.line;
    let is = |names: &[&str]| built_in.is_some_and(|it| names.contains(&it));
    let (is_http, is_connect) = (is(&["http", "httpAgent"]), *agent == Agent::Connect);
    let sends_nothing = *agent == Agent::None || (is_connect && !options.exchanges_text());
    let sends_password = (options.send.as_deref()).is_some_and(|it| it.contains("{password}"));
    let has_tls = match checked.line.tls {
        Some(tls) => tls != CheckTls::None,
        None => {
            checked.line.protocol == Protocol::Tcp
                && TLS_PORTS.iter().any(|it| checked.ports.contains(*it))
        }
    };
    let of_agent = || format!("with the health check `{}`", agent.name());
    let on = |what| format!("on a service {what}");
    match with {
        With::PerPacket => service.per_packet.then(|| on("that is `per-packet`")),
        With::NotSticky => (!service.sticky).then(|| on("that is not sticky")),
        With::Udp => (service.protocol == Protocol::Udp).then(|| on("over UDP")),
        With::NoAgent => (*agent == Agent::None).then(of_agent),
        With::SilentAgent => sends_nothing.then(of_agent),
        With::NoTls if sends_nothing || built_in.is_none() => Some(of_agent()),
        With::NoTls => (!has_tls).then(|| "without TLS".to_owned()),
        With::NotAtVip => (!checked.may_use_vip).then(|| "here".to_owned()),
        With::AgentWithoutLogin => is(&["none", "dnsAgent", "grpc"]).then(of_agent),
        With::ConnectWithoutPassword => (is_connect && !sends_password).then(of_agent),
        With::NotHttp => (!is_http).then(of_agent),
        With::NotConnect => (!is_connect).then(of_agent),
        With::NoComparison => (!is_http && !is(&["connect", "dnsAgent"])).then(of_agent),
        With::NotDns => (!is(&["dnsAgent"])).then(of_agent),
        With::NeitherDnsNorGrpc => (!is(&["dnsAgent", "grpc"])).then(of_agent),
        With::NotDatabase => (!is(&["postgresql", "mysql"])).then(of_agent),
        // The virtual hosts are known only later.
        With::ActiveAll => None,
    }
}
