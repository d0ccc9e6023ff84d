//! Fills the map of the fence, which drops the packets of floating addresses after the lease's
//! deadline (ADR-0030).

use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering;

use aya::maps::MapData;
use aya::maps::lpm_trie::{Key, LpmTrie};

use crate::bypass::address_key;
use crate::shared::field;
use crate::{Kernel, flatten_error};

/// Setting this flag in a link index fences the address even while the lease is valid. It must
/// match `FENCE_ALWAYS` in maps.bpf.h.
pub const FENCE_ALWAYS: u32 = 1 << 31;

/// The protocol number that the fence uses for non-first fragments (IPPROTO_FRAGMENT).
const LATER_FRAGMENT: u8 = 44;

pub(crate) type FenceMap = LpmTrie<MapData, [u8; 20], u32>;

/// A set of packet sources: a prefix of `struct source` in maps.bpf.h.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FenceKey {
    bits: u32,
    bytes: [u8; 20],
}

impl FenceKey {
    /// Matches everything from an address.
    pub fn address(address: IpAddr) -> Self {
        Self::new(address, 0, 0, 0)
    }

    /// Matches the non-first fragments from an address, which carry no ports.
    pub fn later_fragments(address: IpAddr) -> Self {
        Self::new(address, LATER_FRAGMENT, 0, u8::BITS)
    }

    /// Returns up to 30 keys that together match a range of source ports of an IP protocol.
    pub fn ports(address: IpAddr, protocol: u8, ports: RangeInclusive<u16>) -> Vec<Self> {
        let (mut next, last) = (Some(*ports.start()), *ports.end());
        let mut keys = Vec::new();
        while let Some(first) = next.filter(|first| *first <= last) {
            let left = u32::from(last - first) + 1;
            let free_bits = first.trailing_zeros().min(left.ilog2());
            keys.push(Self::new(address, protocol, first, 24 - free_bits));
            next = u16::try_from(u32::from(first) + (1 << free_bits)).ok();
        }
        keys
    }

    pub(crate) fn to_trie(self) -> Key<[u8; 20]> {
        Key::new(self.bits, self.bytes)
    }

    /// Matches an address, and the first `bits` bits of the protocol and the port.
    fn new(address: IpAddr, protocol: u8, port: u16, bits: u32) -> Self {
        let mut bytes = [0; 20];
        bytes[..16].copy_from_slice(&address_key(address));
        bytes[16] = protocol;
        bytes[17..19].copy_from_slice(&port.to_be_bytes());
        let bits = u128::BITS + bits;
        Self { bits, bytes }
    }
}

impl Kernel {
    /// Fences the packets that match `key`. `link` is the index of the interface that the address
    /// belongs on. `Some(0)` exempts the packets from a less specific key, and `None` removes the
    /// key.
    pub fn set_fenced(&self, key: &FenceKey, link: Option<u32>) -> io::Result<()> {
        let (mut map, key) = (self.fenced.lock(), key.to_trie());
        match link {
            Some(link) => map.insert(&key, link, 0),
            None => map.remove(&key),
        }
        .map_err(flatten_error)
    }

    /// Sets whether any address has [`FENCE_ALWAYS`]. If none does, the fence inspects no packets
    /// before the deadline.
    pub fn set_fence_always(&self, is_used: bool) {
        let field = self.shared.word(field!(fence_always));
        field.store(is_used.into(), Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_a_range_match_exactly_its_ports() {
        for range in [53..=53, 1..=65535, 0..=65535, 1000..=2000, 65534..=65535] {
            let keys = FenceKey::ports([10, 0, 0, 1].into(), 6, range.clone());
            assert!(keys.len() <= 30, "{range:?}");
            let matched = keys.iter().flat_map(|key| {
                let first = u32::from(u16::from_be_bytes([key.bytes[17], key.bytes[18]]));
                let size = 1_u32 << (152 - key.bits);
                assert!(first.is_multiple_of(size), "{range:?}");
                first..first + size
            });
            assert!(matched.eq(range.clone().map(u32::from)), "{range:?}");
        }
    }
}
