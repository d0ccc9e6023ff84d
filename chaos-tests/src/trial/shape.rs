//! A shape is a `clusterserver.conf` adapted to run in a lab with stand-ins. No I/O.
//!
//! All settings that affect failover are preserved: ATMs, witnesses, timers, placement, forwarding
//! methods and schedulers. Addresses, health checks and programs are replaced.

mod changes;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use conf::{
    Active, Agent, AgentOptions, Announce, Config, ForwardingMethod, HostAddr, Program, Protocol,
    Replication, Server, Service, TrackedCheck, VirtualHost,
};

use super::renumber::{ADDRESSES_MAX, Numbering, SPARE, Topology, merged_networks, renumber};
use crate::injectors::StandIn;
use crate::lab::{
    Builder, LINES_PORT, Lab, PlanError, RoutingDaemon, SERVERS_MAX, Segment, note,
    read_configuration, twin,
};
use crate::workload::Endpoint;

/// Maximum number of services probed. Each takes a thread and twenty connections a second.
const ENDPOINTS_MAX: usize = 8;

/// The longest `Preempt` delay that a trial waits for.
const FAILBACK_DELAY_MAX: Duration = Duration::from_secs(60);

/// The name of a configuration comment. Its value is the ATM on which the virtual hosts' tracked
/// checks should fail.
const FAILING_NOTE: &str = "lab-tracks-fail-on";

/// The reason why a configuration cannot run in a lab.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShapeError {
    #[error(transparent)]
    Invalid(#[from] PlanError),
    #[error("{file} has {count} {what}, and a lab has room for {max}: test a copy with fewer")]
    TooMany {
        file: String,
        what: &'static str,
        count: usize,
        max: usize,
    },
    #[error("{0} announces some VIPs by ARP and some by BGP: test each kind in a copy of its own")]
    MixedAnnouncements(String),
    #[error("{0} has no virtual host that a client could use: add one")]
    NoService(String),
    #[error("{file}: `# {FAILING_NOTE} {name}` must name a host as its AddAtm line does")]
    UnknownAtm { file: String, name: String },
}

/// A configuration adapted to run in a lab.
#[derive(Clone, Debug)]
pub struct Shape {
    name: String,
    config: Config,
    topology: Topology,
    /// All services, of which the first [`ENDPOINTS_MAX`] are probed.
    endpoints: Vec<Endpoint>,
    failing_atm: Option<IpAddr>,
    notes: Vec<String>,
}

