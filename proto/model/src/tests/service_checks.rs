//! Tests which checks a server gets for a service.

use conf::CheckTls;

use crate::command::Control;
use crate::health::{Check, CheckSpec};
use crate::state::State;

/// Returns the service's targets on `server`. `lines` follows `Service it`.
fn specs(lines: &str, server: &str) -> Vec<CheckSpec> {
    let text = format!(
        "UserCheck mine\nCheck /opt/mine\nEndUserCheck\n\
         Services\nService it {lines}\nEndServices\n\
         Servers\nServer real 10.0.0.11 tunnel\nServer sorry 10.0.0.12 tunnel\nEndServers\n\
         ServerPool p\nAddServer real it/1\nEndServerPool\n\
         AtmPool\nAddAtm 10.0.0.1\nEndAtmPool\n\
         VirtualHost 10.0.0.100\nAddServerPool p\nEndVirtualHost\n"
    );
    let mut state = State::default();
    let apply = Control::apply_text(text, [].into(), None, "").unwrap();
    crate::testing::apply(&mut state, apply);
    assert!(state.current().is_some(), "{lines}");
    let all = state.catalog().targets().into_values();
    let is_meant = |it: &CheckSpec| {
        it.target.service == "it" && state.servers()[&it.target.server].name == server
    };
    all.filter(is_meant).collect()
}

/// Lists the checks that must pass, with `@` for those at the VIP, and then the further ones.
fn describe(lines: &str, server: &str) -> String {
    let name = |check: &Check| match check {
        Check::Ping => panic!("{lines}"),
        Check::Service {
            agent,
            protocol,
            port,
            tls,
            ..
        } => {
            let tls = if *tls == Some(CheckTls::Implicit) {
                "+tls"
            } else {
                ""
            };
            format!("{}{tls}/{}:{port}", agent.name(), protocol.as_str())
        }
    };
    let mut words = Vec::new();
    for spec in specs(lines, server) {
        let added = spec
            .added
            .iter()
            .map(|it| spec.only(&it.check, it.is_at_vip));
        for one in std::iter::once(spec.clone()).chain(added) {
            words.push(format!(
                "{}{}",
                one.vip.map_or("", |_| "@"),
                name(&one.check)
            ));
        }
        words.extend(spec.further.iter().map(|it| format!("({})", name(it))));
    }
    words.join(" ")
}

#[test]
fn every_single_port_is_checked() {
    for (lines, expected) in [
        ("tcp:80 http", "@http/tcp:80"),
        ("tcp:80,443 http", "@http/tcp:80 (http+tls/tcp:443)"),
        ("tcp:80,443 connect", "@connect/tcp:80 (connect/tcp:443)"),
        (
            "tcp:80,81,82 http",
            "@http/tcp:80 (http/tcp:81) (http/tcp:82)",
        ),
        ("tcp:20,21,30000-30100 ftp", "@ftp/tcp:21"),
        ("tcp:80,3306 http", "@http/tcp:80 (connect/tcp:3306)"),
        ("tcp:80,443 mine", "mine/tcp:80 (connect/tcp:443)"),
        (
            "tcp:5432 http check-port=8008",
            "@http/tcp:8008 (connect/tcp:5432)",
        ),
        (
            "udp:514 connect check-port=tcp:514",
            "connect/tcp:514 (connect/udp:514)",
        ),
        (
            "tcp:143,993,1143 imap agent-login=/etc/clusterserver/logins/it",
            "@imap/tcp:143 (imap+tls/tcp:993) (connect/tcp:1143)",
        ),
        ("tcp:80,443 http standby=replica", "@http/tcp:80"),
        ("tcp:80,443 none", ""),
    ] {
        assert_eq!(describe(lines, "real"), expected, "{lines}");
    }
}

#[test]
fn an_added_check_goes_to_the_vip_only_at_a_balanced_port() {
    for (lines, expected) in [
        (
            "tcp:80,443 http\nAddCheck it tcp:443 http",
            "@http/tcp:80 @http/tcp:443",
        ),
        (
            "tcp:80 http\nAddCheck it tcp:8080 http",
            "@http/tcp:80 http/tcp:8080",
        ),
        (
            "tcp:53 dns\nAddCheck it udp:53 dns",
            "@dns/tcp:53 dns/udp:53",
        ),
        (
            "tcp:80 http\nAddCheck it tcp:80 mine",
            "@http/tcp:80 mine/tcp:80",
        ),
        (
            "udp:514 none\nAddCheck it tcp:514 connect",
            "connect/tcp:514",
        ),
        (
            "udp:514 none\nAddCheck it tcp:514 connect\nAddCheck it udp:514 connect",
            "@connect/udp:514 connect/tcp:514",
        ),
    ] {
        assert_eq!(describe(lines, "real"), expected, "{lines}");
    }
}

#[test]
fn a_sorry_server_needs_only_an_open_port() {
    for (lines, expected) in [
        ("tcp:80,443 http fallback=sorry", "@connect/tcp:80"),
        (
            "tcp:80 http check-port=8080 fallback=sorry",
            "@connect/tcp:80",
        ),
        ("tcp:20,21 mine fallback=sorry", "connect/tcp:21"),
        ("udp:53 dns fallback=sorry", "@connect/udp:53"),
        ("tcp:80 none fallback=sorry", ""),
    ] {
        assert_eq!(describe(lines, "sorry"), expected, "{lines}");
    }
    assert_eq!(
        describe("tcp:80 http fallback=real", "real"),
        "@http/tcp:80"
    );
}

#[test]
fn only_a_udp_check_without_texts_needs_no_reply() {
    for (lines, expected) in [
        ("udp:514 connect", true),
        ("udp:514 connect send=ping", false),
        ("tcp:514 connect", false),
    ] {
        assert_eq!(specs(lines, "real")[0].is_one_way(), expected, "{lines}");
    }
}
