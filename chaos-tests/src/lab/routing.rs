//! The routing daemons of a routed lab, and the routes that its router has learned.
//!
//! The ATMs run the configurations of `packaging/bgp`, with only the addresses replaced.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;

use serde::Deserialize;

use super::builder::write;
use super::error::LabError;
use super::handle::Lab;
use super::netns;
use super::network;
use super::place::{Network, has_ipv6, twin};
use super::plan::CLIENT_ROUTER_NAME;
use super::privileges::tool_path;
use super::record::{HostRecord, Record};

const BIRD_CONF: &str = include_str!("../../../packaging/bgp/bird.conf");
const FRR_CONF: &str = include_str!("../../../packaging/bgp/frr.conf");
const FRR_SCRIPT: &str = include_str!("frr.sh");

/// The VIP networks used in both example configurations.
const EXAMPLE_IPV4: &str = "198.51.100.0/24";
const EXAMPLE_IPV6: &str = "2001:db8:7::/64";

/// BIRD's control socket. Each host has a `/run/atmd` of its own.
const BIRD_SOCKET: &str = "/run/atmd/bird.ctl";

/// The router's configuration, without its sessions. The AS numbers are those of the examples.
const ROUTER_CONF: &str = "\
log stderr all;
protocol device { scan time 1; }
protocol bfd { interface \"*\" { interval 100 ms; multiplier 5; }; }
protocol kernel { merge paths; ipv4 { export where source = RTS_BGP; }; }
protocol kernel { merge paths; ipv6 { export where source = RTS_BGP; }; }
protocol static { ipv4; route 0.0.0.0/0 unreachable; }
protocol static { ipv6; route ::/0 unreachable; }
template bgp atm { local as 65001; passive; bfd on; error wait time 1, 2; startup hold time 9; }
";

/// Hashes ECMP flows on custom fields (ip-sysctl.rst). Policy 1 would use the sending socket's
/// hash, which survives a veth and changes with each retransmission.
const HASH_POLICY: &str = "3";

/// Field masks for the ECMP hash. The first selects the addresses, protocol and ports. Every mask
/// includes the client's address and port, and gives a different distribution of connections.
/// Unlike `fib_multipath_hash_seed`, changing the mask works before Linux 6.11.
const HASH_FIELDS: [u32; 8] = [0x37, 0x17, 0x33, 0x13, 0x35, 0x15, 0x31, 0x11];

/// The daemon that passes an ATM's routes on to the router.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum RoutingDaemon {
    /// BIRD 2.
    Bird,
    /// FRR. It changes to its own user, so the lab needs root.
    Frr,
}

impl RoutingDaemon {
    /// Returns the name used for the daemon's process, configuration and log on a host.
    pub fn name(self) -> &'static str {
        match self {
            Self::Bird => "bird",
            Self::Frr => "frr",
        }
    }

    /// Fails unless both this daemon and BIRD, which the router runs, are installed.
    pub fn require(self) -> Result<(), LabError> {
        tool_path("bird").ok_or(LabError::MissingPackage("bird2"))?;
        if self == Self::Frr && !Path::new("/usr/lib/frr/bgpd").exists() {
            return Err(LabError::MissingPackage("frr"));
        }
        Ok(())
    }

    /// Returns the packaged configuration with the addresses of `atm` and the networks of `vips`.
    fn configuration(self, atm: &HostRecord, vips: &[IpAddr]) -> String {
        let packaged = match self {
            Self::Bird => format!("{BIRD_CONF}log stderr all;\n"),
            Self::Frr => FRR_CONF.to_owned(),
        };
        let lines = packaged.lines().flat_map(|line| for_networks(line, vips));
        let mut text: String = lines.map(|line| line + "\n").collect();
        if let Some(route) = atm.place.routes.first() {
            text = text
                .replace("192.0.2.254", &route.via.to_string())
                .replace("2001:db8::254", &twin(route.via).to_string());
        }
        text.replace("192.0.2.1", &atm.address.to_string())
    }

    fn spawn(self, lab: &Lab, host: &str, configuration: &str) -> Result<(), LabError> {
        let host = lab.host(host)?;
        let file = host.dir().join(format!("{}.conf", self.name()));
        write(&file, configuration)?;
        let file = file.to_string_lossy();
        let argv = match self {
            Self::Bird => vec!["bird", "-f", "-s", BIRD_SOCKET, "-c", &file],
            Self::Frr => {
                let unshare = ["unshare", "--pid", "--fork", "--kill-child"];
                [&unshare[..], &["sh", "-c", FRR_SCRIPT, "frr", &file]].concat()
            }
        };
        host.spawn(self.name(), argv, &[]).map(drop)
    }
}

