//! Runs a shape with keepalived in place of ATM.
//!
//! Each address group becomes a VRRP instance. If the shape has servers, nftables forwards to them
//! by DNAT and conntrackd replicates the connections, because many test kernels lack IPVS. In that
//! case only the first two ATM hosts are used, because conntrackd is designed for two.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::time::Duration;
use std::{fs, thread};

use conf::{AtmPool, VirtualHost};

use super::deployment::Setup;
use super::shape::{Shape, vips};
use crate::cluster::{ClusterError, SETTLE_MAX, wait_until};
use crate::injectors::StandIn;
use crate::lab::{HostRecord, Lab, LabError, Segment, VRRPD, write_program};

/// The gateway of servers on the clients' network. It moves with the VIPs.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 251);

/// The delay between starting one host and the next, so that the first becomes the master.
const HEAD_START: Duration = Duration::from_millis(300);

/// The addresses that move together.
struct Instance {
    /// Each address, and its network.
    addresses: Vec<(IpAddr, Segment)>,
    /// The hosts named by `prefer=`, to which the addresses fail back.
    preferred: Vec<String>,
    is_tracked: bool,
}

/// A host that runs the competing product.
struct Router<'a> {
    host: &'a HostRecord,
    /// The host's zero-based position among the routers.
    rank: usize,
    dir: &'a Path,
    script: &'a Path,
    shape: &'a Shape,
    setup: &'a Setup,
}

/// Configures and starts the product of `setup` on the ATMs' hosts.
pub(super) fn start(lab: &Lab, shape: &Shape, setup: &Setup) -> Result<(), LabError> {
    let record = lab.record();
    let client = record.host("client")?.address;
    for server in record.hosts.iter().filter(|it| it.server && !it.atm) {
        if server.place.segment == Segment::Cluster {
            let route = format!("ip route add {client} via {GATEWAY}");
            lab.host(&server.name)?.capture_stdout(route.split(' '))?;
        }
    }
    let names = routers(shape);
    let hosts = names.iter().map(|name| record.host(name));
    let hosts = hosts.collect::<Result<Vec<_>, _>>()?;
    for (rank, host) in hosts.iter().enumerate() {
        let router = Router {
            host,
            rank,
            dir: &record.host_dir(&host.name),
            script: &StandIn::Script.path(&record.dir),
            shape,
            setup,
        };
        let peer = hosts.get(usize::from(rank == 0)).unwrap_or(host);
        router.write_files(peer.address)?;
        let start = router.dir.join("start").to_string_lossy().into_owned();
        lab.spawn(&host.name, VRRPD, &[start], &[])?;
        thread::sleep(HEAD_START);
    }
    Ok(())
}

/// Returns the VRRP master for the addresses that have no preferred host. Falls back to the first
/// host.
pub(super) fn master(lab: &Lab, shape: &Shape) -> Result<String, ClusterError> {
    let (instances, routers) = (instances(shape), routers(shape));
    let plain = instances.iter().find(|it| it.preferred.is_empty());
    let address = plain.and_then(|it| it.addresses.first());
    wait_until("one master", SETTLE_MAX, || {
        let has_it = |name: &&String| {
            address.is_none_or(|(address, _)| {
                let show = [
                    "ip",
                    "-oneline",
                    "address",
                    "show",
                    "to",
                    &address.to_string(),
                ];
                let listed = lab.host(name).and_then(|host| host.capture_stdout(show));
                listed.is_ok_and(|listed| !listed.is_empty())
            })
        };
        let master = routers.iter().find(has_it).cloned();
        master.ok_or_else(|| "no host has the address".to_owned())
    })
}

fn routers(shape: &Shape) -> Vec<String> {
    let mut hosts = shape.forwarders();
    if forwards(shape) {
        hosts.truncate(2);
    }
    hosts
}

fn forwards(shape: &Shape) -> bool {
    !shape.config().servers.is_empty()
}

