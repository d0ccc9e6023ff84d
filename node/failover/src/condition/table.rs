//! The table of conditions. docs/conditions.md is made from it.

use std::time::Duration;

use super::Effect::{Advice, Degraded, Fault, NotReady, Warning};
use super::{Effect, Fall, Rule};

/// A client that was refused or cut off stays in the status for long enough to be scraped.
const RECENTLY: Fall = Fall::After(Duration::from_mins(1));

/// A backup cannot retry what failed while it was the owner. If it were fit again at once, two ATMs
/// with the same problem would keep swapping the addresses.
const HOLD_DOWN: Fall = Fall::After(Duration::from_secs(30));

macro_rules! kinds {
    ($($kind:ident = $rule:expr;)*) => {
        /// The kind of a condition. Of an ATM's faults, the status shows the one that sorts first.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Kind {
            $($kind,)*
        }

        impl Kind {
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            pub const fn rule(self) -> Rule {
                match self {
                    $(Self::$kind => const { $rule },)*
                }
            }
        }
    };
}

kinds! {
    Ineligible = rule("ineligible", Fault)
        .says("{detail}")
        .help("The ATM is disabled, is a witness or is being removed. `atmctl atm enable` enables \
               it.");
    NoIpv4 = rule("no-ipv4", Fault)
        .says("{detail} needs IPv4 on {subject}: give it an IPv4 address, and restart atmd")
        .help("The interface had no IPv4 address when `atmd` started.");
    NoCarrier = rule("no-carrier", Fault)
        .says("{detail} has no carrier")
        .help("Check the cable and the switch port.");
    AddressLost = rule("address-lost", Fault)
        .rise(7)
        .suppressed_by(&[Kind::NoCarrier])
        .says("it has lost {detail}: restore that, or restart atmd")
        .help("Network managers sometimes remove an address briefly, so this takes 3 s.");
    LinkSilent = rule("link-silent", Fault)
        .rise(3)
        .fall(Fall::Samples(3))
        .may_hit_all()
        .suppressed_by(&[Kind::NoCarrier, Kind::AddressLost])
        .says("{detail} receives nothing from its neighbours, although other ATMs are running: \
               check its switch port and VLAN")
        .help("No host replies to ARP or neighbour discovery on that interface.");
    NoPacketPort = rule("no-packet-port", Fault)
        .says("its interface is missing or down, or its kernel drops every frame before atmd reads it")
        .help("`atmd` keeps reopening the interface. Drops count from the third time, for 30 s.");
    EngineStalled = rule("engine-stalled", Fault)
        .rise(5)
        .says("its packet engine does not respond: check its CPU, or restart atmd")
        .help("The engine has not responded for 2.5 s.");
    NoNewConnections = rule("no-new-connections", Fault)
        .says("it accepts no new TCP connections, even from itself: allow port {detail} in its \
               firewall, and see whether its conntrack table is full or atmd has no file \
               descriptors left")
        .help("Open connections still work, so Raft notices nothing.");
    PeerPortClosed = rule("peer-port-closed", Fault)
        .rise(6)
        .suppressed_by(&[Kind::NoNewConnections])
        .says("the other ATMs cannot call it: allow TCP port {detail} in its firewall")
        .help("A majority of the ATMs reach each other, but not this one. After a start or a \
               partition, their next query and then its own can each take a second.");
    FloatingBlocked = rule("floating-blocked", Fault)
        .says("{detail}")
        .help("The link of a [floating address](operations/networks.md#floating-addresses) is \
               missing, down or not in `interfaces`, or another program has added the address or \
               evades its fence.");
    FloatingRefused = rule("floating-refused", Fault)
        .fall(HOLD_DOWN)
        .says("{detail}")
        .help("The kernel refuses a [floating \
               address](operations/networks.md#floating-addresses), a route or a rule, or takes \
               seconds to change one.");
    TrackedDown = rule("tracked-down", Fault)
        .says("the tracked check `{subject}` fails: {detail}")
        .help("A [tracked check](CONFIGURATION.md#tracked-checks) of `AtmPool` is down, and has \
               no weight.");
    FirewallStuck = rule("firewall-stuck", Fault)
        .says("{detail}")
        .help("`nft` hangs on a host without BPF, and a new VIP or NAT server needs its rules.");
    NoServers = rule("no-servers", Fault)
        .says("no server answers it")
        .help("Servers reply to the health checks of another ATM, but none replies to this one. It \
               can still serve floating addresses.");
    Stopping = rule("stopping", NotReady)
        .says("its atmd is shutting down")
        .help("Nothing needs to be done.");
    TrackedPending = rule("tracked-pending", NotReady)
        .says("the tracked check `{subject}` has not passed yet")
        .help("The check has no result yet.");
    BgpDown = rule("bgp-down", Fault)
        .says("{detail}")
        .help("The [BGP session](operations/networks.md#bgp) is down, lacks the IP version of an \
               address, or lacks a default route that another ATM has.");
    UnknownFault = rule("unknown-fault", Fault)
        .says("{detail}")
        .help("An ATM with another version of `atmd` has a fault that this version does not know.");

    ClaimFailed = rule("claim", Degraded)
        .says("the Claim program for {subject} fails on {atm}: {detail}")
        .help("The [`Claim` program](how-to/cloud.md) has failed four times or hung on the owner, \
               or its `check` fails on a backup. Look at its credentials, and at the provider's \
               API.");
    PortDown = rule("port-down", Degraded)
        .suppressed_by(&[Kind::NoCarrier, Kind::TrackedDown, Kind::TrackedPending])
        .says("{atm} cannot serve {detail}")
        .help("No program listens on a port of a floating address, or the ATM's firewall blocks \
               it or [a balanced port](how-to/firewall.md#a-closed-port). Only that address is \
               affected. See \
               [Evidence](operations/evidence.md#floating-addresses).");
    NoRouteToClients = rule("client-routes", Degraded)
        .stops_owner()
        .rise(2)
        .suppressed_by(&[Kind::NoCarrier, Kind::AddressLost])
        .says("{atm} cannot reply to the clients of {subject}, such as {detail}: check its routes \
               and routing rules")
        .help("The status is CRITICAL while this ATM has the address. See [Replies to \
               clients](operations/networks.md#replies-to-clients).");
    Loss = rule("loss", Degraded)
        .says("{detail} of {atm} loses many frames: check its cable and switch port")
        .help("The interface loses about one frame in six, or more.");
    LocalCheckFailure = rule("servers", Degraded)
        .says("{detail}")
        .help("A server or a VIP fails the checks of this ATM, but passes those of the others. \
               Only the VIPs that use it are affected.");
    DiskFailed = rule("disk-fault", Degraded)
        .says("{atm} cannot vote: {detail}")
        .help("A write has failed, or has hung for 3 s. The ATM [keeps \
               forwarding](operations/failover.md#disks).");
    DiskSlow = rule("disk", Degraded)
        .suppressed_by(&[Kind::DiskFailed])
        .says("the disk of {atm} is slow: its syncs take over {detail} ms")
        .help("Give `data_dir` a faster disk.");

    ClaimPending = rule("claim-pending", Warning)
        .stops_owner()
        .says("the provider has not confirmed that it routes {subject} to {atm}")
        .help("The owner has tried for 5 s. The status is CRITICAL.");
    ClaimUnknown = rule("claim-unknown", Warning)
        .says("{atm} cannot tell whether the provider still routes {subject} to it: {detail}")
        .help("The address stays where it is. See [Clouds](how-to/cloud.md).");
    LogStalled = rule("stall", Warning)
        .says("the log of {atm} is stalled, so no change can be committed, and another ATM \
               may not take over: check the disks")
        .help("See [Disks](operations/failover.md#disks).");
    DataDamaged = rule("damage", Warning)
        .says("the data directory of {atm} was damaged ({detail}); it has no vote until a \
               majority of the ATMs admits it again: check its disk")
        .help("The ATM joins again by itself.");
    NeighbourSilent = rule("neighbours", Warning)
        .rise(3)
        .says("{atm} gets no reply from {subject}: check the switch ports and VLANs of both")
        .help("Both ATMs are running, but do not reach each other on that network. One of them \
               could probably not serve clients.");
    PeerBlocked = rule("new-connections", Warning)
        .says("{atm} cannot open new connections to {subject}, although the open ones work: allow \
               TCP port {detail} in the firewalls, and see whether a conntrack table is full")
        .help("An election or a restart needs new connections.");
    Mtu = rule("mtu", Warning)
        .says("small packets from {atm} reach {subject}, but full-sized ones do not: give their \
               interfaces and switch ports the same MTU")
        .help("Heartbeats and probes pass, but downloads would hang.");
    BeaconsLost = rule("beacons", Warning)
        .says("{detail}, so {atm} does not take over without a majority: add a witness, or let \
               ARP broadcasts pass between the ATMs")
        .help("A tie-breaker could not prevent a split brain. See \
               [Witness](operations/failover.md#witness).");
    TieBreakerLimited = rule("tie-breaker-rate", Warning)
        .says("{atm} could not take over alone, because the tie-breaker misses its requests at \
               the rate of a takeover: let the switch and that host pass 15 ARP packets a second")
        .help("See [Two ATMs](operations/failover.md#two-atms).");
    TakeoverBlocked = rule("takeover", Warning)
        .says("{atm} does not take over, because the host at {detail} answers for {subject}: take \
               the address away from that host")
        .help("A takeover would cause a split brain.");
    FloatingObstacle = rule("floating-rehearsal", Warning)
        .says("{atm} could not take over, because {detail}")
        .help("The kernel would refuse a route of a [floating \
               address](operations/networks.md#floating-addresses).");
    FenceMissing = rule("fence", Warning)
        .says("if atmd on {atm} hangs or is killed, its floating addresses answer for up to 3 s \
               longer: {detail}")
        .help("The host has BPF, but the [fence](operations/networks.md#floating-addresses) is not \
               installed. The message says why.");
    FirewallLate = rule("firewall", Warning)
        .says("the firewall or the routes of {atm} are out of date: see whether nft hangs")
        .help("No client needs the change yet.");
    FirewallClosed = rule("firewall-closed", Warning)
        .stops_owner()
        .says("{atm} has {subject}, but its firewall admits no client at some of its ports")
        .help("The status is CRITICAL. See [A closed port](how-to/firewall.md#a-closed-port).");
    FirewallBypassed = rule("firewall-bypassed", Warning)
        .says("the firewall of {atm} does not see the clients of balanced ports: {detail}")
        .help("Remove the cause. If those ports are meant for everyone, set `firewall = \"bypass\"`. \
               See [Set up the firewall](how-to/firewall.md#what-the-firewall-sees).");
    FiltersLost = rule("tc-filters", Warning)
        .says("{atm} {detail}")
        .help("The egress gate or the fast path is missing on an interface. Clients are served. \
               Remove the qdisc or the filter that is in the way; `atmd` retries every 5 s.");
    ArpOffLink = rule("arp-off-link", Warning)
        .says("{subject} is announced by ARP, but is on no network of {atm}, and neither is the \
               ATM {detail}: add announce=bgp to its VirtualHost")
        .help("No router learns where the VIP is. See [BGP](operations/networks.md#bgp).");
    UplinkLost = rule("uplink", Warning)
        .says("{atm} has lost its IPv{detail} default route from the routers, like all ATMs: \
               check its BGP sessions with them or, if that is intended, restart atmd")
        .help("See [BGP](operations/networks.md#bgp).");
    WrongRouteToClients = rule("client-next-hop", Warning)
        .rise(2)
        .suppressed_by(&[Kind::NoCarrier, Kind::AddressLost, Kind::LinkSilent])
        .says("the replies of {atm} would miss the clients of {subject}, because its route to \
               {detail}")
        .help("The router is silent, or a container network overlaps that of the clients.");
    ClientsStuck = rule("clients", Warning)
        .says("{detail}")
        .help("The clients of a floating address complete no handshake, are not accepted, or lose \
               their data. See [Evidence](operations/evidence.md).");
    VipSilent = rule("silent-vip", Warning)
        .says("the servers reply to {atm} at their own addresses, but none does at {subject}: \
               each needs the VIP and must accept its packets (IP protocols 4 and 41 for a \
               tunnel), and {atm} must accept packets on atmchk0")
        .help("Clients are probably not served. Run `atmctl join` on the servers, and check [the \
               firewalls](how-to/firewall.md).");
    HandshakesFail = rule("handshakes", Warning)
        .says("clients cannot complete handshakes with {subject}, but can with other servers; \
               {detail}: check its route to the clients and its firewall")
        .help("See [Passive checks](operations/health.md#passive-checks).");
    CannotCheck = rule("checks", Warning)
        .says("{atm} cannot check {subject}: {detail}")
        .help("The ATM lacks a program, a permission or a route to the servers. See \
               [Health](operations/health.md).");
    CertificateExpired = rule("server-certificate-expired", Warning)
        .says("the certificate of {subject} at {detail} has expired: renew it")
        .help("Clients that verify it fail. The server stays in rotation, unless the check has \
               `verify=`. See [Certificates](operations/health.md#certificates).");
    ProgramRefused = rule("programs", Warning)
        .says("{atm} will not use {subject}")
        .help("`atmd.toml` does not allow that program or login file. See [Programs of your \
               own](operations/health.md#programs-of-your-own).");
    NotifyFailed = rule("notify", Warning)
        .says("the Notify program {subject} fails on {atm}: see the log there")
        .help("The log has the program's output.");
    PromotionLate = rule("promotion", Warning)
        .says("{atm} {subject}, but is not promoted yet: {detail}; see its log")
        .help("The ATM has had its addresses for 5 s. Look for a `Notify` program that hangs, \
               there or on the previous owner.");
    NearLimit = rule("limits", Warning)
        .says("{atm} has used 80 % of its limit for {subject}: make room with `{detail}`")
        .help("See [Limits](limits.md#capacity).");
    ClientsUnroutable = rule("routes", Warning)
        .fall(RECENTLY)
        .says("{atm} has no route to some clients of NAT servers: add one through its interfaces, \
               usually a default route")
        .help("See [Replies to clients](operations/networks.md#replies-to-clients).");
    TableFull = rule("table-full", Warning)
        .fall(RECENTLY)
        .says("{atm} refuses new connections, because its table is full: raise `NumConnections`")
        .help("See [Limits](limits.md#capacity).");
    NoNatPort = rule("nat-ports", Warning)
        .fall(RECENTLY)
        .says("{atm} refuses new connections, because it has no NAT port left: add a `source=` \
               address")
        .help("See [Limits](limits.md#capacity).");
    ServersFull = rule("servers-full", Warning)
        .fall(RECENTLY)
        .says("{atm} refuses new connections, because each server of a service is at its \
               `max-connections=`: add a server, or raise the limit")
        .help("`atmctl counters` names the service.");
    Evicted = rule("evictions", Warning)
        .fall(RECENTLY)
        .says("{atm} has evicted open connections that were idle: raise `NumConnections`, or with \
               full NAT add a `source=` address")
        .help("See [Limits](limits.md#capacity).");
    RecordsBehind = rule("records", Warning)
        .fall(RECENTLY)
        .says("{atm} refuses new connections, because they arrive faster than it can record them: \
               look for a flood or a slow disk")
        .help("See [Counters](operations/counters.md).");
    Migration = rule("standby", Warning)
        .says("the cluster is in migration mode, and {atm} will take over the addresses: {detail}")
        .help("Another program, such as keepalived, still has the addresses.");
    MembersChanging = rule("members", Warning)
        .says("{detail}")
        .help("A [membership change](operations/changes.md#adding-and-removing-atms) is under \
               way. If it lasts, start the ATMs that are down.");
    ForeignCluster = rule("rivals", Warning)
        .says("{detail}")
        .help("Another cluster has the same VIP. See [When something \
               fails](operations/failover.md#when-something-fails).");
    ForeignMember = rule("other-groups", Warning)
        .says("{subject} is a member of another group: decide which group stays, then stop the \
               ATMs of the other, move their data directories away and start them again")
        .help("See [When something fails](operations/failover.md#when-something-fails).");
    FilesDiffer = rule("files-differ", Warning)
        .says("{subject} has a different clusterserver.conf; make them equal")
        .help("See [First start](operations/atmd.md#first-start).");
    FileNotInForce = rule("file", Warning)
        .says("{detail}")
        .help("The ATM's `clusterserver.conf` has errors or cannot be read, so its `atmd` would \
               not start again. [Restore \
               it](operations/changes.md#reloading-the-configuration-file).");
    ServerRoleFailed = rule("server", Warning)
        .says("{atm} cannot change its server role: {detail}")
        .help("A version has added, renamed or removed the ATM's `Server` line. Fix the cause, \
               such as a missing [server certificate](operations/security.md#certificates). The \
               ATM retries.");
    Keys = rule("keys", Warning)
        .says("{detail}")
        .help("The ATM's certificate expires, is revoked or cannot be loaded, its [key \
               state](operations/security.md#the-key-state) cannot be saved, or a rotation is \
               unfinished. See [Certificates](operations/security.md#certificates).");
    RotationLate = rule("rotation", Warning)
        .says("{subject} has not taken the last step of `atmctl pki rotate`: see its log")
        .help("That host may still trust the old certificate authority.");
    RevocationRefused = rule("revocations", Warning)
        .says("{detail}")
        .help("This cluster refuses a revocation from an earlier one. If its list is full, create \
               a new authority and delete the key state.");
    ConnectionLogFails = rule("connection-log", Warning)
        .fall(RECENTLY)
        .says("{atm} cannot write its connection log: {detail}")
        .help("Make room, or let the user `atmd` write to the directory of \
               [`connection_log`](how-to/connection-log.md#where-it-goes). Clients are not affected.");
    LowPortsOpen = rule("ports", Warning)
        .says("every user on {atm} can act as an ATM: create certificates, or set \
               net.ipv4.ip_unprivileged_port_start to 1024; then restart its atmd")
        .help("Without [certificates](operations/security.md#certificates), a privileged source \
               port identifies the daemon.");
    UnknownWarning = rule("unknown-warning", Warning)
        .says("{detail}")
        .help("An ATM with another version of `atmd` has a warning that this version does not \
               know.");

    FileEdited = rule("file-edited", Advice)
        .says("{detail}")
        .help("The ATM's `clusterserver.conf` was edited. [Apply or restore \
               it](operations/changes.md#reloading-the-configuration-file).");
    RestartNeeded = rule("restart", Advice)
        .says("{atm} still has the heartbeats of its start: restart its atmd")
        .help("Restart the ATMs one at a time.");
    CannotListen = rule("listen", Advice)
        .says("{atm} cannot listen on {subject}: {detail}")
        .help("The port of the console or the metrics is in use. Clients are not affected.");
    ConsoleCertificate = rule("console_certificate", Advice)
        .says("{atm} {detail}")
        .help("Repair or renew [the console's \
               certificate](how-to/console.md#use-your-own-certificate). The console stays up.");
    TieBreakerLocal = rule("tie-breaker-local", Advice)
        .says("the switch of {atm} answers for the tie-breaker, so both ATMs serve if their \
               switches are cut off from each other: a witness prevents that")
        .help("OVN and EVPN do this. See [Two ATMs](operations/failover.md#distributed-gateways).");
    NoKeys = rule("no-keys", Advice)
        .says("{detail}")
        .help("Hosts are identified only by their addresses. \
               [Create certificates](operations/security.md#certificates).");
    TrustedHosts = rule("trust", Advice)
        .says("{atm} lets {detail} do everything without a certificate")
        .help("Remove `trust` from `atmd.toml` once those hosts have certificates.");
    CallerRefused = rule("refused", Advice)
        .fall(Fall::After(Duration::from_mins(10)))
        .says("refused: {detail}")
        .help("[Access control](operations/security.md#access-control) has denied a request. Any \
               host can cause that, so it is no warning.");
    ConsoleStateUnsaved = rule("console-state", Advice)
        .says("{atm} {detail}")
        .help("The console's certificate cannot be saved, so browsers will warn again after a \
               restart.");
    NoOffload = rule("offload", Advice)
        .says("{atm} {detail}")
        .help("Clients are served, but without [the fast \
               path](operations/networks.md#the-fast-path).");
    NoFence = rule("no-fence", Advice)
        .says("if atmd on {atm} hangs or is killed, its floating addresses answer for up to 3 s \
               longer: {detail}")
        .help("The host has no BPF, and so no [fence](operations/networks.md#floating-addresses).");
    NoProbePath = rule("probe-path", Advice)
        .says("{atm} checks services at the servers' own addresses, not at virtual ones: {detail}")
        .help("See [Health](operations/health.md).");
    CertificateExpires = rule("server-certificate-expires", Advice)
        .says("the certificate of {subject} at {detail}: renew it")
        .help("A health check has seen a certificate that expires within 14 days. See \
               [Certificates](operations/health.md#certificates).");
    BgpOnLink = rule("bgp-on-link", Advice)
        .says("{subject} has announce=bgp, but is on a network of the ATMs, whose hosts ask for \
               it by ARP and get no reply: use announce=arp, or an address outside that network")
        .help("This is harmless if all clients are behind the routers.");
    UnknownAdvice = rule("unknown-advice", Advice)
        .says("{detail}")
        .help("An ATM with another version of `atmd` reports a condition that this version \
               does not know. Its effect is `advice`.");
}

/// Begins a rule by which one sample raises the condition, and one clears it.
const fn rule(name: &'static str, effect: Effect) -> Rule {
    Rule {
        name,
        effect,
        rise: 1,
        fall: Fall::Samples(1),
        may_hit_all: false,
        stops_owner: false,
        suppressed_by: &[],
        message: "",
        help: "",
    }
}

impl Rule {
    const fn rise(self, rise: u32) -> Self {
        Self { rise, ..self }
    }

    const fn fall(self, fall: Fall) -> Self {
        Self { fall, ..self }
    }

    const fn may_hit_all(mut self) -> Self {
        self.may_hit_all = true;
        self
    }

    const fn stops_owner(mut self) -> Self {
        self.stops_owner = true;
        self
    }

    const fn suppressed_by(mut self, kinds: &'static [Kind]) -> Self {
        self.suppressed_by = kinds;
        self
    }

    const fn says(self, message: &'static str) -> Self {
        Self { message, ..self }
    }

    const fn help(self, help: &'static str) -> Self {
        Self { help, ..self }
    }
}
