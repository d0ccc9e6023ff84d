//! Tests of the masks of each IP version, and of sticky groups (ADR-0064).

use std::net::IpAddr;
use std::time::Duration;

use proptest::prelude::*;

use super::set_admin_state;
use crate::command::{Command, Control, Response};
use crate::connections::{ConnectionChange, ConnectionKey};
use crate::health::{AdminState, HealthVerdict};
use crate::ids::{Epoch, NodeId, ServerId, VirtualServiceId};
use crate::level::Level;
use crate::state::{MemberEntry, State};
use crate::testing::begin_epoch;

const VIPS: [&str; 2] = ["10.0.0.100", "2001:db8::100"];
const CLIENTS: [&str; 2] = ["192.0.2.7", "2001:db8:1:2::7"];
const WEB: &str = "web tcp:80 connect sticky sticky-group=g";
const APP: &str = "app udp:514 connect sticky sticky-group=g";
const TLS: &str = "tls tcp:443 connect sticky sticky-group=g";

/// Returns a file in which the servers 1 to 3 offer these services at both VIPs.
fn file(services: &[&str]) -> String {
    let (mut lines, mut names) = (String::new(), String::new());
    for service in services {
        lines += &format!("Service {service}\n");
        names += &format!(" {}", service.split(' ').next().unwrap());
    }
    let servers = (1..=4).map(|n| format!("Server {n} 10.0.0.1{n} tunnel noping\n"));
    let added = (1..=3).map(|n| format!("AddServer {n}{names}\n"));
    format!(
        "Services\n{lines}EndServices\nServers\n{}EndServers\nServerPool p\n{}EndServerPool\n\
         AtmPool\nAddAtm 10.0.0.1\nEndAtmPool\n\
         VirtualHost site\nAddress {}\nAddress {}\nAddServerPool p\nEndVirtualHost\n",
        String::from_iter(servers),
        String::from_iter(added),
        VIPS[0],
        VIPS[1],
    )
}

struct Farm(State);

impl Farm {
    fn new(level: Level, services: &[&str]) -> Self {
        let mut farm = Self(State::default());
        farm.configure(services);
        farm.register(level);
        farm.control(begin_epoch(1, "10.0.0.1", 1, Duration::from_secs(1)));
        farm
    }

    /// Also checks that an ATM that starts from a snapshot derives the same rules.
    fn apply(&mut self, command: Command) -> Response {
        let stored = command.encode(self.0.level());
        assert_eq!(Command::decode(&stored).unwrap(), command);
        let response = self.0.apply(command);
        assert_eq!(State::decode(&self.0.encode()).unwrap(), self.0);
        response
    }

    fn control(&mut self, control: Control) {
        let response = self.apply(Command::Control(control));
        assert!(!matches!(response, Response::Refused(_)), "{response:?}");
    }

    fn configure(&mut self, services: &[&str]) {
        self.control(Control::apply_text(file(services), [].into(), None, "").unwrap());
    }

    fn register(&mut self, reads: Level) {
        let member = MemberEntry {
            reads,
            ..MemberEntry::default()
        };
        let node = NodeId(1);
        self.control(Control::Register { node, member });
    }

    fn find(&self, name: &str, client: IpAddr) -> Option<VirtualServiceId> {
        let mut all = self.0.services().iter().filter(|(_, it)| it.configured);
        let found = all.find(|(_, it)| it.name == name && it.vip.is_ipv4() == client.is_ipv4());
        found.map(|(id, _)| *id)
    }

    /// Records a connection as an ATM does, with a `Stick` record if the service needs one.
    fn open(&mut self, name: &str, client: &str, server: u16) {
        let (client, server) = (client.parse().unwrap(), ServerId(server));
        let service = self.find(name, client).unwrap();
        let key = ConnectionKey {
            client,
            port: u16::try_from(self.0.connections().len()).unwrap() + 1,
            service,
            vip_port: self.0.services()[&service].ports.first(),
        };
        let sticky = self.0.sticky_rules().key_to_bind(service, client, server);
        let sticky =
            sticky.filter(|_| self.0.has_notes() || self.0.hashing.has_client_servers(service));
        let mut changes = Vec::from_iter(sticky.map(|it| ConnectionChange::Stick(it, server)));
        changes.push(ConnectionChange::Open(key, server.into()));
        self.apply(Command::connections(Epoch(1), changes));
    }