fn instances(shape: &Shape) -> Vec<Instance> {
    let config = shape.config();
    let on_lan = |host: &VirtualHost| {
        vips(host)
            .map(|vip| (vip, Segment::Cluster))
            .collect::<Vec<_>>()
    };
    // The servers have one gateway, so all addresses have to move with it.
    let is_placed = |host: &&VirtualHost| host.has_own_placement() && !forwards(shape);
    let (placed, plain): (Vec<_>, Vec<_>) = config.virtual_hosts.iter().partition(is_placed);
    let mut addresses: Vec<_> = plain.into_iter().flat_map(on_lan).collect();
    if forwards(shape) {
        let gateway = config.nat.as_ref().and_then(|nat| nat.gateway);
        addresses.extend(gateway.map(|gateway| (IpAddr::from(gateway), Segment::Servers)));
        addresses.push((GATEWAY.into(), Segment::Cluster));
    }
    let is_tracked = !config.atm_pool.tracks.is_empty();
    let plain = (!addresses.is_empty()).then(|| Instance {
        addresses,
        preferred: Vec::new(),
        is_tracked,
    });
    let placed = placed.into_iter().map(|host| Instance {
        addresses: on_lan(host),
        preferred: host.prefer.clone(),
        is_tracked: is_tracked || !host.tracks.is_empty(),
    });
    plain.into_iter().chain(placed).collect()
}

