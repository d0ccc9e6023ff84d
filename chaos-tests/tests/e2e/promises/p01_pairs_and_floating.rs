//! P1 and P2 for two ATMs with a tie-breaker, and P1 for floating addresses on two ATMs and on
//! three. Each cluster has a balanced VIP and a floating address of each IP version.

use std::net::{IpAddr, Ipv4Addr};
use std::thread;
use std::time::Duration;

use chaos_tests::cluster::{
    Cluster, SETTLE_MAX, Status, only_lines, pair_configuration, steady_configuration, wait_until,
};
use chaos_tests::lab::{GATEWAY_NAME, Lab, has_ipv6, ready, twin, with_floating};
use chaos_tests::lines::{Client, Server};
use chaos_tests::nemesis::{Fault, Nemesis, Target};
use chaos_tests::observer::{Event, Kind, Observer, Prober, Sender};
use checkers::Checker;

use crate::common::{
    active_and_backup, assert_unbroken, retry, slow_tests, wait_for_check, wait_for_flow,
    wait_for_status,
};

/// The floating addresses as the observer reports them. It reports the IPv6 address as the
/// corresponding IPv4 address.
const FLOATING: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 1, 0, 80), Ipv4Addr::new(10, 1, 0, 81)];

/// Interval between requests for each address, and between datagrams sent from it.
const INTERVAL: Duration = Duration::from_millis(10);

/// The time to watch for a takeover that must not happen: three times the detection time.
const WATCH: Duration = Duration::from_secs(3);

/// A cluster with traffic that prompts every ATM to send for every address.
struct Rig {
    /// Connections to the balanced VIP, which must all survive.
    lines: Vec<Client>,
    observer: Observer,
    _probers: Vec<Prober>,
    _senders: Vec<Sender>,
    _servers: Vec<Server>,
    cluster: Cluster,
}

impl Rig {
    fn start(atms: usize) -> Option<Self> {
        if !ready() {
            return None;
        }
        let text = match atms {
            2 => pair_configuration(3),
            _ => steady_configuration(atms, 3),
        };
        let text = with_floating(&only_lines(&text.unwrap()).unwrap(), &floating());
        let cluster = Cluster::start_with(Lab::builder().gateway().conf(text)).unwrap();
        let lab = cluster.lab();
        let probe = |address| Prober::start(lab, address, INTERVAL).unwrap();
        let send = |address| Sender::start(lab, address, INTERVAL).unwrap();
        let mut rig = Self {
            lines: Vec::new(),
            observer: Observer::start(lab).unwrap(),
            _probers: lab.virtual_addresses().into_iter().map(probe).collect(),
            _senders: floating().into_iter().map(send).collect(),
            _servers: cluster.serve_lines_on_atms().unwrap(),
            cluster,
        };
        rig.assert_serves();
        Some(rig)
    }

    /// Opens more connections to the balanced VIP, and waits until lines flow on all of them.
    fn assert_serves(&mut self) {
        self.lines.push(self.cluster.lines(6).unwrap());
        for lines in &self.lines {
            wait_for_flow(&self.cluster, lines);
        }
    }

    /// Waits until the programs on `host` serve each floating address and send from it. Returns the
    /// open connections. They cause `host` to keep retransmitting after it has lost the addresses.
    fn assert_floats_on(&self, host: &str) -> Vec<Client> {
        let (first, mac) = (self.observer.count(), self.mac(host));
        let connect = |(address, observed): (IpAddr, Ipv4Addr)| {
            wait_until(&format!("{address} on {host}"), SETTLE_MAX, || {
                let lines = self.cluster.lines_to(address, 1);
                let lines = lines.map_err(|error| error.to_string())?;
                let (servers, events) =
                    (lines.snapshot().servers, self.observer.events_from(first));
                let sent = |kind| {
                    let mut events = events.iter();
                    events.any(|it| (it.source, it.vip, it.kind) == (mac, observed, kind))
                };
                match servers.contains_key(host) && sent(Kind::Sourced) && sent(Kind::ArpReply) {
                    true => Ok(lines),
                    false => Err(format!("{servers:?} and {} frames", events.len())),
                }
            })
        };
        let all = floating().into_iter().zip(FLOATING).map(connect);
        all.map(Result::unwrap).collect()
    }

    /// Waits until the kernel of `host` has no floating address.
    fn assert_bare(&self, host: &str) {
        let host = self.cluster.lab().host(host).unwrap();
        retry("no floating address on a backup", || {
            let listed = host.capture_stdout(["ip", "-brief", "address"]).unwrap();
            let is_listed = |address: &IpAddr| listed.contains(&format!("{address}/"));
            match floating().iter().any(is_listed) {
                true => Err(listed),
                false => Ok(()),
            }
        });
    }

