//! Tests of an ATM that has a valid lease, but owns only some of the addresses.

use std::collections::BTreeMap;

use model::ha::ownership::AddressRole;

use super::foreign_clusters::{answers, has_claimed};
use super::relay::{ACTIVE_ADDRESS, THIRD, THIRD_ADDRESS, claim, learn_mac, others};
use super::*;
use crate::{OtherAtms, Owners, Roles};

const OWN_VIP: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 101);

/// Installs a table in which this ATM owns `held`, and lets it finish its announcements.
fn hold(rig: &mut Rig, held: &[Ipv4Addr]) {
    let since = Some(Epoch(1));
    let roles = held
        .iter()
        .map(|it| (IpAddr::from(*it), AddressRole::Owner { since }));
    let mut table = table();
    table.vips.push(OWN_VIP.into());
    table.roles = Roles {
        default: AddressRole::None,
        addresses: roles.collect(),
        ..Roles::default()
    };
    rig.out.frames.clear();
    rig.install(table);
    rig.sleep(SECOND);
}

/// Returns an ATM that owns `OWN_VIP`. The third ATM, which is not active, owns `VIP`.
fn owner() -> Rig {
    let mut rig = Rig::active();
    hold(&mut rig, &[OWN_VIP]);
    let owners = Owners {
        by_address: BTreeMap::from([(VIP.into(), Some(THIRD_ADDRESS.into()))]),
        of_gateway: None,
    };
    let others = OtherAtms {
        owners,
        ..others(Some(ACTIVE_ADDRESS))
    };
    rig.set_other_atms(others);
    learn_mac(&mut rig, OTHER_ATM, ACTIVE_ADDRESS);
    learn_mac(&mut rig, THIRD, THIRD_ADDRESS);
    rig
}

#[test]
fn an_address_is_claimed_only_while_it_is_held() {
    let mut rig = owner();
    assert!(!has_claimed(&rig));
    assert!(answers(&mut rig, OWN_VIP.into()) && !answers(&mut rig, VIP.into()));
    hold(&mut rig, &[VIP]);
    assert!(has_claimed(&rig));
    assert!(!answers(&mut rig, OWN_VIP.into()) && answers(&mut rig, VIP.into()));
}

#[test]
fn the_claim_of_another_atm_is_a_conflict_only_for_the_owner() {
    let mut rig = owner();
    assert_eq!(rig.raw(&claim(THIRD)), Verdict::Host);
    assert_eq!(rig.forwarder.conflicts(), []);
    hold(&mut rig, &[VIP]);
    assert_eq!(rig.raw(&claim(THIRD)), drop(DropReason::ForeignClaim));
    assert_eq!(rig.forwarder.conflicts().len(), 1);
}

#[test]
fn a_stale_arp_frame_goes_to_the_owner_and_not_to_the_active_atm() {
    let mut rig = owner();
    let frame = tcp(40000, QUORUM, ACK, b"data").frame(ROUTER, ATM);
    assert_eq!(rig.raw(&frame), Verdict::Relayed);
    assert_eq!(rig.out.relayed[0][..6], THIRD.0);
}

#[test]
fn a_failed_check_withholds_only_its_own_address() {
    let mut rig = owner();
    hold(&mut rig, &[VIP, OWN_VIP]);
    rig.forwarder
        .set_withheld(false, [IpAddr::from(VIP)].into(), rig.now);
    assert!(answers(&mut rig, OWN_VIP.into()) && !answers(&mut rig, VIP.into()));
}

#[test]
fn an_address_that_comes_while_the_lease_has_lapsed_is_announced_when_it_resumes() {
    let mut rig = owner();
    rig.lease(1, rig.now);
    hold(&mut rig, &[VIP]);
    assert!(!has_claimed(&rig));
    rig.lease(1, rig.now + SECOND);
    assert!(has_claimed(&rig));
}
