//! Generates a shell script that sets up the server role, for servers that do not run `atmd`.
//!
//! Invariant: the script performs its steps in the same order as the daemon. VIPs are added last
//! and removed first, so the host never answers ARP for them.

use std::fmt::Write as _;
use std::net::IpAddr;

use super::nft::{self, Devices, ServerRules, TunnelFilter};
use super::{
    ARP_ANNOUNCE, ARP_IGNORE, ARP_IGNORE_SILENT, Method, SERVER_GROUP, ServerSpec,
    TUNNEL_ADDRESSES, TUNNEL_DEVICE, TUNNEL_DEVICE_6IN4, TUNNEL_IPV6, TUNNEL_LOCAL, VIPS_MAX,
    can_be_vip, mss, tunnel_mtu,
};

/// The file that holds the original sysctl values until they are restored. A reboot clears the file
/// and resets the sysctls too.
const SAVED: &str = "/run/atm-server.sysctl";

/// The inputs from which a server setup script is generated.
#[derive(Clone, Debug)]
pub struct SetupScript<'a> {
    pub part: &'a ServerSpec,
    /// The allowed senders of tunnel packets. An empty list allows any sender.
    pub senders: &'a [IpAddr],
    /// The interface that faces the ATMs and the clients.
    pub interface: &'a str,
    /// The interface's MTU in bytes.
    pub mtu: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SetupScriptError {
    /// The interface name is invalid, or unsafe to use in a shell command.
    #[error("{0:?} is not a valid interface name; see `ip link`")]
    Interface(String),
    #[error("an MTU of {mtu} leaves no room for TCP inside the tunnel: {needed} or more is needed")]
    Mtu { mtu: u32, needed: u32 },
    #[error("{0} cannot be a VIP: choose a unicast address of the network")]
    NotUnicast(IpAddr),
    #[error("{0} VIPs are too many for one server, which can have {VIPS_MAX}")]
    TooManyVips(usize),
}

