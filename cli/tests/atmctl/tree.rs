//! `status` at the largest size that the limits allow.

use proto::admin::v1;
use proto::admin::v1::assessment::Level;
use proto::admin::v1::health::{Severity, State};
use proto::admin::v1::problem::Kind;

use crate::double::{Double, Script};
use crate::run::atmctl_against;
use crate::status::health;

/// Spreads `servers` over `vips`, each with the service `web`. `failure` returns the reason why a
/// given server is down, if it is.
fn cluster(vips: usize, servers: usize, failure: fn(usize) -> Option<String>) -> Double {
    let mut status = v1::GetStatusResponse {
        active: Some("atm1".into()),
        ..Default::default()
    };
    let (mut problems, mut paths) = (Vec::new(), Vec::new());
    let mut add = |level: Level, kind: Kind, host: &str, subject: &str, text| {
        problems.push(v1::Problem {
            level: level.into(),
            kind: kind.into(),
            host: host.into(),
            subject: subject.into(),
            text,
        });
    };
    for index in 0..vips {
        let vip = format!("10.2.0.{index}");
        let mut service = v1::VirtualServiceStatus {
            name: "web".into(),
            vip: vip.clone(),
            ..Default::default()
        };
        for number in (index..servers).step_by(vips) {
            let name = format!("app{number}");
            let down = failure(number).map(|reason| v1::CheckFailure {
                reason,
                ..Default::default()
            });
            let up = down.is_none();
            if !up {
                let text = format!("web on {name} is down");
                add(Level::Warning, Kind::ServerDown, &name, "web", text);
            }
            service.servers_configured += 1;
            service.servers_up += u32::from(up);
            service.servers_accepting += u32::from(up);
            service.members.push(v1::Member {
                server: name.clone(),
                up,
                health: match up {
                    true => health(State::Up, Severity::Good),
                    false => health(State::Down, Severity::Failed),
                },
                ..Default::default()
            });
            paths.push(v1::TrafficPath {
                vip: format!("{vip}:80"),
                service: "web".into(),
                server: name.clone(),
                frames_per_second: 10.0,
                bytes_in_per_second: 100.0,
                bytes_out_per_second: 1000.0,
                ..Default::default()
            });
            status.servers.push(v1::ServerStatus {
                name,
                services: vec![v1::ServerServiceStatus {
                    name: "web".into(),
                    healthy: up,
                    down,
                    ..Default::default()
                }],
                ..Default::default()
            });
        }
        if service.servers_up == 0 {
            let text = format!("no server of web is up at {vip}");
            add(
                Level::Critical,
                Kind::NoServer,
                "",
                &format!("web@{vip}"),
                text,
            );
        }
        service.health = match service.servers_up {
            0 => health(State::NoServer, Severity::Failed),
            up if up < service.servers_configured => health(State::Degraded, Severity::Limited),
            _ => health(State::Up, Severity::Good),
        };
        status.addresses.push(v1::AddressStatus {
            address: vip.clone(),
            health: service.health.clone(),
            leader_owned: true,
            ..Default::default()
        });
        status.virtual_hosts.push(v1::VirtualHostStatus {
            name: format!("vip{index}"),
            addresses: vec![vip],
            services: vec![service],
            ..Default::default()
        });
    }
    let worst = problems.iter().map(v1::Problem::level).max();
    status.assessment = Some(v1::Assessment {
        level: worst.unwrap_or(Level::Ok).into(),
        problems,
        headline: "the headline".into(),
        ..Default::default()
    });
    Double::start(Script {
        status,
        paths,
        ..Script::default()
    })
}

/// Returns the output of `status` with single spaces, and asserts that it fits on a screen.
fn folded(double: &Double) -> String {
    let shown = atmctl_against(double, &["status"]).done().stdout;
    assert!(shown.lines().count() <= 60, "{shown}");
    let words = shown
        .lines()
        .map(|line| Vec::from_iter(line.split_whitespace()).join(" "));
    words.map(|line| line + "\n").collect()
}

#[test]
fn a_healthy_cluster_folds_and_keeps_its_totals() {
    let shown = folded(&cluster(1, 1000, |_| None));
    assert!(shown.starts_with("OK: "), "{shown}");
    assert!(
        shown.contains("1000/1000 up - 0 0 0 10.0k 800k 8.0M"),
        "{shown}"
    );
    let double = cluster(256, 1000, |_| None);
    let shown = folded(&double);
    assert!(
        shown.contains("252 more VIPs - - up - 0 0 0 9.8k"),
        "{shown}"
    );
    let all = atmctl_against(&double, &["status", "--all"]).done().stdout;
    assert_eq!(all.matches("    app").count(), 1000);
    assert!(!all.contains("more") && !all.contains("folded"), "{all}");
}

#[test]
fn one_failed_server_in_a_thousand_has_a_row() {
    for vips in [1, 20, 256] {
        let failure = |number| (number == 777).then(|| "refused".to_owned());
        let shown = folded(&cluster(vips, 1000, failure));
        assert!(
            shown.contains("\nweb on app777 is down: refused\n"),
            "{shown}"
        );
        assert!(shown.contains("\napp777 down "), "{shown}");
    }
}

#[test]
fn hundreds_of_failures_with_one_cause_do_not_hide_another() {
    let shown = folded(&cluster(256, 1000, |number| match number {
        999 => Some("status 502".to_owned()),
        900..910 => Some("status 404".to_owned()),
        499 => None,
        _ if number < 500 || number % 256 == 200 => Some(format!("no reply from 10.1.0.{number}")),
        _ => None,
    }));
    assert!(
        shown.starts_with("CRITICAL: the headline\nno server of web is up at 10.2.0.200\n"),
        "{shown}"
    );
    for part in [
        "and 500 more like that: web on app1, web on app2,",
        "web on app999 is down: status 502",
        "vip200 10.2.0.200 - no-server",
    ] {
        assert!(shown.contains(part), "{part}\n{shown}");
    }
}

#[test]
fn a_thousand_different_reasons_still_fit() {
    let spell = |number: usize| {
        let digits = number.to_string().into_bytes().into_iter();
        Some(
            digits
                .map(|digit| char::from(digit + b'a' - b'0'))
                .collect(),
        )
    };
    let shown = folded(&cluster(256, 1000, spell));
    assert!(
        shown.contains("and 996 others, which --all shows"),
        "{shown}"
    );
}
