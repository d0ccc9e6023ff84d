//! Parses a netlink message in spite of attributes that the library refuses, such as an alias that
//! is not UTF-8, or one that a newer kernel has extended.

use rtnetlink::packet_core::{DecodeError, NetlinkMessage, NlasIterator};
use rtnetlink::packet_route::RouteNetlinkMessage;

/// The length of `nlmsghdr`, whose first field is the length of the whole message.
const HEADER_LEN: usize = 16;

/// Parses a message. A link, an address or a tc filter loses only its unreadable attributes. A
/// route or a rule does not, because it would then apply to other packets.
pub(super) fn deserialize(
    bytes: &[u8],
) -> Result<NetlinkMessage<RouteNetlinkMessage>, DecodeError> {
    NetlinkMessage::deserialize(bytes).or_else(|error| salvage(bytes).ok_or(error))
}

fn salvage(bytes: &[u8]) -> Option<NetlinkMessage<RouteNetlinkMessage>> {
    // The lengths of `ifinfomsg`, `ifaddrmsg` and `tcmsg` (rtnetlink(7)).
    let fixed_len = match u16::from_ne_bytes(*bytes.get(4..)?.first_chunk()?) {
        libc::RTM_NEWLINK => 16,
        libc::RTM_NEWADDR => 8,
        libc::RTM_NEWTFILTER => 20,
        _ => return None,
    };
    let (headers, attributes) = bytes.split_at_checked(HEADER_LEN + fixed_len)?;
    let mut kept = headers.to_vec();
    // Parse them together, because the meaning of one may depend on an earlier one.
    for attribute in NlasIterator::new(attributes).flatten() {
        let (before, len) = (kept.len(), usize::from(attribute.length()));
        kept.extend(attribute.into_inner().get(..len)?);
        kept.resize(kept.len().next_multiple_of(4), 0);
        if parse(&mut kept).is_none() {
            kept.truncate(before);
        }
    }
    parse(&mut kept)
}

fn parse(bytes: &mut [u8]) -> Option<NetlinkMessage<RouteNetlinkMessage>> {
    let len = u32::try_from(bytes.len()).ok()?;
    *bytes.first_chunk_mut()? = len.to_ne_bytes();
    NetlinkMessage::deserialize(bytes).ok()
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use crate::network::Network;
    use crate::offload::tests::in_a_namespace;

    #[test]
    fn a_link_and_an_address_with_names_in_latin_1_are_read() {
        in_a_namespace(|| {
            let script = r#"name=$(printf 'B\374ro')
                ip link add lan mtu 1400 type veth
                ip link set lan alias "$name"
                ip address add 10.1.0.1/24 dev lan label "lan:$name""#;
            let status = Command::new("sh").args(["-ec", script]).status();
            assert!(status.unwrap().success());
            let network = Network::read().unwrap();
            let link = network.link("lan").unwrap();
            assert_eq!((link.mtu, link.mac.is_some()), (1400, true));
            assert!(network.has_address("lan", [10, 1, 0, 1].into()));
        });
    }
}