impl Router<'_> {
    fn write_files(&self, peer: Ipv4Addr) -> Result<(), LabError> {
        let cannot = || LabError::io(format!("configure {}", self.host.name));
        let conntrackd = include_str!("conntrackd.conf")
            .replace("{dir}", &self.dir.to_string_lossy())
            .replace("{own}", &self.host.address.to_string())
            .replace("{peer}", &peer.to_string());
        fs::write(self.dir.join("conntrackd.conf"), conntrackd).map_err(cannot())?;
        fs::write(self.dir.join("keepalived.conf"), self.keepalived_conf()).map_err(cannot())?;
        fs::write(self.dir.join("dnat.nft"), self.dnat_rules()).map_err(cannot())?;
        let remove = |it: &Instance| self.remove_addresses(it);
        let programs = [
            ("start", self.start_script()),
            ("notify", self.notify_script()),
            ("del", instances(self.shape).iter().map(remove).collect()),
        ];
        for (name, commands) in programs {
            let text = format!("#!/bin/sh\ncd '{}'\n{commands}", self.dir.display());
            write_program(&self.dir.join(name), text.as_bytes()).map_err(cannot())?;
        }
        Ok(())
    }

    /// Returns the startup script, which first cleans up after a killed daemon.
    fn start_script(&self) -> String {
        let mut script =
            "rm -f *.pid conntrackd.lock conntrackd.ctl\n./del 2>/dev/null\n".to_owned();
        if forwards(self.shape) {
            script += "nft -f dnat.nft\nconntrack -F\n\
                sysctl -q net.ipv4.ip_forward=1 net.netfilter.nf_conntrack_tcp_loose=0\n\
                for it in /proc/sys/net/ipv4/conf/*/send_redirects; do echo 0 >$it; done\n\
                conntrackd -C \"$PWD/conntrackd.conf\" &\n";
        }
        script
            + "exec keepalived --dont-fork --log-console --vrrp --use-file \"$PWD/keepalived.conf\" \
               --pid \"$PWD/main.pid\" --vrrp_pid \"$PWD/vrrp.pid\"\n"
    }

    fn remove_addresses(&self, instance: &Instance) -> String {
        let change = |(address, on): &(IpAddr, Segment)| {
            format!("ip address del {address}/32 dev {}\n", self.interface(*on))
        };
        instance.addresses.iter().map(change).collect()
    }

    /// Returns a notify script that either imitates conntrackd's `primary-backup.sh` or runs the
    /// stand-in program.
    fn notify_script(&self) -> String {
        if !forwards(self.shape) {
            return format!("exec '{}'\n", self.script.display());
        }
        "sync() { for it; do conntrackd -C \"$PWD/conntrackd.conf\" $it; done; }\n\
         case $3 in MASTER) sync -c -f -R -B ;; BACKUP) sync -t -n ;; FAULT) sync -t ;; esac\n"
            .to_owned()
    }

    /// Returns the advertisement interval and the limit on lost advertisements. Uses keepalived's
    /// defaults if the shape uses ATM's defaults.
    fn timers(&self) -> (Duration, u32) {
        let timers = |pool: &AtmPool| (pool.heartbeat_delay, pool.max_lost_heartbeats);
        match timers(&self.shape.config().atm_pool) {
            default if default == timers(&AtmPool::named("")) => (Duration::from_secs(1), 3),
            changed => changed,
        }
    }

    fn keepalived_conf(&self) -> String {
        let (interval, lost) = self.timers();
        // Intervals below a second need VRRPv3.
        let version = if interval.subsec_nanos() == 0 { 2 } else { 3 };
        let realtime = if self.setup.is_realtime {
            "vrrp_rt_priority 50\n vrrp_no_swap"
        } else {
            ""
        };
        let mut text = format!(
            "global_defs {{\n router_id lab\n vrrp_version {version}\n enable_script_security\n script_user root\n \
             {realtime}\n}}\n"
        );
        let instances = instances(self.shape);
        if instances.iter().any(|instance| instance.is_tracked) {
            let script = self.script.display();
            let _ = writeln!(
                text,
                "vrrp_script check {{\n script \"{script}\"\n timeout 2\n fall 2\n}}"
            );
        }
        for (instance, id) in instances.iter().zip(1..=u8::MAX) {
            let own = self.host.address.to_string();
            let preferred = instance.preferred.iter().position(|name| *name == own);
            let rank = preferred.unwrap_or(instance.preferred.len() + self.rank);
            // The further a backup's priority is below 256, the longer it waits to take over (RFC
            // 5798 §6.1).
            let priority = 200 - 10 * rank;
            let preempts =
                !instance.preferred.is_empty() || self.shape.config().atm_pool.preempt.is_some();
            let _ = writeln!(
                text,
                "vrrp_instance group{id} {{\n interface {}\n virtual_router_id {id}\n \
                 priority {priority}\n advert_int {}\n down_timer_adverts {lost}\n {}\n \
                 notify \"{}/notify\"\n virtual_ipaddress {{",
                self.interface(Segment::Cluster),
                interval.as_secs_f64(),
                if preempts { "" } else { "nopreempt" },
                self.dir.display(),
            );
            for (address, on) in &instance.addresses {
                let _ = writeln!(text, "  {address}/32 dev {}", self.interface(*on));
            }
            text += if instance.is_tracked {
                " }\n track_script {\n  check\n }\n}\n"
            } else {
                " }\n}\n"
            };
        }
        text
    }

    /// Returns round-robin DNAT rules that never pick up a connection mid-stream.
    fn dnat_rules(&self) -> String {
        let mut rules = String::new();
        for endpoint in self
            .shape
            .all_endpoints()
            .iter()
            .filter(|it| !it.servers.is_empty())
        {
            let servers = endpoint.servers.iter().enumerate();
            let servers =
                servers.map(|(n, server)| format!("{n} : {} . {}", server.ip(), server.port()));
            let _ = writeln!(
                rules,
                "  ip daddr {} {} dport {} dnat ip to numgen inc mod {} map {{ {} }}",
                endpoint.address.ip(),
                endpoint.protocol.as_str(),
                endpoint.address.port(),
                endpoint.servers.len(),
                servers.collect::<Vec<_>>().join(", "),
            );
        }
        format!(
            "table ip balance\ndelete table ip balance\ntable ip balance {{\n chain pre {{\n  \
             type nat hook prerouting priority -100\n{rules} }}\n chain guard {{\n  \
             type filter hook prerouting priority -90\n  ct state invalid drop\n }}\n}}\n"
        )
    }

    fn interface(&self, segment: Segment) -> String {
        let mut interfaces = self.host.place.interfaces();
        let found = interfaces.find(|(_, on)| *on == segment);
        found.map_or_else(|| "eth0".to_owned(), |(name, _)| name)
    }
}