    fn server_of(&self, name: &str, client: &str) -> Option<u16> {
        let client = client.parse().unwrap();
        let key = self
            .0
            .sticky_rules()
            .key(self.find(name, client)?, client)?;
        self.0.sticky().get(&key).map(|it| it.0)
    }

    fn masked_clients(&self) -> [String; 2] {
        CLIENTS.map(|client| {
            let client = client.parse().unwrap();
            let rule = self.0.sticky_rules().get(self.find("web", client).unwrap());
            rule.unwrap().mask.apply(client).to_string()
        })
    }

    fn judge(&mut self, server: u16, service: &str, healthy: bool) {
        let targets = self.0.catalog().targets_of(ServerId(server)).into_keys();
        let own = targets.filter(|target| target.service == service);
        let verdicts = Vec::from_iter(own.map(|target| HealthVerdict {
            target,
            healthy,
            is_kept: false,
            reason: String::new(),
        }));
        self.control(Control::Verdicts {
            epoch: Epoch(1),
            verdicts,
            at_ms: 1,
        });
    }

    /// Returns the servers that the dataplane gets for a service at the IPv4 VIP.
    fn share(&self, name: &str) -> Vec<(u16, u16)> {
        let id = self.find(name, CLIENTS[0].parse().unwrap()).unwrap();
        let state = self.0.for_forwarding();
        let (.., rotation) = state
            .availability()
            .rotations()
            .find(|it| it.0 == id)
            .unwrap();
        Vec::from_iter(
            rotation
                .share
                .iter()
                .map(|(server, weight)| (server.0, *weight)),
        )
    }
}

#[test]
fn each_ip_version_has_its_own_mask() {
    for (level, mask, expected) in [
        (Level::THIRD, "24", ["192.0.2.0", CLIENTS[1]]),
        (Level::THIRD, "32", CLIENTS),
        (Level::THIRD, "48", [CLIENTS[0], "2001:db8:1::"]),
        (Level::THIRD, "16,64", ["192.0.0.0", "2001:db8:1:2::"]),
        (Level::THIRD, "32,24", [CLIENTS[0], "2001:d00::"]),
        (Level::SECOND, "24", ["192.0.2.0", "2001:d00::"]),
    ] {
        let service = format!("web tcp:80 none sticky mask={mask}");
        let mut farm = Farm::new(level, &[&service]);
        assert_eq!(farm.masked_clients(), expected, "{mask}");
        farm.configure(&[&service]);
        assert_eq!(farm.masked_clients(), expected, "{mask}, applied again");
    }
}

#[test]
fn an_upgrade_moves_no_client() {
    for (next, expected) in [("24", None), ("24,24", Some(2))] {
        let mut farm = Farm::new(Level::SECOND, &["web tcp:80 none sticky mask=24"]);
        farm.open("web", CLIENTS[0], 1);
        farm.open("web", CLIENTS[1], 2);
        farm.register(Level::THIRD);
        farm.control(set_admin_state("3", "", AdminState::Disable));
        let servers = |farm: &Farm| CLIENTS.map(|it| farm.server_of("web", it));
        assert_eq!(servers(&farm), [Some(1), Some(2)]);
        farm.configure(&[&format!("web tcp:80 none sticky mask={next}")]);
        assert_eq!(servers(&farm), [Some(1), expected], "{next}");
    }
}

#[test]
fn a_group_has_one_entry_for_a_client_and_no_hash_table() {
    let mut farm = Farm::new(Level::THIRD, &[WEB, APP, "own tcp:1 none sticky"]);
    for client in CLIENTS {
        for (name, server) in [("app", 2), ("web", 3)] {
            farm.open(name, client, server);
            let servers = ["web", "app", "own"].map(|it| farm.server_of(it, client));
            assert_eq!(servers, [Some(server), Some(server), None]);
        }
        let hashing = |name| farm.0.hashing(farm.find(name, client.parse().unwrap())?);
        assert!(hashing("web").is_none() && hashing("own").is_none());
    }
    assert_eq!(farm.0.sticky().len(), 2);
}