impl Shape {
    /// Adapts the configuration `text`. `name` is the file's name in messages and in reports.
    pub fn read(name: &str, text: &str) -> Result<Self, ShapeError> {
        let mut config = read_configuration(name, text)?;
        check_size(name, &config)?;
        let topology = Topology::new(&config);
        let mut notes = use_stand_ins(&mut config);
        notes.extend(merged_networks(&config));
        let numbering = renumber(&mut config, topology);
        notes.extend(numbering.describe());
        let endpoints = endpoints(&config, &numbering);
        if endpoints.is_empty() {
            return Err(ShapeError::NoService(name.to_owned()));
        }
        if let Some(left_out) = endpoints.get(ENDPOINTS_MAX..).filter(|it| !it.is_empty()) {
            let count = left_out.len();
            notes.push(format!(
                "clients use the first {ENDPOINTS_MAX} services, and not {count} more"
            ));
        }
        let find = |atm: &str| {
            numbering.find(atm).ok_or_else(|| ShapeError::UnknownAtm {
                file: name.to_owned(),
                name: atm.to_owned(),
            })
        };
        let shape = Self {
            name: name.to_owned(),
            failing_atm: note(text, FAILING_NOTE).map(find).transpose()?,
            config,
            topology,
            endpoints,
            notes,
        };
        if shape.is_routed() && shape.last_arp_address().is_some() {
            return Err(ShapeError::MixedAnnouncements(name.to_owned()));
        }
        let adapted = shape.text(Path::new("/"), false);
        read_configuration(&format!("{name} with the lab's addresses"), &adapted)?;
        Ok(shape)
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns a sentence for each part of the file that the lab changes or does not test.
    pub fn notes(&self) -> &[String] {
        &self.notes
    }

    /// Returns the services that clients use.
    pub fn endpoints(&self) -> &[Endpoint] {
        &self.endpoints[..self.endpoints.len().min(ENDPOINTS_MAX)]
    }

    /// Returns all services. Each needs stand-in servers, even if no client uses it.
    pub(super) fn all_endpoints(&self) -> &[Endpoint] {
        &self.endpoints
    }

    /// Returns the time without heartbeats after which an ATM counts as dead.
    pub fn failure_detection(&self) -> Duration {
        self.config.atm_pool.heartbeat_delay * self.config.atm_pool.max_lost_heartbeats
    }

    /// Returns the delay before addresses fail back to a recovered ATM. Returns `None` if there is
    /// no failback, or if it takes too long for a trial.
    pub(super) fn failback_delay(&self) -> Option<Duration> {
        let mut hosts = self.config.virtual_hosts.iter();
        let has_preference = hosts.any(|host| !host.prefer.is_empty());
        let preempt = self.config.atm_pool.preempt;
        let delay = preempt.or(has_preference.then_some(Duration::ZERO));
        delay.filter(|delay| *delay <= FAILBACK_DELAY_MAX)
    }

    pub fn is_routed(&self) -> bool {
        self.topology.is_routed
    }

    pub(super) fn config(&self) -> &Config {
        &self.config
    }

    /// Returns the addresses that clients use.
    pub(super) fn addresses(&self) -> BTreeSet<IpAddr> {
        self.endpoints().iter().map(|it| it.address.ip()).collect()
    }

    /// Returns the client-facing addresses that must have a single owner at a time.
    pub(super) fn exclusive_addresses(&self) -> Vec<IpAddr> {
        let hosts = self.config.virtual_hosts.iter();
        let exclusive = hosts
            .filter(|host| host.active == Active::One)
            .flat_map(vips);
        exclusive
            .filter(|vip| self.addresses().contains(vip))
            .collect()
    }

    /// Returns the last IPv4 address that is announced by ARP.
    pub(super) fn last_arp_address(&self) -> Option<Ipv4Addr> {
        let mut found = None;
        for host in &self.config.virtual_hosts {
            for vip in vips(host).filter(|vip| host.announce_of(*vip) == Announce::Arp) {
                if let IpAddr::V4(vip) = vip {
                    found = Some(vip);
                }
            }
        }
        found
    }

    /// Returns the hosts of the ATMs that are not witnesses.
    pub(super) fn forwarders(&self) -> Vec<String> {
        let atms = self.config.atm_pool.atms.iter().zip(1..);
        let forwarders = atms.filter(|(atm, _)| !atm.witness);
        forwarders
            .map(|(_, n): (_, u8)| format!("atm{n}"))
            .collect()
    }

    /// Returns the host of the first witness.
    pub(super) fn witness(&self) -> Option<String> {
        let at = self
            .config
            .atm_pool
            .atms
            .iter()
            .position(|atm| atm.witness)?;
        Some(format!("atm{}", at + 1))
    }

    /// Returns whether the active ATM owns all addresses by ARP, and the gateway is on their
    /// network. Combined faults need a known owner, and a further network adds nothing to them.
    pub(super) fn is_basic(&self) -> bool {
        let mut hosts = self.config.virtual_hosts.iter();
        self.uses_arp() && !self.has_gateway_network() && !hosts.any(VirtualHost::has_own_placement)
    }

    /// Returns whether the shape [is basic](Self::is_basic), and a tracked check watches the
    /// service behind its floating addresses.
    pub(super) fn tracks_its_service(&self) -> bool {
        let is_floating = self.config.virtual_hosts.iter().any(|it| it.is_floating);
        self.is_basic() && is_floating && !self.config.atm_pool.tracks.is_empty()
    }

    /// Returns the host of the ATM on which the tracked checks fail.
    pub(crate) fn failing_host(&self) -> Option<String> {
        let failing = HostAddr::Address(self.failing_atm?);
        let mut atms = self.config.atm_pool.atms.iter();
        let at = atms.position(|atm| atm.host == failing)?;
        Some(format!("atm{}", at + 1))
    }

    pub(super) fn uses_arp(&self) -> bool {
        self.last_arp_address().is_some()
    }

    pub(super) fn has_tunnels(&self) -> bool {
        let mut servers = self.config.servers.iter();
        servers.any(|server| server.method == ForwardingMethod::Tunnel)
    }

    pub(super) fn has_scripts(&self) -> bool {
        !self.config.programs().is_empty()
    }

    pub(super) fn has_gateway(&self) -> bool {
        self.topology.gateway.is_some()
    }

    /// Returns whether the gateway and the clients are on different networks.
    pub(super) fn has_gateway_network(&self) -> bool {
        self.topology
            .gateway
            .is_some_and(|on| on != Segment::Cluster)
    }

    pub(super) fn gateway_segment(&self) -> Option<Segment> {
        self.topology.gateway
    }

    /// Returns the number of interfaces of an ATM.
    pub(super) fn networks(&self) -> usize {
        let has_uplink = self.topology.gateway == Some(Segment::Uplink);
        let Topology {
            has_server_network,
            has_peer_network,
            ..
        } = self.topology;
        1 + usize::from(has_server_network)
            + usize::from(has_peer_network)
            + usize::from(has_uplink)
    }

    /// Returns the options of a lab in `dir` for this shape.
    pub(super) fn builder(&self, dir: &Path) -> Builder {
        let builder = Lab::builder().dir(dir).conf(self.text(dir, false));
        if self.is_routed() {
            return builder.routed(Some(RoutingDaemon::Bird));
        }
        let builder = builder.rogue().networks(match self.topology {
            Topology {
                has_peer_network: true,
                ..
            } => 3,
            Topology {
                has_server_network: true,
                ..
            } => 2,
            Topology { .. } => 1,
        });
        match self.topology.gateway {
            Some(segment) => builder.gateway_on(segment).gateway_routes(),
            None => builder,
        }
    }

    /// Returns the configuration for a lab in `dir`. If `has_spare` is set, it includes an extra
    /// VIP.
    pub(super) fn text(&self, dir: &Path, has_spare: bool) -> String {
        let mut config = self.config.clone();
        let path = StandIn::Script.path(dir).to_string_lossy().into_owned();
        for_each_program(&mut config, |program, _| program.path.clone_from(&path));
        if let Some(first) = config.virtual_hosts.first().filter(|_| has_spare) {
            let spare = spare_vip(vips(first).all(|vip| vip.is_ipv6()));
            config.virtual_hosts.push(VirtualHost {
                is_floating: first.is_floating,
                announce: if self.is_routed() {
                    Announce::Bgp
                } else {
                    Announce::Arp
                },
                active: first.active,
                prefer: first.prefer.clone(),
                server_pools: first.server_pools.clone(),
                ..VirtualHost::floating(HostAddr::Address(spare), &first.atm_pool)
            });
        }
        conf::print(&config)
    }
}

/// Returns the VIP that a change of the configuration adds.
pub(super) fn spare_vip(is_ipv6: bool) -> IpAddr {
    match is_ipv6 {
        true => twin(SPARE).into(),
        false => SPARE.into(),
    }
}

/// Returns the VIPs of a virtual host that has been renumbered.
pub(super) fn vips(host: &VirtualHost) -> impl Iterator<Item = IpAddr> {
    host.virtual_addresses()
        .filter_map(|vip| vip.address(&Default::default()))
}

fn check_size(file: &str, config: &Config) -> Result<(), ShapeError> {
    let hosts = config.virtual_hosts.iter();
    let vips = hosts.flat_map(VirtualHost::virtual_addresses).count();
    let sources: BTreeSet<_> = config.servers.iter().filter_map(|it| it.source).collect();
    for (what, count, max) in [
        ("servers", config.servers.len(), SERVERS_MAX),
        ("VIPs", vips, ADDRESSES_MAX),
        ("source addresses", sources.len(), ADDRESSES_MAX),
    ] {
        if count > max {
            let file = file.to_owned();
            return Err(ShapeError::TooMany {
                file,
                what,
                count,
                max,
            });
        }
    }
    Ok(())
}

/// Replaces everything that depends on the operator's own hosts or programs. Returns a note for
/// each feature that the lab therefore cannot test.
fn use_stand_ins(config: &mut Config) -> Vec<String> {
    let mut notes = Vec::new();
    let mut note = |applies: bool, text: &str| notes.extend(applies.then(|| text.to_owned()));
    let has_routes = |host: &VirtualHost| !host.routes.is_empty() || !host.rules.is_empty();
    note(
        config.virtual_hosts.iter().any(has_routes),
        "Route and Rule lines are left out",
    );
    note(!config.parts.is_empty(), "Part blocks are left out");
    note(
        config.atm_pool.preempt > Some(FAILBACK_DELAY_MAX),
        "the failback is not tested, because Preempt waits for more than a minute",
    );
    let has_standby = config.services.iter().any(Service::is_single_writer);
    note(
        has_standby,
        "standby= is left out, so every server gets connections",
    );
    let any_service = |applies: fn(&Service) -> bool| config.services.iter().any(applies);
    note(
        any_service(|it| !matches!(it.agent, Agent::None | Agent::Connect)),
        "health checks only connect to the service",
    );
    note(
        any_service(|it| !it.allow.is_empty() || it.max_per_client.is_some()),
        "allow= and max-per-client= are left out",
    );
    note(
        any_service(|it| it.ports != it.ports.first().into()),
        "clients use one port of each service",
    );
    let mut hosts = config.virtual_hosts.iter();
    let has_tracks = hosts.any(|it| !it.tracks.is_empty()) || !config.atm_pool.tracks.is_empty();
    note(
        has_tracks || !config.programs().is_empty(),
        "every tracked check and program is replaced by one that succeeds",
    );

    let checked_at_vips = config
        .services
        .iter()
        .map(|it| config.is_checked_at_vips(it));
    let checked_at_vips: Vec<bool> = checked_at_vips.collect();
    for (service, at_vip) in config.services.iter_mut().zip(checked_at_vips) {
        let is_checked = service.agent != Agent::None;
        service.agent = if is_checked {
            Agent::Connect
        } else {
            Agent::None
        };
        service.agent_options = AgentOptions {
            send: (is_checked && service.protocol == Protocol::Udp).then(|| "x".to_owned()),
            at_vip: service.agent_options.at_vip.or((!at_vip).then_some(false)),
            ..AgentOptions::default()
        };
        (service.check_port, service.tls, service.max_per_client) = (None, None, None);
        service.check_protocol = None;
        service.checks.clear();
        service.allow.clear();
        service.ports = service.ports.first().into();
    }
    config.user_checks.clear();
    config.parts.clear();
    let hosts = config.virtual_hosts.iter_mut();
    let tracks = hosts.flat_map(|host| &mut host.tracks);
    for track in tracks.chain(&mut config.atm_pool.tracks) {
        let (program, args) = (Program::default(), Vec::new());
        track.check = TrackedCheck::Program { program, args };
    }
    for host in &mut config.virtual_hosts {
        (host.routes, host.rules) = (Vec::new(), Vec::new());
        if host.is_floating {
            host.ports = LINES_PORT.into();
        }
    }
    let mut count = 0;
    for_each_program(config, |program, args| {
        // Pass a counter as the argument to make each line unique. Also override the user, because
        // the lab's directory may be accessible only to root.
        count += 1;
        *args = vec![count.to_string()];
        (program.path, program.user) = ("/script".to_owned(), Program::SCRIPT_USER.to_owned());
    });
    notes
}

/// Calls `visit` with the program and the arguments of each `Track program` and `Notify` line.
fn for_each_program(config: &mut Config, mut visit: impl FnMut(&mut Program, &mut Vec<String>)) {
    let hosts = config.virtual_hosts.iter_mut();
    let of_hosts = hosts.map(|host| (&mut host.tracks, &mut host.notify));
    for (tracks, notify) in of_hosts.chain([(&mut config.atm_pool.tracks, &mut config.notify)]) {
        for track in tracks {
            if let TrackedCheck::Program { program, args } = &mut track.check {
                visit(program, args);
            }
        }
        for line in notify {
            visit(&mut line.program, &mut line.args);
        }
    }
}

fn endpoints(config: &Config, numbering: &Numbering) -> Vec<Endpoint> {
    let mut found: Vec<Endpoint> = Vec::new();
    for host in &config.virtual_hosts {
        for vip in vips(host) {
            let written = numbering.written(vip);
            for service in &config.services {
                let address = |server: &Server| {
                    let ip = server.host.address(&Default::default())?;
                    Some(SocketAddr::new(ip, service.checked_port(server.port)))
                };
                let servers: Vec<_> = servers_of(config, host, service)
                    .filter_map(address)
                    .collect();
                let port = service.checked_port(None);
                found.extend((!servers.is_empty()).then(|| Endpoint {
                    name: format!("{written} {}:{port}", service.protocol.as_str()),
                    address: SocketAddr::new(vip, port),
                    protocol: service.protocol,
                    servers,
                    keeps_connections: service.replication == Replication::Quorum,
                }));
            }
            let address = SocketAddr::new(vip, LINES_PORT);
            if host.is_floating && found.iter().all(|other| other.address != address) {
                found.push(Endpoint {
                    name: written,
                    address,
                    protocol: Protocol::Tcp,
                    servers: Vec::new(),
                    keeps_connections: false,
                });
            }
        }
    }
    found
}

/// Returns the servers that offer `service` in the pools of `host`.
fn servers_of<'a>(
    config: &'a Config,
    host: &'a VirtualHost,
    service: &'a Service,
) -> impl Iterator<Item = &'a Server> {
    let offers = move |server: &&Server| {
        let pools = config.server_pools.iter();
        let pools = pools.filter(|pool| host.server_pools.contains(&pool.name));
        let mut lines = pools.flat_map(|pool| &pool.servers);
        let is_offered =
            |line: &conf::AddServer| line.offers.iter().any(|it| it.service == service.name);
        let is_fallback = service.fallbacks.contains(&server.name);
        lines.any(|line| (is_fallback || line.server == server.name) && is_offered(line))
    };
    config.servers.iter().filter(offers)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FARM: &str = "
