//! Checks that an interface is connected to its network, by requesting its neighbours' MAC
//! addresses (docs/design/packets.md).
//!
//! Invariant: only replies from probed hosts count. Other frames arrive even if the interface is in
//! the wrong VLAN or cannot send.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use crate::{IfaceId, MacAddr};

/// A host is considered unresponsive after this many probe rounds without a reply.
const ROUNDS_MAX: u8 = 2;
/// The maximum number of hosts that are kept as probe targets because they requested a VIP's MAC
/// address. A reply from any one of them is enough.
const REQUESTERS_MAX: usize = 4;

/// The neighbours on one interface that have stopped replying.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Silence {
    pub iface: IfaceId,
    /// The addresses of the other ATMs that do not reply. There is at least one.
    pub atms: Vec<IpAddr>,
    /// Set if no ATM, router, server or client replies.
    pub is_total: bool,
}

/// The probes of one interface.
#[derive(Debug, Default)]
pub(crate) struct LinkProbe {
    atms: BTreeMap<IpAddr, ProbedAtm>,
    /// The hosts other than ATMs whose replies count.
    others: Vec<IpAddr>,
    /// The last of `others` that replied.
    responder: Option<IpAddr>,
    /// The routers and clients that most recently requested a VIP's MAC address, newest first.
    requesters: VecDeque<IpAddr>,
    /// The number of rounds that have begun since the last reply from any host.
    rounds: u8,
}

#[derive(Debug, Default)]
struct ProbedAtm {
    mac: Option<MacAddr>,
    /// The number of rounds that have begun since the ATM's last reply.
    rounds: u8,
    /// The number of rounds for which the ATM's last request shows that it is on this network.
    nearby_for: u8,
}

impl LinkProbe {
    /// Begins a round. Returns the addresses to probe, each with its MAC address if the request can
    /// be unicast. `next_hops` and the requesters are probed only if nobody replied in the last
    /// round, to determine whether the fault is on this ATM or on the others. The last one that
    /// replied is first asked alone.
    pub(crate) fn begin_round(
        &mut self,
        atms: &[IpAddr],
        next_hops: impl Iterator<Item = IpAddr>,
    ) -> Vec<(IpAddr, Option<MacAddr>)> {
        self.atms.retain(|address, _| atms.contains(address));
        self.others.clear();
        let others = next_hops.chain(self.requesters.iter().copied());
        self.others.extend(others.filter(|it| !atms.contains(it)));
        self.others.sort_unstable();
        self.others.dedup();
        let mut asked = Vec::new();
        if !self.atms.is_empty() && self.rounds > 0 {
            let responder = self.responder.take().filter(|it| self.others.contains(it));
            let others = self.others.iter();
            let others = others.filter(|it| responder.is_none_or(|only| only == **it));
            asked.extend(others.map(|other| (*other, None)));
        }
        self.rounds = self.rounds.saturating_add(1);
        for address in atms {
            let atm = self.atms.entry(*address).or_default();
            asked.push((*address, atm.mac.filter(|_| atm.rounds == 0)));
            atm.rounds = atm.rounds.saturating_add(1);
            atm.nearby_for = atm.nearby_for.saturating_sub(1);
        }
        asked
    }

    /// Resets the counts of missed replies. Used when this ATM may have dropped the replies itself.
    pub(crate) fn reset(&mut self) {
        self.rounds = 0;
        self.atms.values_mut().for_each(|atm| atm.rounds = 0);
    }

    /// Records an ARP request. Only requests can change the known MAC of an ATM's IPv4 address.
    pub(crate) fn record_request(&mut self, address: IpAddr, mac: MacAddr) {
        if let Some(atm) = self.atms.get_mut(&address) {
            (atm.mac, atm.nearby_for) = (Some(mac), ROUNDS_MAX);
        }
    }

    /// Records a reply that was addressed to this interface.
    pub(crate) fn record_reply(&mut self, address: IpAddr, mac: MacAddr) {
        if let Some(atm) = self.atms.get_mut(&address) {
            // Ignore a reply from an unexpected MAC address. Linux answers ARP for all its
            // addresses on every interface, so the other ATM would reply even if our interface had
            // been moved to another of that ATM's networks. That is not the case while its requests
            // arrive: it then has a balance-alb bond, which replies from any member.
            if address.is_ipv6() || atm.mac.is_none_or(|known| known == mac) {
                atm.mac = Some(mac);
            } else if atm.nearby_for == 0 {
                return;
            }
            (atm.rounds, self.rounds) = (0, 0);
        } else if self.others.contains(&address) {
            (self.responder, self.rounds) = (Some(address), 0);
        }
    }

