//! Behind which port a host is.

use std::collections::BTreeMap;

use super::core::PortId;

/// Addresses that are learned: those of the largest lab many times over. Frames for others are flooded.
pub(super) const MACS_MAX: usize = 1024;

/// Learned addresses. They do not age: a lab is younger than the five minutes of a bridge, and a host that moves sends.
#[derive(Clone, Debug, Default)]
pub(super) struct MacTable(BTreeMap<[u8; 6], PortId>);

impl MacTable {
    /// Records that `source` is behind `port`, if the table has room.
    pub(super) fn learn(&mut self, source: [u8; 6], port: PortId) {
        if !is_group(source) && (self.0.len() < MACS_MAX || self.0.contains_key(&source)) {
            self.0.insert(source, port);
        }
    }

    /// The port of `destination`; `None`: every port.
    pub(super) fn port_of(&self, destination: [u8; 6]) -> Option<PortId> {
        self.0.get(&destination).copied()
    }
}

/// IEEE 802: the lowest bit of the first byte.
fn is_group(address: [u8; 6]) -> bool {
    address[0] & 1 == 1
}
