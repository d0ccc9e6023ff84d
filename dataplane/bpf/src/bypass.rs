//! Configures the packet socket's filter so that the host's own traffic bypasses the engine
//! (ADR-0033).

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::atomic::Ordering;

use aya::maps::{HashMap, MapData};
use aya::programs::{SchedClassifier, TestRun, TestRunOptions};

use crate::homes::update;
use crate::shared::SharedField;
use crate::{Kernel, flatten_error};

// The bits of `enum role` in atm.bpf.c.
const BALANCED: u32 = 1;
const FLOATING: u32 = 2;
const BEHIND_NAT: u32 = 4;
const ROLES_VALID: u32 = 8;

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
    /// Frames that were dropped, because too many of their service were waiting.
    pub shed: u64,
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
    /// Lets TCP and UDP packets bypass the engine. The engine still receives packets to `balanced`
    /// and from `behind_nat`. After the lease deadline, it also receives packets to `floating`.
    ///
    /// Fails for more than 65,536 addresses, or if the kernel is out of memory. The engine then
    /// receives all packets until a later call succeeds.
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
            self.store(SharedField::Roles, 0);
            roles.update(&wanted)?;
        }
        let all = wanted.values().fold(ROLES_VALID, |all, roles| all | roles);
        self.store(SharedField::Roles, all.into());
        Ok(())
    }

    /// Tells the filter that the engine has read all frames from before the previous call, or with
    /// `is_drained` all frames. They no longer count against their services.
    pub fn end_round(&self, is_drained: bool) {
        self.shared
            .field(SharedField::Round)
            .fetch_add(1 + u64::from(is_drained), Ordering::Relaxed);
    }

    /// Returns the frames that have bypassed the engine on an interface since the programs were
    /// loaded.
    pub fn bypassed(&self, iface: u8) -> Bypassed {
        let mut sum = Bypassed::default();
        if let Ok(by_cpu) = self.bypassed.get(&iface.into(), 0) {
            for [host, other_vlan, shed] in by_cpu.iter() {
                sum.host += host;
                sum.other_vlan += other_vlan;
                sum.shed += shed;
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

/// Converts an address to a map key. IPv4 addresses are stored in IPv4-mapped form.
pub(crate) const fn address_key(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
        IpAddr::V6(v6) => v6.octets(),
    }
}
