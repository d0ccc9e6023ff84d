//! The other ATMs on one interface: their IP and MAC addresses, and which of them is active.
//!
//! Invariant: a MAC address is considered foreign only after the MAC addresses of all other ATMs
//! are known. An ATM's MAC address is kept when it stops replying, because its frames may still be
//! in flight.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use model::Instant;
use model::state::State;

use crate::counters::Counters;
use crate::neighbour::Neighbours;
use crate::neighbour::budget::ArpBudget;
use crate::{IfaceId, Interface, MacAddr, Sink};

/// The time for which an ATM that was removed from the configuration may still claim addresses. It
/// keeps them until it has handed them over, which it tries for 6 s.
const DEPARTURE_MAX: Duration = Duration::from_secs(10);

/// The number of MAC addresses that are remembered for each ATM. A bond in mode balance-alb or
/// balance-tlb sends from those of all its members.
const MACS_MAX: usize = 8;

/// The other members of the `AtmPool`, as seen from one interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OtherAtms {
    /// The ATMs' addresses on this interface's network, as configured or as each ATM reports them.
    pub here: Vec<IpAddr>,
    /// For each ATM in `here` that has one, its address of the other IP version on this network.
    pub twins: Vec<IpAddr>,
    /// Set if some ATM has no known address on this network, so its MAC address cannot be resolved.
    pub elsewhere: bool,
    /// The address of the active ATM, if it is listed in `here`.
    pub active: Option<IpAddr>,
    pub owners: Owners,
}

/// The ATMs that own the cluster's addresses. Each is `None` unless it is in [`OtherAtms::here`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Owners {
    pub by_address: BTreeMap<IpAddr, Option<IpAddr>>,
    /// The owner of the gateways, which gets the packets to any address that is not listed. By
    /// default, the active ATM gets them.
    pub of_gateway: Option<IpAddr>,
}

/// The owner of a MAC address that claims a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Claimant {
    /// A host that is not an ATM.
    Foreign,
    /// The ATM with this address.
    Atm(IpAddr),
    /// Possibly an ATM whose MAC address has not been resolved.
    Unknown,
}

/// The other ATMs on one interface, with their MAC addresses.
#[derive(Debug, Default)]
pub(crate) struct AtmNeighbours {
    /// The list of other ATMs, or `None` until the first replicated state arrives.
    config: Option<OtherAtms>,
    /// The MAC addresses of each ATM in `config.here`, in the same order. The latest comes last.
    macs: Vec<Vec<MacAddr>>,
    /// The MAC addresses of recently removed ATMs, each with the end of its [`DEPARTURE_MAX`].
    departing: Vec<(MacAddr, Instant)>,
    neighbours: Neighbours,
}

impl OtherAtms {
    /// Lists the other ATMs in `state`. `ours` returns `true` for this ATM's own addresses.
    ///
    /// `is_here` returns whether an address is on the interface's network. A witness on another
    /// network is left out, because it carries no traffic.
    pub fn from_state(
        state: &State,
        ours: impl Fn(IpAddr) -> bool,
        is_here: impl Fn(IpAddr) -> bool,
    ) -> Self {
        let mut others = Self::default();
        let Some(current) = state.current() else {
            return others;
        };
        let active = state
            .leader_epoch()
            .filter(|leader_epoch| !leader_epoch.ended);
        let mut by_name = BTreeMap::new();
        for atm in &current.config.atm_pool.atms {
            let name = atm.name();
            let configured = current.address(&atm.host);
            let mut members = state.members().values();
            let member = members.find(|member| member.name == name);
            let ifaces = member.map_or(&[][..], |member| &member.ifaces);
            let on_ifaces = ifaces
                .iter()
                .flat_map(|iface| iface.addresses.iter().copied());
            let mut addresses = configured.into_iter().chain(on_ifaces);
            if addresses.clone().any(&ours) {
                continue;
            }
            let is_active = active.is_some_and(|leader_epoch| leader_epoch.name == name);
            if let Some(address) = addresses.find(|address| is_here(*address)) {
                others.here.push(address);
                let is_twin = |it: &IpAddr| it.is_ipv4() != address.is_ipv4() && is_here(*it);
                others.twins.extend(addresses.find(is_twin));
                by_name.insert(name, address);
                if is_active {
                    others.active = Some(address);
                }
            } else if ifaces.is_empty() || ifaces.iter().any(|it| it.addresses.is_empty()) {
                // An interface without an address may be on any network.
                others.elsewhere |= !atm.witness || is_active;
            }
        }
        let owner = |address| by_name.get(&state.owner_of(address)?.name).copied();
        let mut gateways = current.config.nat.iter().flat_map(conf::Nat::gateways);
        let owned = state.leases().ownerships();
        others.owners = Owners {
            by_address: owned.map(|(it, _)| (it, owner(it))).collect(),
            of_gateway: gateways.find_map(owner),
        };
        others
    }
}

