//! Finds the addresses and ports of a `virtual_server`, which a group may list in ranges.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use conf::{HostAddr, VIRTUAL_ADDRESSES_MAX, VIRTUAL_SERVICES_MAX};

use crate::statement::{Statement, number};
use crate::{Error, endpoint};

/// Identifies a virtual host.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum VirtualHostKey {
    Address(IpAddr),
    Name(String),
    /// A firewall mark. The address is only in the firewall rules, so the operator must supply it.
    Mark(u32),
}

impl From<HostAddr> for VirtualHostKey {
    fn from(host: HostAddr) -> Self {
        match host {
            HostAddr::Address(address) => Self::Address(address),
            HostAddr::Name(name) => Self::Name(name),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PortKey {
    /// A port number, where 0 means all ports.
    Number(u16),
    Mark(u32),
}

/// Reads the hosts of one file's services.
#[derive(Default)]
pub(crate) struct HostReader {
    /// False for keepalived, which takes only addresses.
    pub(crate) takes_names: bool,
    /// The number of addresses and ports so far. A short file can have millions, because ranges
    /// multiply with the services that use their group.
    expanded: usize,
}

impl HostReader {
    /// Returns the virtual hosts of `service` for each of its ports.
    pub(crate) fn find_all(
        &mut self,
        root: &Statement,
        service: &Statement,
    ) -> Result<BTreeMap<PortKey, BTreeSet<VirtualHostKey>>, Error> {
        let (mut lines, mut first) = (std::slice::from_ref(service), 1);
        if service.word(1) == "group" {
            let (name, groups) = (service.take(2), root.list("virtual_server_group"));
            let Some(group) = groups.into_iter().find(|group| group.word(1) == name) else {
                let why = format!("there is no virtual_server_group {name}");
                return Err(Error::at(&service.place, why));
            };
            group.take(1);
            (lines, first) = (group.block.as_slice(), 0);
        }
        let mut found: BTreeMap<PortKey, BTreeSet<VirtualHostKey>> = BTreeMap::new();
        for line in lines {
            let (port, hosts) = self.read_line(line, first)?;
            self.expanded += hosts.len();
            if self.expanded > VIRTUAL_SERVICES_MAX {
                let why = format!("there are more than {VIRTUAL_SERVICES_MAX} virtual services");
                return Err(Error::at(&service.place, why));
            }
            found.entry(port).or_default().extend(hosts);
        }
        Ok(found)
    }

    /// Parses the host of a `real_server` or `sorry_server` line.
    pub(crate) fn read_server(&self, line: &Statement) -> Result<HostAddr, Error> {
        match endpoint::parse_host(line.word(1)).filter(|_| self.takes_names) {
            Some(host) => Ok(host),
            None => line.parse_address(line.word(1)).map(HostAddr::Address),
        }
    }

    fn read_line(
        &self,
        line: &Statement,
        first: usize,
    ) -> Result<(PortKey, Vec<VirtualHostKey>), Error> {
        if line.word(first) == "fwmark" {
            let mark = line.take(first + 1).parse::<u32>();
            let mark = mark.map_err(|_| Error::at(&line.place, "the mark is not a number"))?;
            // The address that the operator supplies determines the IP version.
            if matches!(line.word(first + 2), "inet" | "inet6") {
                line.take(first + 2);
            }
            return Ok((PortKey::Mark(mark), vec![VirtualHostKey::Mark(mark)]));
        }
        let port = PortKey::Number(line.take_port(first + 1)?);
        if let Some(host) = endpoint::parse_host(line.word(first)).filter(|_| self.takes_names) {
            return Ok((port, vec![host.into()]));
        }
        let addresses = expand_range(line, line.word(first))?;
        Ok((port, addresses.map(VirtualHostKey::Address).collect()))
    }
}

/// Expands an IPv4 or IPv6 address range into its addresses. The accepted forms are `10.0.0.1`,
/// `10.0.0.1-9`, `10.0.0.1-10.0.0.9` and `10.0.0.8/29`.
fn expand_range(line: &Statement, word: &str) -> Result<impl Iterator<Item = IpAddr>, Error> {
    let (start, end) = word.split_once(['-', '/']).unwrap_or((word, word));
    let address = line.parse_address(start)?;
    let (first, width) = to_bits(address);
    let last = if word.contains('/') {
        number(1, width)(end).map(|prefix| first | ((1_u128 << (width - prefix)) - 1))
    } else {
        let stem = start.trim_end_matches(|c: char| c.is_ascii_hexdigit());
        let last = end
            .parse::<IpAddr>()
            .or_else(|_| format!("{stem}{end}").parse());
        last.ok().map(|last| to_bits(last).0)
    };
    last.and_then(|last| list_range(first, last))
        .ok_or_else(|| {
            let why = format!("`{word}` is not a range of 1 to {VIRTUAL_ADDRESSES_MAX} addresses");
            Error::at(&line.place, why)
        })
}

/// Returns the addresses between two results of [`to_bits`], unless there are none or too many.
pub(crate) fn list_range(first: u128, last: u128) -> Option<impl Iterator<Item = IpAddr>> {
    let fits = last.checked_sub(first)? < VIRTUAL_ADDRESSES_MAX as u128;
    fits.then(|| (first..=last).map(|bits| Ipv6Addr::from_bits(bits).to_canonical()))
}

/// Returns the address as an integer (IPv4-mapped for IPv4), and its width in bits.
pub(crate) fn to_bits(address: IpAddr) -> (u128, u32) {
    match address {
        IpAddr::V4(address) => (address.to_ipv6_mapped().to_bits(), 32),
        IpAddr::V6(address) => (address.to_bits(), 128),
    }
}
