//! Reads the sample of the TCP handshakes with floating addresses (ADR-0046).
//!
//! The kernel takes it at the interface. Unlike a list of the sockets, it therefore has the clients
//! that the host's firewall drops, and the connections that last only milliseconds.

use std::net::{Ipv6Addr, SocketAddr};

use aya::maps::{Array, MapData};

use crate::Kernel;

// These constants must match atm.bpf.c.
const ENTRY_LEN: usize = 56;
const UNUSED: u32 = 0;
const REQUESTED: u32 = 1;
const SERVED: u32 = 3;

/// A handshake has failed if it takes longer than the first retransmission (RFC 6298 §2.1).
const TIMEOUT_NS: u64 = 1_500_000_000;

pub(crate) type HandshakeMap = Array<MapData, [u8; ENTRY_LEN]>;

/// A client's attempt to connect to a floating address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Handshake {
    pub address: SocketAddr,
    pub client: SocketAddr,
    /// True if the host has sent data or a FIN, and false if the client has sent only SYNs.
    pub is_served: bool,
}

impl Kernel {
    /// Returns up to 32 handshakes that have been decided since the last call, at most one for each
    /// client and address. `now_ns` is the caller's CLOCK_BOOTTIME.
    pub fn take_handshakes(&self, now_ns: u64) -> Vec<Handshake> {
        let now_ns = now_ns.saturating_add_signed(self.ahead.saturating_neg());
        let mut map = self.handshakes.lock();
        let taken = (0..map.len()).filter_map(|index| {
            let entry = map.get(&index, 0).ok()?;
            let state = u32::from_ne_bytes(*entry[36..].first_chunk()?);
            let first_syn_ns = u64::from_ne_bytes(*entry[40..].first_chunk()?);
            let is_young = now_ns.saturating_sub(first_syn_ns) < TIMEOUT_NS;
            if state == UNUSED || (state != SERVED && is_young) {
                return None;
            }
            map.set(index, [0; ENTRY_LEN], 0).ok()?;
            let end = |address_at: usize, port_at: usize| {
                let address = Ipv6Addr::from(*entry[address_at..].first_chunk::<16>()?);
                let port = u16::from_be_bytes(*entry[port_at..].first_chunk()?);
                Some(SocketAddr::new(address.to_canonical(), port))
            };
            matches!(state, REQUESTED | SERVED).then_some(Handshake {
                address: end(0, 32)?,
                client: end(16, 34)?,
                is_served: state == SERVED,
            })
        });
        taken.collect()
    }
}
