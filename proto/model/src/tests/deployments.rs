//! Tests of what a deployment does to the rotation: new verdicts, tiers, deadlines and slow start.

use std::time::Duration;

use crate::command::{Command, Control};
use crate::health::{AdminState, HOST, HealthVerdict, OverrideKey};
use crate::ids::{Epoch, NodeId, ServerId, VirtualServiceId};
use crate::level::Level;
use crate::state::{MemberEntry, State};
use crate::testing::begin_epoch;

const FILE: &str = "\
Services\n Service web tcp:80 connect OPTIONS\nEndServices\n\
Servers\n Server 1 10.0.0.11 tunnel noping\n Server 2 10.0.0.12 tunnel noping\n\
Server 3 10.0.0.13 tunnel noping\n Server 4 10.0.0.14 tunnel noping\n\
Server 5 10.0.0.15 tunnel noping\n Server 6 10.0.0.16 tunnel noping\nEndServers\n\
ServerPool p\n AddServer 1 web/1\n AddServer 2 web/1\n\
AddServer 3 web/1 backup\n AddServer 4 web/1 backup\nEndServerPool\n\
AtmPool\n AddAtm 10.0.0.1\nEndAtmPool\n\
VirtualHost 10.0.0.100\n AddServerPool p\nEndVirtualHost\n";

const WEB: VirtualServiceId = VirtualServiceId(1);

/// A cluster at format level 3 with one service, and its time in Unix milliseconds.
struct Farm(State, u64);

impl Farm {
    fn new(options: &str) -> Self {
        let mut farm = Self(State::default(), 1_000_000);
        farm.configure(options);
        let member = MemberEntry {
            name: "10.0.0.1".to_owned(),
            reads: Level::THIRD,
            ..MemberEntry::default()
        };
        let node = NodeId(1);
        farm.apply(Control::Register { node, member });
        farm.apply(begin_epoch(1, "10.0.0.1", 1, Duration::from_secs(1)));
        farm
    }

    fn apply(&mut self, control: Control) {
        let command = Command::Control(control);
        assert_eq!(
            Command::decode(&command.encode(self.0.level())).unwrap(),
            command
        );
        self.0.apply(command);
        assert_eq!(State::decode(&self.0.encode()).unwrap(), self.0, "stored");
    }

    fn configure(&mut self, options: &str) {
        self.put(&FILE.replace("OPTIONS", options));
    }

    fn put(&mut self, text: &str) {
        let mut control = Control::apply_text(text, [].into(), None, "").unwrap();
        if let Control::ApplyConfig { version, .. } = &mut control {
            version.at_ms = self.1;
        }
        self.apply(control);
    }

    fn admin(&mut self, server: u16, action: AdminState) -> &mut Self {
        let (server, service) = (server.to_string(), HOST.to_owned());
        let (key, by, at_ms) = (OverrideKey { server, service }, String::new(), self.1);
        self.apply(Control::SetAdminState {
            key,
            action,
            by,
            at_ms,
        });
        self
    }

    fn verdict(&mut self, server: u16, healthy: bool) -> &mut Self {
        let targets = self.0.catalog().targets_of(ServerId(server)).into_keys();
        let verdicts = Vec::from_iter(targets.map(|target| HealthVerdict {
            target,
            healthy,
            is_kept: false,
            reason: String::new(),
        }));
        let (epoch, at_ms) = (Epoch(1), self.1);
        self.apply(Control::Verdicts {
            epoch,
            verdicts,
            at_ms,
        });
        self
    }

    fn share(&self) -> Vec<(u16, u16)> {
        let share = self.0.for_forwarding().share(WEB).into_iter();
        share.map(|(server, weight)| (server.0, weight)).collect()
    }

    fn reset(&self) -> Vec<u16> {
        let state = self.0.for_forwarding();
        Vec::from_iter(state.availability().reset(WEB).iter().map(|it| it.0))
    }

    fn percent(&self, server: u16) -> Option<u8> {
        self.0
            .availability()
            .slow_start_percent(ServerId(server), WEB, self.1)
    }
}

#[test]
fn an_enabled_server_gets_new_clients_only_after_a_new_verdict() {
    use AdminState::{Disable, Drain, Enable, Weight};
    for (out, back, meanwhile) in [
        (Disable, Enable, &[(2, 1)][..]),
        (Drain { sticky: false }, Enable, &[(2, 1)]),
        (Drain { sticky: true }, Enable, &[(1, 0), (2, 1)]),
        (Weight(Some(0)), Weight(None), &[(1, 0), (2, 1)]),
    ] {
        let mut farm = Farm::new("sticky");
        assert_eq!(
            farm.admin(1, out).admin(1, back).share(),
            meanwhile,
            "{out:?}"
        );
        farm.configure("sticky persist=60");
        assert_eq!(farm.share(), meanwhile, "{out:?}");
        assert_eq!(farm.verdict(1, true).share(), [(1, 1), (2, 1)], "{out:?}");
        assert_eq!(
            farm.admin(1, Enable).share(),
            [(1, 1), (2, 1)],
            "it was enabled"
        );
    }
}

