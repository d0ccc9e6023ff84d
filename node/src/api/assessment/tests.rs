use proto::admin::v1;

use super::*;

/// Returns the status of a healthy cluster with three ATMs, and one service on two servers.
pub(super) fn sound() -> GetStatusResponse {
    let atm = |number, role: Role| AtmStatus {
        name: format!("atm{number}"),
        address: format!("10.0.0.{number}:7410"),
        role: role.into(),
        reachable: true,
        ..Default::default()
    };
    GetStatusResponse {
        active: Some("atm1".into()),
        atms: vec![
            atm(1, Role::Active),
            atm(2, Role::Backup),
            atm(3, Role::Backup),
        ],
        virtual_hosts: vec![v1::VirtualHostStatus {
            services: vec![VirtualServiceStatus {
                name: "web".into(),
                vip: "10.0.0.100".into(),
                servers_configured: 2,
                servers_up: 2,
                servers_accepting: 2,
                ..Default::default()
            }],
            ..Default::default()
        }],
        servers: vec![server(1), server(2)],
        ..Default::default()
    }
}

fn server(number: u32) -> ServerStatus {
    ServerStatus {
        name: format!("serv{number}"),
        address: format!("10.0.1.{number}"),
        services: vec![ServerServiceStatus {
            name: "web".into(),
            healthy: true,
            mode: "enabled".into(),
            weight: 1,
            ..Default::default()
        }],
        ..Default::default()
    }
}

fn web(status: &mut GetStatusResponse) -> &mut VirtualServiceStatus {
    &mut status.virtual_hosts[0].services[0]
}

fn leave_only(status: &mut GetStatusResponse, server: &str) {
    web(status).servers_accepting = 1;
    web(status).only_server = server.into();
}

/// Asserts the level and the kinds of problems after `change`, and returns the summary.
#[track_caller]
fn expect(level: Level, kinds: &[Kind], change: impl FnOnce(&mut GetStatusResponse)) -> String {
    let mut status = sound();
    change(&mut status);
    let found = assess(&status, &[]);
    let found_kinds: Vec<Kind> = found.problems.iter().map(Problem::kind).collect();
    assert_eq!((found.level(), &found_kinds[..]), (level, kinds));
    found.summary
}

#[test]
fn a_sound_cluster_is_ok_even_with_entries_in_flight() {
    let summary = expect(Level::Ok, &[], |status| status.atms[1].lag = 3);
    assert_eq!(summary, "atm1 is active (3 ATMs, 2 servers)");
}

#[test]
fn without_an_active_atm_the_stale_view_of_the_servers_is_left_out() {
    let kinds = [Kind::NoActiveAtm, Kind::AtmUnreachable];
    let summary = expect(Level::Critical, &kinds, |status| {
        status.active = None;
        status.atms[0].reachable = false;
        status.servers[0].services[0].healthy = false;
    });
    assert_eq!(summary, "no ATM is active; atm1 cannot be reached");
}

/// HAProxy calls a backend `UP` although no server takes connections:
/// <https://github.com/braintree/litmus_paper/pull/24>
#[test]
fn healthy_servers_that_take_no_connections_are_critical() {
    let summary = expect(Level::Critical, &[Kind::NoServer], |status| {
        web(status).servers_accepting = 0;
    });
    assert!(summary.contains("is drained, disabled"), "{summary}");
}

#[test]
fn a_standby_is_no_problem_but_two_primaries_or_none_are() {
    let with_roles = |status: &mut GetStatusResponse, roles: [&str; 2]| {
        web(status).single_writer = true;
        leave_only(status, "serv1");
        for (server, role) in status.servers.iter_mut().zip(roles) {
            server.services[0].role = role.into();
        }
    };
    expect(Level::Ok, &[], |it| with_roles(it, ["primary", "standby"]));
    expect(Level::Warning, &[Kind::SecondPrimary], |status| {
        with_roles(status, ["primary", SECOND_PRIMARY]);
    });
    expect(Level::Warning, &[Kind::LastServer], |status| {
        with_roles(status, ["primary", ""]);
        web(status).servers_up = 1;
    });
    let summary = expect(Level::Critical, &[Kind::NoServer], |status| {
        with_roles(status, ["standby", "standby"]);
        web(status).servers_accepting = 0;
    });
    assert!(summary.starts_with("no primary of web"), "{summary}");
}

