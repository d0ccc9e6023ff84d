//! Packet counters for the server's end of the tunnel.

use super::packet::Discard;

/// Tunnel packet counters since the role started. A packet has at most one drop reason.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct TunnelCounters {
    /// Packets delivered to the tunnel device, whose filter may still drop them.
    pub delivered: u64,
    /// Delivered packets whose TCP or UDP checksum was left incomplete by checksum offload or
    /// receive offload.
    pub delivered_partial_checksum: u64,
    /// Packets dropped because the outer IP header is malformed.
    pub outer_malformed: u64,
    /// Packets dropped because the outer source address does not belong to an ATM.
    pub outer_source: u64,
    /// Packets dropped because the outer header signals congestion but the inner packet is not
    /// ECN-capable (RFC 6040).
    pub outer_congestion: u64,
    /// Packets dropped because the inner packet is shorter than an IP header.
    pub inner_truncated: u64,
    /// Packets dropped because the inner IP version does not match the outer protocol number.
    pub inner_version: u64,
    /// Packets dropped because the inner IPv4 header length is below 20 bytes or exceeds the
    /// packet.
    pub inner_header_length: u64,
    /// Packets dropped because the inner length field is smaller than the header or exceeds the
    /// packet.
    pub inner_total_length: u64,
    /// Packets dropped because the inner destination is not a VIP.
    pub inner_destination: u64,
    /// Packets dropped because the inner packet is not for the port of a service.
    pub inner_port: u64,
    /// Packets dropped because the tunnel device is down or was removed.
    pub tunnel_refused: u64,
    /// Packets that the kernel dropped because the receive buffer was full.
    pub receive_buffer_full: u64,
}

impl TunnelCounters {
    /// Returns every counter with its name, in a fixed order.
    #[must_use]
    pub fn named(&self) -> [(&'static str, u64); 13] {
        [
            ("delivered", self.delivered),
            (
                "delivered_partial_checksum",
                self.delivered_partial_checksum,
            ),
            ("outer_malformed", self.outer_malformed),
            ("outer_source", self.outer_source),
            ("outer_congestion", self.outer_congestion),
            ("inner_truncated", self.inner_truncated),
            ("inner_version", self.inner_version),
            ("inner_header_length", self.inner_header_length),
            ("inner_total_length", self.inner_total_length),
            ("inner_destination", self.inner_destination),
            ("inner_port", self.inner_port),
            ("tunnel_refused", self.tunnel_refused),
            ("receive_buffer_full", self.receive_buffer_full),
        ]
    }

    pub(super) fn count_discard(&mut self, reason: Discard) {
        let counter = match reason {
            Discard::OuterMalformed => &mut self.outer_malformed,
            Discard::OuterSource => &mut self.outer_source,
            Discard::OuterCongestion => &mut self.outer_congestion,
            Discard::InnerTruncated => &mut self.inner_truncated,
            Discard::InnerVersion => &mut self.inner_version,
            Discard::InnerHeaderLength => &mut self.inner_header_length,
            Discard::InnerTotalLength => &mut self.inner_total_length,
            Discard::InnerDestination => &mut self.inner_destination,
        };
        *counter += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_discard_has_a_counter_of_its_own() {
        let reasons = [
            (Discard::OuterMalformed, "outer_malformed"),
            (Discard::OuterSource, "outer_source"),
            (Discard::OuterCongestion, "outer_congestion"),
            (Discard::InnerTruncated, "inner_truncated"),
            (Discard::InnerVersion, "inner_version"),
            (Discard::InnerHeaderLength, "inner_header_length"),
            (Discard::InnerTotalLength, "inner_total_length"),
            (Discard::InnerDestination, "inner_destination"),
        ];
        for (reason, name) in reasons {
            let mut counters = TunnelCounters::default();
            counters.count_discard(reason);
            let counted: Vec<_> = counters
                .named()
                .into_iter()
                .filter(|(_, count)| *count > 0)
                .collect();
            assert_eq!(counted, [(name, 1)]);
        }
    }
}