impl SetupScript<'_> {
    /// Returns the shell commands that set up the server.
    ///
    /// # Errors
    /// Fails on the same inputs that the daemon would refuse; see [`SetupScriptError`].
    pub fn commands(&self) -> Result<String, SetupScriptError> {
        let ruleset = self.checked_ruleset()?;
        let mut text = self.title("becomes the server");
        if self.part.method == Method::Nat {
            text += "#\n# It is reached only by nat, so it needs no changes.\n";
            return Ok(text + &self.gateway());
        }
        text += &format!(
            "# Run as root with `sh -e`. Safe to run again. `--undo` prints the undo script, which needs {SAVED}.\n\
             # Assign the VIPs to no interface other than lo, or the host will answer ARP for them.\n"
        );
        text += &self.gateway();
        text += &self.save();
        text += &self.suppress_arp();
        text += "# Other programs may change these sysctls, so filter ARP too, if this host can.\n";
        text += &self.change_group("default", &SERVER_GROUP.to_string());
        text += &optional_nft_heredoc(&nft::arp_ruleset(&self.part.vips));
        if let Some(ruleset) = &ruleset {
            text += REVERSE_PATH;
            text += &self.tunnel(ruleset);
        }
        text += "\n# Add the VIPs last.\nip link set lo up\n";
        for vip in &self.part.vips {
            _ = match vip {
                IpAddr::V4(vip) => writeln!(text, "ip addr replace {vip}/32 dev lo"),
                // Skip duplicate address detection, since the ATM owns the VIP. Mark the VIP as
                // deprecated so that the host never picks it as a source address.
                IpAddr::V6(vip) => writeln!(
                    text,
                    "ip addr replace {vip}/128 dev lo nodad preferred_lft 0"
                ),
            };
        }
        Ok(text)
    }

    /// Returns the shell commands that undo [`commands`](Self::commands).
    ///
    /// # Errors
    /// Fails on the same inputs as `commands`.
    pub fn undo(&self) -> Result<String, SetupScriptError> {
        let tunnelled = self.checked_ruleset()?.is_some();
        let mut text = self.title("is no longer the server");
        if self.part.method == Method::Nat {
            return Ok(text + "#\n# It is reached only by nat, so nothing was changed.\n");
        }
        text += "# Run as root with `sh -e`. Safe to run again.\n\n# Remove the VIPs first.\n";
        for vip in &self.part.vips {
            let length = if vip.is_ipv4() { 32 } else { 128 };
            _ = writeln!(
                text,
                "ip addr del {vip}/{length} dev lo 2> /dev/null || true"
            );
        }
        let table = nft::ARP_TABLE;
        text += &optional_nft_heredoc(&format!("table {table}\ndelete table {table}\n"));
        text += &self.change_group(&SERVER_GROUP.to_string(), "default");
        if tunnelled {
            text += "\n# Remove the tunnel.\n";
            for (device, _) in self.devices() {
                _ = writeln!(text, "ip link del {device} 2> /dev/null || true");
            }
            let table = nft::TABLE;
            text += &nft_heredoc(&format!("table {table}\ndelete table {table}\n"));
        }
        _ = write!(
            text,
            "\n# Restore the saved sysctls, skipping interfaces that no longer exist.\n\
             [ ! -e {SAVED} ] || {{ sysctl -q -e -p {SAVED} && rm {SAVED}; }}\n"
        );
        Ok(text)
    }

    /// Validates the inputs, and returns the nft script if the server uses a tunnel.
    fn checked_ruleset(&self) -> Result<Option<String>, SetupScriptError> {
        if !is_plain(self.interface) {
            return Err(SetupScriptError::Interface(self.interface.to_owned()));
        }
        let part = self.part;
        if part.vips.len() > VIPS_MAX {
            return Err(SetupScriptError::TooManyVips(part.vips.len()));
        }
        if let Some(vip) = part.vips.iter().find(|vip| !can_be_vip(**vip)) {
            return Err(SetupScriptError::NotUnicast(*vip));
        }
        if part.method != Method::Tunnel {
            return Ok(None);
        }
        let mtu = self.mtu;
        let mss = mss(mtu, part.address, self.has_ipv6())
            .map_err(|needed| SetupScriptError::Mtu { mtu, needed })?;
        Ok(Some(nft::ruleset(&ServerRules {
            vips: &part.vips,
            dnat_vips: &part.dnat_vips,
            ports: &part.ports,
            mss,
            kernel_tunnel: Some(TunnelFilter {
                atms: self.senders,
                devices: Devices::needed(part.address, self.has_ipv6()),
                endpoint: part.address,
            }),
            has_programs: false,
        })))
    }

    /// Returns a command that moves the interface between device groups, if it is in the first.
    fn change_group(&self, from: &str, to: &str) -> String {
        let interface = self.interface;
        format!(
            "! ip link show dev {interface} | grep -qw 'group {from}' || ip link set dev {interface} group {to}\n"
        )
    }

    fn has_ipv6(&self) -> bool {
        self.part.vips.iter().any(IpAddr::is_ipv6)
    }

    fn title(&self, what: &str) -> String {
        let (part, interface) = (self.part, self.interface);
        let method = match part.method {
            Method::Tunnel => "tunnel",
            Method::Direct => "direct",
            Method::Nat => "nat",
        };
        let mut text = format!(
            "# This host {what} {} ({}), method {method}, on {interface}",
            part.name, part.address
        );
        if part.method == Method::Tunnel {
            text += &format!(" with an MTU of {} bytes", self.mtu);
        }
        text + ".\n"
    }

    /// Returns a shell comment that shows how to route replies through the NAT gateway. The script
    /// does not change routes itself.
    fn gateway(&self) -> String {
        self.part.nat_gateway.map_or_else(String::new, |gateway| {
            format!(
                "# Replies of nat services must go through the Gateway. Set the route yourself:\n\
                 #   ip route replace default via {gateway}\n"
            )
        })
    }

    fn save(&self) -> String {
        let mut keys = Vec::new();
        for interface in ["all", self.interface] {
            for key in ["arp_ignore", "arp_announce"] {
                keys.push(format!("net/ipv4/conf/{interface}/{key}"));
            }
        }
        let filters = if self.part.method == Method::Tunnel {
            // Save the `rp_filter` value for `all` first, so that the undo script restores it
            // before relaxing the filter on individual interfaces.
            keys.push("net/ipv4/conf/all/rp_filter".to_owned());
            "\n    sysctl -a -r '^net\\.ipv4\\.conf\\..*\\.rp_filter$' 2> /dev/null"
        } else {
            ""
        };
        format!(
            "\n# Save the original sysctls on the first run.\n\
             if [ ! -e {SAVED} ]; then\n  {{\n    sysctl {}{filters}\n  }} > {SAVED}.new\n  mv {SAVED}.new {SAVED}\nfi\n",
            keys.join(" ")
        )
    }

    fn suppress_arp(&self) -> String {
        let silent = ARP_IGNORE_SILENT.map(|value| value.to_string()).join("|");
        format!(
            "\n# Suppress ARP for the VIPs; the active ATM answers for them.\n\
             for dev in all {}; do\n  \
             case $(sysctl -n net/ipv4/conf/$dev/arp_ignore) in {silent}) ;; *) sysctl -w net/ipv4/conf/$dev/arp_ignore={ARP_IGNORE} ;; esac\n  \
             [ $(sysctl -n net/ipv4/conf/$dev/arp_announce) -ge {ARP_ANNOUNCE} ] || sysctl -w net/ipv4/conf/$dev/arp_announce={ARP_ANNOUNCE}\n\
             done\n",
            self.interface
        )
    }

    fn tunnel(&self, ruleset: &str) -> String {
        let (local, ipv6) = (self.part.address, self.has_ipv6());
        let mtu = tunnel_mtu(self.mtu, local, ipv6);
        let mut text = "\n# The kernel decapsulates tunnel packets.\n".to_owned();
        let local = if local.is_ipv4() {
            text += "# The chain `steer` passes only ours to this address, so other tunnels keep working.\n";
            TUNNEL_LOCAL.into()
        } else {
            local
        };
        for (device, kind) in self.devices() {
            _ = write!(
                text,
                "ip link show dev {device} > /dev/null 2>&1 || ip link add {device} type {kind} local {local}\n\
                 ip link set {device} mtu {mtu}\n\
                 sysctl -w net/ipv4/conf/{device}/rp_filter=0\n"
            );
            if ipv6 {
                for (key, value) in TUNNEL_IPV6 {
                    _ = writeln!(text, "sysctl -w net/ipv6/conf/{device}/{key}={value}");
                }
            } else {
                // `-e` ignores the missing key on a kernel without IPv6.
                _ = writeln!(text, "sysctl -e -w net/ipv6/conf/{device}/disable_ipv6=1");
            }
            let ipv4 = self.part.vips.iter().any(IpAddr::is_ipv4);
            let is_needed = |it: &&IpAddr| if it.is_ipv4() { ipv4 } else { ipv6 };
            for address in TUNNEL_ADDRESSES.iter().filter(is_needed) {
                _ = writeln!(text, "ip addr replace {address} dev {device}");
            }
        }
        text += "\n# Clamp the MSS to fit the tunnel, and accept tunnel packets ";
        text += if self.senders.is_empty() {
            "to services only.\n# From every sender: an ATM has no known address in the IP version of the tunnel.\n"
        } else {
            "from ATMs to services only.\n"
        };
        text += &nft_heredoc(ruleset);
        for (device, _) in self.devices() {
            _ = writeln!(text, "ip link set {device} up");
        }
        text
    }

    fn devices(&self) -> Vec<(&'static str, &'static str)> {
        match Devices::needed(self.part.address, self.has_ipv6()) {
            Devices::Ipip => vec![(TUNNEL_DEVICE, "ipip")],
            Devices::IpipAndSit => vec![(TUNNEL_DEVICE, "ipip"), (TUNNEL_DEVICE_6IN4, "sit")],
            Devices::Ip6tnl => vec![(TUNNEL_DEVICE, "ip6tnl mode any")],
        }
    }
}

