use proto::admin::v1::{
    AdminState, CheckFailure, FloatingAddressStatus, Member, ServerServiceStatus, ServerStatus,
};

use super::super::assess;
use super::super::tests::sound;
use super::*;
use crate::server_state::add_member_states;

const VIP: &str = "10.0.0.100";

/// Returns the sound cluster after `change`, with all its states.
fn judged(change: impl FnOnce(&mut GetStatusResponse)) -> GetStatusResponse {
    let mut status = sound();
    status.addresses.push(AddressStatus {
        address: VIP.into(),
        holder: "atm1".into(),
        leader_owned: true,
        ..Default::default()
    });
    status.virtual_hosts[0].services[0].members.push(Member {
        server: "serv1".into(),
        up: true,
        weight: 1,
        ..Default::default()
    });
    change(&mut status);
    status.assessment = Some(assess(&status, &[]));
    add_states(&mut status);
    add_member_states(&mut status);
    status
}

/// Returns the states of the address, the service, its first member, and that server.
fn states(status: &GetStatusResponse) -> [State; 4] {
    let service = &status.virtual_hosts[0].services[0];
    let (address, server) = (&status.addresses[0], &status.servers[0]);
    let all = [
        &address.health,
        &service.health,
        &service.members[0].health,
        &server.health,
    ];
    all.map(|it| it.as_ref().unwrap().state())
}

fn fail(offer: &mut ServerServiceStatus) {
    offer.down = Some(CheckFailure {
        reason: "refused".into(),
        ..Default::default()
    });
}

#[test]
fn a_sound_cluster_is_up_throughout() {
    let status = judged(|_| {});
    assert_eq!(states(&status), [State::Up; 4]);
    let atms = status.atms.iter().map(|it| it.health.as_ref().unwrap());
    let expected = [State::Active, State::Backup, State::Backup];
    assert_eq!(Vec::from_iter(atms.map(Health::state)), expected);
    assert!(headline(&status).starts_with("every service has a server"));
}

#[test]
fn a_cluster_without_services_is_not_said_to_have_servers() {
    let status = judged(|status| status.virtual_hosts.clear());
    assert!(headline(&status).starts_with("every address has an owner"));
}

#[test]
fn a_check_that_fails_at_another_vip_leaves_the_member_up() {
    let status = judged(|status| fail(&mut status.servers[0].services[0]));
    assert_eq!(
        states(&status),
        [State::Up, State::Up, State::Up, State::Partly]
    );
}

#[test]
fn a_failed_server_degrades_its_service_and_the_last_one_ends_it() {
    for (up, expected) in [(1, State::Degraded), (0, State::NoServer)] {
        let status = judged(|status| {
            let service = &mut status.virtual_hosts[0].services[0];
            (service.servers_up, service.servers_accepting) = (up, up);
            service.members[0].up = false;
            fail(&mut status.servers[0].services[0]);
            status.servers[0].services[0].healthy = false;
        });
        assert_eq!(
            states(&status),
            [expected, expected, State::Down, State::Down]
        );
        let server = status.servers[0].health.as_ref().unwrap();
        assert_eq!(server.reason, "web: refused");
    }
}

#[test]
fn an_address_is_down_if_its_holder_has_a_fault_and_no_successor() {
    for (faulty, expected) in [(1, State::Up), (3, State::Down)] {
        let status = judged(|status| {
            for atm in &mut status.atms[..faulty] {
                atm.fault = "`process haproxy` fails".into();
            }
        });
        assert_eq!(states(&status)[0], expected);
    }
}

#[test]
fn a_floating_address_that_its_holder_has_dropped_is_not_served() {
    let status = judged(|status| {
        status.virtual_hosts[0]
            .floating
            .push(FloatingAddressStatus {
                address: VIP.into(),
                ..Default::default()
            });
    });
    assert_eq!(states(&status)[0], State::NotServed);
}

#[test]
fn only_an_atm_that_reaches_a_majority_knows_that_nobody_serves() {
    for (unreachable, expected) in [(1, State::NotServed), (2, State::Unspecified)] {
        let status = judged(|status| {
            status.active = None;
            for atm in &mut status.atms[..unreachable] {
                atm.reachable = false;
            }
        });
        assert_eq!(states(&status)[0], expected);
        assert_eq!(states(&status)[1..], [State::Unspecified; 3]);
        let assessment = status.assessment.unwrap();
        assert_eq!(assessment.level(), Level::Critical);
        assert_eq!(
            assessment.headline.contains("cannot tell"),
            unreachable == 2
        );
    }
}

#[test]
fn a_server_without_a_pool_is_removed_drained_or_unused() {
    let state = |change: fn(&mut ServerStatus)| states(&judged(|it| change(&mut it.servers[0])))[3];
    assert_eq!(state(|it| it.services[0].removed = true), State::Removed);
    assert_eq!(state(|it| it.services.clear()), State::Unused);
    let drain = |server: &mut ServerStatus| {
        server.services.clear();
        server.admin_state = Some(AdminState {
            mode: "draining".into(),
            ..Default::default()
        });
    };
    assert_eq!(state(drain), State::Draining);
}
