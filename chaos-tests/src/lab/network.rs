//! Creates namespaces, links, bridges and filters with `ip -batch` and `nft -f -`.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::process::Stdio;

use super::error::LabError;
use super::netns;
use super::place::{Network, PREFIX_LENGTH_V6, Segment, has_ipv6, twin};
use super::plan::{CLIENT_NAME, PREFIX_LENGTH};
use super::privileges::tool;
use super::record::{HostRecord, Record};

/// The client's second interface, which receives a copy of every ARP and IP frame that an ATM
/// sends.
pub const OBSERVER_INTERFACE: &str = "obs0";

/// Builds all namespaces and links of `record`.
pub(crate) fn build(record: &Record) -> Result<(), LabError> {
    let switch = record.switch();
    ip_batch(None, &creation(record))?;
    ip_batch(Some(&switch), &switch_settings(record))?;
    let ipv6 = has_ipv6();
    for host in &record.hosts {
        if ipv6 {
            trust_own_addresses(host)?;
        }
        let observes = observing(record).is_some_and(|client| client.name == host.name);
        ip_batch(Some(&host.namespace), &host_settings(host, ipv6, observes))?;
        if record.switched && host.atm {
            // Disable GSO. The switch reads from packet sockets, which cannot represent tunnelled
            // GSO frames.
            ip_batch(Some(&host.namespace), "link set eth0 gso_max_segs 1\n")?;
        }
        if host.place.path_mtu.is_some() {
            set_path_mtu(host, host.place.path_mtu)?;
        }
    }
    if let Some(client) = observing(record) {
        nft(&client.namespace, SILENT_OBSERVER)?;
        nft(&switch, &mirror(record))?;
    }
    Ok(())
}

/// Removes the namespaces, and with them all links and filters. Ignores missing ones.
pub(crate) fn destroy(record: &Record) {
    for namespace in record.namespaces() {
        let _ = tool("ip")
            .args(["netns", "del", &namespace])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status();
    }
}

/// Name of the bridge port of a host.
pub fn bridge_port(host: &str) -> String {
    format!("p-{host}")
}

/// Names of the bridge ports of all interfaces of a host.
pub(super) fn bridge_ports(host: &HostRecord) -> impl Iterator<Item = String> {
    let letters = ["p", "q", "r"].map(str::to_owned).into_iter();
    let letters = letters.chain((3..).map(|number| format!("p{number}")));
    let interfaces = letters.zip(host.place.interfaces());
    interfaces.map(|(letter, _)| format!("{letter}-{}", host.name))
}

/// The client, if it has the observer's interface.
fn observing(record: &Record) -> Option<&HostRecord> {
    let mut hosts = record.hosts.iter();
    hosts.find(|host| host.name == CLIENT_NAME)
}

fn creation(record: &Record) -> String {
    let switch = record.switch();
    let mut batch = String::new();
    for namespace in record.namespaces() {
        let _ = writeln!(batch, "netns add {namespace}");
    }
    for bridge in bridges(record) {
        let _ = writeln!(
            batch,
            "link add {bridge} netns {switch} type bridge stp_state 0 forward_delay 0 mcast_snooping 0"
        );
    }
    for host in &record.hosts {
        // A host's interfaces share one MAC address, like VLANs on one card. That address
        // identifies the host on every network.
        for (port, (interface, _)) in bridge_ports(host).zip(host.place.interfaces()) {
            let _ = writeln!(
                batch,
                "link add {port} netns {switch} type veth peer name {interface} netns {namespace} address {mac}",
                namespace = host.namespace,
                mac = format_mac(host.mac),
            );
        }
    }
    if let Some(client) = observing(record) {
        let _ = writeln!(
            batch,
            "link add p-obs netns {switch} type veth peer name {OBSERVER_INTERFACE} netns {}",
            client.namespace
        );
    }
    batch
}

fn switch_settings(record: &Record) -> String {
    // Disable IPv6 address generation on the switch's ports, so that they send nothing.
    let mut batch = String::new();
    for bridge in bridges(record) {
        let _ = writeln!(
            batch,
            "link set {bridge} addrgenmode none\nlink set {bridge} up"
        );
    }
    let mut connect = |port: String, segment: Segment| {
        let master = if record.switched {
            String::new()
        } else {
            format!("master {} ", segment.bridge())
        };
        let _ = writeln!(
            batch,
            "link set {port} addrgenmode none\nlink set {port} {master}up"
        );
    };
    for host in &record.hosts {
        for (port, (_, segment)) in bridge_ports(host).zip(host.place.interfaces()) {
            connect(port, segment);
        }
    }
    if observing(record).is_some() {
        batch += "link set p-obs addrgenmode none\nlink set p-obs up\n";
    }
    batch
}

