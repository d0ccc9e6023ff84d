//! Tests of VIPs and servers that wait for the host firewall (ADR-0044).

use super::routed::claims;
use super::*;

#[test]
fn a_vip_is_claimed_once_the_firewall_has_it() {
    let mut rig = Rig::active();
    rig.sleep(Duration::from_secs(5));
    for (waits, by_table) in [(true, true), (false, true), (true, true), (false, false)] {
        rig.sent();
        let mut table = table();
        let waiting = waits.then_some(IpAddr::V4(VIP));
        table.awaiting_firewall.vips.extend(waiting);
        match by_table {
            true => rig.install(table),
            false => rig
                .forwarder
                .set_awaiting_firewall(table.awaiting_firewall, rig.now),
        }
        assert_eq!(claims(&mut rig) == 0, waits);
        let (to_all, asker) = ((ROUTER, MacAddr::BROADCAST), [10, 1, 0, 254].into());
        let request = arp(to_all, 1, (ROUTER, asker), (MacAddr::ZERO, VIP));
        assert_eq!(rig.raw(&request) == Verdict::Replied, !waits);
    }
}

#[test]
fn a_waiting_server_gets_no_new_connections() {
    for scheduler in [Scheduler::Wrr, Scheduler::Maglev] {
        let mut rig = Rig::active();
        let install = |rig: &mut Rig, waiting: &[ServerId]| {
            let mut table = table();
            let service = &mut table.services[2];
            service.scheduler = scheduler;
            service.share = vec![(ServerId(0), 1), (ServerId(1), 1)].into();
            let servers = &mut table.awaiting_firewall.servers;
            servers.insert(service.id, waiting.to_vec());
            rig.install(table);
        };
        install(&mut rig, &[ServerId(1)]);
        for port in 4000..4010 {
            assert_eq!(rig.tcp(port, UNREPLICATED, SYN), Verdict::Transmit);
            assert_eq!(rig.forwarder.labels().server, Some(ServerId(0)));
        }
        install(&mut rig, &[ServerId(0), ServerId(1)]);
        rig.sent();
        let verdict = rig.tcp(5000, UNREPLICATED, SYN);
        assert_eq!(verdict, drop(DropReason::FirewallPending));
        assert!(rig.sent().is_empty(), "a reset would end the attempt");
        assert_eq!(rig.tcp(4000, UNREPLICATED, ACK), Verdict::Transmit);
        rig.forwarder
            .set_awaiting_firewall(Default::default(), rig.now);
        assert_eq!(rig.tcp(5000, UNREPLICATED, SYN), Verdict::Transmit);
    }
}
