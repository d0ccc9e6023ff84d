//! P1, P2, P11 and P13 as a table: a cluster, a fault, and its expected effect.
//!
//! In every row, old and new connections work before, during and after the fault, floating
//! addresses and routes are at the active ATM alone, and the status is OK again at the end.

use std::thread;
use std::time::Duration;

use chaos_tests::cluster::Status;
use chaos_tests::lab::RoutingDaemon::{Bird, Frr};
use chaos_tests::lab::{GATEWAY_NAME, RoutingDaemon};
use chaos_tests::lines::Client;
use chaos_tests::nemesis::{Fault, GrayFault, HostFault, Target};

use self::Effect::{Failover, Stays, Switchover, Unaffected};
use crate::bgp;
use crate::common::{assert_unbroken, has_notice, slow_tests, tests, wait};
use crate::fixture::{Ongoing, Spec, TestCluster, start};

/// The time to watch for a takeover that must not happen: three times the detection time.
pub(super) const WATCH: Duration = Duration::from_secs(3);
const BACKUP: Target = Target::Backup(1);
const LOSSY: Fault = Fault::Host(HostFault::Lossy);

tests! {
    a_pair_survives_kill_9: row(Fault::KILL, Failover).play(pair());
    three_atms_move_floating_addresses_after_sigstop: row(Fault::STOP, Failover).play(three());
    an_atm_whose_kernel_allows_no_new_connections_switches_over:
        row(Fault::Gray(GrayFault::NoNewConnections), Switchover)
            .logs("accepts no new TCP connections").shows(|it| !it.alone).play(Spec::healthy(2, 3));
    a_backup_with_a_full_disk_takes_over:
        row(Fault::KILL, Failover).during(Fault::FULL_DISK, BACKUP).shows(|it| it.alone)
            .play(pair().small_disks());
    // Each sync takes longer than the first timeouts of the election and of the claim.
    a_witness_with_a_slow_disk_elects_a_successor:
        row(Fault::KILL, Failover).during(Fault::slow_disk(1200), Target::Atm(3))
            .play(Spec::healthy(3, 3).witness().faulty_disks());
}

slow_tests! {
    a_pair_survives_a_crash: row(Fault::CRASH, Failover).play(pair());
    a_pair_survives_sigstop: row(Fault::STOP, Failover).play(pair());
    a_pair_survives_a_planned_stop: row(Fault::TERMINATE, Failover).play(pair());
    a_pair_survives_link_loss: row(Fault::LINK_DOWN, Failover).play(pair());
    a_pair_survives_a_silent_cut: row(Fault::CUT, Failover).play(pair());
    three_atms_move_floating_addresses_after_a_crash: row(Fault::CRASH, Failover).play(three());
    three_atms_move_floating_addresses_after_kill_9: row(Fault::KILL, Failover).play(three());
    three_atms_move_floating_addresses_after_link_loss:
        row(Fault::LINK_DOWN, Failover).play(three());
    three_atms_move_floating_addresses_from_a_blocked_peer_port:
        row(Fault::BLOCK_PEER_PORT, Failover).play(three());
    the_role_leaves_a_lossy_link_and_stays_away:
        row(LOSSY, Switchover).warns("loses many frames").play(Spec::healthy(2, 3));

    a_blocked_peer_port_is_no_split_brain:
        row(Fault::BLOCK_PEER_PORT, Unaffected).on(BACKUP).play(pair());
    a_crashed_backup_is_no_outage: row(Fault::CRASH, Unaffected).on(BACKUP).play(pair());
    a_killed_backup_is_no_outage: row(Fault::KILL, Unaffected).on(BACKUP).play(pair());
    a_stopped_backup_is_no_outage: row(Fault::STOP, Unaffected).on(BACKUP).play(pair());
    a_backup_without_a_link_is_no_outage: row(Fault::LINK_DOWN, Unaffected).on(BACKUP).play(pair());
    a_dead_tie_breaker_is_no_outage: row(Fault::CUT, Unaffected).on(GATEWAY_NAME).play(pair());

    a_pair_does_not_wait_for_the_slow_disk_of_its_backup:
        row(Fault::slow_disk(1500), Stays).on(BACKUP).busy().shows(|it| it.alone)
            .play(pair().faulty_disks());
    an_active_atm_with_a_slow_disk_serves_alone_in_the_same_epoch:
        row(Fault::slow_disk(800), Stays).busy().warns("is slow").shows(|it| it.alone)
            .play(pair().faulty_disks());
    // Each sync takes longer than the election timeout.
    backups_with_slow_disks_elect_a_successor:
        row(Fault::KILL, Failover).during(Fault::slow_disk(800), Target::BackupMajority)
            .play(Spec::healthy(3, 3).faulty_disks());

    a_stateful_firewall_is_the_only_thing_that_status_reports:
        row(Fault::Gray(GrayFault::StatefulFirewall), Stays).on(BACKUP)
            .shows(|it| has_notice(it, "cannot open new") && !has_notice(it, "is not an ATM"))
            .play(pair());
    a_link_with_a_small_mtu_is_found:
        commands("ip link set eth0 mtu 1300", "ip link set eth0 mtu 1500", Stays).on(BACKUP)
            .warns("but full-sized ones do not").play(pair());

    // A recovered ATM has to announce its routes again in a later round (metallb#485).
    the_routes_move_when_the_active_atm_is_killed: failovers(Bird, [Fault::KILL; 4]);
    the_routes_move_when_the_active_atm_is_stopped_and_continued: failovers(Bird, [Fault::STOP; 4]);
    the_routes_move_when_the_active_atm_falls_silent:
        failovers(Bird, [Fault::CUT, Fault::CUT, Fault::CRASH, Fault::CRASH]);
    // BGP and BFD stay up, so only the lease's expiry can withdraw the routes.
    the_routes_move_when_the_active_atm_loses_the_others:
        failovers(Bird, [Fault::CUT_PEERS, Fault::BLOCK_PEER_PORT]);
    // kube-vip#942: after SIGTERM, the router kept the route for minutes.
    the_routes_move_at_a_switchover_and_at_a_planned_stop:
        failovers(Bird, [Fault::SWITCHOVER, Fault::TERMINATE, Fault::SWITCHOVER, Fault::TERMINATE]);
    the_routes_move_with_frr_as_well:
        failovers(Frr, [Fault::KILL, Fault::STOP, Fault::CRASH, Fault::SWITCHOVER]);
    the_routes_leave_an_atm_whose_link_to_its_router_is_lossy:
        row(LOSSY, Switchover).logs("loses many frames").play(bgp::spec(Bird));
    the_routes_leave_an_atm_that_misses_one_server:
        commands("ip route add blackhole SERV1", "ip route del blackhole SERV1", Switchover)
            .warns("serv1 fails the checks of").play(bgp::spec(Bird));
}