/// Starts BIRD on the router, and `daemon` on each ATM.
pub(super) fn start(lab: &Lab, daemon: RoutingDaemon) -> Result<(), LabError> {
    let record = lab.record();
    let router = require_router(&record)?;
    netns::in_namespace(&router.namespace, || enable_ecmp(HASH_FIELDS[0]))??;
    let atms = || record.hosts.iter().filter(|host| host.atm);
    let mut text = format!("router id {};\n{ROUTER_CONF}", router.address);
    for atm in atms() {
        let addresses: [IpAddr; 2] = [atm.address.into(), twin(atm.address).into()];
        for (family, address) in ["ipv4", "ipv6"].into_iter().zip(addresses) {
            let _ = writeln!(
                text,
                "protocol bgp {}_{family} from atm {{ neighbor {address} as 65000; \
                 {family} {{ import all; export where net.len = 0; }}; }}",
                atm.name
            );
        }
    }
    RoutingDaemon::Bird.spawn(lab, &router.name, &text)?;
    let vips = &record.virtual_addresses;
    atms().try_for_each(|atm| daemon.spawn(lab, &atm.name, &daemon.configuration(atm, vips)))
}

/// If `line` contains an example network, returns a copy for each corresponding network in `vips`.
/// Otherwise returns it unchanged.
fn for_networks(line: &str, vips: &[IpAddr]) -> BTreeSet<String> {
    if !line.contains(EXAMPLE_IPV4) && !line.contains(EXAMPLE_IPV6) {
        return BTreeSet::from([line.to_owned()]);
    }
    let replace = |vip: &IpAddr| {
        let (example, network) = match vip {
            IpAddr::V4(vip) => {
                let first = Network::containing(*vip).host(0);
                (EXAMPLE_IPV4, format!("{first}/24"))
            }
            IpAddr::V6(vip) => {
                let first = Ipv6Addr::from_bits(vip.to_bits() >> 64 << 64);
                (EXAMPLE_IPV6, format!("{first}/64"))
            }
        };
        line.contains(example)
            .then(|| line.replace(example, &network))
    };
    vips.iter().filter_map(replace).collect()
}

impl Lab {
    /// Makes a routed lab's router redistribute connections across its next hops. With N next hops,
    /// all but 1/N of the connections move.
    pub fn rehash(&self) -> Result<(), LabError> {
        netns::in_namespace(&require_router(&self.record())?.namespace, use_next_hash)?
    }

    /// Disables or re-enables the BGP sessions between `host` and the router of a routed lab.
    pub(crate) fn set_sessions(&self, host: &str, is_allowed: bool) -> Result<(), LabError> {
        let router = self.host(&require_router(&self.record())?.name)?;
        let verb = if is_allowed { "enable" } else { "disable" };
        let sessions = format!("\"{}_ipv*\"", self.host(host)?.name());
        let command = ["birdc", "-s", BIRD_SOCKET, verb, &sessions];
        router.capture_stdout(command).map(drop)
    }

