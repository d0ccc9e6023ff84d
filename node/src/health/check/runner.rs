//! Translates a configured check into a built-in check with its options, or into a program.

use checks::{BuiltInCheck, Options, Roots, Tls};
use conf::{Agent, CheckTls, Program, is_built_in_program};
use model::health::Check;

use super::transport;

/// The value of `verify=` that names no file.
const SYSTEM_ROOTS: &str = "system";

/// The implementation of a check.
#[expect(
    clippy::large_enum_variant,
    reason = "never stored, and usually built in"
)]
pub(super) enum Runner<'t> {
    BuiltIn(BuiltInCheck, Options),
    Program(&'t Program),
}

/// Returns the path of the file with the check's user name and password.
pub(super) fn login(check: &Check) -> Option<&str> {
    match check {
        Check::Ping => None,
        Check::Service { options, .. } => options.login.as_deref(),
    }
}

/// Returns the path of the file with the roots that the server's certificate must lead to.
pub(super) fn roots_file(check: &Check) -> Option<&str> {
    match check {
        Check::Ping => None,
        Check::Service { options, .. } => {
            options.verify.as_deref().filter(|it| *it != SYSTEM_ROOTS)
        }
    }
}

/// Returns the check of `service` at `port`, if it is built in, needs no login, has the service's
/// protocol, and passes only on a reply.
pub(in crate::health) fn built_in(
    config: &conf::Config,
    service: &conf::Service,
    port: u16,
) -> Option<(BuiltInCheck, Options)> {
    let is_bare = service.agent == Agent::Connect && !service.agent_options.exchanges_text();
    if is_bare || service.checked_protocol() != service.protocol {
        return None;
    }
    let mut blocks = config.user_checks.iter();
    let block = blocks.find(|it| matches!(&service.agent, Agent::User(name) if *name == it.name));
    let check = Check::Service {
        agent: service.agent.clone(),
        program: block.map(|it| it.check.clone()),
        tls: service.tls,
        options: service.agent_options.clone(),
        protocol: service.protocol,
        port,
        service_port: port,
    };
    match runner(&check) {
        Runner::BuiltIn(agent, options) if login(&check).is_none() => Some((agent, options)),
        Runner::BuiltIn(..) | Runner::Program(_) => None,
    }
}

/// Returns the built-in check that the configured name or program path refers to. If there is none,
/// returns the external program.
pub(super) fn runner(check: &Check) -> Runner<'_> {
    let Check::Service {
        agent,
        program,
        tls,
        options: configured,
        protocol,
        port,
        service_port,
    } = check
    else {
        // Callers handle pings themselves. A plain connect is a harmless default.
        return Runner::BuiltIn(BuiltInCheck::Connect, Options::default());
    };
    let ours = match agent {
        Agent::Http => Some(BuiltInCheck::Http),
        Agent::Connect | Agent::None => Some(BuiltInCheck::Connect),
        Agent::User(name) => match program {
            None => BuiltInCheck::by_name(name),
            Some(Program { path, .. }) => {
                BuiltInCheck::by_program(path).filter(|_| is_built_in_program(path))
            }
        },
    };
    let agent = match (ours, program) {
        (Some(agent), _) => agent,
        (None, Some(program)) => return Runner::Program(program),
        // Unreachable in practice, because validation rejects unknown check names.
        (None, None) => return Runner::BuiltIn(BuiltInCheck::Connect, Options::default()),
    };
    let mut options = Options::usual(agent, transport(*protocol), *port);
    options.tls = match tls {
        Some(CheckTls::None) => Tls::None,
        Some(CheckTls::Implicit) => Tls::Implicit,
        Some(CheckTls::StartTls) => Tls::StartTls,
        None if options.tls == Tls::None => Tls::usual(agent, transport(*protocol), *service_port),
        None => options.tls,
    };
    options.server_name.clone_from(&configured.server_name);
    if let Some(path) = &configured.path {
        options.path.clone_from(path);
    }
    if let Some(Ok(expect)) = configured.expect.as_ref().map(|it| it.parse()) {
        options.expect = expect;
    }
    let bytes = |text: &Option<String>| text.as_deref().and_then(conf::text_bytes);
    options.send = bytes(&configured.send);
    options.expect_text = match matches!(agent, BuiltInCheck::Connect | BuiltInCheck::Dns) {
        true => bytes(&configured.expect),
        false => bytes(&configured.expect_body),
    };
    options.query.clone_from(&configured.query);
    if let Some(Ok(kind)) = configured.query_type.as_ref().map(|it| it.parse()) {
        options.query_type = kind;
    }
    options.database.clone_from(&configured.database);
    // The caller replaces these with the roots of a file.
    options.verify = configured.verify.as_ref().map(|_| Roots::System);
    Runner::BuiltIn(agent, options)
}

