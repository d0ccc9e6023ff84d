//! Behind which port a host is.

use std::collections::BTreeMap;

use super::core::PortId;

/// Addresses that are learned: those of the largest lab many times over. Frames for others are flooded.
pub const MACS_MAX: usize = 1024;

/// Learned addresses. They do not age: a lab is younger than the five minutes of a bridge, and a host that moves sends.
#[derive(Clone, Debug, Default)]
pub struct MacTable(BTreeMap<[u8; 6], PortId>);

impl MacTable {
    /// Notes that `source` sent by `port`. `false`: there was no room.
    pub fn learn(&mut self, source: [u8; 6], port: PortId) -> bool {
        if is_group(source) {
            return true; // Nobody sends by a group's address; nothing is to be learned.
        }
        if self.0.len() >= MACS_MAX && !self.0.contains_key(&source) {
            return false;
        }
        self.0.insert(source, port);
        true
    }

    /// The port of `destination`; `None`: every port.
    pub fn port_of(&self, destination: [u8; 6]) -> Option<PortId> {
        self.0.get(&destination).copied()
    }
}

/// IEEE 802: the lowest bit of the first byte.
fn is_group(address: [u8; 6]) -> bool {
    address[0] & 1 == 1
}