#[test]
fn the_services_of_a_part_have_their_own_verdict_but_its_hosts_are_the_operators() {
    let without_pods = |status: &mut GetStatusResponse| {
        status.virtual_hosts[0].part = "k8s".into();
        (web(status).servers_up, web(status).servers_accepting) = (0, 0);
        for server in &mut status.servers {
            (server.part, server.services[0].healthy) = ("k8s".into(), false);
        }
    };
    expect(Level::Ok, &[], |status| {
        without_pods(status);
        let level = |part| assess_part(status, part).unwrap().level();
        assert_eq!((level("k8s"), level("mail")), (Level::Critical, Level::Ok));
    });
    expect(Level::Warning, &[Kind::ServerDown], |status| {
        without_pods(status);
        status.servers[0].down = Some(v1::CheckFailure::default());
    });
}

#[test]
fn a_conflict_is_one_problem_however_many_atms_see_it() {
    expect(Level::Critical, &[Kind::VipConflict], |status| {
        status.conflicts = vec![v1::Conflict::default(); 3];
    });
}

#[test]
fn a_faulty_active_atm_is_critical_only_without_a_successor() {
    expect(Level::Warning, &[Kind::AtmFault], |status| {
        status.atms[0].fault = "no carrier".into();
    });
    let kinds = [
        Kind::NoFitAtm,
        Kind::AtmFault,
        Kind::AtmFault,
        Kind::NoSuccessor,
    ];
    expect(Level::Critical, &kinds, |status| {
        status.atms[0].fault = "no carrier".into();
        status.atms[1].fault = "no carrier".into();
        status.atms[2].set_role(Role::Witness);
    });
}

#[test]
fn dropped_addresses_are_critical_even_if_a_backup_looks_fit() {
    for (atm, level, kinds) in [
        (0, Level::Critical, &[Kind::NoFitAtm, Kind::AtmFault][..]),
        (1, Level::Warning, &[Kind::AtmFault][..]),
    ] {
        expect(level, kinds, |status| {
            status.atms[atm].fault = "the tracked check fails".into();
            status.atms[atm].tracked = vec![v1::TrackedCheckStatus {
                state: "down".into(),
                drops_addresses: true,
                ..Default::default()
            }];
        });
    }
}

/// etcd calls a cluster healthy while it has a bare majority:
/// <https://github.com/etcd-io/etcd/issues/3852>
#[test]
fn every_fault_of_a_voter_is_a_warning_also_at_a_witness() {
    type Fault = fn(&mut AtmStatus);
    let faults: [(Kind, Fault); 5] = [
        (Kind::AtmUnreachable, |atm| atm.reachable = false),
        (Kind::AtmFault, |atm| atm.fault = "the disk hangs".into()),
        (Kind::AtmFault, |atm| atm.suspected = true),
        (Kind::AtmBehind, |atm| atm.behind = true),
        (Kind::AtmCutOff, |atm| {
            atm.cannot_reach = vec!["atm2".into()]
        }),
    ];
    for role in [Role::Backup, Role::Witness] {
        for (kind, fault) in faults {
            expect(Level::Warning, &[kind], |status| {
                status.atms[2].set_role(role);
                fault(&mut status.atms[2]);
            });
        }
    }
}

#[test]
fn a_disabled_atm_matters_once_no_successor_is_left() {
    expect(Level::Ok, &[], |status| {
        status.atms[1].disabled_by = "root".into();
    });
    let summary = expect(Level::Warning, &[Kind::NoSuccessor], |status| {
        status.atms[1].disabled_by = "root".into();
        status.atms[2].set_role(Role::Witness);
    });
    assert!(summary.starts_with("no ATM could take over (disabled: atm2)"));
}