#[cfg(test)]
mod tests {
    use conf::Protocol;

    use super::super::tests::{local, service_check};
    use super::*;

    #[test]
    fn https_is_checked_with_tls_at_another_port_too() {
        let mut check = service_check(Agent::Http, None, 443, None);
        if let Check::Service { port, .. } = &mut check {
            *port = 8443;
        }
        let Runner::BuiltIn(_, options) = runner(&check) else {
            panic!("{check:?} needs no program");
        };
        assert_eq!(options.tls, Tls::Implicit);
    }

    #[test]
    fn checks_get_the_options_of_the_service() {
        let mut check = service_check(Agent::Http, None, 443, None);
        if let Check::Service { options, .. } = &mut check {
            options.path = Some("/health".to_owned());
            options.server_name = Some("www.my.org".to_owned());
            options.expect = Some("2xx,401".to_owned());
        }
        let Runner::BuiltIn(_, options) = runner(&check) else {
            panic!("a program")
        };
        assert_eq!(
            (options.path.as_str(), options.server_name.as_deref()),
            ("/health", Some("www.my.org"))
        );
        assert_eq!(options.expect.to_string(), "2xx,401");
    }

    #[test]
    fn the_expected_text_is_that_of_the_check() {
        for (agent, expected) in [(Agent::Connect, "200"), (Agent::Http, "is up")] {
            let mut check = service_check(agent, None, 80, None);
            if let Check::Service { options, .. } = &mut check {
                options.send = Some(r"PING\n".to_owned());
                options.expect = Some("200".to_owned());
                options.expect_body = Some("\"is up\"".to_owned());
            }
            let Runner::BuiltIn(_, options) = runner(&check) else {
                panic!("a program")
            };
            assert_eq!(options.send, Some(b"PING\n".to_vec()));
            assert_eq!(options.expect_text, Some(expected.into()));
        }
    }

    #[test]
    fn built_in_checks_are_known_by_name_and_by_path() {
        use BuiltInCheck::{Connect, Http, Imap, Smtp};
        let user = |name: &str| Agent::User(name.to_owned());
        let (smtp, imap) = (user("smtpAgent"), user("imapAgent"));
        let (path, starttls) = (Some("/usr/bin/smtpAgent"), Some(CheckTls::StartTls));
        for (agent, program, port, tls, expected) in [
            (&Agent::Http, None, 80, None, (Http, Tls::None)),
            (&Agent::Http, None, 443, None, (Http, Tls::Implicit)),
            (&Agent::Connect, None, 7, None, (Connect, Tls::None)),
            (&smtp, None, 25, None, (Smtp, Tls::None)),
            (&user("mine"), path, 25, starttls, (Smtp, Tls::StartTls)),
            (&imap, None, 993, None, (Imap, Tls::Implicit)),
            (&imap, None, 993, Some(CheckTls::None), (Imap, Tls::None)),
        ] {
            match runner(&service_check(agent.clone(), program, port, tls)) {
                Runner::BuiltIn(agent, options) => assert_eq!((agent, options.tls), expected),
                Runner::Program(program) => panic!("{program:?}"),
            }
        }
        for path in ["/opt/check-mail", "/opt/mine/smtpAgent", "/usr/bin/mine"] {
            let foreign = service_check(user("smtpAgent"), Some(path), 25, None);
            assert!(matches!(runner(&foreign), Runner::Program(program) if program.path == path));
        }
    }

    /// The configuration validator has its own list of the built-in checks, which must match.
    #[test]
    fn the_model_knows_the_built_in_checks() {
        let programs = BuiltInCheck::PROGRAMS;
        assert_eq!(programs.map(|(name, _)| name), Agent::KNOWN_PROGRAMS);
        let programs = programs.map(|(name, ours)| (Agent::User(name.to_owned()), ours));
        let built_in = [
            (Agent::Http, BuiltInCheck::Http),
            (Agent::Connect, BuiltInCheck::Connect),
        ];
        let plain = Agent::PLAIN_NAMES.map(|(name, canonical)| {
            let ours = BuiltInCheck::by_name(name).expect(name);
            assert_eq!(BuiltInCheck::by_name(canonical), Some(ours));
            (Agent::User(name.to_owned()), ours)
        });
        assert_eq!(plain.len() + built_in.len(), BuiltInCheck::NAMES.len());
        for (configured, ours) in programs.into_iter().chain(built_in).chain(plain) {
            assert_eq!(
                configured.has_starttls(),
                ours.has_starttls(),
                "{configured:?}"
            );
            assert_eq!(
                configured.is_tcp_only(),
                ours.is_tcp_only(),
                "{configured:?}"
            );
        }
    }

