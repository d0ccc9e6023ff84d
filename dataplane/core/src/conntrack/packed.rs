//! Stores a connection's five-tuple in 8 bytes.
//!
//! The connection's key already has the client address. The other addresses are VIPs, servers or
//! NAT sources, of which there are few, so they are interned.

use std::hash::Hash;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;

use conf::Protocol;

use crate::FiveTuple;
use crate::hashing::ConfigMap;

/// A compact five-tuple: the two ports and the ID of an interned [`Pattern`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Packed {
    pattern: NonZeroU32,
    ports: [u16; 2],
}

/// The protocol and the source and destination addresses. `None` stands for the client.
type Pattern = (Protocol, [Option<IpAddr>; 2]);

/// Packs and unpacks five-tuples, and stores the address patterns that they share.
#[derive(Debug, Default)]
pub(crate) struct Packer(Interner<Pattern>);

impl Packer {
    /// Packs a five-tuple of a connection from `client`. The caller must release it exactly once.
    #[inline]
    pub(crate) fn pack(&mut self, tuple: &FiveTuple, client: IpAddr) -> Packed {
        let both = [tuple.source, tuple.destination];
        let addresses = both.map(|end| Some(end.ip()).filter(|address| *address != client));
        Packed {
            pattern: self.0.intern((tuple.protocol, addresses)),
            ports: both.map(|end| end.port()),
        }
    }

    #[inline]
    pub(crate) fn unpack(&self, packed: Packed, client: IpAddr) -> FiveTuple {
        let (protocol, addresses) = self.0.get(packed.pattern);
        let end = |at: usize| SocketAddr::new(addresses[at].unwrap_or(client), packed.ports[at]);
        FiveTuple {
            protocol,
            source: end(0),
            destination: end(1),
        }
    }

    pub(crate) fn release(&mut self, packed: Packed) {
        self.0.release(packed.pattern);
    }
}

/// Stores each distinct value once, with a reference count.
#[derive(Debug)]
struct Interner<T> {
    /// The values and their reference counts. Id 1 is at index 0.
    values: Vec<(T, u32)>,
    numbers: ConfigMap<T, NonZeroU32>,
    free: Vec<NonZeroU32>,
}

impl<T> Default for Interner<T> {
    fn default() -> Self {
        Self {
            values: Vec::new(),
            numbers: ConfigMap::default(),
            free: Vec::new(),
        }
    }
}

impl<T: Copy + Eq + Hash> Interner<T> {
    /// Returns the id of a value. The caller must release it exactly once.
    #[inline]
    pub(crate) fn intern(&mut self, value: T) -> NonZeroU32 {
        let next = u32::try_from(self.values.len()).expect("there are fewer than connections");
        let number = *self.numbers.entry(value).or_insert_with(|| {
            self.free
                .pop()
                .unwrap_or(NonZeroU32::MIN.saturating_add(next))
        });
        match self.values.get_mut(place(number)) {
            Some(known) => *known = (value, known.1 + 1),
            None => self.values.push((value, 1)),
        }
        number
    }

    #[inline]
    pub(crate) fn get(&self, number: NonZeroU32) -> T {
        self.values[place(number)].0
    }

    pub(crate) fn release(&mut self, number: NonZeroU32) {
        let (value, users) = &mut self.values[place(number)];
        *users -= 1;
        if *users == 0 {
            self.free.extend(self.numbers.remove(value));
        }
    }
}

const fn place(number: NonZeroU32) -> usize {
    number.get() as usize - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_lives_as_long_as_its_last_user() {
        let address = |last| IpAddr::from([10, 0, 0, last]);
        let tuple = |client, server| FiveTuple {
            protocol: Protocol::Tcp,
            source: (address(server), 80).into(),
            destination: (address(client), 4000).into(),
        };
        let mut packer = Packer::default();
        let stays = packer.pack(&tuple(1, 100), address(1));
        for server in 100..200 {
            let goes = packer.pack(&tuple(2, server), address(2));
            assert_eq!(packer.unpack(goes, address(2)), tuple(2, server));
            packer.release(goes);
        }
        assert_eq!(packer.unpack(stays, address(1)), tuple(1, 100));
        assert_eq!(packer.0.values.len(), 2);
    }
}
