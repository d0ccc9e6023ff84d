//! Configures the packet socket's filter so that the host's own traffic bypasses the engine
//! (docs/design/packets.md).

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::Ordering;

use aya::maps::{HashMap, MapData, PerCpuHashMap, PerCpuValues};
use aya::programs::{SchedClassifier, TestRun, TestRunOptions};

use crate::shared::field;
use crate::{Kernel, flatten_error};

// The bits of `enum role` in maps.bpf.h.
const BALANCED: u32 = 1;
const FLOATING: u32 = 2;
const BEHIND_NAT: u32 = 4;
const ROLES_VALID: u32 = 8;

/// The map `atm_roles`, with a copy of its contents.
pub(crate) struct Roles {
    map: HashMap<MapData, [u8; 16], u32>,
    contents: BTreeMap<[u8; 16], u32>,
    /// The map `atm_floating`, which has a key for each address whose only role is [`FLOATING`].
    traffic: PerCpuHashMap<MapData, [u8; 16], [u64; 5]>,
}

/// The traffic of a floating address since this ATM got it. Bytes include the IP header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FloatingTraffic {
    /// Without ICMP and fragments.
    pub packets_in: u64,
    pub bytes_in: u64,
    pub packets_out: u64,
    pub bytes_out: u64,
    /// The SYNs among `packets_in`.
    pub syns: u64,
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
    /// Frames that the fast path has received here and forwarded, and those that it has sent here.
    pub received: u64,
    pub sent: u64,
}

impl Roles {
    pub(crate) const fn new(
        map: HashMap<MapData, [u8; 16], u32>,
        traffic: PerCpuHashMap<MapData, [u8; 16], [u64; 5]>,
    ) -> Self {
        let contents = BTreeMap::new();
        Self {
            map,
            contents,
            traffic,
        }
    }

    fn update(&mut self, wanted: &BTreeMap<[u8; 16], u32>) -> io::Result<()> {
        let cpus = aya::util::nr_cpus().map_err(|(_, error)| error)?;
        update(&mut self.contents, wanted, |key, roles| {
            // Ignore errors: an address without counters is served all the same.
            let _uncounted = match roles {
                Some(FLOATING) => {
                    let zeroes = PerCpuValues::try_from(vec![[0; 5]; cpus])?;
                    self.traffic.insert(key, zeroes, 0)
                }
                Some(_) | None => self.traffic.remove(key),
            };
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
            self.shared.store(field!(roles), 0);
            roles.update(&wanted)?;
        }
        let all = wanted.values().fold(ROLES_VALID, |all, roles| all | roles);
        self.shared.store(field!(roles), all.into());
        Ok(())
    }

    /// Tells the filter that the engine has read all frames from before the previous call, or with
    /// `is_drained` all frames. They no longer count against their services.
    pub fn end_round(&self, is_drained: bool) {
        self.shared
            .word(field!(round))
            .fetch_add(1 + u64::from(is_drained), Ordering::Relaxed);
    }

    /// Returns the frames that have bypassed the engine on an interface since the programs were
    /// loaded.
    pub fn bypassed(&self, iface: u8) -> Bypassed {
        let mut sum = Bypassed::default();
        if let Ok(by_cpu) = self.bypassed.get(&iface.into(), 0) {
            for [host, other_vlan, shed, received, sent] in by_cpu.iter() {
                sum.host += host;
                sum.other_vlan += other_vlan;
                sum.shed += shed;
                sum.received += received;
                sum.sent += sent;
            }
        }
        sum
    }

    /// Returns the traffic of the `floating` addresses of [`set_bypass`](Self::set_bypass).
    pub fn floating_traffic(&self) -> BTreeMap<IpAddr, FloatingTraffic> {
        let roles = self.roles.lock();
        let floating = roles.contents.iter().filter(|(_, it)| **it == FLOATING);
        let counted = floating.filter_map(|(key, _)| {
            let by_cpu = roles.traffic.get(key, 0).ok()?;
            let sum = |at: usize| by_cpu.iter().map(|counts| counts[at]).sum();
            let traffic = FloatingTraffic {
                packets_in: sum(0),
                bytes_in: sum(1),
                packets_out: sum(2),
                bytes_out: sum(3),
                syns: sum(4),
            };
            Some((Ipv6Addr::from(*key).to_canonical(), traffic))
        });
        counted.collect()
    }

    /// Returns whether a frame would bypass the engine if it arrived on interface index 1
    /// (BPF_PROG_TEST_RUN).
    pub fn test_run_bypass(&self, frame: &[u8]) -> io::Result<bool> {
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

/// Changes a map's contents from `known` to `wanted`, calling `set` to write or remove each entry.
fn update<K: Copy + Ord>(
    known: &mut BTreeMap<K, u32>,
    wanted: &BTreeMap<K, u32>,
    mut set: impl FnMut(&K, Option<u32>) -> io::Result<()>,
) -> io::Result<()> {
    let keys = known.keys().copied();
    let stale: Vec<_> = keys.filter(|key| !wanted.contains_key(key)).collect();
    for key in stale {
        set(&key, None)?;
        known.remove(&key);
    }
    for (key, value) in wanted {
        if known.get(key) != Some(value) {
            set(key, Some(*value))?;
            known.insert(*key, *value);
        }
    }
    Ok(())
}