#[test]
fn a_cluster_that_cannot_lose_an_atm_is_never_ok() {
    for atms in [1, 2] {
        expect(Level::Warning, &[Kind::TooFewAtms], |status| {
            status.atms.truncate(atms);
        });
    }
    expect(Level::Warning, &[Kind::TooFewAtms], |status| {
        status.atms[1].set_role(Role::Witness);
        status.atms[2].set_role(Role::Witness);
    });
    let kinds = [Kind::MembershipChange, Kind::TooFewAtms];
    let summary = expect(Level::Warning, &kinds, |status| {
        status.atms[2].set_role(Role::Joining);
        status.membership_change = "atm3 is catching up".into();
    });
    assert!(!summary.contains("the cluster needs"), "{summary}");
}

#[test]
fn a_takeover_that_needs_a_bad_disk_or_link_is_reported() {
    use ConditionKind::{DiskFailed, DiskSlow, Loss};
    type Shape = fn(&mut GetStatusResponse);
    let three: Shape = |_| {};
    let five: Shape = |status| {
        for name in ["atm4", "atm5"].map(str::to_owned) {
            let backup = status.atms[1].clone();
            status.atms.push(AtmStatus { name, ..backup });
        }
    };
    let both = "the disk of atm2 and the link of atm3";
    for (shape, conditions, needed) in [
        (three, &[("atm1", DiskSlow), ("atm1", Loss)][..], None),
        (three, &[("atm2", DiskSlow)], Some("the disk of atm2")),
        (three, &[("atm3", Loss)], Some("the link of atm3")),
        (five, &[("atm2", DiskFailed)], None),
        (five, &[("atm2", DiskFailed), ("atm3", Loss)], Some(both)),
        // A tie-breaker replaces the vote on a disk, but needs the link as well.
        (make_pair, &[("atm2", DiskSlow)], None),
        (make_pair, &[("atm2", Loss)], Some("the link of atm2")),
    ] {
        let mut status = sound();
        shape(&mut status);
        let warnings = conditions.iter().map(|(host, kind)| Warning {
            host: (*host).to_owned(),
            kind: Some(*kind),
            subject: String::new(),
            text: "a condition".to_owned(),
        });
        let problems = assess(&status, &Vec::from_iter(warnings)).problems;
        let prefix = "another ATM may not take over from atm1 in time, because that needs ";
        let found = problems.iter().find_map(|it| it.text.strip_prefix(prefix));
        assert_eq!(found, needed, "{conditions:?}");
    }
}

/// Changes the status to that of a two-ATM cluster in which both can reach a tie-breaker.
fn make_pair(status: &mut GetStatusResponse) {
    status.atms.truncate(2);
    status.tie_breaker.get_or_insert_default().address = "10.0.0.254".into();
}

#[test]
fn a_pair_is_ok_only_while_the_tie_breaker_answers_both() {
    expect(Level::Ok, &[], make_pair);
    for silent in 0..2 {
        let summary = expect(Level::Warning, &[Kind::TieBreakerSilent], |status| {
            make_pair(status);
            status.atms[silent].tie_breaker_silent = true;
            status.atms[silent].tie_breaker = format!("10.0.{silent}.254");
        });
        let start = format!(
            "the tie-breaker 10.0.{silent}.254 does not answer atm{}",
            silent + 1
        );
        assert!(summary.starts_with(&start), "{summary}");
    }
    let summary = expect(Level::Warning, &[Kind::TieBreakerSilent], |status| {
        make_pair(status);
        status.tie_breaker = Some(v1::TieBreakerStatus::default());
        status.atms[0].tie_breaker_silent = true;
    });
    assert!(summary.starts_with("atm1 has no usable tie-breaker"));
}

