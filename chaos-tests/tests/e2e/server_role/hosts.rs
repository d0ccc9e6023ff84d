//! A server and a client, and snapshots of the server's configuration.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Deref;
use std::path::PathBuf;

use crate::bare_lab::{self, BareLab, block_on};
use crate::common::lacks_ipv6;

pub(super) const CLIENT: IpAddr = IpAddr::V4(bare_lab::CLIENT);
pub(super) const SERVER: IpAddr = IpAddr::V4(bare_lab::SERVER);
pub(super) const VIP: IpAddr = IpAddr::V4(bare_lab::VIP);
pub(super) const VIP2: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 1, 0, 101));
pub(super) const CLIENT6: IpAddr = v6(0x200);
pub(super) const SERVER6: IpAddr = v6(0x11);
pub(super) const VIP6: IpAddr = v6(0x100);
/// VIPs that are on the server's `lo` before the role starts.
pub(super) const EXISTING_VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 1, 0, 102));
pub(super) const EXISTING_VIP6: IpAddr = v6(0x102);

/// The encapsulator tunnels the client's packets to these addresses.
pub(super) const VIPS: [IpAddr; 3] = [VIP, VIP2, VIP6];

const fn v6(host: u16) -> IpAddr {
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0x10, 1, 0, 0, 0, 0, host))
}

/// Returns the client's address of the same IP version as `other`.
pub(super) fn client(other: IpAddr) -> IpAddr {
    if other.is_ipv4() { CLIENT } else { CLIENT6 }
}

/// A lab whose client routes the VIPs into a dead-end link, where the encapsulator captures them.
pub(super) struct Hosts(BareLab);

impl Deref for Hosts {
    type Target = BareLab;

    fn deref(&self) -> &BareLab {
        &self.0
    }
}

impl Hosts {
    /// Returns `None` if the test cannot run here.
    pub(super) fn start() -> Option<Self> {
        if lacks_ipv6() {
            return None;
        }
        let lab = Self(BareLab::start()?);
        // An automatic link-local address could appear between two snapshots.
        lab.server("ip link set eth0 addrgenmode none");
        lab.server("ip -6 addr flush dev eth0 scope link");
        lab.server("ip addr add fe80::11/64 dev eth0 nodad");
        lab.server(&format!("ip addr add {EXISTING_VIP}/32 dev lo"));
        lab.server(&format!("ip addr add {EXISTING_VIP6}/128 dev lo nodad"));
        // An administrator's own settings and table, which the role must preserve.
        lab.sysctl("serv1", "ipv4/conf/all/rp_filter", "1");
        lab.sysctl("serv1", "ipv4/conf/eth0/rp_filter", "2");
        lab.server("nft add table inet own");
        lab.server("nft add chain inet own input { type filter hook input priority 0; }");

        let switch = lab.namespace("switch");
        lab.run(
            "client",
            &format!("ip link add out0 type veth peer out1 netns {switch}"),
        );
        lab.run("switch", "ip link set out1 up");
        lab.run("client", "ip link set out0 arp off up");
        for vip in VIPS {
            let source = client(vip);
            lab.run(
                "client",
                &format!("ip route add {vip} dev out0 src {source}"),
            );
        }
        lab.sysctl("client", "ipv4/conf/eth0/rp_filter", "0");
        Some(lab)
    }

    pub(super) fn state_dir(&self) -> PathBuf {
        self.0.0.dir().join("state")
    }

    /// Runs a command line on the server and returns its output.
    pub(super) fn server(&self, command: &str) -> String {
        self.run("serv1", command)
    }

    /// Runs an async function on the server.
    pub(super) fn on_server<T: Send, F: Future<Output = T>>(
        &self,
        work: impl FnOnce() -> F + Send,
    ) -> T {
        self.on("serv1", || block_on(work()))
    }

    /// Lists everything that the role may change: links, addresses, routes, nftables and sysctls.
    pub(super) fn snapshot(&self) -> String {
        let commands = [
            "ip -details addr",
            "ip rule",
            "ip -6 rule",
            "ip -4 route show table all",
            "ip -6 route show table all",
            "nft list ruleset",
        ];
        let mut settings = Vec::new();
        self.on("serv1", || {
            let list = |path: PathBuf| path.read_dir().unwrap().map(|entry| entry.unwrap().path());
            let folders = ["/proc/sys/net/ipv4/conf", "/proc/sys/net/ipv6/conf"].map(PathBuf::from);
            for path in folders.into_iter().flat_map(list).flat_map(list) {
                // A few files are write-only.
                if let Ok(value) = std::fs::read_to_string(&path) {
                    settings.push(format!("{} {value}", path.display()));
                }
            }
        });
        settings.sort();
        commands.map(|command| self.server(command)).concat() + &settings.concat()
    }

    /// Panics with the lines that differ from an earlier snapshot.
    #[track_caller]
    pub(super) fn assert_unchanged(&self, before: &str, when: &str) {
        let after = self.snapshot();
        let only_in = |text: &str, other: &str, mark: &str| -> String {
            let lines = text
                .lines()
                .filter(|line| !other.lines().any(|it| it == *line));
            lines.map(|line| format!("{mark} {line}\n")).collect()
        };
        assert!(
            before == after,
            "{when}: the host has changed:\n{}{}",
            only_in(before, &after, "-"),
            only_in(&after, before, "+")
        );
    }

    /// Reads an IPv4 sysctl of one of the server's interfaces.
    pub(super) fn setting(&self, interface: &str, key: &str) -> String {
        let path = format!("/proc/sys/net/ipv4/conf/{interface}/{key}");
        let value = self.on("serv1", || std::fs::read_to_string(path).unwrap());
        value.trim().to_owned()
    }
}
