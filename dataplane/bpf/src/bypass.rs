//! Tells the packet socket's filter which frames the engine needs, so that the host's own traffic
//! bypasses it (ADR-0033).

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

use aya::maps::{HashMap, MapData};
use aya::programs::{SchedClassifier, TestRun, TestRunOptions};

use crate::homes::update;
use crate::shared::SharedField;
use crate::{Kernel, flatten_error};

// The bits of `enum role` in atm.bpf.c.
const BALANCED: u32 = 1;
const FLOATING: u32 = 2;
const BEHIND_NAT: u32 = 4;

/// The map `atm_roles`, with a copy of its contents.
pub(crate) struct Roles {
    map: HashMap<MapData, [u8; 16], u32>,
    contents: BTreeMap<[u8; 16], u32>,
}

/// The numbers of frames that have bypassed the engine on one interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bypassed {
    /// Frames that the engine would have left to the host.
    pub host: u64,
    /// Frames that were tagged for another VLAN.
    pub other_vlan: u64,
}

impl Roles {
    pub(crate) const fn new(map: HashMap<MapData, [u8; 16], u32>) -> Self {
        let contents = BTreeMap::new();
        Self { map, contents }
    }

    fn update(&mut self, wanted: &BTreeMap<[u8; 16], u32>) -> io::Result<()> {
        update(&mut self.contents, wanted, |key, roles| {
            match roles {
                Some(roles) => self.map.insert(key, roles, 0),
                None => self.map.remove(key),
            }
            .map_err(flatten_error)
        })
    }
}

impl Kernel {
    /// Lets TCP and UDP packets bypass the engine, except those to `balanced`, those from
    /// `behind_nat`, and those to `floating` once the deadline has passed.
    ///
    /// Fails for more than 65,536 addresses, or if the kernel has no memory. The engine then gets
    /// all packets until a later call succeeds.
    pub fn set_bypass(
        &self,
        balanced: &[IpAddr],
        floating: &[IpAddr],
        behind_nat: &[IpAddr],
    ) -> io::Result<()> {
        let mut wanted =
            BTreeMap::from_iter(balanced.iter().map(|it| (address_key(*it), BALANCED)));
        for (addresses, role) in [(floating, FLOATING), (behind_nat, BEHIND_NAT)] {
            for address in addresses {
                *wanted.entry(address_key(*address)).or_default() |= role;
            }
        }
        let mut roles = self.roles.lock();
        if roles.contents != wanted {
            self.store(SharedField::HasRoles, 0);
            roles.update(&wanted)?;
        }
        self.store(SharedField::HasRoles, 1);
        Ok(())
    }

    /// Returns the frames that have bypassed the engine on an interface since the programs were
    /// loaded.
    pub fn bypassed(&self, iface: u8) -> Bypassed {
        let mut sum = Bypassed::default();
        if let Ok(by_cpu) = self.bypassed.get(&iface.into(), 0) {
            for [host, other_vlan] in by_cpu.iter() {
                sum.host += host;
                sum.other_vlan += other_vlan;
            }
        }
        sum
    }

    /// Returns whether a frame would bypass the engine if it arrived on interface index 1
    /// (BPF_PROG_TEST_RUN).
    pub fn rehearse_bypass(&self, frame: &[u8]) -> io::Result<bool> {
        let mut programs = self.programs.lock();
        let program = programs.get("atm_rehearse_bypass", SchedClassifier::load)?;
        let mut options = TestRunOptions::new();
        options.data_in = Some(frame);
        let ran = program.test_run(options).map_err(flatten_error)?;
        Ok(ran.return_value != 0)
    }
}

/// Returns an address as the maps store it: an IPv4 address is mapped into IPv6.
pub(crate) const fn address_key(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
        IpAddr::V6(v6) => v6.octets(),
    }
}
