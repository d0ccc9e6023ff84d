//! Tests of `slow-start=`.

use super::*;
use crate::testing::RST;

const RAMP: Duration = Duration::from_secs(20);

fn install(rig: &mut Rig, scheduler: Scheduler, servers: &[u16]) {
    let mut table = table();
    table.connections_max = 100_000;
    table.connection_timeout = Duration::from_secs(600);
    let service = &mut table.services[2];
    service.scheduler = scheduler;
    service.slow_start = Some(RAMP);
    service.offering = vec![ServerId(0), ServerId(1)].into();
    service.serving = servers.iter().copied().map(ServerId).collect();
    service.share = servers.iter().map(|id| (ServerId(*id), 1)).collect();
    rig.install(table);
}

/// Connects 400 clients, and returns those assigned to server 1. If `brief` is set, each connection
/// closes immediately.
fn connect(rig: &mut Rig, port: u16, brief: bool) -> Vec<u32> {
    let at_second = (0..400).filter(|host| {
        let from = (Ipv4Addr::from_bits(0xc612_0000 + host), port);
        for flags in [SYN, ACK, RST].into_iter().take(2 + usize::from(brief)) {
            let packet = Packet::tcp(from, (VIP, UNREPLICATED), flags, b"");
            assert_eq!(rig.packet(&packet), Verdict::Transmit);
        }
        rig.forwarder.labels().server == Some(ServerId(1))
    });
    at_second.collect()
}

/// Returns an ATM where server 0 has 400 connections and server 1 has just rejoined the rotation.
fn returned(scheduler: Scheduler) -> Rig {
    let mut rig = Rig::active();
    install(&mut rig, scheduler, &[0]);
    rig.sleep(RAMP);
    rig.resolve_neighbours();
    assert!(connect(&mut rig, 1, false).is_empty());
    install(&mut rig, scheduler, &[0, 1]);
    rig
}

#[test]
fn every_scheduler_raises_the_share_gradually() {
    for scheduler in SCHEDULERS {
        let mut rig = returned(scheduler);
        // At full weight, `wlc` always picks the idle server. The other schedulers pick it half the
        // time.
        let full: usize = if scheduler == Scheduler::Wlc {
            400
        } else {
            200
        };
        for quarter in 0..=4 {
            let got = connect(&mut rig, 2 + quarter, true).len();
            let expected = full * usize::from(quarter) / 4;
            assert!(
                got.abs_diff(expected) <= 30,
                "{scheduler:?} {quarter}: {got}"
            );
            rig.now = rig.now + RAMP / 4;
            // An unrelated change neither restarts nor ends the ramp.
            install(&mut rig, scheduler, &[0, 1]);
        }
    }
}

#[test]
fn wlc_keeps_the_load_in_proportion_to_the_reduced_weight() {
    let mut rig = returned(Scheduler::Wlc);
    rig.now = rig.now + RAMP / 2;
    let got: usize = (2..10)
        .map(|port| connect(&mut rig, port, false).len())
        .sum();
    assert!(got.abs_diff(3_600 / 3) <= 10, "{got}");
}

#[test]
fn a_client_of_sh_stays_with_the_returning_server() {
    let mut rig = returned(Scheduler::Sh);
    let mut before = Vec::new();
    for port in 2..7 {
        let now = connect(&mut rig, port, true);
        assert!(before.iter().all(|client| now.contains(client)));
        before = now;
        rig.now = rig.now + RAMP / 4;
    }
}

#[test]
fn servers_that_start_alone_or_together_take_all_clients() {
    for scheduler in SCHEDULERS {
        for (servers, expected) in [(&[1][..], 400), (&[0, 1], 200)] {
            let mut rig = Rig::active();
            install(&mut rig, scheduler, &[]);
            install(&mut rig, scheduler, servers);
            let got = connect(&mut rig, 1, false).len();
            assert!(got.abs_diff(expected) <= 30, "{scheduler:?}: {got}");
        }
    }
}

#[test]
fn a_failover_continues_the_ramp() {
    let mut rig = Rig::backup();
    install(&mut rig, Scheduler::Wrr, &[0, 1]);
    rig.now = rig.now + RAMP / 2;
    rig.lease(1, at(3_600_000));
    assert_eq!(connect(&mut rig, 1, true).len(), 100);
}

#[test]
fn an_atm_that_has_restarted_continues_the_ramp() {
    // The second ramp began before this host booted.
    for ramp in [RAMP, Duration::from_hours(1000)] {
        let (mut rig, mut table) = (Rig::active(), table());
        (table.connections_max, table.unix_ms) = (100_000, 1 << 40);
        let service = &mut table.services[2];
        (service.scheduler, service.slow_start) = (Scheduler::Wrr, Some(ramp));
        service.offering = vec![ServerId(0), ServerId(1)].into();
        service.serving = service.offering.clone();
        service.share = vec![(ServerId(0), 1), (ServerId(1), 1)].into();
        let age_ms = u64::try_from(ramp.as_millis()).unwrap() / 2;
        service.returned_ms = [(ServerId(0), 0), (ServerId(1), (1 << 40) - age_ms)].into();
        rig.install(table);
        assert_eq!(connect(&mut rig, 1, true).len(), 100, "{ramp:?}");
    }
}
