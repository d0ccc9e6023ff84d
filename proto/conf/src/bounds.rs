//! Limits and default values of the configuration directives.

use std::time::Duration;

/// Maximum number of ATMs. Every ATM votes, and seven already tolerate three failures.
pub const ATMS_MAX: usize = 7;
/// Maximum number of interfaces on one ATM, whose IDs are 8 bits wide.
pub const INTERFACES_MAX: usize = 256;
/// Maximum number of VIPs. Each VIP needs a periodic gratuitous ARP, and a failover must announce
/// all of them. The limit allows 2,000 dual-stack virtual hosts.
pub const VIRTUAL_ADDRESSES_MAX: usize = 4096;
/// Maximum total number of checks in shared pools, counting each distinct check once per server.
pub const SHARED_CHECKS_MAX: usize = 65_536;
/// Maximum number of full-NAT source addresses. The active ATM answers ARP for each of them, as it
/// does for VIPs.
pub const SOURCE_ADDRESSES_MAX: usize = 256;
/// Maximum number of virtual services, whose IDs are 16 bits wide.
pub const VIRTUAL_SERVICES_MAX: usize = 65_535;

/// Maximum number of ports or port ranges in one service. FTP needs three, and a mail server with
/// all its protocols needs nine.
pub const PORT_RANGES_MAX: usize = 16;
/// Maximum number of ports in `ports=`. Every ATM probes each of them, at each address.
pub const FLOATING_PORTS_MAX: usize = 16;
/// Maximum number of networks in a service's `allow=`. About this many IPv4 networks fit within the
/// line length limit.
pub const ALLOWED_NETWORKS_MAX: usize = 256;

/// Maximum number of `AddCheck` lines for one service. Every ATM runs each against each server.
pub const ADDED_CHECKS_MAX: usize = 16;
/// Maximum number of servers in `fallback=`. It allows a sorry page on the host of every ATM.
pub const FALLBACKS_MAX: usize = 8;
/// Maximum number of services in a sticky group. The servers of each depend on all the others.
pub const STICKY_GROUP_SERVICES_MAX: usize = 16;

/// Default value for `CheckServerFrequency` and `CheckPortFrequency`, as in HAProxy.
pub const CHECK_FREQUENCY_DEFAULT: Duration = Duration::from_secs(2);
/// Default value for `CheckServerTimeout` and `CheckPortTimeout`. It allows for one lost SYN, which
/// is retransmitted after a second (RFC 6298 section 2).
pub const CHECK_TIMEOUT_DEFAULT: Duration = Duration::from_secs(2);
/// Minimum interval between health checks. A check may start a process on every ATM, so more than
/// ten per second would be a significant load.
pub const CHECK_FREQUENCY_MIN: Duration = Duration::from_millis(100);
/// Minimum timeout of a health check. No check can start, connect and get a response in less time.
pub const CHECK_TIMEOUT_MIN: Duration = Duration::from_millis(10);
/// Maximum interval and timeout of a health check. Checking less than once a day would be
/// pointless.
pub const CHECK_MAX: Duration = Duration::from_secs(24 * 3600);

/// Default value for `rise=`.
pub const RISE_DEFAULT: u32 = 1;
/// Default value for `fall=`. One lost ping must not take a server out of rotation.
pub const FALL_DEFAULT: u32 = 2;
/// Maximum value for `rise=` and `fall=`. A hundred checks take ten seconds at the shortest
/// interval; for a longer delay, increase the interval.
pub const RISE_FALL_MAX: u32 = 100;

/// Default value for `SendArpDelay`.
pub const SEND_ARP_DELAY_DEFAULT: Duration = Duration::from_secs(20);
/// Minimum value for `SendArpDelay`. More than ten announcements per second for each VIP would
/// flood the network.
pub const SEND_ARP_DELAY_MIN: Duration = Duration::from_millis(100);
/// Maximum value for `SendArpDelay`. Switches forget a MAC address within an hour.
pub const SEND_ARP_DELAY_MAX: Duration = Duration::from_secs(3600);

/// Default value for `HeartBeatDelay`.
pub const HEARTBEAT_DELAY_DEFAULT: Duration = Duration::from_millis(200);
/// Minimum value for `HeartBeatDelay`. Below this, scheduling and disk jitter on a busy host would
/// look like a failure.
pub const HEARTBEAT_DELAY_MIN: Duration = Duration::from_millis(10);
/// Maximum value for `HeartBeatDelay`. Even with only two lost heartbeats allowed, a failover then
/// takes two minutes.
pub const HEARTBEAT_DELAY_MAX: Duration = Duration::from_secs(60);

