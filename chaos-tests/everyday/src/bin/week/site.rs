//! The simulated site: one virtual host for each scheduler, each with servers of its own.

use std::net::Ipv4Addr;

/// The options of each virtual host's services.
pub(crate) const SCHEDULERS: [&str; 6] = [
    "scheduler=auto",
    "scheduler=wrr",
    "scheduler=wlc",
    "scheduler=maglev",
    "scheduler=sh",
    "sticky",
];
const METHODS: [&str; 4] = ["direct", "tunnel", "nat", "nat source=10.1.0.150"];
const SERVICES: [&str; 5] = ["tcp:80", "tcp:143", "tcp:5432", "udp:53", "udp:514"];

/// The port whose clients all close their connections, so that its counts can be exact.
pub(crate) const COUNTED_PORT: u16 = 5432;
/// The number of servers of a virtual host.
pub(crate) const SERVERS: u8 = 3;
pub(crate) const ROUTER: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 254);

/// `NumConnections` at scale 1. About 300 connections are open at a time.
const TABLE: u32 = 10_000;

/// A virtual host, as an index into [`SCHEDULERS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Host(u8);

impl Host {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        (0..).take(SCHEDULERS.len()).map(Self)
    }

    /// Returns the virtual host that clients with this source port use.
    pub(crate) fn for_port(port: u16) -> Self {
        let index = usize::from(port) % SCHEDULERS.len();
        Self(u8::try_from(index).expect("there are few schedulers"))
    }

    pub(crate) const fn vip(self) -> Ipv4Addr {
        Ipv4Addr::new(10, 1, 0, 100 + self.0)
    }

    /// Returns a server's address, which is its name too.
    pub(crate) const fn server(self, rank: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 1, 1 + self.0, 1 + rank)
    }

    pub(crate) fn scheduler(self) -> &'static str {
        SCHEDULERS[usize::from(self.0)]
    }

    /// Returns the forwarding method. Four consecutive seeds give each one.
    pub(crate) fn method(self, seed: u64) -> &'static str {
        METHODS[(usize::from(self.0) + usize::from(seed.to_le_bytes()[0])) % METHODS.len()]
    }
}

/// Returns the rank of the server at `address`, if there is one.
pub(crate) fn rank_of(address: Ipv4Addr) -> Option<u8> {
    let [first, _, network, last] = address.octets();
    (first == 10 && network > 0).then(|| last - 1)
}

/// Returns the configuration, with default timeouts. The servers of rank `without` are in no pool.
pub(crate) fn configuration(seed: u64, scale: u8, without: Option<u8>) -> String {
    let [mut services, mut servers, mut pools, mut hosts] = [const { String::new() }; 4];
    for host in Host::all() {
        let (number, vip, mut offers) = (host.0, host.vip(), String::new());
        for ports in SERVICES {
            let name = format!("{}-{number}", ports.replace(':', ""));
            services += &format!("Service {name} {ports} none {}\n", host.scheduler());
            offers += &format!(" {name}");
        }
        pools += &format!("ServerPool pool{number}\n");
        for rank in (0..SERVERS).filter(|rank| Some(*rank) != without) {
            let server = host.server(rank);
            servers += &format!("Server {server} {server} {} noping\n", host.method(seed));
            pools += &format!("AddServer {server}{offers}\n");
        }
        pools += "EndServerPool\n";
        hosts += &format!("VirtualHost {vip}\nAddServerPool pool{number}\nEndVirtualHost\n");
    }
    let table = TABLE * u32::from(scale);
    format!(
        "NAT\nSubnet 10.1.0.0/16\nGateway 10.1.0.151\nEndNAT\n\
         Services\n{services}EndServices\nServers\n{servers}EndServers\n{pools}\
         AtmPool\nAddAtm 10.1.0.1\nAddAtm 10.1.0.2\nAddAtm 10.1.0.3 witness\n\
         NumConnections {table}\nEndAtmPool\n{hosts}"
    )
}