#[test]
fn an_atm_that_outlasts_its_tie_breaker_is_not_said_to_be_unable_to_serve() {
    let mut status = sound();
    make_pair(&mut status);
    status.alone = true;
    status.atms[0].tie_breaker_silent = true;
    status.atms[0].tie_breaker = "10.0.0.254".into();
    let summary = assess(&status, &[]).summary;
    assert!(
        summary.contains("answers instead") && !summary.contains("cannot serve"),
        "{summary}"
    );
}

#[test]
fn a_tie_breaker_is_no_successor() {
    expect(Level::Warning, &[Kind::NoSuccessor], |status| {
        make_pair(status);
        status.atms[1].disabled_by = "root".into();
    });
    expect(Level::Warning, &[Kind::TooFewAtms], |status| {
        make_pair(status);
        status.atms[1].set_role(Role::Witness);
    });
    expect(Level::Warning, &[Kind::TooFewAtms], |status| {
        make_pair(status);
        status.atms.truncate(1);
    });
}

#[test]
fn an_atm_that_serves_alone_is_a_warning_and_still_judges_the_servers() {
    let alone = |status: &mut GetStatusResponse| {
        make_pair(status);
        status.alone = true;
        status.atms[1].reachable = false;
        status.atms[1].set_role(Role::Unspecified);
    };
    expect(Level::Warning, &[Kind::AtmUnreachable, Kind::Alone], alone);
    let kinds = [Kind::NoServer, Kind::AtmUnreachable, Kind::Alone];
    expect(Level::Critical, &kinds, |status| {
        alone(status);
        web(status).servers_accepting = 0;
    });
}

#[test]
fn a_pair_with_one_voter_names_the_atm_to_start() {
    let kinds = [Kind::AtmUnreachable, Kind::OneVoter];
    let summary = expect(Level::Warning, &kinds, |status| {
        make_pair(status);
        status.atms[1].without_vote = true;
        status.atms[1].reachable = false;
    });
    let text = "atm2 has no vote, and cannot take over from atm1: start its atmd";
    assert!(summary.contains(text), "{summary}");
}

#[test]
fn a_backup_that_hears_the_beacon_does_not_report_an_outage() {
    let kinds = [Kind::AtmUnreachable, Kind::BeaconOnly];
    let summary = expect(Level::Warning, &kinds, |status| {
        make_pair(status);
        (status.answered_by, status.active) = ("atm2".into(), None);
        status.heard_active = "atm1".into();
        status.atms[0].reachable = false;
    });
    assert!(summary.contains("atm1 serves, but atm2 only hears its ARP frames"));
}

#[test]
fn the_last_server_is_a_warning_unless_the_configuration_has_no_other() {
    expect(Level::Warning, &[Kind::LastServer], |status| {
        leave_only(status, "serv1");
    });
    let single = |status: &mut GetStatusResponse| {
        web(status).servers_configured = 1;
        leave_only(status, "serv1");
    };
    expect(Level::Ok, &[], single);
    expect(Level::Warning, &[Kind::LastServer], |status| {
        single(status);
        status.servers[0].address = "10.0.0.2".into();
    });
}

#[test]
fn a_planned_drain_a_waiting_backup_and_a_stopped_spare_are_no_warning() {
    expect(Level::Ok, &[], |status| {
        leave_only(status, "serv1");
        web(status).servers_resting = web(status).servers_configured - 1;
    });
    expect(Level::Ok, &[], |status| {
        leave_only(status, "serv1");
        web(status).backups_waiting = 1;
    });
    expect(Level::Ok, &[], |status| {
        let spare = &mut status.servers[0].services[0];
        (spare.healthy, spare.weight) = (false, 0);
    });
}

#[test]
fn only_the_sorry_page_is_critical_unless_the_servers_are_drained() {
    let sorry = |status: &mut GetStatusResponse| {
        leave_only(status, "serv1");
        web(status).fallback = "serv1".into();
    };
    expect(Level::Critical, &[Kind::NoServer], sorry);
    expect(Level::Warning, &[Kind::LastServer], |status| {
        sorry(status);
        web(status).servers_resting = web(status).servers_configured;
    });
}

