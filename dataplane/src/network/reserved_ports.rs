//! Keeps the kernel from giving the ports of checks and probes to other sockets, whose replies from
//! a VIP would be dropped. `ip_local_reserved_ports` does that for both IP versions, whatever
//! `ip_local_port_range` is.
//!
//! Invariant: every port that this module has reserved is recorded in [`TABLE`], so that a later
//! process can release it and still leave the operator's own ports reserved.

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::{fmt::Write as _, fs};

use model::server::PROBE_PORT;
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::RouteNetlinkMessage::{DelRoute, NewRoute};
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol, RouteType};

use super::{apply, dump, routes_in};
use crate::local::probe_path::PROBE_PORTS;

/// The first reserved port. The last one is [`PROBE_PORT`].
pub const FIRST: u16 = *PROBE_PORTS.start();

/// An unused routing table with one route for each range that we have reserved. The metric holds
/// the first and the last port. Like the sysctl, a route survives a crash but not a reboot.
pub const TABLE: u32 = 7419;

const RESERVED: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";
const RANGE: &str = "/proc/sys/net/ipv4/ip_local_port_range";

/// The first and the last port of a range.
type Range = (u16, u16);

/// Reserves the ports that are not reserved yet. If there are none, this only reads two sysctls.
pub fn reserve() -> io::Result<()> {
    let range = fs::read_to_string(RANGE)?;
    let lowest = range.split_whitespace().next().map(str::parse::<u16>);
    // No program on this host could connect anywhere if the whole range were reserved.
    if lowest.is_some_and(|it| it.is_ok_and(|port| port >= FIRST)) {
        return release().map(drop);
    }
    let found = read()?;
    let has_all = |&(first, last): &Range| first <= FIRST && last == PROBE_PORT;
    if found.iter().any(has_all) {
        return Ok(());
    }
    // Open the file first, so that nothing is recorded if it is read-only.
    let file = fs::File::options().write(true).open(RESERVED)?;
    let (theirs, ours) = (ports(&found), ports(&[(FIRST, PROBE_PORT)]));
    // Ports that another program has written to the sysctl stay reserved when atmd stops.
    record(&ranges(&(&ours - &theirs)))?;
    write(file, &(&ours | &theirs))
}

/// Releases the ports that [`reserve`] has added, even in another process. Returns whether there
/// were any.
pub fn release() -> io::Result<bool> {
    let ours = recorded()?;
    if !ours.is_empty() {
        let file = fs::File::options().write(true).open(RESERVED)?;
        write(file, &(&ports(&read()?) - &ports(&ours)))?;
        record(&[])?;
    }
    Ok(!ours.is_empty())
}

/// Reads the sysctl, in which the kernel has merged adjacent ranges.
fn read() -> io::Result<Vec<Range>> {
    // The kernel returns nothing for a second read(2), so the buffer must hold the longest list.
    let mut bytes = Vec::with_capacity(1 << 18);
    rustix::io::read(
        fs::File::open(RESERVED)?,
        rustix::buffer::spare_capacity(&mut bytes),
    )?;
    let text = String::from_utf8_lossy(&bytes);
    let all = text.trim().split_terminator(',').map(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        first.parse().and_then(|first| Ok((first, last.parse()?)))
    });
    all.collect::<Result<_, _>>().map_err(io::Error::other)
}

fn write(mut file: fs::File, ports: &BTreeSet<u16>) -> io::Result<()> {
    let mut text = String::new();
    for (first, last) in ranges(ports) {
        _ = write!(text, "{first}-{last},");
    }
    file.write_all(format!("{}\n", text.trim_end_matches(',')).as_bytes())
}

fn ports(ranges: &[Range]) -> BTreeSet<u16> {
    let all = ranges.iter().flat_map(|&(first, last)| first..=last);
    all.collect()
}

fn ranges(ports: &BTreeSet<u16>) -> Vec<Range> {
    let ports = Vec::from_iter(ports.iter().copied());
    let runs = ports.chunk_by(|one, next| next - one == 1);
    runs.filter_map(|run| Some((*run.first()?, *run.last()?)))
        .collect()
}

fn recorded() -> io::Result<Vec<Range>> {
    dump(routes_in(TABLE), |all: &mut Vec<_>, message| {
        if let NewRoute(route) = message
            && route.attributes.contains(&RouteAttribute::Table(TABLE))
        {
            for attribute in route.attributes {
                if let RouteAttribute::Priority(metric) = attribute {
                    let [a, b, c, d] = metric.to_be_bytes();
                    all.push((u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d])));
                }
            }
        }
        Ok(())
    })
}

/// Replaces the record.
fn record(ours: &[Range]) -> io::Result<()> {
    let route = |&(first, last): &Range| {
        let mut route = RouteMessage::default();
        route.header.address_family = AddressFamily::Inet;
        // systemd-networkd deletes foreign routes, except the kernel's.
        (route.header.kind, route.header.protocol) = (RouteType::Throw, RouteProtocol::Kernel);
        let metric = u32::from(first) << 16 | u32::from(last);
        route.attributes = vec![
            RouteAttribute::Table(TABLE),
            RouteAttribute::Priority(metric),
        ];
        route
    };
    for old in recorded()? {
        apply(DelRoute(route(&old)), 0)?;
    }
    let add = |new| apply(NewRoute(route(new)), NLM_F_CREATE | NLM_F_REPLACE);
    ours.iter().try_for_each(add)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::offload::tests::in_a_namespace;

    fn reserved() -> String {
        fs::read_to_string(RESERVED).unwrap().trim().to_owned()
    }

    #[test]
    fn the_operators_ports_stay_reserved() {
        in_a_namespace(|| {
            for (theirs, both) in [
                ("", "61000-65535"),
                ("8080,60000-61005,62000", "8080,60000-65535"),
                ("50000-65535", "50000-65535"),
            ] {
                fs::write(RESERVED, format!("{theirs}\n")).unwrap();
                for _ in 0..2 {
                    reserve().unwrap();
                    assert_eq!(reserved(), both);
                }
                assert_eq!(release().unwrap(), theirs != both);
                assert_eq!((reserved().as_str(), recorded().unwrap()), (theirs, vec![]));
            }
        });
    }

    #[test]
    fn a_long_list_that_overwrites_ours_is_kept_whole() {
        in_a_namespace(|| {
            reserve().unwrap();
            let theirs: BTreeSet<u16> = (50_000..62_000).step_by(20).collect();
            write(fs::File::create(RESERVED).unwrap(), &theirs).unwrap();
            reserve().unwrap();
            assert_eq!(read().unwrap().last(), Some(&(FIRST, PROBE_PORT)));
            release().unwrap();
            assert_eq!(ports(&read().unwrap()), theirs);
        });
    }

    #[test]
    fn the_host_is_never_left_without_ports() {
        in_a_namespace(|| {
            reserve().unwrap();
            fs::write(RANGE, "61000 65000").unwrap();
            reserve().unwrap();
            assert_eq!(reserved(), "");
        });
    }
}