/// Default value for `MaxLostHeartbeats`.
pub const MAX_LOST_HEARTBEATS_DEFAULT: u32 = 5;
/// Minimum value for `MaxLostHeartbeats`. A single lost packet must not cause a failover.
pub const MAX_LOST_HEARTBEATS_MIN: u32 = 2;
/// Maximum value for `MaxLostHeartbeats`. A higher value would in effect disable failure detection.
pub const MAX_LOST_HEARTBEATS_MAX: u32 = 100;

/// Default value for `NumConnections`, which limits both the connection table and the sticky table.
/// A full table takes about 50 MB.
pub const NUM_CONNECTIONS_DEFAULT: u32 = 250_000;
/// Maximum value for `NumConnections`. A full table takes several hundred megabytes on every ATM.
pub const NUM_CONNECTIONS_MAX: u32 = 4_000_000;
/// Default value for `NumServers`.
pub const NUM_SERVERS_DEFAULT: u32 = 1_000;
/// Maximum value for `NumServers`. Server IDs are 16 bits wide.
pub const NUM_SERVERS_MAX: u32 = 65_535;
/// Default value for `NumServices`.
pub const NUM_SERVICES_DEFAULT: u32 = 100;
/// Maximum value for `NumServices`. Each service needs at least one virtual service ID, and those
/// are 16 bits wide.
pub const NUM_SERVICES_MAX: u32 = 65_535;

/// Default value for `ConnectionTimeout`.
pub const CONNECTION_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
/// Minimum value for `ConnectionTimeout`. A shorter timeout would expire busy connections between
/// two packets.
pub const CONNECTION_TIMEOUT_MIN: Duration = Duration::from_millis(100);
/// Maximum value for `ConnectionTimeout`. No protocol leaves a connection idle for more than a
/// week.
pub const CONNECTION_TIMEOUT_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// Default value for `persist=` for a sticky service.
pub const PERSIST_DEFAULT: Duration = Duration::from_secs(300);
/// Minimum value for `persist=`. A shorter time would have no noticeable effect.
pub const PERSIST_MIN: Duration = Duration::from_secs(1);
/// Maximum value for `persist=`: one week.
pub const PERSIST_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// Minimum value for a service's `timeout=`.
pub(crate) const IDLE_TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// Maximum value for a service's `timeout=`: one week.
pub(crate) const IDLE_TIMEOUT_MAX: Duration = Duration::from_hours(168);
/// Minimum value for `slow-start=`. A shorter time would have no noticeable effect.
pub const SLOW_START_MIN: Duration = Duration::from_secs(1);
/// Maximum value for `slow-start=`: one hour.
pub const SLOW_START_MAX: Duration = Duration::from_secs(3600);

/// Default name of an `AtmPool` block.
pub const ATM_POOL_NAME_DEFAULT: &str = "ATMs";
/// Maximum delay of `Preempt`: one day.
pub const PREEMPT_MAX: Duration = Duration::from_secs(24 * 3600);

/// Maximum number of `Track` lines in a block. Each may start ten processes a second on every ATM.
pub const TRACKS_MAX: usize = 16;
/// Maximum number of different `Track` lines in all blocks. Every ATM runs all of them.
pub const TRACKS_TOTAL_MAX: usize = 64;
/// Default value for `interval=` on a `Track` line, as in keepalived.
pub const TRACK_INTERVAL_DEFAULT: Duration = Duration::from_secs(1);

/// Maximum number of `Part` blocks. Validation compares their address ranges pairwise.
pub const PARTS_MAX: usize = 32;
/// Maximum number of `Addresses` lines in a part, and of `ServerNetwork` lines.
pub const PART_LINES_MAX: usize = 32;
/// The limit on the sum of `NumServices`, and on the sum of `NumServers`, across all parts. A
/// dual-stack service or server takes two of the 65,535 IDs, and some IDs must remain for the
/// configuration file.
pub const PART_OBJECTS_MAX: u32 = 10_000;

/// Maximum number of `Route` lines, and of `Rule` lines. A failover must add all of them.
pub const ROUTES_MAX: usize = 1024;
/// Maximum length in bytes of the value of `args=`, and of the path of a tracked URL.
pub const ARGUMENTS_BYTES_MAX: usize = 1024;

/// The largest `weight=` of a `Track` line. keepalived's weights have the same range.
pub const TRACK_WEIGHT_MAX: u32 = 254;