/// Maintenance is not a failure: <https://github.com/prometheus/haproxy_exporter/issues/93>
#[test]
fn a_server_has_problems_only_while_it_is_in_rotation() {
    type Fault = fn(&mut ServerStatus);
    let faults: [(Kind, Fault); 4] = [
        (Kind::ServerDown, |it| it.services[0].healthy = false),
        (Kind::ServerDown, |it| {
            it.services[0].down = Some(v1::CheckFailure::default());
        }),
        (Kind::ServerUnchecked, |it| it.services[0].unchecked = true),
        (Kind::ServerSilent, |it| {
            it.report.get_or_insert_default().stale = true;
        }),
    ];
    for (kind, fault) in faults {
        expect(Level::Warning, &[kind], |status| {
            fault(&mut status.servers[0]);
        });
        expect(Level::Ok, &[], |status| {
            fault(&mut status.servers[0]);
            status.servers[0].services[0].mode = "draining".into();
        });
    }
}

#[test]
fn a_warning_of_any_topic_counts() {
    let warning = Warning {
        host: "atm2".into(),
        kind: ConditionKind::from_name("no-keys"),
        subject: String::new(),
        text: "the certificate of atm2 expires".into(),
    };
    let found = assess(&sound(), &[warning]);
    assert_eq!(found.level(), Level::Warning);
    assert_eq!(
        found.line(),
        "WARNING: the certificate of atm2 expires; atm1 is active (3 ATMs, 2 servers)"
    );
}

#[test]
fn the_summary_says_once_what_all_atms_report() {
    let warnings = ["atm1", "atm2", "atm3"].map(|host| Warning {
        host: host.into(),
        kind: ConditionKind::from_name("server-certificate-expired"),
        subject: "web on serv1".into(),
        text: "it has expired".into(),
    });
    let expected = "WARNING: it has expired; atm1 is active (3 ATMs, 2 servers)";
    assert_eq!(assess(&sound(), &warnings).line(), expected);
}

#[test]
fn the_summary_stays_short_when_many_servers_fail() {
    let summary = expect(Level::Warning, &vec![Kind::ServerDown; 10_000], |status| {
        status.servers = (0..10_000).map(server).collect();
        for server in &mut status.servers {
            server.services[0].healthy = false;
        }
    });
    assert_eq!(
        summary,
        "web on serv0 is down; web on serv1 is down; 9998 more like that; \
         atm1 is active (3 ATMs, 10000 servers)"
    );
}

#[test]
fn the_summary_hides_no_single_problem() {
    let summary = expect(Level::Warning, &[Kind::ServerDown; 3], |status| {
        status.servers = (0..3).map(server).collect();
        for server in &mut status.servers {
            server.services[0].healthy = false;
        }
    });
    assert!(summary.contains("web on serv2 is down"), "{summary}");
}

/// <https://github.com/metallb/metallb/issues/485>
#[test]
fn every_atm_that_may_serve_needs_its_bgp_session() {
    let with_states = |status: &mut GetStatusResponse, states: [&str; 3]| {
        for (atm, state) in status.atms.iter_mut().zip(states) {
            atm.bgp = Some(v1::BgpSessionStatus {
                state: state.into(),
                ..Default::default()
            });
        }
    };
    let one_opening = ["established", "established", "open-sent"];
    expect(Level::Ok, &[], |it| with_states(it, ["established"; 3]));
    let summary = expect(Level::Warning, &[Kind::AtmFault], |it| {
        with_states(it, one_opening);
    });
    assert!(summary.contains("atm3 has no BGP session"), "{summary}");
    expect(Level::Ok, &[], |status| {
        with_states(status, one_opening);
        status.atms[2].role = Role::Witness.into();
    });
}

