//! A container on a host of the lab, with the bridge and the NAT rules that Docker sets up.

use std::process::Command;

use chaos_tests::lab::{Host, has_ipv6, tool_path};

/// Connects the namespace `$1` to a new bridge. The reverse path filter is strict, as on RHEL.
const BRIDGE_SH: &str = r#"
ip link add docker0 up type bridge
ip link add veth0 up master docker0 type veth peer name eth0 netns "$1"
ip addr add 172.17.0.1/16 dev docker0
ip -n "$1" addr add 172.17.0.2/16 dev eth0
ip -n "$1" link set eth0 up
ip -n "$1" route add default via 172.17.0.1
sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=1
nft -f - <<END
table inet docker {
  chain published {
  }
  chain arriving {
    type nat hook prerouting priority -100
    iifname != docker0 fib daddr type local jump published
  }
  chain own {
    type nat hook output priority -100
    fib daddr type local jump published
  }
  chain leaving {
    type nat hook postrouting priority 100
    iifname docker0 oifname != docker0 masquerade
  }
}
END
"#;

const IPV6_SH: &str = r#"
ip addr add fd00:172:17::1/64 dev docker0 nodad
ip -n "$1" addr add fd00:172:17::2/64 dev eth0 nodad
ip -n "$1" route add default via fd00:172:17::1
sysctl -qw net.ipv6.conf.all.forwarding=1
"#;

/// A container's network namespace. Dropping it removes the namespace.
pub(super) struct Container(String);

impl Container {
    pub(super) fn start(host: &Host<'_>) -> Self {
        let container = Self(format!("{}-box", host.namespace()));
        assert!(container.netns("add"), "cannot create {}", container.0);
        let script = [BRIDGE_SH, if has_ipv6() { IPV6_SH } else { "" }].concat();
        host.capture_stdout(["sh", "-ec", &script, "sh", &container.0])
            .unwrap();
        container
    }

    pub(super) fn namespace(&self) -> &str {
        &self.0
    }

    /// Publishes a TCP port on all addresses of `host`, and returns the container's namespace.
    pub(super) fn publish(&self, host: &Host<'_>, port: u16) -> &str {
        for to in ["ip to 172.17.0.2", "ip6 to fd00:172:17::2"] {
            let rule = format!("add rule inet docker published tcp dport {port} dnat {to}");
            host.capture_stdout(["nft", &rule]).unwrap();
        }
        self.namespace()
    }

    fn netns(&self, verb: &str) -> bool {
        let mut ip = Command::new(tool_path("ip").unwrap());
        let status = ip.args(["netns", verb, &self.0]).status();
        status.is_ok_and(|status| status.success())
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        self.netns("delete");
    }
}