#[test]
fn clients_stay_while_services_only_join_their_group() {
    let alone = "web tcp:80 connect sticky";
    let slower = [WEB, APP].map(|it| format!("{it} persist=1h"));
    for (before, after, expected) in [
        (&[alone][..], &[WEB, APP][..], Some(2)),
        (&[WEB, APP], &[WEB, TLS, APP], Some(2)),
        (
            &[WEB, APP],
            &[slower[0].as_str(), slower[1].as_str()],
            Some(2),
        ),
        (&[WEB, APP], &[APP, WEB], None),
        (&[WEB, APP, TLS], &[WEB, APP], None),
    ] {
        let mut farm = Farm::new(Level::THIRD, before);
        farm.open("web", CLIENTS[0], 2);
        farm.configure(after);
        assert_eq!(farm.server_of("app", CLIENTS[0]), expected, "{after:?}");
        assert_eq!(farm.0.sticky().len(), usize::from(expected.is_some()));
    }
}

#[test]
fn a_server_serves_a_group_only_as_far_as_it_serves_every_service() {
    let mut farm = Farm::new(Level::THIRD, &[WEB, APP]);
    farm.judge(1, "app", false);
    farm.control(set_admin_state(
        "2",
        "web",
        AdminState::Drain { sticky: true },
    ));
    for name in ["web", "app"] {
        assert_eq!(farm.share(name), [(2, 0), (3, 1)], "{name}");
    }
    let reasons = [1, 2, 3].map(|it| farm.0.availability().held_back_by(ServerId(it), "web"));
    assert_eq!(reasons, [Some("app"), None, None]);
    farm.judge(3, "app", false);
    assert_eq!(farm.share("web"), [(1, 1), (2, 0), (3, 1)]);
    assert_eq!(farm.share("app"), [(2, 1)]);
}

#[test]
fn a_sorry_server_leaves_a_group_s_client_where_it_is() {
    let mut farm = Farm::new(Level::THIRD, &[WEB, &format!("{APP} fallback=4")]);
    farm.open("web", CLIENTS[0], 2);
    farm.open("app", CLIENTS[0], 4);
    assert_eq!(farm.server_of("web", CLIENTS[0]), Some(2));
}

proptest! {
    #[test]
    fn the_services_of_a_group_agree_after_any_history(
        steps in prop::collection::vec((0..6_u8, 0..6_usize, 1..=3_u16), 1..25),
    ) {
        let files: [&[&str]; 6] = [
            &[WEB, APP],
            &[APP, WEB],
            &[WEB, APP, TLS],
            &[TLS, WEB, APP],
            &["web tcp:81 connect sticky sticky-group=g", APP],
            &["web tcp:80 connect sticky mask=24", "app udp:514 connect"],
        ];
        let (mut farm, mut is_group) = (Farm::new(Level::THIRD, files[0]), true);
        for (step, number, server) in steps {
            let (name, client) = (["web", "app"][number % 2], CLIENTS[number / 3]);
            match step {
                0 => {
                    farm.configure(files[number]);
                    is_group = number < 5;
                }
                1 | 2 => farm.judge(server, name, step == 1),
                _ => {
                    farm.open(name, client, server);
                    prop_assert!(!is_group || farm.server_of("app", client) == Some(server));
                }
            }
            for (key, _) in farm.0.sticky().iter() {
                prop_assert_eq!(farm.0.sticky_rules().key(key.service, key.client), Some(key));
            }
            let app = farm.find("app", client.parse().unwrap()).unwrap();
            if farm.0.sticky_rules().group(app).len() == 2 {
                let [web, app] = ["web", "app"].map(|it| farm.share(it));
                let meet = web.iter().any(|it| it.1 > 0 && app.contains(it));
                prop_assert!(!meet || web == app, "{:?} and {:?}", web, app);
            }
        }
    }
}

#[test]
fn the_options_of_the_third_level_survive_their_stored_form() {
    let service = "db tcp:5432 postgresql check-port=tcp:6432 database=shop tls=starttls \
                   verify=system fallback=4,3 backups=all sticky mask=24,64 sticky-group=g\n\
                   AddCheck db udp:53 dns query=a.b query-type=TXT expect=c check=server\n\
                   AddCheck db tcp:443 http agent-path=/a expect-body=b server-name=c \
                   agent-login=/d tls=implicit verify=/e send=f database=g";
    let text = file(&[service]).replace("2 db", "2 db backup");
    Farm(State::default()).control(Control::apply_text(text, [].into(), None, "").unwrap());
}