    /// Remembers a host that has requested a VIP's MAC address.
    pub(crate) fn record_requester(&mut self, address: IpAddr) {
        if !address.is_unspecified()
            && !self.atms.contains_key(&address)
            && !self.requesters.contains(&address)
        {
            self.requesters.truncate(REQUESTERS_MAX - 1);
            self.requesters.push_front(address);
        }
    }

    /// Returns the known hosts on this link: the other ATMs, the requesters, and the next hops. An
    /// address may occur twice.
    pub(crate) fn neighbours(&self) -> impl Iterator<Item = IpAddr> + Clone {
        self.atms
            .keys()
            .chain(&self.requesters)
            .chain(&self.others)
            .copied()
    }

    /// Returns the silent neighbours, or `None` if every ATM replies.
    pub(crate) fn silence(&self, iface: IfaceId) -> Option<Silence> {
        // The round that has just begun does not count.
        let silent = self.atms.iter().filter(|(_, atm)| atm.rounds > ROUNDS_MAX);
        let atms: Vec<IpAddr> = silent.map(|(address, _)| *address).collect();
        (!atms.is_empty()).then_some(Silence {
            iface,
            atms,
            is_total: self.rounds > ROUNDS_MAX,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ATMS: [u8; 2] = [2, 3];
    const ROUTER: u8 = 254;
    const CLIENT: u8 = 200;

    fn address(host: u8) -> IpAddr {
        [10, 0, 0, host].into()
    }

    fn mac(host: u8) -> MacAddr {
        MacAddr([2, 0, 0, 0, 0, host])
    }

    /// Runs four rounds in which the `replying` hosts reply, even if not probed. Returns the number
    /// of silent ATMs, and whether all hosts are silent.
    fn run(probe: &mut LinkProbe, replying: &[u8]) -> Option<(usize, bool)> {
        let mut silence = None;
        for _ in 0..4 {
            probe.begin_round(&ATMS.map(address), [address(ROUTER)].into_iter());
            silence = probe.silence(IfaceId::FIRST);
            for host in replying {
                probe.record_reply(address(*host), mac(*host));
            }
        }
        silence.map(|silence| (silence.atms.len(), silence.is_total))
    }

    #[test]
    fn the_silence_is_total_only_if_no_known_neighbour_replies() {
        let mut probe = LinkProbe::default();
        probe.record_requester(address(CLIENT));
        for (replying, expected) in [
            (&ATMS[..], None),
            (&[2], Some((1, false))),
            (&[ROUTER], Some((2, false))),
            (&[CLIENT], Some((2, false))),
            (&[77], Some((2, true))),
            (&[], Some((2, true))),
            (&ATMS, None),
        ] {
            assert_eq!(run(&mut probe, replying), expected, "{replying:?}");
        }
    }

    #[test]
    fn a_working_network_gets_only_unicast_requests_to_the_atms() {
        let mut probe = LinkProbe::default();
        run(&mut probe, &ATMS);
        let asked = probe.begin_round(&ATMS.map(address), [address(ROUTER)].into_iter());
        assert_eq!(asked, ATMS.map(|atm| (address(atm), Some(mac(atm)))));
    }

    #[test]
    fn beside_dead_atms_one_neighbour_is_asked_in_every_other_round() {
        let mut probe = LinkProbe::default();
        let mut round = || {
            let asked = probe.begin_round(&[address(2)], (10..18).map(address));
            for (other, _) in asked.iter().filter(|it| it.0 != address(2)) {
                probe.record_reply(*other, mac(10));
            }
            asked.len() - 1
        };
        assert_eq!([(); 6].map(|()| round()), [0, 8, 0, 1, 0, 1]);
    }

    #[test]
    fn an_atm_whose_requests_arrive_may_reply_from_another_member_of_its_bond() {
        let mut probe = LinkProbe::default();
        for round in 0..10 {
            probe.begin_round(&[address(2)], [].into_iter());
            assert_eq!(
                probe.silence(IfaceId::FIRST).is_some(),
                round >= 8,
                "{round}"
            );
            if round < 5 {
                probe.record_request(address(2), mac(2));
            }
            probe.record_reply(address(2), mac(99));
        }
    }

    #[test]
    fn a_reply_from_another_network_of_an_atm_does_not_count() {
        let mut probe = LinkProbe::default();
        run(&mut probe, &ATMS);
        run(&mut probe, &[]);
        probe.record_reply(address(2), mac(99));
        assert!(probe.silence(IfaceId::FIRST).unwrap().is_total);
        // If an ATM's MAC address has really changed, its own probes come from the new one.
        probe.record_request(address(2), mac(99));
        probe.record_reply(address(2), mac(99));
        assert!(!probe.silence(IfaceId::FIRST).unwrap().is_total);
    }
}
