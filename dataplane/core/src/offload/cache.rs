//! Caches a decision in the kernel for the largest network in which all clients get the same one.

use std::collections::BTreeMap;
use std::net::IpAddr;

use dataplane_maps::{self as maps, Clients, NETWORKS_MAX};
use model::Prefix;

/// The outdated keys that one update removes, in about 200 µs.
const REMOVAL_SLICE: usize = 256;

/// A copy of one of the kernel's tries. `K` orders its entries for removal.
#[derive(Debug)]
pub(super) struct Cache<K, V> {
    scope: u32,
    pub(super) entries: BTreeMap<K, (Clients, V)>,
    /// The keys of earlier scopes that the kernel still has.
    outdated: Vec<Clients>,
}

impl<K, V> Default for Cache<K, V> {
    fn default() -> Self {
        Self {
            scope: 0,
            entries: BTreeMap::new(),
            outdated: Vec::new(),
        }
    }
}

impl<K: Ord, V> Cache<K, V> {
    pub(super) const fn scope(&self) -> u32 {
        self.scope
    }

    /// Writes a value for the clients in `network` of a VIP, or of its protocol and port.
    pub(super) fn add(
        &mut self,
        key: K,
        (vip, protocol, port): (IpAddr, u8, u16),
        network: Prefix,
        value: V,
        write: impl FnOnce(&Clients, Option<&V>) -> bool,
    ) {
        if self.entries.len() == NETWORKS_MAX as usize {
            self.flush();
        }
        let clients = Clients {
            prefix_len: Clients::FIXED_BITS + u32::from(network.length()),
            scope: self.scope,
            vip: maps::address(vip),
            port: port.into(),
            protocol,
            is_ipv6: vip.is_ipv6(),
            address: maps::address(network.address()),
        };
        if write(&clients, Some(&value)) {
            self.entries.insert(key, (clients, value));
        }
    }

    /// Ends all entries at once, when the kernel gets the new scope.
    pub(super) fn flush(&mut self) {
        self.scope = self.scope.wrapping_add(1);
        let entries = std::mem::take(&mut self.entries).into_values();
        self.outdated.extend(entries.map(|(clients, _)| clients));
    }

    pub(super) const fn has_outdated(&self) -> bool {
        !self.outdated.is_empty()
    }

    pub(super) fn remove_outdated(&mut self, remove: impl Fn(&Clients) -> bool) {
        let rest = self.outdated.len().saturating_sub(REMOVAL_SLICE);
        for key in self.outdated.drain(rest..) {
            remove(&key);
        }
    }
}

/// Returns the length of the largest network around `client` that each of the sorted `prefixes`
/// either covers or does not touch.
pub(super) fn uniform_length(prefixes: &[Prefix], client: IpAddr) -> u8 {
    let after = prefixes.partition_point(|it| it.address() <= client);
    let nearest = &prefixes[after.saturating_sub(1)..prefixes.len().min(after + 1)];
    let lengths = nearest.iter().map(|prefix| {
        let [one, other] =
            [client, prefix.address()].map(|it| u128::from_be_bytes(maps::address(it)));
        match prefix.contains(client) {
            true => prefix.length(),
            false if prefix.address().is_ipv6() != client.is_ipv6() => 0,
            false => u8::try_from((one ^ other).leading_zeros() + 1).unwrap_or(u8::MAX),
        }
    });
    lengths.max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_network_is_uniform_and_the_next_larger_one_is_not(
            listed in prop::collection::vec((any::<u8>(), 0..=8_u8), 0..6),
            client: u8,
        ) {
            let address = |first: u8| IpAddr::from([first, 0, 0, 1]);
            let prefixes = listed.iter().map(|(first, length)| Prefix::new(address(*first), *length));
            let mut prefixes: Vec<_> = prefixes.chain(["::/0".parse().unwrap()]).collect();
            prefixes.sort();
            let is_uniform = |length| {
                let network = Prefix::new(address(client), length);
                prefixes.iter().all(|it| it.covers(network) || !network.covers(*it))
            };
            let length = uniform_length(&prefixes, address(client));
            prop_assert!(is_uniform(length));
            prop_assert!(length == 0 || !is_uniform(length - 1));
        }
    }
}
