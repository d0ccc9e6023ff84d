//! Reads a link's tc filters, and notes which programs at its tcx hooks are ours.

use std::io;
use std::net::{IpAddr, Ipv4Addr};

use rtnetlink::packet_core::NLM_F_CREATE;
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol, RouteType};
use rtnetlink::packet_route::tc::{TcAttribute, TcHandle, TcMessage};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};

use super::change::unless;
use super::hairpin_routes::route_address;
use super::message::RouteAttributes;
use super::{apply, dump, routes_in};

/// The routing table that holds the [`Note`]s. No rule refers to it.
const NOTES_TABLE: u32 = 7418;

/// The bits of a note's destination that hold the link's index. The others name the program.
const LINK_BITS: u32 = 28;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Filter {
    pub(crate) priority: u16,
    pub(crate) handle: u32,
}

/// Returns the filters at one hook of a link's `clsact` qdisc, in the order of running. A link
/// without that qdisc has none.
pub(crate) fn filters(link: u32, egress: bool) -> io::Result<Vec<Filter>> {
    let mut request = TcMessage::with_index(link.cast_signed());
    request.header.parent = TcHandle::CLSACT;
    request.header.parent.minor = if egress {
        TcHandle::MIN_EGRESS
    } else {
        TcHandle::MIN_INGRESS
    };
    let request = RouteNetlinkMessage::GetTrafficFilter(request);
    dump(request, |found: &mut Vec<Filter>, message| {
        if let RouteNetlinkMessage::NewTrafficFilter(TcMessage { header, .. }) = message {
            let (priority, handle) = ((header.info >> 16) as u16, header.handle.into());
            // The handle 0 stands for a priority as a whole.
            found.extend((handle != 0).then_some(Filter { priority, handle }));
        }
        Ok(())
    })
}

pub(crate) fn has_filter(link: u32, egress: bool, handle: u32) -> io::Result<bool> {
    Ok(filters(link, egress)?.iter().any(|it| it.handle == handle))
}

/// Removes a link's `clsact` qdisc, unless it still has a filter.
pub(crate) fn remove_empty_clsact(link: u32) -> io::Result<()> {
    if !filters(link, true)?.is_empty() || !filters(link, false)?.is_empty() {
        return Ok(());
    }
    let mut request = TcMessage::with_index(link.cast_signed());
    request.header.parent = TcHandle::CLSACT;
    request
        .attributes
        .push(TcAttribute::Kind("clsact".to_owned()));
    apply(RouteNetlinkMessage::DelQueueDiscipline(request), 0)
}

/// The record that an `atmd` has attached a program to a link. Without CAP_SYS_ADMIN, its successor
/// sees only the IDs of a hook's programs. A note is a route, which lasts as long as a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Note {
    /// The number of the program, which is below 16.
    pub(crate) program: u32,
    pub(crate) link: u32,
    pub(crate) id: u32,
}

impl Note {
    pub(crate) fn all(program: u32) -> io::Result<Vec<Self>> {
        dump(routes_in(NOTES_TABLE), |found: &mut Vec<Self>, message| {
            if let RouteNetlinkMessage::NewRoute(route) = &message
                && let fields = RouteAttributes::from_message(route)
                && fields.table == NOTES_TABLE
                && let Some(IpAddr::V4(destination)) = fields.prefix
                && destination.to_bits() >> LINK_BITS == program
            {
                let (link, id) = (destination.to_bits() % (1 << LINK_BITS), fields.metric);
                found.push(Self { program, link, id });
            }
            Ok(())
        })
    }

    pub(crate) fn add(self) -> io::Result<()> {
        let added = apply(RouteNetlinkMessage::NewRoute(self.message()), NLM_F_CREATE);
        unless(libc::EEXIST, added).map(drop)
    }

    pub(crate) fn remove(self) -> io::Result<()> {
        unless(
            libc::ESRCH,
            apply(RouteNetlinkMessage::DelRoute(self.message()), 0),
        )
        .map(drop)
    }

    fn message(self) -> RouteMessage {
        let destination = Ipv4Addr::from_bits(self.program << LINK_BITS | self.link);
        let mut message = RouteMessage::default();
        let header = &mut message.header;
        (header.address_family, header.destination_prefix_length) = (AddressFamily::Inet, 32);
        // systemd-networkd deletes foreign routes, except the kernel's.
        (header.kind, header.protocol) = (RouteType::Throw, RouteProtocol::Kernel);
        message.attributes = vec![
            RouteAttribute::Table(NOTES_TABLE),
            RouteAttribute::Destination(route_address(destination.into())),
            RouteAttribute::Priority(self.id),
        ];
        message
    }
}