/// Makes all ATMs announce the VIP, and assigns a second address to atm2.
fn spread(status: &mut GetStatusResponse) {
    for atm in &mut status.atms {
        atm.node_lease = "open".into();
    }
    let held = |address: &str, owner: &str| AddressStatus {
        address: address.into(),
        holder: owner.into(),
        ..Default::default()
    };
    let shared = AddressStatus {
        shared: true,
        announced_by: ["atm1", "atm2", "atm3"].map(Into::into).into(),
        ..held("10.0.0.100", "atm1")
    };
    status.addresses = vec![shared, held("10.0.0.101", "atm2")];
}

#[track_caller]
fn expect_spread(level: Level, kinds: &[Kind], change: fn(&mut GetStatusResponse)) -> String {
    expect(level, kinds, |status| {
        spread(status);
        change(status);
    })
}

#[test]
fn every_address_needs_an_atm() {
    expect_spread(Level::Ok, &[], |_| {});
    expect_spread(Level::Critical, &[Kind::NoHolder], |status| {
        status.addresses[0].announced_by.clear();
    });
    // Problems that affect clients come first, regardless of their kind's number.
    let kinds = [Kind::NoHolder, Kind::AtmBehind];
    expect_spread(Level::Critical, &kinds, |status| {
        status.addresses[1].holder.clear();
        status.atms[2].behind = true;
    });
    // A VIP without a server is deliberately not announced.
    expect_spread(Level::Critical, &[Kind::NoServer], |status| {
        status.addresses[0].announced_by.clear();
        web(status).servers_accepting = 0;
    });
}

#[test]
fn an_atm_that_does_not_forward_is_reported_once_unless_it_is_disabled() {
    expect_spread(Level::Warning, &[Kind::NotAnnounced], |status| {
        status.addresses[0].announced_by.pop();
    });
    expect_spread(Level::Warning, &[Kind::NoNodeLease], |status| {
        status.addresses[0].announced_by.pop();
        status.atms[2].node_lease = "revoked".into();
    });
    expect_spread(Level::Ok, &[], |status| {
        status.addresses[0].announced_by.pop();
        status.atms[2].disabled_by = "root".into();
    });
}

#[test]
fn the_tracked_checks_of_an_address_must_pass_on_two_atms() {
    expect_spread(Level::Warning, &[Kind::AtmFault], |status| {
        status.addresses[1].failing_on = vec!["atm1".into()];
    });
    let summary = expect_spread(Level::Warning, &[Kind::LastHolder], |status| {
        status.addresses[1].failing_on = vec!["atm1".into()];
        status.atms[2].disabled_by = "root".into();
    });
    assert!(summary.starts_with("only atm2 can serve 10.0.0.101"));
    expect_spread(Level::Critical, &[Kind::NoFitAtm], |status| {
        status.addresses[1].failing_on = ["atm1", "atm2", "atm3"].map(Into::into).into();
    });
}

#[test]
fn a_move_or_a_barrier_is_stuck_after_ten_seconds() {
    expect_spread(Level::Ok, &[], |status| {
        status.addresses[1].moving_ms = 9000
    });
    let summary = expect_spread(Level::Warning, &[Kind::Stuck], |status| {
        status.addresses[1].moving_ms = 12_000;
        status.addresses[1].waits_for = vec!["atm3".into()];
    });
    assert!(summary.starts_with("the move of 10.0.0.101 has waited 12 s for atm3"));
    expect_spread(Level::Warning, &[Kind::Stuck], |status| {
        web(status).homes.get_or_insert_default().unconfirmed_ms = 10_000;
    });
}

fn evidence(state: v1::evidence::State, change: impl FnOnce(&mut v1::Evidence)) -> v1::Evidence {
    let mut evidence = v1::Evidence {
        state: state.into(),
        port: 80,
        atm: "atm2".into(),
        ..Default::default()
    };
    change(&mut evidence);
    evidence
}