impl AtmNeighbours {
    /// Replaces the list of ATMs, keeping the MAC addresses already known. Returns whether the
    /// active ATM has changed.
    pub(crate) fn set(&mut self, others: OtherAtms, now: Instant) -> bool {
        let active = self.config.as_ref().and_then(|config| config.active);
        let other_active = others.active != active;
        let same = self.config.as_ref().map(|config| &config.here) == Some(&others.here);
        if !same {
            let known = |address: &IpAddr| self.macs_of(*address).to_vec();
            let macs = Vec::from_iter(others.here.iter().map(known));
            let removed = self.macs.iter().filter(|mac| !macs.contains(mac)).flatten();
            self.departing.retain(|(_, until)| now < *until);
            (self.departing).extend(removed.map(|mac| (*mac, now + DEPARTURE_MAX)));
            self.macs = macs;
            self.neighbours.install(others.here.iter().copied(), now);
        }
        self.config = Some(others);
        other_active
    }

    /// Records that `address` is at `mac`. Returns `true` if that is a new MAC address of an ATM.
    pub(crate) fn learn(&mut self, address: IpAddr, mac: MacAddr, now: Instant) -> bool {
        self.neighbours.learn(address, mac, now);
        let Some(macs) = self.position(address).and_then(|at| self.macs.get_mut(at)) else {
            return false;
        };
        let is_new = !macs.contains(&mac);
        macs.retain(|known| *known != mac);
        if macs.len() == MACS_MAX {
            macs.remove(0);
        }
        macs.push(mac);
        is_new
    }

    /// Refreshes an ATM's neighbour entry if `mac` is its known MAC address.
    pub(crate) fn confirm(&mut self, address: IpAddr, mac: MacAddr, now: Instant) {
        self.neighbours.confirm(address, mac, now);
    }

    /// Returns the owner of a MAC address. The caller must exclude this ATM's own addresses.
    pub(crate) fn owner(&self, mac: MacAddr) -> Claimant {
        let Some(config) = &self.config else {
            return Claimant::Unknown;
        };
        let known = config.here.iter().zip(&self.macs);
        if let Some((&address, _)) = known.clone().find(|(_, macs)| macs.contains(&mac)) {
            return Claimant::Atm(address);
        }
        if config.elsewhere || known.clone().any(|(_, macs)| macs.is_empty()) {
            return Claimant::Unknown;
        }
        Claimant::Foreign
    }

    /// Returns whether `mac` belongs to an ATM that has just been removed from the configuration.
    pub(crate) fn is_departing(&self, mac: MacAddr, now: Instant) -> bool {
        (self.departing.iter()).any(|(known, until)| *known == mac && now < *until)
    }

    /// Returns whether a frame from `mac` came directly from a host or router, rather than through
    /// another ATM.
    pub(crate) fn is_direct(&self, mac: MacAddr) -> bool {
        self.config.is_none()
            || match self.owner(mac) {
                Claimant::Foreign => true,
                Claimant::Atm(_) => false,
                Claimant::Unknown => self.are_unresolved_absent(),
            }
    }

    /// Returns whether all ATMs with an unknown MAC address are down, and so cannot relay frames.
    #[cold]
    fn are_unresolved_absent(&self) -> bool {
        let here = self.config.iter().flat_map(|config| &config.here);
        let mut unresolved = here.zip(&self.macs).filter(|(_, macs)| macs.is_empty());
        !self.has_remote_atms() && unresolved.all(|(atm, _)| self.neighbours.is_absent(*atm))
    }

    /// Returns whether some ATM may have no known address on this network. In that case, a VIP
    /// claim from an unknown MAC address could come from an ATM.
    pub(crate) fn has_remote_atms(&self) -> bool {
        self.config.as_ref().is_none_or(|config| config.elsewhere)
    }

    /// Returns the MAC address of the ATM to which packets for `to` are relayed. Returns `None` if
    /// that ATM is unresolved, or if the frame's sender `from` may itself be an ATM.
    pub(crate) fn relay_to(&self, from: MacAddr, to: IpAddr) -> Option<MacAddr> {
        let config = self.config.as_ref()?;
        let listed = config.owners.by_address.get(&to).copied();
        let owner = listed.unwrap_or(config.owners.of_gateway.or(config.active));
        let mac = self.neighbours.mac(self.neighbours.position(owner?)?)?;
        self.is_direct(from).then_some(mac)
    }

