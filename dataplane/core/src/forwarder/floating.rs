//! Decides whether a packet for a floating address belongs to a service or to the host (ADR-0030).
//!
//! The kernel receives its own copy of each frame, so the host firewall must make the same
//! decision.

use std::collections::VecDeque;
use std::net::IpAddr;

use dataplane_wire::icmp::{self, Icmp};
use dataplane_wire::ip::Ip;

use crate::fragments::DatagramKey;
use crate::fragments::part::FragmentInfo;
use crate::table::services::ServiceTable;
use crate::transport::protocol;

/// The number of fragmented datagrams tracked for the host. A small number is enough, because
/// fragments nearly always arrive together. An unrecognized fragment is held needlessly, but the
/// kernel still receives its own copy.
const DATAGRAMS_MAX: usize = 64;

/// Recognizes the packets that are for the host's own programs.
#[derive(Debug, Default)]
pub(super) struct HostTraffic {
    /// The latest datagrams whose first fragment was for the host, oldest first.
    datagrams: VecDeque<DatagramKey>,
}

impl HostTraffic {
    /// Returns whether a packet for the floating address `vip` belongs to no service.
    pub(super) fn includes(
        &mut self,
        table: &ServiceTable,
        vip: IpAddr,
        packet: &mut [u8],
    ) -> bool {
        if !table.is_mixed(vip) {
            return true;
        }
        let Ok(packet) = Ip::parse_mut(packet) else {
            return true;
        };
        let Some((key, part)) = FragmentInfo::locate(&packet) else {
            return !is_balanced(table, &packet);
        };
        if part.offset > 0 {
            return self.datagrams.contains(&key);
        }
        self.datagrams.retain(|known| *known != key);
        if is_balanced(table, &packet) {
            return false;
        }
        if self.datagrams.len() == DATAGRAMS_MAX {
            self.datagrams.pop_front();
        }
        self.datagrams.push_back(key);
        true
    }
}

/// Returns whether a packet is for the port of a service, or is an ICMP error about a reply from
/// such a port.
fn is_balanced(table: &ServiceTable, packet: &Ip<&mut [u8]>) -> bool {
    let vip = packet.destination();
    let (number, port) = if packet.protocol() == icmp::protocol(packet) {
        match Icmp::parse(packet) {
            Ok(Icmp::Error(quote)) => (quote.protocol, quote.source_port),
            Ok(Icmp::EchoRequest | Icmp::Other) | Err(_) => return false,
        }
    } else if let [_, _, high, low, ..] = *packet.payload() {
        (packet.protocol(), u16::from_be_bytes([high, low]))
    } else {
        return false;
    };
    protocol(number).is_some_and(|protocol| {
        table.find_service(vip, protocol, port).is_ok()
            || table.former_services(vip, protocol, port).next().is_some()
    })
}
