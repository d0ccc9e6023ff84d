//! Finds the host that has an IP address, by ARP (RFC 826) or neighbour discovery (RFC 4861 section
//! 7.2.2). We send an ordinary request, because a probe without a sender address (RFC 5227) would
//! claim the address.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use dataplane_wire::MacAddr;
use dataplane_wire::arp::{Arp, Operation};
use dataplane_wire::ethernet::{self, Ethernet};
use dataplane_wire::ipv6::Ipv6;
use dataplane_wire::nd::{self, Neighbour};
use pnet::datalink::{self, Channel, Config};

const READ_TIMEOUT: Duration = Duration::from_millis(20);
/// The longest interval between requests. The first request may be lost while a switch is still
/// learning addresses.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// Resolves `address` on `interface`. Returns `None` if no other host replies within `wait`.
///
/// # Errors
///
/// Fails if the interface does not exist, or if packet sockets are not permitted.
pub fn who_has(interface: &str, address: IpAddr, wait: Duration) -> io::Result<Option<MacAddr>> {
    let links = datalink::interfaces();
    let link = links.iter().find(|link| link.name == interface);
    let missing = || io::Error::new(io::ErrorKind::NotFound, format!("no interface {interface}"));
    let link = link.ok_or_else(missing)?;
    let own = MacAddr(link.mac.unwrap_or_default().octets());
    let config = Config {
        read_timeout: Some(READ_TIMEOUT),
        promiscuous: false,
        ..Config::default()
    };
    let Channel::Ethernet(mut sender, mut receiver) = datalink::channel(link, config)? else {
        return Err(io::Error::other("pnet opened a channel of an unknown kind"));
    };
    let mut ips = link.ips.iter().map(|network| network.ip());
    let request = match address {
        IpAddr::V4(v4) => {
            // Like the kernel, borrow the address of another interface if this one has none.
            let others = links.iter().filter(|it| !it.is_loopback());
            let others = others.flat_map(|it| &it.ips).map(|network| network.ip());
            let from = ips.chain(others).find_map(|ip| match ip {
                IpAddr::V4(from) => Some(from),
                IpAddr::V6(_) => None,
            });
            let request = Arp {
                operation: Operation::Request,
                sender_mac: own,
                sender: from.unwrap_or(Ipv4Addr::UNSPECIFIED),
                target_mac: MacAddr::ZERO,
                target: v4,
            };
            request.frame(MacAddr::BROADCAST).to_vec()
        }
        IpAddr::V6(v6) => {
            let from = ips.find_map(|ip| match ip {
                IpAddr::V6(from) => Some(from),
                IpAddr::V4(_) => None,
            });
            nd::solicitation(own, from.unwrap_or(Ipv6Addr::UNSPECIFIED), v6, None).to_vec()
        }
    };
    let begun = Instant::now();
    let mut sent_at = None::<Instant>;
    while begun.elapsed() < wait {
        if sent_at.is_none_or(|at| at.elapsed() > RETRY_INTERVAL.min(wait / 2)) {
            sent_at = Some(Instant::now());
            sender.send_to(&request, None).transpose()?;
        }
        let frame = match receiver.next() {
            Ok(frame) => frame,
            Err(error) if error.kind() == io::ErrorKind::TimedOut => continue,
            Err(error) => return Err(error),
        };
        if let Some(owner) = owner(frame, address).filter(|owner| *owner != own) {
            return Ok(Some(owner));
        }
    }
    Ok(None)
}

/// Returns the sender's MAC address if the frame claims `address`.
fn owner(frame: &[u8], address: IpAddr) -> Option<MacAddr> {
    let (header, packet) = Ethernet::parse(frame)?;
    match header.ethertype {
        ethernet::ARP => {
            let arp = Arp::parse(packet).ok()?;
            (arp.sender == address).then_some(arp.sender_mac)
        }
        ethernet::IPV6 if nd::is_message(packet) => {
            let message = Neighbour::parse(&Ipv6::parse(packet).ok()?).ok()?;
            let claims = message.kind == nd::Kind::Advertisement && message.target == address;
            claims.then_some(header.source)
        }
        _ => None,
    }
}