    /// Returns true if the replicated state shows no other ATM on this network.
    pub(crate) fn is_empty(&self) -> bool {
        self.config
            .as_ref()
            .is_some_and(|config| config.here.is_empty())
    }

    /// Returns the addresses of the other ATMs on this network.
    pub(crate) fn addresses(&self) -> &[IpAddr] {
        self.config.as_ref().map_or(&[], |config| &config.here)
    }

    /// Returns one address of each other ATM in each IP version that it has on this network.
    pub(crate) fn addresses_of_both_versions(&self) -> impl Iterator<Item = IpAddr> {
        let config = self.config.iter();
        config
            .flat_map(|it| it.here.iter().chain(&it.twins))
            .copied()
    }

    /// Returns those of the IPv4 [addresses](Self::addresses) whose MAC address is known.
    pub(crate) fn resolved_ipv4(&self) -> impl Iterator<Item = (MacAddr, Ipv4Addr)> {
        self.addresses()
            .iter()
            .filter_map(|&address| match address {
                IpAddr::V4(v4) => Some((*self.macs_of(address).last()?, v4)),
                IpAddr::V6(_) => None,
            })
    }

    pub(crate) const fn poll_timeout(&self) -> Option<Instant> {
        self.neighbours.poll_timeout()
    }

    /// Sends any requests for the ATMs' MAC addresses that are due.
    pub(crate) fn solicit<S: Sink>(
        &mut self,
        link: (IfaceId, &Interface, &ArpBudget),
        now: Instant,
        out: &mut S,
        counters: &mut Counters,
    ) {
        self.neighbours.solicit(link, now, out, counters);
    }

    fn position(&self, address: IpAddr) -> Option<usize> {
        let here = &self.config.as_ref()?.here;
        here.iter().position(|atm| *atm == address)
    }

    fn macs_of(&self, address: IpAddr) -> &[MacAddr] {
        let macs = self.position(address).and_then(|at| self.macs.get(at));
        macs.map_or(&[], Vec::as_slice)
    }
}

#[cfg(test)]
mod tests {
    use model::command::{Command, Control};
    use model::ids::NodeId;

    use super::*;