#[test]
fn the_servers_of_a_new_service_get_its_clients_only_until_one_is_checked() {
    let mut farm = Farm::new("");
    farm.put(
        &FILE
            .replace("OPTIONS", "")
            .replace("web", "new")
            .replace(":80", ":81"),
    );
    let id = *farm
        .0
        .services()
        .iter()
        .find(|it| it.1.configured)
        .unwrap()
        .0;
    let servers = |farm: &Farm| Vec::from_iter(farm.0.share(id).iter().map(|it| it.0.0));
    assert_eq!(servers(&farm), [1, 2]);
    assert_eq!(servers(farm.verdict(2, true)), [2]);
}

#[test]
fn only_the_first_tier_that_works_gets_clients() {
    for (options, backups) in [("", &[(3, 1)][..]), ("backups=all", &[(3, 1), (4, 1)])] {
        let mut farm = Farm::new(&format!("fallback=5,6 {options}"));
        assert_eq!(farm.share(), [(1, 1), (2, 1)]);
        assert_eq!(farm.verdict(1, false).share(), [(2, 1)]);
        assert_eq!(farm.admin(2, AdminState::Disable).share(), backups);
        for failed in 3..6 {
            assert_eq!(farm.verdict(failed, false).share(), [(failed + 1, 1)]);
        }
        assert_eq!(farm.verdict(1, true).share(), [(1, 1)]);
        assert_eq!(farm.reset(), [0; 0]);
    }
}

#[test]
fn with_on_down_reset_a_relieved_server_loses_its_connections() {
    let mut farm = Farm::new("fallback=5 on-down=reset");
    farm.admin(1, AdminState::Disable)
        .admin(2, AdminState::Disable);
    assert_eq!(farm.reset(), [4, 5]);
    // A drained backup keeps its connections, although a later one takes the new ones.
    assert_eq!(farm.admin(3, AdminState::Disable).reset(), [5]);
    assert_eq!(
        farm.admin(1, AdminState::Enable).reset(),
        [5],
        "not checked yet"
    );
    assert_eq!(farm.verdict(1, true).reset(), [3, 4, 5]);
}

#[test]
fn a_drain_resets_its_connections_at_its_deadline_unless_that_was_replaced() {
    let mut farm = Farm::new("sticky");
    let (sticky, until_ms) = (true, farm.1 + 1000);
    for server in [1, 2] {
        farm.admin(server, AdminState::DrainUntil { sticky, until_ms });
    }
    farm.admin(2, AdminState::Enable).verdict(2, true);
    assert_eq!(
        farm.admin(1, AdminState::EndDrain).reset(),
        [0; 0],
        "too early"
    );
    assert_eq!(farm.share(), [(1, 0), (2, 1)]);
    farm.1 = until_ms;
    farm.admin(1, AdminState::EndDrain)
        .admin(2, AdminState::EndDrain);
    assert_eq!((farm.reset(), farm.share()), (vec![1], vec![(2, 1)]));
    assert_eq!(farm.0.health().deadlines().count(), 0);
    assert_eq!(farm.admin(1, AdminState::Enable).reset(), [0; 0]);
}

#[test]
fn a_canary_keeps_its_percentage_until_it_gets_a_weight() {
    let mut farm = Farm::new("");
    assert_eq!(
        farm.admin(2, AdminState::Percent(5)).share(),
        [(1, 19), (2, 1)]
    );
    assert_eq!(
        farm.admin(1, AdminState::Weight(Some(7))).share(),
        [(1, 19), (2, 1)]
    );
    assert_eq!(
        farm.admin(2, AdminState::Weight(Some(5))).share(),
        [(1, 7), (2, 5)]
    );
}

#[test]
fn the_state_knows_how_far_a_slow_start_is() {
    let mut farm = Farm::new("slow-start=100");
    farm.verdict(1, false).verdict(1, true);
    farm.1 += 25_000;
    assert_eq!([1, 2].map(|it| farm.percent(it)), [Some(25), None]);
    farm.configure("slow-start=50");
    assert_eq!(farm.percent(1), Some(50));
    farm.1 += 25_000;
    farm.configure("slow-start=1h");
    assert_eq!(farm.percent(1), None, "it has ended");
    farm.admin(2, AdminState::Disable)
        .admin(2, AdminState::Enable);
    assert_eq!(farm.percent(2), Some(1));
}
