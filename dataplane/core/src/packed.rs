//! The two ends of a connection's packets in 8 bytes.
//!
//! The connection knows its client's address already. Every other address is one of few: a VIP, a
//! server or a source of NAT. Those are stored once, for as long as any connection has them.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;

use model::conf::Protocol;
use rustc_hash::FxHashMap;

use crate::Ends;

/// The ports, and the number of the rest.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Packed {
    pattern: NonZeroU32,
    ports: [u16; 2],
}

/// The protocol, the source and the destination. `None` stands for the client.
type Pattern = (Protocol, [Option<IpAddr>; 2]);

/// The patterns in use.
#[derive(Debug, Default)]
pub(crate) struct Packer {
    /// By number, from 1 on, each with the count of its users.
    patterns: Vec<(Pattern, u32)>,
    numbers: FxHashMap<Pattern, NonZeroU32>,
    free: Vec<NonZeroU32>,
}

impl Packer {
    /// Packs the ends of a connection of `client`. The caller releases them once.
    #[inline]
    pub(crate) fn pack(&mut self, ends: &Ends, client: IpAddr) -> Packed {
        let both = [ends.source, ends.destination];
        let addresses = both.map(|end| Some(end.ip()).filter(|address| *address != client));
        let pattern = (ends.protocol, addresses);
        let next = u32::try_from(self.patterns.len()).expect("there are fewer than connections");
        let number = self.numbers.entry(pattern).or_insert_with(|| {
            self.free
                .pop()
                .unwrap_or(NonZeroU32::MIN.saturating_add(next))
        });
        let packed = Packed {
            pattern: *number,
            ports: both.map(|end| end.port()),
        };
        match self.patterns.get_mut(packed.place()) {
            Some(known) => *known = (pattern, known.1 + 1),
            None => self.patterns.push((pattern, 1)),
        }
        packed
    }

    #[inline]
    pub(crate) fn unpack(&self, packed: Packed, client: IpAddr) -> Ends {
        let ((protocol, addresses), _) = self.patterns[packed.place()];
        let end = |at: usize| SocketAddr::new(addresses[at].unwrap_or(client), packed.ports[at]);
        Ends {
            protocol,
            source: end(0),
            destination: end(1),
        }
    }

    pub(crate) fn release(&mut self, packed: Packed) {
        let (pattern, users) = &mut self.patterns[packed.place()];
        *users -= 1;
        if *users == 0 {
            self.free.extend(self.numbers.remove(pattern));
        }
    }
}

impl Packed {
    const fn place(self) -> usize {
        self.pattern.get() as usize - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_lives_as_long_as_its_last_user() {
        let address = |last| IpAddr::from([10, 0, 0, last]);
        let ends = |client, server| Ends {
            protocol: Protocol::Tcp,
            source: (address(server), 80).into(),
            destination: (address(client), 4000).into(),
        };
        let mut packer = Packer::default();
        let stays = packer.pack(&ends(1, 100), address(1));
        for server in 100..200 {
            let goes = packer.pack(&ends(2, server), address(2));
            assert_eq!(packer.unpack(goes, address(2)), ends(2, server));
            packer.release(goes);
        }
        assert_eq!(packer.unpack(stays, address(1)), ends(1, 100));
        assert_eq!(packer.patterns.len(), 2);
    }
}