    const A: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));
    const B: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 2));
    const FAR: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 9, 0, 3));

    fn mac(last: u8) -> MacAddr {
        MacAddr([2, 0, 0, 0, 0, last])
    }

    fn atms(active: Option<IpAddr>, elsewhere: bool) -> AtmNeighbours {
        let mut atms = AtmNeighbours::default();
        let here = vec![A, B];
        let others = OtherAtms {
            owners: Default::default(),
            here,
            twins: Vec::new(),
            elsewhere,
            active,
        };
        atms.set(others, Instant::BOOT);
        atms
    }

    #[test]
    fn an_unreachable_atm_is_assumed_not_to_relay() {
        let mut atms = atms(None, false);
        let interface = Interface {
            mac: mac(7),
            address: Some([10, 0, 0, 7].into()),
            prefix_len: 24,
            address6: None,
            link_local: None,
            mtu: 1500,
        };
        atms.learn(A, mac(1), Instant::BOOT);
        for _ in 0..3 {
            assert!(!atms.is_direct(mac(9)));
            let (now, mut out) = (
                atms.poll_timeout().unwrap(),
                crate::testing::Recorder::default(),
            );
            atms.solicit(
                (IfaceId::FIRST, &interface, &ArpBudget::default()),
                now,
                &mut out,
                &mut Counters::default(),
            );
        }
        assert!(atms.is_direct(mac(9)) && !atms.is_direct(mac(1)));
    }

    #[test]
    fn an_address_is_foreign_only_when_all_atms_are_known() {
        assert_eq!(AtmNeighbours::default().owner(mac(9)), Claimant::Unknown);
        let mut atms = atms(None, false);
        assert!(atms.learn(A, mac(1), Instant::BOOT));
        assert_eq!(atms.owner(mac(1)), Claimant::Atm(A));
        assert_eq!(atms.owner(mac(9)), Claimant::Unknown);
        assert!(atms.learn(B, mac(2), Instant::BOOT));
        assert!(!atms.learn(B, mac(2), Instant::BOOT), "nothing new");
        assert!(!atms.learn(FAR, mac(9), Instant::BOOT), "no ATM");
        assert_eq!(atms.owner(mac(9)), Claimant::Foreign);
    }

    #[test]
    fn an_atm_on_a_bond_is_known_by_the_addresses_of_all_members() {
        let mut atms = atms(None, false);
        atms.learn(B, mac(2), Instant::BOOT);
        for member in 10..=18 {
            atms.learn(A, mac(1), Instant::BOOT);
            assert!(atms.learn(A, mac(member), Instant::BOOT));
        }
        for known in [1, 12, 18] {
            assert_eq!(atms.owner(mac(known)), Claimant::Atm(A));
        }
        assert_eq!(
            atms.owner(mac(11)),
            Claimant::Foreign,
            "the list is bounded"
        );
    }

    #[test]
    fn with_a_remote_atm_nothing_is_foreign_or_relayed() {
        let mut atms = atms(Some(A), true);
        atms.learn(A, mac(1), Instant::BOOT);
        atms.learn(B, mac(2), Instant::BOOT);
        assert_eq!(atms.owner(mac(9)), Claimant::Unknown);
        assert_eq!(atms.relay_to(mac(9), FAR), None);
    }

    #[test]
    fn a_frame_that_may_come_from_an_atm_is_never_relayed() {
        let mut atms = atms(Some(A), false);
        atms.learn(A, mac(1), Instant::BOOT);
        assert_eq!(atms.relay_to(mac(9), FAR), None, "it may be B's");
        atms.learn(B, mac(2), Instant::BOOT);
        assert_eq!(atms.relay_to(mac(9), FAR), Some(mac(1)));
        assert_eq!(atms.relay_to(mac(1), FAR), None);
        assert_eq!(atms.relay_to(mac(2), FAR), None);
    }

    #[test]
    fn remaining_atms_keep_their_mac_addresses() {
        let mut atms = atms(Some(A), false);
        atms.learn(A, mac(1), Instant::BOOT);
        atms.learn(B, mac(2), Instant::BOOT);
        let others = OtherAtms {
            owners: Default::default(),
            here: vec![B],
            twins: Vec::new(),
            elsewhere: false,
            active: Some(B),
        };
        atms.set(others, Instant::BOOT);
        assert_eq!(
            atms.relay_to(mac(1), FAR),
            Some(mac(2)),
            "A is none any more"
        );
        assert_eq!(atms.owner(mac(2)), Claimant::Atm(B));
    }

    #[test]
    fn the_state_yields_the_atms_and_the_active_one() {
        let mut state = State::default();
        let source = "Services\n  Service web tcp:80 connect\nEndServices\n\
             Servers\n  Server s 10.0.0.11 tunnel\nEndServers\n\
             ServerPool Pool\n  AddServer s web/1\nEndServerPool\n\
             AtmPool ATMs\n  AddAtm 10.0.0.1\n  AddAtm 10.0.0.2\n  AddAtm 10.0.0.3\nEndAtmPool\n\
             VirtualHost www.my.org\n  Address 10.0.0.100\n  AddAtmPool ATMs\n  AddServerPool Pool\nEndVirtualHost\n";
        let _applied = state.apply(Command::Control(
            Control::apply_text(source, BTreeMap::new(), None, "10.0.0.1").unwrap(),
        ));
        let ours = |address| address == IpAddr::from([10, 0, 0, 3]);
        let others = |state: &State| OtherAtms::from_state(state, ours, |_| true);
        let mut expected = OtherAtms {
            owners: Default::default(),
            here: vec![A, B],
            twins: Vec::new(),
            elsewhere: false,
            active: None,
        };
        assert_eq!(others(&state), expected, "nobody is active");
        let begin = |node, name: &str, term| {
            Command::Control(Control::BeginEpoch {
                node: NodeId(node),
                name: name.to_owned(),
                term,
                lease: Duration::from_millis(100),
                above: Default::default(),
            })
        };
        let _begun = state.apply(begin(2, "10.0.0.2", 1));
        expected.active = Some(B);
        assert_eq!(others(&state), expected);
        let epoch = state.leader_epoch().unwrap().epoch;
        let _ended = state.apply(Command::Control(Control::EndEpoch {
            epoch,
            handover: Default::default(),
        }));
        expected.active = None;
        assert_eq!(others(&state), expected, "it fell silent in order");
        let _begun = state.apply(begin(3, "10.0.0.3", 2));
        assert_eq!(others(&state), expected, "this ATM is no other");
        let elsewhere = OtherAtms::from_state(&state, ours, |address| address == A);
        assert_eq!((elsewhere.here, elsewhere.elsewhere), (vec![A], true));
    }
}
