//! Fills the maps of the guard, which hides the forwarder's traffic from the host (ADR-0054).

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr};

use aya::Ebpf;
use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{HashMap, MapData, MapError};

use crate::bypass::address_key;
use crate::mirror::{Hashed, Mirror, Store};
use crate::{FenceKey, Kernel, KeyBytes, take_map};

/// Ranges of ports, each as the IP protocol, the first port and the last.
pub type PortSet = Vec<(u8, u16, u16)>;

/// All that the guard knows.
#[derive(Clone, Debug, Default)]
pub struct GuardRules {
    pub addresses: BTreeMap<IpAddr, Guarded>,
    /// The networks that may not reach a floating address, each with its prefix length.
    pub blocked: Vec<(IpAddr, u8)>,
    /// The MAC address of each interface, by its index.
    pub macs: BTreeMap<u32, [u8; 6]>,
}

/// The roles of one address: `struct guarded` in guard.bpf.h.
#[derive(Clone, Debug, Default)]
pub struct Guarded {
    /// A VIP whose packets are all hidden.
    pub is_hidden: bool,
    /// A VIP that its owner's kernel has.
    pub is_floating: bool,
    /// An ATM's address.
    pub is_own: bool,
    /// A server whose outbound connections the forwarder translates.
    pub is_outbound: bool,
    /// The balanced ports of a VIP.
    pub service_ports: PortSet,
    /// The ports of an ATM at which its health checks get replies from a VIP.
    pub check_ports: PortSet,
    /// The ports from which a NAT server replies.
    pub reply_ports: PortSet,
    /// The source address of this host's health checks of a NAT server.
    pub checked_from: Option<IpAddr>,
}

pub(crate) struct GuardMaps {
    addresses: Hashed<[u8; 16], [u32; 8]>,
    ports: Mirror<Trie, FenceKey, u32>,
    blocked: Mirror<Trie, (IpAddr, u8), u32>,
    macs: Hashed<u32, [u8; 6]>,
    /// Keyed like `struct key`. The first word of a value is its expiry.
    direct: HashMap<MapData, KeyBytes, [u64; 2]>,
    /// The number of each set in `ports`. Addresses with the same ports share one.
    sets: BTreeMap<PortSet, u32>,
    last_set: u32,
}

type Trie = LpmTrie<MapData, [u8; 20], u32>;

impl GuardMaps {
    pub(crate) fn new(object: &mut Ebpf) -> io::Result<Self> {
        Ok(Self {
            addresses: Mirror::new(take_map(object, "atm_guarded")?),
            ports: Mirror::new(take_map(object, "atm_ports")?),
            blocked: Mirror::new(take_map(object, "atm_blocked")?),
            macs: Mirror::new(take_map(object, "atm_macs")?),
            direct: take_map(object, "atm_direct")?,
            sets: BTreeMap::new(),
            last_set: 0,
        })
    }
}

impl Kernel {
    /// Replaces the guard's rules. What both the old and the new ones hide is hidden throughout.
    pub fn set_guard(&self, rules: &GuardRules) -> io::Result<()> {
        let maps = &mut *self.guard.lock();
        let mut sets = BTreeMap::new();
        let mut number = |set: &PortSet| {
            if set.is_empty() {
                return 0;
            }
            *sets.entry(set.clone()).or_insert_with(|| {
                maps.sets.get(set).copied().unwrap_or_else(|| {
                    maps.last_set += 1;
                    maps.last_set
                })
            })
        };
        let encode = |(address, it): (&IpAddr, &Guarded)| {
            let roles = [it.is_outbound, it.is_own, it.is_floating, it.is_hidden];
            let mut value = [0; 8];
            value[0] = roles
                .into_iter()
                .fold(0, |all, role| all << 1 | u32::from(role));
            value[1..4].copy_from_slice(
                &[&it.service_ports, &it.check_ports, &it.reply_ports].map(&mut number),
            );
            let from = it.checked_from.map_or([0; 16], address_key);
            for (word, bytes) in value[4..].iter_mut().zip(from.as_chunks().0) {
                *word = u32::from_ne_bytes(*bytes);
            }
            (address_key(*address), value)
        };
        let addresses = rules.addresses.iter().map(encode).collect();
        let ports = sets.iter().flat_map(|(set, number)| {
            let name = Ipv6Addr::from_bits(u32::from_be(*number).into()).into();
            let keys = set
                .iter()
                .flat_map(move |it| FenceKey::ports(name, it.0, it.1..=it.2));
            keys.map(|key| (key, 0))
        });
        let (ports, blocked) = (
            ports.collect(),
            rules.blocked.iter().map(|it| (*it, 0)).collect(),
        );
        maps.sets = sets;
        maps.ports.add(&ports)?;
        maps.blocked.add(&blocked)?;
        maps.macs.add(&rules.macs)?;
        maps.addresses.add(&addresses)?;
        maps.addresses.prune(&addresses)?;
        maps.macs.prune(&rules.macs)?;
        maps.blocked.prune(&blocked)?;
        maps.ports.prune(&ports)
    }

    /// Forgets the kernel's own connections to NAT servers that have expired by `now`.
    pub fn expire_direct(&self, now: u64) {
        let (direct, now) = (
            &mut self.guard.lock().direct,
            now.saturating_add_signed(-self.ahead),
        );
        let expired = direct
            .iter()
            .flatten()
            .filter(|(_, [expires, _])| *expires < now);
        for key in Vec::from_iter(expired.map(|(key, _)| key)) {
            let _is_gone = direct.remove(&key);
        }
    }
}

impl<K: Into<TrieKey>> Store<K, u32> for Trie {
    fn set(&mut self, key: K, value: Option<u32>) -> Result<(), MapError> {
        let TrieKey(key) = key.into();
        match value {
            Some(value) => self.insert(&key, value, 0),
            None => self.remove(&key),
        }
    }
}

struct TrieKey(Key<[u8; 20]>);

impl From<FenceKey> for TrieKey {
    fn from(key: FenceKey) -> Self {
        Self(key.to_trie())
    }
}

impl From<(IpAddr, u8)> for TrieKey {
    /// Encodes a `struct network`, with an IPv4 address in IPv4-mapped form.
    fn from((address, prefix_len): (IpAddr, u8)) -> Self {
        let mut bytes = [0; 20];
        bytes[..4].copy_from_slice(&u32::from(address.is_ipv6()).to_ne_bytes());
        bytes[4..].copy_from_slice(&address_key(address));
        let before = if address.is_ipv6() { 32 } else { 128 };
        Self(Key::new(before + u32::from(prefix_len), bytes))
    }
}