/// Returns the bridges that the hosts' interfaces need. Empty if the lab uses the userspace switch.
fn bridges(record: &Record) -> BTreeSet<String> {
    if record.switched {
        return BTreeSet::new();
    }
    let all = record.hosts.iter();
    all.flat_map(|host| host.place.interfaces())
        .map(|(_, segment)| segment)
        .chain([Segment::Cluster])
        .map(Segment::bridge)
        .collect()
}

/// Disables duplicate address detection. The plan has no duplicates, and a tentative link-local
/// address blocks a router's neighbour discovery for a second or two.
fn trust_own_addresses(host: &HostRecord) -> Result<(), LabError> {
    netns::in_namespace(&host.namespace, || {
        let interfaces = host.place.interfaces().map(|(name, _)| name);
        for interface in interfaces.chain(["all".to_owned()]) {
            let path = format!("/proc/sys/net/ipv6/conf/{interface}/accept_dad");
            fs::write(&path, "0").map_err(LabError::io(format!("write 0 to {path}")))?;
        }
        Ok(())
    })?
}

fn host_settings(host: &HostRecord, ipv6: bool, observes: bool) -> String {
    let mut batch = String::from("link set lo up\n");
    for (interface, _) in host.place.interfaces() {
        let _ = writeln!(batch, "link set {interface} up");
    }
    let mut address = |interface: &str, address: Ipv4Addr| {
        if !host.place.ipv6_only {
            let _ = writeln!(batch, "addr add {address}/{PREFIX_LENGTH} dev {interface}");
        }
        if ipv6 {
            let twin = twin(address);
            let _ = writeln!(
                batch,
                "addr add {twin}/{PREFIX_LENGTH_V6} dev {interface} nodad"
            );
        }
    };
    address("eth0", host.address);
    for further in &host.place.further {
        address("eth0", *further);
    }
    for (number, (_, other)) in (1..).zip(&host.place.others) {
        address(&format!("eth{number}"), *other);
    }
    for route in &host.place.routes {
        let to = match route.to {
            Some(network) => network.prefixes(),
            None => ["default", "default"].map(str::to_owned),
        };
        let [v4, v6] = to;
        if !host.place.ipv6_only {
            let _ = writeln!(batch, "route add {v4} via {}", route.via);
        }
        if ipv6 {
            let _ = writeln!(batch, "route add {v6} via {}", twin(route.via));
        }
    }
    if observes {
        let _ = writeln!(
            batch,
            "link set {OBSERVER_INTERFACE} addrgenmode none\nlink set {OBSERVER_INTERFACE} arp off up"
        );
    }
    batch
}

/// Limits the packets that a router forwards to `mtu` bytes. Only its routes change, so it sends
/// ICMP errors as if the next link had that MTU.
pub(crate) fn set_path_mtu(host: &HostRecord, mtu: Option<u16>) -> Result<(), LabError> {
    if !host.place.router {
        return Err(LabError::NotARouter(host.name.clone()));
    }
    let others = host.place.others.iter().map(|(_, address)| *address);
    let addresses = std::iter::once(host.address).chain(others);
    let mut batch = String::new();
    for ((interface, _), address) in host.place.interfaces().zip(addresses) {
        let [v4, v6] = Network::containing(address).prefixes();
        let (mut limit, mut locked) = (String::new(), String::new());
        if let Some(mtu) = mtu {
            limit = format!(" mtu {mtu}");
            // IPv6 forwarding uses a route's MTU only if it is locked.
            locked = format!(" mtu lock {mtu}");
        }
        let _ = writeln!(batch, "route replace {v4} dev {interface}{limit}");
        if has_ipv6() {
            // Use metric 256 to replace the route that the kernel added with the address.
            let _ = writeln!(
                batch,
                "route replace {v6} dev {interface} metric 256{locked}"
            );
        }
    }
    ip_batch(Some(&host.namespace), &batch)
}

/// Hides mirrored frames from the client's own stack. Packet sockets see them before this hook.
const SILENT_OBSERVER: &str = "
table netdev observer {
 chain in {
  type filter hook ingress device \"obs0\" priority 0; policy drop;
 }
}
";

