//! Tests of single-writer services: which server is the writer, and which connections are reset.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::command::{Command, Control, Response};
use crate::health::Role::{Primary, Standby};
use crate::health::{AdminState, CheckTarget, HealthVerdict, Role};
use crate::ids::{Epoch, ServerId};
use crate::state::State;
use crate::testing::begin_epoch;
use crate::tests::set_admin_state;

const FILE: &str = "\
Services\n  Service db tcp:6379 connect expect=master standby=slave check=server sticky\nEndServices\n\
Servers\n  Server s1 10.0.0.11 tunnel\n  Server s2 10.0.0.12 tunnel\n  Server s3 10.0.0.13 tunnel\nEndServers\n\
ServerPool p\n  AddServer s1 db/1\n  AddServer s2 db/1\n  AddServer s3 db/1\nEndServerPool\n\
AtmPool a\n  AddAtm 10.0.0.1\nEndAtmPool\n\
VirtualHost db\n  Address 10.0.0.100\n  Address 2001:db8::100\n  AddAtmPool a\n  AddServerPool p\nEndVirtualHost\n";

struct Cluster(State);

impl Cluster {
    /// Starts with three healthy servers that have not reported a role.
    fn new(file: &str) -> Self {
        let mut cluster = Self(State::default());
        cluster
            .configure(file)
            .apply(begin_epoch(1, "10.0.0.1", 1, Duration::from_secs(1)));
        for target in cluster.0.catalog().targets().into_keys() {
            cluster.verdict(target, true);
        }
        cluster
    }

    /// Starts with s1 as the primary, and two standbys.
    fn running() -> Self {
        let mut cluster = Self::new(FILE);
        cluster.role(1, Primary).role(2, Standby).role(3, Standby);
        cluster
    }

    fn apply(&mut self, control: Control) -> &mut Self {
        let response = self.0.apply(Command::Control(control));
        assert!(!matches!(response, Response::Refused(_)), "{response:?}");
        assert_eq!(State::decode(&self.0.encode()).unwrap(), self.0);
        self
    }

    fn configure(&mut self, file: &str) -> &mut Self {
        self.apply(Control::apply_text(file, BTreeMap::new(), None, "root").unwrap())
    }

    fn role(&mut self, server: u16, role: Role) -> &mut Self {
        self.apply(Control::SetRole {
            epoch: Epoch(1),
            server: ServerId(server),
            service: "db".to_owned(),
            role,
            at_ms: 1,
        })
    }

    fn verdict(&mut self, target: CheckTarget, healthy: bool) -> &mut Self {
        self.apply(Control::Verdicts {
            epoch: Epoch(1),
            verdicts: vec![HealthVerdict {
                target,
                healthy,
                is_kept: false,
                reason: String::new(),
            }],
            at_ms: 1,
        })
    }

    fn health(&mut self, server: u16, healthy: bool) -> &mut Self {
        self.verdict(CheckTarget::new(ServerId(server), "db"), healthy)
    }

    fn admin(&mut self, server: u16, action: AdminState) -> &mut Self {
        self.apply(set_admin_state(&format!("s{server}"), "db", action))
    }

    /// Asserts which servers get connections at every VIP, and whose connections are reset.
    #[track_caller]
    fn expect(&self, writer: &[u16], reset: &[u16]) {
        let state = self.0.for_forwarding();
        let numbers = |ids: Vec<ServerId>| ids.iter().map(|id| id.0).collect::<Vec<_>>();
        for service in state.services().keys().copied() {
            let share = state.share(service).into_iter().map(|it| it.0).collect();
            assert_eq!(numbers(share), writer, "new connections");
            let servers = state.availability();
            assert_eq!(numbers(servers.serving(service)), writer, "reused ports");
            assert_eq!(numbers(servers.reset(service)), reset, "resets");
        }
    }
}