fn ends_at_server(evidence: &mut v1::Evidence) {
    evidence.failure = "no reply".into();
    (evidence.forwarder, evidence.server) = ("atm1".into(), "serv1".into());
}

#[test]
fn ok_needs_evidence_for_every_service() {
    use v1::evidence::State;
    for (state, level) in [
        (State::Handshake, Level::Ok),
        (State::Probe, Level::Ok),
        (State::Accepted, Level::Ok),
        (State::Pending, Level::Warning),
        (State::NoProbe, Level::Warning),
        (State::ProbeFails, Level::Warning),
        (State::Stalled, Level::Warning),
        (State::ClientsFail, Level::Warning),
        (State::Down, Level::Critical),
    ] {
        let mut status = sound();
        web(&mut status).evidence = Some(evidence(state, |_| {}));
        assert_eq!(assess(&status, &[]).level(), level, "{state:?}");
    }
}

#[test]
fn a_tenant_whose_service_drops_probes_does_not_concern_the_operator() {
    use v1::evidence::State;
    let mut status = sound();
    status.virtual_hosts[0].part = "k8s".into();
    web(&mut status).evidence = Some(evidence(State::ClientsFail, ends_at_server));
    assert_eq!(
        assess_part(&status, "k8s").unwrap().level(),
        Level::Critical
    );
    // Nothing shows yet that the servers' hosts work.
    assert_eq!(assess(&status, &[]).level(), Level::Warning);
    let mut other = web(&mut status).clone();
    (other.name, other.evidence) = ("shop".into(), Some(evidence(State::Probe, |_| {})));
    status.virtual_hosts[0].services.push(other);
    assert_eq!(assess(&status, &[]).level(), Level::Ok);
    web(&mut status)
        .evidence
        .as_mut()
        .unwrap()
        .forwarder
        .clear();
    assert_eq!(assess(&status, &[]).level(), Level::Warning);
}

#[test]
fn the_return_of_an_atm_is_not_reported_as_a_disk_fault() {
    let mut status = sound();
    status.alone = true;
    let summary = assess(&status, &[]).summary;
    assert!(summary.contains("wait for the ATMs to rejoin"), "{summary}");
}

#[test]
fn an_atm_that_is_heard_is_not_told_to_start() {
    let mut status = sound();
    status.atms.pop();
    let backup = &mut status.atms[1];
    (backup.reachable, backup.without_vote, backup.is_heard) = (false, true, true);
    let summary = assess(&status, &[]).summary;
    assert!(
        summary.contains("if this lasts, allow TCP port 7410") && !summary.contains("start"),
        "{summary}"
    );
}

#[test]
fn the_program_of_a_part_learns_which_of_its_services_work() {
    use v1::evidence::State as Seen;
    use v1::part_service_status::State;
    let judge = |seen, change: fn(&mut GetStatusResponse)| {
        let mut status = sound();
        status.virtual_hosts[0].part = "k8s".into();
        web(&mut status).evidence = Some(evidence(seen, |_| {}));
        change(&mut status);
        status.assessment = Some(assess(&status, &[]));
        status.parts = vec![v1::PartSummary {
            name: "k8s".into(),
            assessment: assess_part(&status, "k8s"),
            ..Default::default()
        }];
        assert!(service_statuses(&status, "other").is_empty());
        let found = service_statuses(&status, "k8s").remove(0);
        assert_eq!(found.problem.is_empty(), found.state() != State::Failing);
        found.state()
    };
    for (seen, expected) in [
        (Seen::Probe, State::Serving),
        (Seen::Pending, State::Pending),
        (Seen::NoProbe, State::Unverified),
        (Seen::Accepted, State::Unverified),
        (Seen::ProbeFails, State::Failing),
    ] {
        assert_eq!(judge(seen, |it| it.atms[1].behind = true), expected);
        assert_eq!(judge(seen, |it| it.active = None), State::Failing);
        assert_eq!(
            judge(seen, |it| web(it).servers_accepting = 0),
            State::Failing
        );
    }
}