/// Shell commands that move reverse path filtering from `all` to the individual interfaces. The
/// kernel uses the larger of the two values, so the tunnel cannot be exempt otherwise.
const REVERSE_PATH: &str = "
# Move reverse path filtering from `all` to each interface, so that the tunnel is exempt.
strict=$(sysctl -n net/ipv4/conf/all/rp_filter)
for filter in /proc/sys/net/ipv4/conf/*/rp_filter; do
  case $filter in */atmtun[01]/*) continue ;; esac
  [ $(cat $filter) -ge $strict ] || echo $strict > $filter
done
sysctl -w net/ipv4/conf/all/rp_filter=0
";

fn nft_heredoc(transaction: &str) -> String {
    format!("nft -f - << 'END'\n{transaction}END\n")
}

fn optional_nft_heredoc(transaction: &str) -> String {
    format!("nft -f - << 'END' || true\n{transaction}END\n")
}

/// Returns true if `interface` fits IFNAMSIZ (including the NUL byte) and needs no shell quoting.
fn is_plain(interface: &str) -> bool {
    let word = |byte: u8| byte.is_ascii_alphanumeric() || b"._-:@".contains(&byte);
    (1..=15).contains(&interface.len())
        && interface.bytes().all(word)
        && !interface.starts_with(['.', '-'])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(address: &str, method: Method, vips: &[&str]) -> ServerSpec {
        ServerSpec {
            name: "serv1".to_owned(),
            address: address.parse().unwrap(),
            vips: vips.iter().map(|vip| vip.parse().unwrap()).collect(),
            dnat_vips: Vec::new(),
            ports: Default::default(),
            method,
            nat_gateway: None,
        }
    }

    fn setup<'a>(part: &'a ServerSpec, senders: &'a [IpAddr]) -> SetupScript<'a> {
        SetupScript {
            part,
            senders,
            interface: "eth0",
            mtu: 1500,
        }
    }

    /// Asserts that `text` contains all of `words`, in that order.
    fn in_order(text: &str, words: &[&str]) {
        let mut at = 0;
        for word in words {
            let found = text[at..].find(word);
            assert!(
                found.is_some(),
                "{word:?} is not there, or too early, in\n{text}"
            );
            at += found.unwrap();
        }
    }

    #[test]
    fn the_vips_come_last_and_go_first() {
        let both = ["10.1.0.100", "2001:db8::100"];
        let part = part("10.1.0.11", Method::Tunnel, &both);
        let senders = ["10.1.0.1".parse().unwrap()];
        let setup = setup(&part, &senders);
        in_order(
            &setup.commands().unwrap(),
            &[
                "> /run/atm-server.sysctl.new\n  mv",
                "in 1|2|8)",
                "arp_ignore=1",
                "arp_announce=2",
                "all/rp_filter=0",
                "ip link add atmtun0 type ipip local 240.65.84.77\n",
                "ip link set atmtun0 mtu 1480",
                "ip link add atmtun1 type sit local 240.65.84.77\n",
                "addr_gen_mode=1",
                "elements = { 10.1.0.100 }",
                "maxseg size set 1440",
                "maxseg size set 1420",
                "ip saddr @atms",
                "ip link set atmtun0 up",
                "ip link set atmtun1 up",
                "ip addr replace 10.1.0.100/32 dev lo\n",
                "ip addr replace 2001:db8::100/128 dev lo nodad preferred_lft 0",
            ],
        );
        in_order(
            &setup.undo().unwrap(),
            &[
                "ip addr del 10.1.0.100/32 dev lo",
                "ip addr del 2001:db8::100/128 dev lo",
                "ip link del atmtun0",
                "ip link del atmtun1",
                "delete table inet atm_server",
                "sysctl -q -e -p /run/atm-server.sysctl && rm",
            ],
        );
    }

    #[test]
    fn direct_needs_no_tunnel_and_nat_nothing_at_all() {
        let direct = part("10.1.0.12", Method::Direct, &["10.1.0.100"]);
        let setup_direct = setup(&direct, &[]);
        for text in [
            setup_direct.commands().unwrap(),
            setup_direct.undo().unwrap(),
        ] {
            assert!(
                !text.contains("atmtun") && !text.contains(nft::TABLE),
                "{text}"
            );
            assert!(text.contains(nft::ARP_TABLE), "{text}");
            assert!(!text.contains("rp_filter"), "{text}");
        }
        let nat = ServerSpec {
            nat_gateway: "192.168.7.1".parse().ok(),
            ..part("192.168.7.13", Method::Nat, &[])
        };
        let setup_nat = setup(&nat, &[]);
        let text = setup_nat.commands().unwrap();
        assert!(text.contains("default via 192.168.7.1"), "{text}");
        for text in [text, setup_nat.undo().unwrap()] {
            assert!(text.lines().all(|line| line.starts_with('#')), "{text}");
        }
    }

    #[test]
    fn over_ipv6_one_device_takes_both_and_unknown_atms_may_send() {
        let part = part("2001:db8::11", Method::Tunnel, &["10.1.0.100"]);
        let text = setup(&part, &[]).commands().unwrap();
        in_order(
            &text,
            &[
                "ip link add atmtun0 type ip6tnl mode any local 2001:db8::11\n",
                "mtu 1460",
                "disable_ipv6=1",
                "From every sender",
                "maxseg size set 1420",
            ],
        );
        assert!(!text.contains("!= @atms"), "{text}");
    }

    #[test]
    fn what_the_daemon_refuses_is_refused() {
        let small = part("10.1.0.11", Method::Tunnel, &["10.1.0.100"]);
        let refused = SetupScript {
            mtu: 100,
            ..setup(&small, &[])
        };
        assert_eq!(
            refused.commands(),
            Err(SetupScriptError::Mtu {
                mtu: 100,
                needed: 576
            })
        );
        let loopback = part("10.1.0.11", Method::Direct, &["127.0.0.1"]);
        assert!(matches!(
            setup(&loopback, &[]).commands(),
            Err(SetupScriptError::NotUnicast(_))
        ));
        let direct = part("10.1.0.11", Method::Direct, &["10.1.0.100"]);
        for interface in [
            "",
            "eth0; reboot",
            "averyveryverylongname",
            "..",
            "a b",
            "-r",
        ] {
            let named = SetupScript {
                interface,
                ..setup(&direct, &[])
            };
            assert!(
                matches!(named.undo(), Err(SetupScriptError::Interface(_))),
                "{interface:?}"
            );
        }
    }
}
