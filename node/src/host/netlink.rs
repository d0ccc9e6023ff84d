//! Dumps a table of the kernel by netlink(7), without an async runtime.

use std::io;

use rtnetlink::packet_core::{
    NLM_F_DUMP, NLM_F_REQUEST, NetlinkDeserializable, NetlinkHeader, NetlinkMessage,
    NetlinkPayload, NetlinkSerializable,
};
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with,
};

/// The largest datagram that the kernel sends in a dump.
const DATAGRAM_BYTES_MAX: usize = 32 * 1024;

/// Sends `request`, and returns what `convert` makes of each reply and its bytes. The dump ends
/// early once it has `most` replies or more. This blocks.
pub(super) fn dump<M: NetlinkSerializable + NetlinkDeserializable, T>(
    protocol: Protocol,
    request: M,
    most: usize,
    convert: impl Fn(M, &[u8]) -> T,
) -> io::Result<Vec<T>> {
    let (kind, flags) = (SocketType::RAW, SocketFlags::CLOEXEC);
    let socket = socket_with(AddressFamily::NETLINK, kind, flags, Some(protocol))?;
    let payload = NetlinkPayload::InnerMessage(request);
    let mut request = NetlinkMessage::new(NetlinkHeader::default(), payload);
    request.header.flags = NLM_F_REQUEST | NLM_F_DUMP;
    request.finalize();
    let (mut found, mut buffer) = (Vec::new(), vec![0; DATAGRAM_BYTES_MAX]);
    request.serialize(&mut buffer);
    send(&socket, &buffer[..request.buffer_len()], SendFlags::empty())?;
    while found.len() < most {
        let (length, _) = recv(&socket, &mut buffer[..], RecvFlags::empty())?;
        let mut rest = &buffer[..length];
        while !rest.is_empty() {
            let reply = NetlinkMessage::<M>::deserialize(rest).map_err(io::Error::other)?;
            if let NetlinkPayload::Done(done) = &reply.payload {
                // A dump that fails after its start ends like any other, but with a negative errno.
                return match done.code {
                    0.. => Ok(found),
                    code => Err(io::Error::from_raw_os_error(code.saturating_neg())),
                };
            }
            if let NetlinkPayload::Error(error) = &reply.payload {
                return Err(error.to_io());
            }
            let NetlinkPayload::InnerMessage(message) = reply.payload else {
                return Err(io::Error::other("the kernel has refused a netlink dump"));
            };
            found.push(convert(message, rest));
            rest = rest.get(reply.header.length as usize..).unwrap_or_default();
        }
    }
    Ok(found)
}