#[test]
fn a_standby_on_another_port_of_the_writers_host_is_reset() {
    let file = FILE
        .replace("  Address 2001:db8::100\n", "")
        .replace("10.0.0.11 tunnel", "10.0.0.11 nat source=10.0.0.90")
        .replace(
            "10.0.0.12 tunnel",
            "10.0.0.11 nat source=10.0.0.90 port=6380",
        );
    let mut cluster = Cluster::new(&file);
    cluster.role(1, Primary).role(2, Standby).role(3, Standby);
    cluster.expect(&[1], &[2, 3]);
}

#[test]
fn a_switchover_moves_new_connections_and_resets_the_old_ones() {
    let mut cluster = Cluster::running();
    cluster.expect(&[1], &[2, 3]);
    assert!(cluster.0.availability().is_healthy(ServerId(2), "db"));
    cluster.role(1, Standby).expect(&[], &[1, 2, 3]);
    cluster.role(2, Primary).expect(&[2], &[1, 3]);
}

#[test]
fn of_two_primaries_the_first_keeps_the_connections() {
    let mut cluster = Cluster::new(FILE);
    cluster
        .role(3, Primary)
        .role(1, Primary)
        .expect(&[3], &[1, 2]);
    let another_vip = "  Address 10.0.0.101\n  AddAtmPool";
    cluster.configure(&FILE.replace("  AddAtmPool", another_vip));
    cluster.expect(&[3], &[1, 2]);
    cluster.role(3, Standby).expect(&[1], &[2, 3]);
}

#[test]
fn a_replaced_primary_does_not_return_by_way_of_a_vip_of_its_own() {
    let own = "ServerPool q\n  AddServer s1 db/1\nEndServerPool\n\
        VirtualHost 10.0.0.101\n  AddAtmPool a\n  AddServerPool q\nEndVirtualHost\n";
    let mut cluster = Cluster::new(&(FILE.to_owned() + own));
    cluster.role(1, Primary).role(2, Standby).health(1, false);
    cluster.role(2, Primary).health(1, true).role(1, Primary);
    let mut services = cluster.0.services().iter();
    let (shared, _) = services.find(|(_, it)| it.virtual_host == "db").unwrap();
    assert_eq!(cluster.0.availability().serving(*shared), [ServerId(2)]);
}

/// <https://github.com/haproxy/haproxy/issues/51>
#[test]
fn a_server_that_returns_has_to_report_its_role_again() {
    let mut cluster = Cluster::running();
    cluster
        .health(1, false)
        .role(1, Primary)
        .expect(&[], &[2, 3]);
    cluster.health(1, true).expect(&[], &[2, 3]);
    cluster.role(1, Primary).expect(&[1], &[2, 3]);
}

/// Redis restarts as a master: <https://github.com/mdevilliers/redishappy/issues/57>
#[test]
fn connections_do_not_move_back_to_a_former_writer_by_themselves() {
    let mut cluster = Cluster::running();
    cluster
        .health(1, false)
        .role(2, Primary)
        .expect(&[2], &[1, 3]);
    cluster
        .health(1, true)
        .role(1, Primary)
        .expect(&[2], &[1, 3]);
    cluster.health(2, false).expect(&[], &[1, 3]);
    cluster.admin(2, AdminState::Disable).expect(&[1], &[2, 3]);
    cluster.health(2, true).role(2, Primary);
    cluster.admin(2, AdminState::Enable).expect(&[1], &[2, 3]);
    // Server 2 has up-to-date data again once it has been a standby.
    cluster.role(2, Standby).role(2, Primary);
    cluster.health(1, false).expect(&[2], &[1, 3]);
}

#[test]
fn making_a_service_single_writer_spares_the_connections_of_its_primary() {
    let plain = FILE.replace(" standby=slave", "");
    let mut cluster = Cluster::new(&plain);
    cluster.expect(&[1, 2, 3], &[]);
    cluster.configure(FILE).expect(&[], &[]);
    cluster.role(2, Standby).expect(&[], &[2]);
    cluster.role(1, Primary).expect(&[1], &[2, 3]);
    cluster.configure(&plain);
    assert_eq!(cluster.0.health().role(ServerId(1), "db"), None);
    assert_eq!(
        cluster
            .0
            .availability()
            .reset(crate::ids::VirtualServiceId(1)),
        []
    );
}