NAT
  Gateway 192.168.64.1
EndNAT
UserCheck smtpAgent
  Check /usr/local/bin/site-smtp
EndUserCheck
Services
  Service smtp tcp:25 smtpAgent allow=203.0.113.0/24
  Service dns udp:53 dnsAgent
EndServices
Servers
  Server a 192.168.70.9 nat port=2525
  Server b mx.example.com direct
EndServers
ServerPool Mail
  AddServer a smtp
  AddServer b smtp dns
EndServerPool
AtmPool
  AddAtm 172.31.8.4
  AddAtm 172.31.8.5
  TieBreaker 172.31.8.1
  Track process postfix
EndAtmPool
VirtualHost 198.51.100.25
  AddServerPool Mail
EndVirtualHost
";

    #[test]
    fn an_operators_file_keeps_its_networks_and_services_under_the_labs_addresses() {
        let shape = Shape::read("farm", FARM).unwrap();
        assert_eq!(
            (shape.networks(), shape.gateway_segment()),
            (3, Some(Segment::Peers))
        );
        let describe = |it: &Endpoint| format!("{} at {} by {:?}", it.name, it.address, it.servers);
        let expected = [
            "198.51.100.25 tcp:25 at 10.1.0.100:25 by [172.16.0.11:2525, 10.1.0.12:25]",
            "198.51.100.25 udp:53 at 10.1.0.100:53 by [10.1.0.12:53]",
        ];
        assert_eq!(
            shape.endpoints().iter().map(describe).collect::<Vec<_>>(),
            expected
        );
        let text = shape.text(Path::new("/lab"), false);
        for gone in [
            "172.31.",
            "192.168.",
            "example.com",
            "allow=",
            "site-smtp",
            "postfix",
        ] {
            assert!(!text.contains(gone), "{gone} in {text}");
        }
    }

    #[test]
    fn all_that_the_lab_changes_is_named() {
        let notes = |text: &str| Shape::read("farm", text).unwrap().notes().join("\n");
        assert!(!notes(FARM).contains("share one network"));
        let text = FARM.replace("172.31.8.5", "172.31.8.5\n AddAtm 10.9.9.9 witness");
        let text = text
            .replace("udp:53", "udp:53,5353")
            .replace("TieBreaker", "#");
        let notes = notes(&(text + "VirtualHost 203.0.113.7\nEndVirtualHost\n"));
        for expected in [
            "all VIPs share",
            "all ATMs share",
            "only connect",
            "allow=",
            "one port",
            "tracked check",
            "198.51.100.25 is 10.1.0.100",
        ] {
            assert!(notes.contains(expected), "{expected} in {notes}");
        }
    }

    #[test]
    fn a_failback_is_awaited_or_named_as_untested() {
        let with =
            |line| Shape::read("farm", &FARM.replace("Track process postfix", line)).unwrap();
        assert_eq!(with("").failback_delay(), None);
        assert_eq!(
            with("Preempt 30").failback_delay(),
            Some(Duration::from_secs(30))
        );
        assert_eq!(with("Preempt 600").failback_delay(), None);
        assert!(with("Preempt 600").notes().concat().contains("failback"));
    }

    #[test]
    fn every_example_of_the_documents_is_a_shape() {
        for text in [
            include_str!("../../../docs/examples/floating-address.conf"),
            include_str!("../../../docs/examples/mail-cluster.conf"),
            include_str!("../../../docs/examples/three-atms.conf"),
            include_str!("../../../docs/examples/tutorial.conf"),
        ] {
            let shape = Shape::read("example", text).unwrap();
            read_configuration("changed", &shape.text(Path::new("/lab"), true)).unwrap();
        }
    }

    #[test]
    fn a_file_that_no_lab_can_run_is_refused_with_the_reason() {
        let pool = "AtmPool\n AddAtm a\n AddAtm b\n AddAtm c\nEndAtmPool\n";
        let vip = |n: u8, option| format!("VirtualHost 192.0.2.{n} {option}\nEndVirtualHost\n");
        let many: String = (1..=31).map(|n| vip(n, "")).collect();
        for (rest, expected) in [
            (many, "31 VIPs"),
            (vip(1, "") + &vip(2, "announce=bgp"), "some by BGP"),
            (vip(1, "") + "# lab-tracks-fail-on d\n", "must name a host"),
        ] {
            let error = Shape::read("file", &(pool.to_owned() + &rest)).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