    /// Waits until the ATM on `host` reports that it is active.
    fn wait_until_active(&self, host: &str) -> Status {
        let name = self.cluster.name_of(host).unwrap();
        let is_active = |status: &Status| status.active.as_ref() == Some(&name);
        let what = format!("{host} active");
        wait_for_status(&self.cluster, &what, &[host], is_active)
    }

    /// Waits until `atmctl status --check` on `host` reports OK, or not OK if `is_ok` is false.
    fn wait_until_ok_is(&self, host: &str, is_ok: bool) {
        let holds = |code, _: &str| (code == 0) == is_ok;
        wait_for_check(&self.cluster, host, &format!("OK is {is_ok}"), holds);
    }

    fn mac(&self, host: &str) -> [u8; 6] {
        self.cluster.lab().host(host).unwrap().mac()
    }

    /// Returns the frames that `host` has sent as an active ATM since event number `first`.
    fn sent_by(&self, host: &str, first: usize) -> Vec<Event> {
        let (mut events, mac) = (self.observer.events_from(first), self.mac(host));
        events.retain(|event| event.source == mac && event.kind != Kind::Relayed);
        events
    }

    /// Switches over, to prove that a backup has a record of every connection. Then checks all
    /// connections and all frames.
    fn finish(mut self) {
        self.cluster.wait_until_whole(SETTLE_MAX).unwrap();
        let (active, backup) = active_and_backup(&self.cluster);
        self.cluster.switchover(&backup).unwrap();
        self.assert_serves();
        self.assert_floats_on(&backup);
        self.assert_bare(&active);
        self.observer.stop().assert_single_owner();
        for lines in self.lines {
            assert_unbroken(lines);
        }
    }
}

fn floating() -> Vec<IpAddr> {
    let ipv6 = has_ipv6().then(|| twin(FLOATING[1]).into());
    [FLOATING[0].into()].into_iter().chain(ipv6).collect()
}

/// Injects `fault` into the active ATM. Another ATM must take over, and the failed ATM must rejoin.
fn a_backup_takes_over(atms: usize, fault: Fault) {
    let Some(mut rig) = Rig::start(atms) else {
        return;
    };
    let _open = rig.assert_floats_on(&active_and_backup(&rig.cluster).0);
    let injected = rig.cluster.fail_over(fault).unwrap();
    rig.assert_serves();
    rig.assert_floats_on(&injected.after);
    rig.cluster.heal(&injected).unwrap();
    rig.finish();
}

/// Injects `fault` into the backup of a pair, or into the host `other`. The active ATM must serve
/// without a gap, and `status` must report the fault.
fn the_active_atm_goes_on(fault: Fault, other: Option<&str>) {
    let Some(mut rig) = Rig::start(2) else {
        return;
    };
    let (active, backup) = active_and_backup(&rig.cluster);
    let open = rig.assert_floats_on(&active);
    rig.wait_until_ok_is(&active, true);
    let (epoch, first) = (rig.wait_until_active(&active).epoch, rig.observer.count());
    let target = Target::Host(other.unwrap_or(&backup).to_owned());
    let (_, mut undo) = Nemesis::new(&rig.cluster).inject(target, fault).unwrap();
    rig.wait_until_ok_is(&active, false);
    thread::sleep(WATCH);
    rig.assert_serves();
    assert_eq!(rig.wait_until_active(&active).epoch, epoch);
    undo.run(&Nemesis::new(&rig.cluster)).unwrap();
    rig.wait_until_ok_is(&active, true);

    assert_eq!(rig.sent_by(&backup, first), []);
    // Tolerate short gaps, which a busy machine causes. Only the simulator can assert gapless
    // service.
    let sent = rig.sent_by(&active, first);
    let gaps = sent
        .windows(2)
        .map(|two| two[1].at.saturating_sub(two[0].at));
    let longest = Duration::from_nanos(gaps.max().unwrap());
    assert!(longest < Duration::from_millis(500), "{longest:?}");
    for lines in open {
        assert_unbroken(lines);
    }
    rig.finish();
}

#[test]
fn a_pair_survives_kill_9() {
    a_backup_takes_over(2, Fault::KILL);
}

#[test]
fn three_atms_move_floating_addresses_after_sigstop() {
    a_backup_takes_over(3, Fault::STOP);
}