/// Returns rules that mirror the ATMs' frames to the observer. They run before bridging, so they
/// also mirror frames that a fault then drops.
fn mirror(record: &Record) -> String {
    let mut text = String::from("\ntable netdev mirror {\n");
    let floating = record.floating.iter().filter(|address| address.is_ipv6());
    let floating = floating.map(|address| format!("  ip6 saddr {address} dup to \"p-obs\"\n"));
    let floating: String = floating.collect();
    for host in record.hosts.iter().filter(|h| h.atm) {
        let _ = write!(
            text,
            " chain {name} {{\n  type filter hook ingress devices = {{ {ports} }} priority -500; policy accept;\n  \
             ether type {{ arp, ip }} dup to \"p-obs\"\n  \
             icmpv6 type nd-neighbor-advert dup to \"p-obs\"\n{floating} }}\n",
            name = host.name,
            ports = bridge_ports(host).collect::<Vec<_>>().join(", "),
        );
    }
    text += "}\n";
    text
}

/// Sets the carrier of all interfaces of `hosts`, by setting the bridge's ends up or down.
pub(crate) fn set_carrier(
    record: &Record,
    hosts: &[&HostRecord],
    up: bool,
) -> Result<(), LabError> {
    let state = if up { "up" } else { "down" };
    let ports = hosts.iter().flat_map(|host| bridge_ports(host));
    let batch: String = ports
        .map(|port| format!("link set {port} {state}\n"))
        .collect();
    ip_batch(Some(&record.switch()), &batch)
}

/// Sets the carrier of one of a host's interfaces.
pub(crate) fn set_carrier_of(
    record: &Record,
    host: &HostRecord,
    interface: &str,
    up: bool,
) -> Result<(), LabError> {
    let mut ports = bridge_ports(host).zip(host.place.interfaces());
    let port = ports.find(|(_, (name, _))| name == interface);
    let (port, _) = port.ok_or_else(|| LabError::NoInterface {
        host: host.name.clone(),
        interface: interface.to_owned(),
    })?;
    let state = if up { "up" } else { "down" };
    ip_batch(
        Some(&record.switch()),
        &format!("link set {port} {state}\n"),
    )
}

/// The state of a host's link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Link {
    Up,
    /// All frames are dropped, but the carrier is up.
    Cut,
    /// The carrier is down.
    Down,
    /// Frames to and from the other ATMs are dropped.
    CutPeers,
}

/// Returns the link state of each host of `record`. `impaired` names the impairments in effect.
pub(crate) fn links(record: &Record, impaired: &[String]) -> Result<Vec<Link>, LabError> {
    let listed = in_namespace(&record.switch(), "ip", &["-json", "link"])?;
    let ports: Vec<serde_json::Value> = serde_json::from_str(&listed).unwrap_or_default();
    let is_up = |host: &HostRecord| {
        let port = bridge_port(&host.name);
        let mut flags = ports
            .iter()
            .filter(|link| link["ifname"] == *port)
            .flat_map(|link| link["flags"].as_array().into_iter().flatten());
        flags.any(|flag| flag == "UP")
    };
    let link = |host: &HostRecord| {
        // `Lab::inject` gives impairments these names.
        let is_impaired = |label| impaired.contains(&format!("{label}_{}", host.name));
        if !is_up(host) {
            Link::Down
        } else if is_impaired("cut") {
            Link::Cut
        } else if is_impaired("peers") {
            Link::CutPeers
        } else {
            Link::Up
        }
    };
    Ok(record.hosts.iter().map(link).collect())
}

/// Formats a MAC address as `02:00:0a:01:00:01`.
pub fn format_mac(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

pub(super) fn ip_batch(namespace: Option<&str>, batch: &str) -> Result<(), LabError> {
    let mut args = Vec::new();
    if let Some(namespace) = namespace {
        args.extend(["-n", namespace]);
    }
    args.extend(["-batch", "-"]);
    run("ip", &args, batch).map(drop)
}

pub(super) fn nft(namespace: &str, text: &str) -> Result<(), LabError> {
    run("ip", &["netns", "exec", namespace, "nft", "-f", "-"], text).map(drop)
}

pub(super) fn in_namespace(
    namespace: &str,
    program: &str,
    args: &[&str],
) -> Result<String, LabError> {
    let mut all = vec!["netns", "exec", namespace, program];
    all.extend(args);
    run("ip", &all, "")
}

fn run(program: &str, args: &[&str], input: &str) -> Result<String, LabError> {
    let command = format!("{program} {}", args.join(" "));
    let cannot_run = || LabError::io(format!("run `{command}`"));
    let mut child = tool(program)
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(cannot_run())?;
    if let Some(mut stdin) = child.stdin.take() {
        // The write fails if the command exits early; its status reports why.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output().map_err(cannot_run())?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(LabError::Command {
            command,
            status: output.status.to_string(),
            stderr: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        })
    }
}