    /// Returns the check of `line`, the part of a `Service` line after the name.
    fn configured(line: &str) -> Check {
        let text = format!(
            "Services\nService it {line}\nEndServices\nServers\nServer a 10.0.0.11 tunnel\n\
             EndServers\nServerPool p\nAddServer a it/1\nEndServerPool\n\
             AtmPool\nAddAtm 10.0.0.1\nEndAtmPool\n\
             VirtualHost 10.0.0.100\nAddServerPool p\nEndVirtualHost\n"
        );
        let checked = conf::check("test.conf", &text);
        let Some(config) = &checked.config else {
            panic!("{line}: {:?}", checked.diagnostics);
        };
        let service = &config.services[0];
        Check::Service {
            agent: service.agent.clone(),
            program: None,
            tls: service.tls,
            options: service.agent_options.clone(),
            protocol: service.protocol,
            port: service.ports.first(),
            service_port: service.ports.first(),
        }
    }

    #[test]
    fn every_option_of_a_check_program_can_be_written_in_the_file() {
        use checks::command_line::{options_of, parse_options};
        const FILE: &str = "/etc/clusterserver/logins/it";
        for (name, ours) in BuiltInCheck::NAMES {
            for option in options_of(ours) {
                let (value, words) = match option.as_str() {
                    "tls" => ("", "tls=implicit"),
                    "starttls" => ("", "tls=starttls"),
                    "plain" => ("", "tls=none"),
                    "server-name" => ("a.example", "server-name=a.example"),
                    "verify" => ("", "verify=system"),
                    "path" => ("/up", "agent-path=/up"),
                    "expect" => ("204", "expect=204"),
                    "expect-body" => ("up", "expect-body=up"),
                    "query" => ("a.example", "query=a.example"),
                    "query-type" => ("MX", "query-type=MX"),
                    "answer" => ("192.0.2.7", "expect=192.0.2.7"),
                    "database" => ("shop", "database=shop"),
                    // The files are read for each check.
                    "login" => {
                        let check = configured(&format!("tcp:7 {name} agent-login={FILE}"));
                        assert_eq!(login(&check), Some(FILE), "{name}");
                        continue;
                    }
                    "ca-file" => {
                        let check = configured(&format!("tcp:7 {name} tls=implicit verify={FILE}"));
                        assert_eq!(roots_file(&check), Some(FILE), "{name}");
                        continue;
                    }
                    "standby" => {
                        let line = format!("tcp:7 {name} agent-login={FILE} standby=read-only");
                        let text = local(configured(&line), None).standby_text();
                        assert_eq!(text, Some("read-only".into()), "{name}");
                        continue;
                    }
                    // It is `CheckPortTimeout`, which all checks of a pool share.
                    "timeout" => continue,
                    other => panic!("--{other} of {name} has no place in the file"),
                };
                let line = format!("{name} 10.0.0.11 7 1 --{option} {value}");
                let argv = Vec::from_iter(line.split_whitespace().map(Into::into));
                let wanted = parse_options(ours, &argv).unwrap();
                let check = configured(&format!("tcp:7 {name} {words}"));
                let Runner::BuiltIn(found, options) = runner(&check) else {
                    panic!("{name} needs no program");
                };
                assert_eq!((found, options), (ours, wanted), "{line}");
            }
        }
    }

    #[test]
    fn a_check_over_udp_is_not_encrypted_whatever_its_port() {
        let mut check = service_check(Agent::User("dnsAgent".to_owned()), None, 853, None);
        for (over, expected) in [(Protocol::Tcp, Tls::Implicit), (Protocol::Udp, Tls::None)] {
            if let Check::Service { protocol, .. } = &mut check {
                *protocol = over;
            }
            match runner(&check) {
                Runner::BuiltIn(BuiltInCheck::Dns, options) => {
                    assert_eq!(options.tls, expected)
                }
                Runner::BuiltIn(agent, _) => panic!("{agent:?}"),
                Runner::Program(program) => panic!("{program:?}"),
            }
        }
    }
}