slow_tests! {
    a_pair_survives_a_crash: a_backup_takes_over(2, Fault::CRASH);
    a_pair_survives_sigstop: a_backup_takes_over(2, Fault::STOP);
    a_pair_survives_a_planned_stop: a_backup_takes_over(2, Fault::TERMINATE);
    a_pair_survives_link_loss: a_backup_takes_over(2, Fault::LINK_DOWN);
    a_pair_survives_a_silent_cut: a_backup_takes_over(2, Fault::CUT);

    three_atms_move_floating_addresses_after_a_crash: a_backup_takes_over(3, Fault::CRASH);
    three_atms_move_floating_addresses_after_kill_9: a_backup_takes_over(3, Fault::KILL);
    three_atms_move_floating_addresses_after_link_loss: a_backup_takes_over(3, Fault::LINK_DOWN);
    three_atms_move_floating_addresses_from_a_blocked_peer_port:
        a_backup_takes_over(3, Fault::BLOCK_PEER_PORT);

    a_blocked_peer_port_is_no_split_brain: the_active_atm_goes_on(Fault::BLOCK_PEER_PORT, None);
    a_crashed_backup_is_no_outage: the_active_atm_goes_on(Fault::CRASH, None);
    a_killed_backup_is_no_outage: the_active_atm_goes_on(Fault::KILL, None);
    a_stopped_backup_is_no_outage: the_active_atm_goes_on(Fault::STOP, None);
    a_backup_without_a_link_is_no_outage: the_active_atm_goes_on(Fault::LINK_DOWN, None);
    a_dead_tie_breaker_is_no_outage: the_active_atm_goes_on(Fault::CUT, Some(GATEWAY_NAME));
}

#[test]
#[ignore = "slow: make test-full"]
fn a_takeover_needs_the_tie_breaker_and_a_lone_atm_only_a_neighbour() {
    let Some(mut rig) = Rig::start(2) else {
        return;
    };
    let (active, backup) = active_and_backup(&rig.cluster);
    let first = rig.observer.count();
    rig.cluster.lab().inject(Fault::CUT, GATEWAY_NAME).unwrap();
    rig.cluster.lab().inject(Fault::KILL, &active).unwrap();
    thread::sleep(WATCH);
    assert_eq!(rig.sent_by(&backup, first), []);

    rig.cluster.lab().heal_link(GATEWAY_NAME).unwrap();
    rig.assert_serves();
    rig.assert_floats_on(&backup);

    let epoch = rig.wait_until_active(&backup).epoch;
    rig.cluster.lab().inject(Fault::CUT, GATEWAY_NAME).unwrap();
    thread::sleep(WATCH);
    rig.assert_serves();
    assert_eq!(rig.wait_until_active(&backup).epoch, epoch);

    // With its own link down, no neighbour answers either.
    rig.cluster.lab().inject(Fault::CUT, &backup).unwrap();
    let is_fenced = |status: &Status| status.active.is_none();
    wait_for_status(&rig.cluster, "the end of the lease", &[&backup], is_fenced);

    rig.cluster.lab().heal_link(&backup).unwrap();
    rig.cluster.lab().heal_link(GATEWAY_NAME).unwrap();
    rig.assert_serves();
    rig.cluster.lab().inject(Fault::RESTART, &active).unwrap();
    rig.finish();
}

#[test]
#[ignore = "slow: make test-full"]
fn one_atm_of_a_pair_serves_after_a_cold_start() {
    let Some(mut rig) = Rig::start(2) else {
        return;
    };
    let (active, backup) = active_and_backup(&rig.cluster);
    for host in [&backup, &active] {
        rig.cluster.lab().inject(Fault::KILL, host).unwrap();
    }
    rig.cluster.lab().inject(Fault::RESTART, &backup).unwrap();
    rig.assert_serves();
    rig.assert_floats_on(&backup);
    rig.cluster.lab().inject(Fault::RESTART, &active).unwrap();
    rig.finish();
}

/// A pair cannot prevent this split brain. When it ends, the ATM that stays active must announce
/// the addresses again, because clients may have switched to the other ATM.
#[test]
#[ignore = "slow: make test-full"]
fn of_two_atms_that_both_serve_one_stops_when_they_hear_each_other() {
    let Some(mut rig) = Rig::start(2) else {
        return;
    };
    rig.cluster.waive(Checker::SingleOwner);
    let (active, backup) = active_and_backup(&rig.cluster);
    rig.cluster.lab().inject(Fault::CUT_PEERS, &active).unwrap();
    rig.wait_until_active(&backup);
    rig.wait_until_active(&active);
    rig.cluster.lab().heal_link(&active).unwrap();
    rig.cluster.wait_until_whole(SETTLE_MAX).unwrap();
    rig.observer = Observer::start(rig.cluster.lab()).unwrap();
    rig.assert_serves();
    rig.assert_floats_on(&active_and_backup(&rig.cluster).0);
    rig.finish();
}