    /// Returns the next hops of the router's host route for `address`, in a routed lab.
    pub fn next_hops(&self, address: IpAddr) -> Result<Vec<String>, LabError> {
        let record = self.record();
        let family = if address.is_ipv4() { "-4" } else { "-6" };
        let args = [family, "-json", "route", "show", &address.to_string()];
        let listed = network::in_namespace(&require_router(&record)?.namespace, "ip", &args)?;
        let routes: Vec<KernelRoute> = serde_json::from_str(&listed)
            .map_err(|error| LabError::io("read the router's routes")(error.into()))?;
        let hops = routes
            .iter()
            .flat_map(|route| route.nexthops.iter().chain([route]));
        let devices: Vec<_> = hops.map(|hop| hop.dev.clone()).collect();
        let hosts = record.hosts.into_iter().filter(|host| !host.place.router);
        let hosts = hosts.filter(|host| devices.contains(&host.place.router_interface()));
        Ok(hosts.map(|host| host.name).collect())
    }
}

/// A route in the output of `ip -json route`, or one of its next hops.
#[derive(Deserialize)]
struct KernelRoute {
    dev: Option<String>,
    #[serde(default)]
    nexthops: Vec<KernelRoute>,
}

fn require_router(record: &Record) -> Result<&HostRecord, LabError> {
    let missing = || LabError::NotARouter(CLIENT_ROUTER_NAME.to_owned());
    record.central_router().ok_or_else(missing)
}

fn enable_ecmp(fields: u32) -> Result<(), LabError> {
    let fields = fields.to_string();
    for family in ["ipv4"].into_iter().chain(has_ipv6().then_some("ipv6")) {
        for (name, value) in [("fields", fields.as_str()), ("policy", HASH_POLICY)] {
            let path = format!("/proc/sys/net/{family}/fib_multipath_hash_{name}");
            fs::write(&path, value).map_err(LabError::io(format!("write {value} to {path}")))?;
        }
    }
    Ok(())
}

fn use_next_hash() -> Result<(), LabError> {
    let path = "/proc/sys/net/ipv4/fib_multipath_hash_fields";
    let text = fs::read_to_string(path).map_err(LabError::io(format!("read {path}")))?;
    let is_in_use = |fields: &u32| text.trim().parse() == Ok(*fields);
    let at = HASH_FIELDS.iter().position(is_in_use).unwrap_or(0);
    enable_ecmp(HASH_FIELDS[(at + 1) % HASH_FIELDS.len()])
}

#[cfg(test)]
mod tests {
    use crate::lab::{
        Plan, PlanError, Surroundings, default_configuration, read_configuration, with_routing,
    };

    fn plan(text: &str) -> Result<Plan, PlanError> {
        let around = Surroundings {
            client: true,
            routed: true,
            ..Surroundings::default()
        };
        Plan::within(&read_configuration("generated", text)?, &around)
    }

    #[test]
    fn each_host_has_a_network_of_its_own_with_the_router_on_it() {
        let text = with_routing(&default_configuration(3, 2, 1).unwrap()).unwrap();
        let plan = plan(&text).unwrap();
        let (router, hosts) = plan.hosts.split_last().unwrap();
        let addresses: Vec<_> = hosts.iter().map(|host| host.address.to_string()).collect();
        let expected = "10.1.1.1 10.1.2.1 10.1.3.1 10.1.11.1 10.1.12.1 10.2.0.200";
        assert_eq!(addresses.join(" "), expected);
        let mut interfaces = vec![(router.place.segment, router.address)];
        interfaces.extend(&router.place.others);
        let places = hosts.iter().map(|host| &host.place);
        let gateways: Vec<_> = places.map(|it| (it.segment, it.routes[0].via)).collect();
        assert_eq!(gateways, interfaces);
    }

    #[test]
    fn hosts_on_one_network_are_refused() {
        let text = default_configuration(3, 2, 1).unwrap();
        let second = [10, 1, 0, 2].into();
        assert_eq!(plan(&text), Err(PlanError::SharedNetwork(second)));
    }
}
