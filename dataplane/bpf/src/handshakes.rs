//! Reads the sample of the TCP handshakes with floating addresses (ADR-0046).
//!
//! The kernel takes it at the interface. Unlike a list of the sockets, it therefore has the clients
//! that the host's firewall drops, and the connections that last only milliseconds.

use std::net::{Ipv6Addr, SocketAddr};

use aya::maps::{Array, MapData};
use dataplane_maps::Port;

use crate::Kernel;

// The states of a `struct handshake`.
const UNUSED: u32 = 0;
const REQUESTED: u32 = 1;
const SERVED: u32 = 3;

/// A handshake has failed if it takes longer than the first retransmission (RFC 6298 §2.1).
const TIMEOUT_NS: u64 = 1_500_000_000;

pub(crate) type HandshakeMap = Array<MapData, [u8; size_of::<Sample>()]>;

/// The twin of `struct handshake`.
#[derive(zerocopy_derive::FromBytes)]
#[repr(C)]
pub(crate) struct Sample {
    pub(crate) address: [u8; 16],
    pub(crate) client: [u8; 16],
    pub(crate) port: Port,
    pub(crate) client_port: Port,
    pub(crate) state: u32,
    pub(crate) first_syn_at: u64,
    pub(crate) last_syn_at: u64,
}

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
            let entry: Sample = zerocopy::transmute!(map.get(&index, 0).ok()?);
            let state = entry.state;
            let is_young = now_ns.saturating_sub(entry.first_syn_at) < TIMEOUT_NS;
            if state == UNUSED || (state != SERVED && is_young) {
                return None;
            }
            map.set(index, [0; size_of::<Sample>()], 0).ok()?;
            let end = |address: [u8; 16], port: Port| {
                SocketAddr::new(Ipv6Addr::from(address).to_canonical(), port.get())
            };
            matches!(state, REQUESTED | SERVED).then_some(Handshake {
                address: end(entry.address, entry.port),
                client: end(entry.client, entry.client_port),
                is_served: state == SERVED,
            })
        });
        taken.collect()
    }
}
