//! The nftables table that keeps the host's other rules from being misled by a judged packet.
//!
//! The screen works without it, so a flush costs no connection. It names no address and no device,
//! and matches only our own packets, so a saved copy loads at any time and does no harm.

use dataplane_bpf::{SCREEN_MARK, SCREEN_PRIORITIES};

use super::rehearsal::SIGNATURE;

/// The family and name of the table.
pub const SCREEN_TABLE: &str = "inet atm_screen";

/// The conntrack zone of judged packets. A server on this host gets the same packet again, and must
/// not inherit its entry.
const ZONE: u16 = 7411;

/// The limit on the first packets a second to which the host's rules give a mark.
const MARKS_MAX: u32 = 1 << 18;

/// The features of the host's firewall that the table must answer. Each one that the host does not
/// use is left out, because it would turn conntrack on for all of the host's traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScreenRules {
    pub has_conntrack: bool,
    /// Whether the kernel can shorten an entry's life. No reply ever ends it.
    pub has_timeouts: bool,
    /// Whether the host translates destinations, as Docker and kube-proxy do.
    pub has_nat: bool,
}

impl ScreenRules {
    /// Returns an nftables transaction that atomically replaces the [`SCREEN_TABLE`].
    pub fn ruleset(self) -> String {
        let ends = [SCREEN_PRIORITIES.start(), SCREEN_PRIORITIES.end()];
        let priorities = ends
            .map(|it| format!("{:x}:{:x}", it >> 16, it & 0xffff))
            .join("-");
        let ours = format!("meta priority {priorities}");
        let chain = |name: &str, kind: &str, rules: &[String]| {
            let rules = rules.join("\n    ");
            format!("  chain {name} {{\n    type {kind}; policy accept;\n    {rules}\n  }}\n")
        };
        let others = format!("meta priority != {priorities} accept");
        // The host's rules see only the marks that they have set. Ours is there just for the route
        // lookup, during which a map holds theirs.
        let mut body = chain(
            "unmarked",
            "filter hook prerouting priority -1000",
            &[format!("{ours} meta mark set 0")],
        );
        let mut last = vec![others.clone()];
        if self.has_conntrack {
            let zone = format!("{ours} ct state != untracked ct zone set {ZONE}");
            body += &chain("zone", "filter hook prerouting priority -210", &[zone]);
        }
        if self.has_conntrack && self.has_timeouts {
            for (protocol, state) in [("tcp", "syn_sent"), ("udp", "unreplied")] {
                body += &format!(
                    "  ct timeout brief_{protocol} {{\n    protocol {protocol}; l3proto ip; \
                     policy = {{ {state}: 1 }}\n  }}\n"
                );
                last.push(format!(
                    "meta l4proto {protocol} ct timeout set \"brief_{protocol}\""
                ));
            }
        }
        let route = format!("meta mark set {SCREEN_MARK:#x} accept");
        last.push(format!("meta mark 0 {route}"));
        let entry = "@marks { meta priority : meta mark }";
        last.push(format!("add {entry} {route}"));
        let restore = [
            others,
            "meta mark set 0".to_owned(),
            format!("meta mark set meta priority map @marks delete {entry}"),
        ];
        body += &format!(
            "  map marks {{\n    type classid : mark; size {MARKS_MAX}; flags dynamic, timeout; timeout 1s\n  }}\n"
        );
        // Without its mark, a packet could escape the rule that is meant for it.
        last.push("drop".to_owned());
        body += &chain("restored", "filter hook input priority -2000", &restore);
        if self.has_nat {
            // The first translation wins, even one that changes nothing.
            let keep = ["ip", "ip6"].map(|ip| format!("{ours} dnat {ip} to {ip} daddr"));
            body += &chain("untranslated", "nat hook prerouting priority -199", &keep);
        }
        body += &chain("routed", "filter hook prerouting priority 1000", &last);
        // The reply to a rehearsal must not leave the host. An ICMP error quotes the signature.
        let rejections = [
            format!(
                "tcp ackseq {} tcp flags & (rst | syn) != 0 drop",
                SIGNATURE + 1
            ),
            format!("meta l4proto icmp @th,288,32 {SIGNATURE:#x} drop"),
            format!("meta l4proto ipv6-icmp @th,448,32 {SIGNATURE:#x} drop"),
        ];
        body += &chain(
            "rehearsals",
            "filter hook output priority -310",
            &rejections,
        );
        let table = SCREEN_TABLE;
        format!("table {table} {{}}\ndelete table {table}\ntable {table} {{\n{body}}}\n")
    }
}