fn pair() -> Spec {
    Spec::healthy(2, 3).floating()
}

fn three() -> Spec {
    Spec::healthy(3, 3).floating().gateway()
}

fn failovers<const N: usize>(daemon: RoutingDaemon, faults: [Fault; N]) {
    play(bgp::spec(daemon), faults.map(|fault| row(fault, Failover)));
}

#[derive(Clone, Copy, PartialEq)]
enum Effect {
    /// Another ATM takes over.
    Failover,
    /// Likewise, and the role does not return when the fault ends.
    Switchover,
    /// The status is not OK, but the epoch goes on, and the backup sends nothing.
    Stays,
    /// Likewise, and the active ATM never pauses.
    Unaffected,
}

enum Cause {
    Fault(Fault),
    /// The commands that break and repair a host. `SERV1` stands for that server's address.
    Commands([&'static str; 2]),
}

struct Row {
    cause: Cause,
    effect: Effect,
    target: Target,
    earlier: Option<(Fault, Target)>,
    warning: Option<&'static str>,
    logged: &'static str,
    shows: fn(&Status) -> bool,
    is_busy: bool,
}

fn row(fault: Fault, effect: Effect) -> Row {
    Row::new(Cause::Fault(fault), effect)
}

fn commands(fault: &'static str, repair: &'static str, effect: Effect) -> Row {
    Row::new(Cause::Commands([fault, repair]), effect)
}

impl Row {
    fn new(cause: Cause, effect: Effect) -> Self {
        Self {
            cause,
            effect,
            target: Target::Active,
            earlier: None,
            warning: None,
            logged: "",
            shows: |_| true,
            is_busy: false,
        }
    }

    /// Strikes [`BACKUP`] or a host, in place of the active ATM.
    fn on(mut self, target: impl Into<Target>) -> Self {
        self.target = target.into();
        self
    }

    /// Adds a fault that begins first and ends last.
    fn during(mut self, fault: Fault, target: Target) -> Self {
        self.earlier = Some((fault, target));
        self
    }

    /// Keeps opening connections during the fault. A log without new entries does not stall.
    fn busy(mut self) -> Self {
        self.is_busy = true;
        self
    }

    fn warns(mut self, text: &'static str) -> Self {
        self.warning = Some(text);
        self
    }

    /// Expects a text in the log of the struck host.
    fn logs(self, logged: &'static str) -> Self {
        Self { logged, ..self }
    }

    /// Expects a status at the ATM that is active during the fault.
    fn shows(self, shows: fn(&Status) -> bool) -> Self {
        Self { shows, ..self }
    }

    fn play(self, spec: Spec) {
        play(spec, [self]);
    }

    fn strike(self, cluster: &TestCluster) {
        let (active, backup) = cluster.active_and_backup();
        let epoch = cluster.status(&active).epoch;
        let floating = assert_served_by(cluster, &active);
        let stays = matches!(self.effect, Stays | Unaffected);
        let frames = stays.then(|| [&active, &backup].map(|host| cluster.frames_of(host)));
        let victim = match (&self.target, self.target == BACKUP) {
            (Target::Host(host), _) => host,
            (_, true) => &backup,
            (_, false) => &active,
        };
        let earlier = self
            .earlier
            .map(|(fault, target)| cluster.begin(fault, target));
        let repair = self.cause.begin(cluster, victim);
        let churn = self.is_busy.then(|| cluster.churn(5, 1));

        let owner = if stays {
            cluster.wait_for_check(&active, "not OK", |code, _| code != 0);
            thread::sleep(WATCH);
            active.clone()
        } else {
            let status = cluster.wait_for_status("a successor", &cluster.others(&active), |it| {
                it.epoch > epoch
                    && it
                        .active
                        .as_ref()
                        .is_some_and(|it| *it != cluster.name_of(&active))
            });
            cluster.host_of(&status.active.unwrap()).unwrap()
        };
        cluster.wait_for_log(victim, self.logged);
        cluster.wait_for_status("the row's status", &[&owner], self.shows);
        if let Some(text) = self.warning {
            cluster.wait_for_verdict(&owner, 1, text);
        }
        assert_served_by(cluster, &owner);
        assert!(!stays || cluster.status(&active).epoch == epoch);

        drop(churn);
        repair();
        earlier.into_iter().for_each(Ongoing::end);
        wait_until_sound(cluster);
        assert!(self.effect != Switchover || cluster.active().0 != active);
        assert!(self.effect != Stays || cluster.active().1.epoch == epoch);
        if let Some([by_active, by_backup]) = frames {
            assert_eq!(by_backup(), []);
            // A busy machine causes short gaps. Only the simulator can assert gapless service.
            let sent = by_active();
            let gaps = sent.windows(2).map(|it| it[1].at.saturating_sub(it[0].at));
            let longest_ms = gaps.max().unwrap() / 1_000_000;
            assert!(self.effect == Stays || longest_ms < 500, "{longest_ms} ms");
            floating.into_iter().map(assert_unbroken).for_each(drop);
        }
    }
}

impl Cause {
    /// Returns the repair.
    fn begin<'a>(self, cluster: &'a TestCluster, host: &'a str) -> Box<dyn FnOnce() + 'a> {
        match self {
            Self::Fault(fault) => {
                let fault = cluster.begin(fault, host);
                Box::new(|| fault.end())
            }
            Self::Commands(commands) => {
                let server = cluster.host("serv1").address().to_string();
                let [fault, repair] = commands.map(|it| it.replace("SERV1", &server));
                cluster.shell(host, &fault);
                Box::new(move || drop(cluster.shell(host, &repair)))
            }
        }
    }
}

fn play<const N: usize>(spec: Spec, rows: [Row; N]) {
    let cluster = start!(spec);
    if !is_routed(&cluster) {
        cluster.watch();
    }
    wait_until_sound(&cluster);
    rows.into_iter().for_each(|row| row.strike(&cluster));
    assert_backup_takes_all(&cluster);
}

/// Switches over, to prove that a backup has a record of every connection.
pub(super) fn assert_backup_takes_all(cluster: &TestCluster) {
    cluster.wait_until_whole();
    let (old, _) = cluster.active();
    assert_served_by(cluster, &cluster.switch_to_backup());
    for address in cluster.lab().record().floating {
        let listed = || cluster.exec_line(&old, &format!("ip address show to {address}"));
        wait("no floating address on a backup", || listed().is_empty());
    }
}

/// Returns connections to the floating addresses.
fn assert_served_by(cluster: &TestCluster, owner: &str) -> Vec<Client> {
    if is_routed(cluster) {
        bgp::wait_for_routes_to_active(cluster);
    }
    cluster.assert_serves();
    cluster.assert_floats_on(owner)
}

fn wait_until_sound(cluster: &TestCluster) {
    cluster.wait_until_ok("atm1");
    cluster.wait_until_whole();
    if is_routed(cluster) {
        bgp::wait_until_complete(cluster);
    }
}

fn is_routed(cluster: &TestCluster) -> bool {
    cluster.lab().record().central_router().is_some()
}
