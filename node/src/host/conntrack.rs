//! Reads the kernel's connection tracking. A connection to a container or a pod has no socket on
//! this host, but its destination NAT needs a conntrack entry.

use std::io;
use std::net::SocketAddr;

use netlink_packet_netfilter::conntrack::{
    ConntrackAttribute, ConntrackMessage, IPTuple, ProtoInfo, ProtoInfoTCP, ProtoTuple, Protocol,
    Status, Tuple,
};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
};
use rustix::net::netlink::NETFILTER;

use super::netlink;

/// States of linux/netfilter/nf_conntrack_tcp.h. In LAST_ACK, TIME_WAIT and CLOSE, both sides have
/// sent a FIN, or one has sent an RST.
const ESTABLISHED: u8 = 3;
const CLOSED: [u8; 3] = [6, 7, 8];

/// The status of a translated connection after its handshake. Scans and forged SYNs do not get it.
const WANTED: Status = Status::DstNat.union(Status::Assured);

/// A TCP connection whose destination this host translates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Translated {
    /// The destination before the translation.
    pub(crate) address: SocketAddr,
    pub(crate) peer: SocketAddr,
    /// The kernel omits the state of a connection in a flowtable, which is established.
    pub(crate) state: u8,
}

impl Translated {
    pub(crate) fn is_established(&self) -> bool {
        self.state == ESTABLISHED
    }

    pub(crate) fn is_open(&self) -> bool {
        !CLOSED.contains(&self.state)
    }
}

/// Reads the number `net.netfilter.nf_conntrack_NAME`, which exists once the module is loaded.
pub(super) fn sysctl(name: &str) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/sys/net/netfilter/nf_conntrack_{name}"));
    text.ok()?.trim().parse().ok()
}

/// Returns all translated TCP connections, also closed ones that the kernel still remembers. Fails
/// if it lists `most` entries or more. This needs `CAP_NET_ADMIN`, and blocks.
pub(crate) fn translated(most: usize) -> io::Result<Vec<Translated>> {
    // A dump would load the module, and reads every bucket of an empty table.
    if sysctl("count").is_none_or(|count| count == 0) {
        return Ok(Vec::new());
    }
    // Kernels before 5.15 ignore this filter.
    let filter = vec![ConntrackAttribute::CtaStatus(WANTED)];
    let header = NetfilterHeader::new(NetfilterProtoFamily::Unspec, 0, 0);
    let request = NetfilterMessage::new(header, ConntrackMessage::Get(filter));
    let all = netlink::dump(NETFILTER, request, most, |reply, _| convert(&reply))?;
    if all.len() >= most {
        return Err(io::Error::other("too many conntrack entries"));
    }
    Ok(all.into_iter().flatten().collect())
}

fn convert(reply: &NetfilterMessage) -> Option<Translated> {
    /// Returns the content of the first item that is of the given variant.
    macro_rules! find {
        ($items:expr, $variant:path) => {
            $items.iter().find_map(|item| {
                let $variant(content) = item else { return None };
                Some(content)
            })
        };
    }
    let NetfilterMessageInner::Conntrack(ConntrackMessage::New(entry)) = &reply.inner else {
        return None;
    };
    let original = find!(entry, ConntrackAttribute::CtaTupleOrig)?;
    let (addresses, ports) = (find!(original, Tuple::Ip)?, find!(original, Tuple::Proto)?);
    if !find!(entry, ConntrackAttribute::CtaStatus)?.contains(WANTED)
        || *find!(ports, ProtoTuple::Protocol)? != Protocol::Tcp
    {
        return None;
    }
    let state = find!(entry, ConntrackAttribute::CtaProtoInfo)
        .and_then(|info| find!(find!(info, ProtoInfo::TCP)?, ProtoInfoTCP::State));
    Some(Translated {
        address: SocketAddr::new(
            *find!(addresses, IPTuple::DestinationAddress)?,
            *find!(ports, ProtoTuple::DestinationPort)?,
        ),
        peer: SocketAddr::new(
            *find!(addresses, IPTuple::SourceAddress)?,
            *find!(ports, ProtoTuple::SourcePort)?,
        ),
        state: state.copied().unwrap_or(ESTABLISHED),
    })
}
