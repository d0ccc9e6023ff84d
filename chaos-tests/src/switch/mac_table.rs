//! The switch's MAC address table.

use std::collections::BTreeMap;

use super::core::PortId;

/// The maximum number of MAC addresses learned, far more than any lab has. Frames to unknown
/// addresses are flooded.
pub(super) const MACS_MAX: usize = 1024;

/// The port of each learned address. Entries never expire, because labs are short-lived.
#[derive(Clone, Debug, Default)]
pub(super) struct MacTable(BTreeMap<[u8; 6], PortId>);

impl MacTable {
    /// Records that `source` is behind `port`, unless the table is full.
    pub(super) fn learn(&mut self, source: [u8; 6], port: PortId) {
        if !is_group(source) && (self.0.len() < MACS_MAX || self.0.contains_key(&source)) {
            self.0.insert(source, port);
        }
    }

    /// Returns the port of `destination`, or `None` to flood.
    pub(super) fn port_of(&self, destination: [u8; 6]) -> Option<PortId> {
        self.0.get(&destination).copied()
    }
}

/// Returns whether `address` is multicast (IEEE 802: the lowest bit of the first byte).
fn is_group(address: [u8; 6]) -> bool {
    address[0] & 1 == 1
}
