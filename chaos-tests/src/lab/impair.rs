//! Network impairments between sets of hosts, and the `nft` rules that implement them.
//!
//! Each named impairment has its own table, so several can be combined and removed separately.
//! In a routed lab, a bridge sees only the frames between one host and the router, so the router
//! has a table of the same name for the packets that it forwards.

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use super::error::LabError;
use super::handle::Lab;
use super::network::{self, bridge_port, bridge_ports, format_mac};
use super::place::{Network, Segment, twin};
use super::plan::PEER_PORT;
use super::record::{HostRecord, Record};

/// 100 %, in parts per million.
pub const PPM: u32 = 1_000_000;

/// Highest duplication rate. A copy may be duplicated again, so 100 % would never end.
pub const DUPLICATE_PPM_MAX: u32 = 500_000;

/// An effect on the frames from one set of hosts to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Impairment {
    pub from: Vec<String>,
    pub to: Vec<String>,
    pub frames: Frames,
    pub effect: Effect,
}

/// Selects the frames that an impairment affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Frames {
    All,
    /// Gratuitous ARP: sender and target are the same address (RFC 5227 §1.1 calls it an
    /// announcement).
    Announcements,
    /// Frames whose packet is longer than this many bytes. A GSO frame is measured unsegmented.
    LongerThan(u16),
    /// TCP segments from or to the Peer port.
    PeerPort,
}

/// Random effects on frames. The default has no effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Effect {
    /// Loss rate.
    pub drop_ppm: u32,
    /// Duplication rate, at most [`DUPLICATE_PPM_MAX`].
    pub duplicate_ppm: u32,
    /// Fixed delay. This and the fields below need the userspace switch.
    pub delay_us: u32,
    /// Largest extra random delay. It does not reorder frames.
    pub jitter_us: u32,
    /// The fraction of frames that are delayed so that later frames overtake them.
    pub reorder_ppm: u32,
    /// The extra delay of a reordered frame.
    pub reorder_us: u32,
}

impl Effect {
    /// Every frame is lost.
    pub const LOST: Self = Self {
        drop_ppm: PPM,
        duplicate_ppm: 0,
        delay_us: 0,
        jitter_us: 0,
        reorder_ppm: 0,
        reorder_us: 0,
    };

    /// Returns whether the effect needs the userspace switch.
    pub fn needs_switch(&self) -> bool {
        self.delay_us > 0 || self.jitter_us > 0 || self.reorder_ppm > 0
    }

    /// Combines two effects. Probabilities are independent, and delays add up.
    pub fn and(self, other: Self) -> Self {
        Self {
            drop_ppm: either(self.drop_ppm, other.drop_ppm),
            duplicate_ppm: either(self.duplicate_ppm, other.duplicate_ppm).min(DUPLICATE_PPM_MAX),
            delay_us: self.delay_us.saturating_add(other.delay_us),
            jitter_us: self.jitter_us.saturating_add(other.jitter_us),
            reorder_ppm: either(self.reorder_ppm, other.reorder_ppm),
            reorder_us: self.reorder_us.max(other.reorder_us),
        }
    }
}

/// Returns the probability of at least one of two independent events, in parts per million.
fn either(one: u32, other: u32) -> u32 {
    let whole = u64::from(PPM);
    let miss = |ppm: u32| whole.saturating_sub(u64::from(ppm));
    u32::try_from(whole - miss(one) * miss(other) / whole).unwrap_or(PPM)
}

impl Impairment {
    /// Drops every frame from `from` to `to`.
    pub fn cut(from: &[String], to: &[String]) -> Self {
        Self {
            from: from.to_vec(),
            to: to.to_vec(),
            frames: Frames::All,
            effect: Effect::LOST,
        }
    }

    /// Returns the impairment for the opposite direction.
    pub fn reversed(&self) -> Self {
        Self {
            from: self.to.clone(),
            to: self.from.clone(),
            ..self.clone()
        }
    }
}

impl Lab {
    /// Applies `impairments` under `name`, replacing any existing impairments with that name.
    pub fn impair(&self, name: &str, impairments: &[Impairment]) -> Result<(), LabError> {
        check_name(name)?;
        let record = self.record();
        for impairment in impairments {
            for host in impairment.from.iter().chain(&impairment.to) {
                record.host(host)?;
            }
            if impairment.effect.duplicate_ppm > DUPLICATE_PPM_MAX {
                return Err(LabError::TooManyCopies(impairment.effect.duplicate_ppm));
            }
        }
        if let Some(switch) = self.switch()? {
            switch.impair(name, impairments);
            return Ok(());
        }
        if impairments.iter().any(|i| i.effect.needs_switch()) {
            return Err(LabError::NeedsSwitch);
        }
        if let Some(router) = record.central_router() {
            let rules = router_ruleset(&record, router, name, impairments);
            network::nft(&router.namespace, &rules)?;
        }
        let there = tables(&record)?;
        network::nft(
            &record.switch(),
            &ruleset(&record, name, impairments, &there),
        )
    }

    /// Makes the bridges drop frames that match any nft expression in `matches`, until
    /// [`Self::unimpair`] is called for `name`.
    pub fn drop_frames(&self, name: &str, hook: &str, matches: &[String]) -> Result<(), LabError> {
        check_name(name)?;
        if self.switch()?.is_some() {
            return Err(LabError::NeedsBridge);
        }
        let rules: String = matches.iter().map(|it| format!("  {it} drop\n")).collect();
        let table = format!(
            "table bridge {TABLE}{name} {{\n chain {hook} {{\n  \
             type filter hook {hook} priority 0; policy accept;\n{rules} }}\n}}\n"
        );
        network::nft(&self.record().switch(), &table)
    }

    /// Returns the names of `host`'s switch ports, with the port for `eth0` first.
    pub(crate) fn switch_ports(&self, host: &str) -> Result<Vec<String>, LabError> {
        Ok(bridge_ports(self.record().host(host)?).collect())
    }

    /// Returns the name of the switch port of the interface with this number.
    pub(crate) fn switch_port(&self, host: &str, interface: usize) -> Result<String, LabError> {
        let port = self.switch_ports(host)?.into_iter().nth(interface);
        port.ok_or_else(|| LabError::NoInterface {
            host: host.to_owned(),
            interface: format!("eth{interface}"),
        })
    }

    /// Limits a switch port to `kbit` kbit/s towards its host, with a queue of ten frames. `None`
    /// removes the limit.
    pub(crate) fn limit_port(&self, port: &str, kbit: Option<u32>) -> Result<(), LabError> {
        let script = match kbit {
            Some(kbit) => format!(
                "tc qdisc add dev {port} root handle 1: tbf rate {kbit}kbit burst 3k latency 30ms\n\
                 tc qdisc add dev {port} parent 1:1 pfifo limit 10"
            ),
            None => format!("tc qdisc replace dev {port} root noqueue"),
        };
        network::in_namespace(&self.record().switch(), "sh", &["-ec", &script]).map(drop)
    }

    /// Sets whether the client network's bridge answers ARP requests on behalf of `hosts`. The
    /// bridge learns the VIPs first by ARP request, and later from gratuitous ARP.
    pub(crate) fn set_arp_cache(&self, hosts: &[String], is_on: bool) -> Result<(), LabError> {
        let record = self.record();
        let (bridge, mode) = (Segment::Cluster.bridge(), if is_on { "on" } else { "off" });
        let mut script = format!("ip address flush dev {bridge}\nip neigh flush dev {bridge}\n");
        if is_on {
            let own = Network::containing(record.host("client")?.address).host(SWITCH_HOST);
            // Keep the ARP entries after an address's owner has failed, as a fabric's control plane
            // does.
            let _ = writeln!(
                script,
                "ip address add {own}/24 dev {bridge}\n\
                 echo 1 >/proc/sys/net/ipv4/conf/{bridge}/arp_accept\n\
                 echo 600 >/proc/sys/net/ipv4/neigh/{bridge}/delay_first_probe_time"
            );
            for vip in &record.vips {
                let _ = writeln!(script, "ip neigh replace {vip} dev {bridge} use");
            }
        }
        for host in hosts {
            for port in bridge_ports(record.host(host)?) {
                let _ = writeln!(script, "bridge link set dev {port} neigh_suppress {mode}");
            }
        }
        network::in_namespace(&record.switch(), "sh", &["-ec", &script]).map(drop)
    }

    /// Removes the impairments called `name`, if there are any.
    pub fn unimpair(&self, name: &str) -> Result<(), LabError> {
        check_name(name)?;
        if let Some(switch) = self.switch()? {
            switch.unimpair(name);
            return Ok(());
        }
        let record = self.record();
        if let Some(router) = record.central_router() {
            network::nft(&router.namespace, &router_removal(name))?;
        }
        match removal(name, &tables(&record)?) {
            nothing if nothing.is_empty() => Ok(()),
            text => network::nft(&record.switch(), &text),
        }
    }

    /// Sets the carrier of all links of `host` up or down.
    pub fn set_carrier(&self, host: &str, up: bool) -> Result<(), LabError> {
        let record = self.record();
        network::set_carrier(&record, &[record.host(host)?], up)
    }

    /// Like [`Self::set_carrier`], but for a single interface of `host`.
    pub fn set_carrier_of(&self, host: &str, interface: &str, up: bool) -> Result<(), LabError> {
        let record = self.record();
        network::set_carrier_of(&record, record.host(host)?, interface, up)
    }

    /// Removes all impairments and brings all links up.
    pub fn heal_network(&self) -> Result<(), LabError> {
        let record = self.record();
        for name in self.impaired()? {
            self.unimpair(&name)?;
        }
        let all: Vec<_> = record.hosts.iter().collect();
        network::set_carrier(&record, &all, true)
    }

    /// Returns the names of the impairments in effect.
    pub fn impaired(&self) -> Result<Vec<String>, LabError> {
        if let Some(switch) = self.switch()? {
            return Ok(switch.impaired());
        }
        let tables = tables(&self.record())?;
        let bridge = tables.lines().filter_map(|line| {
            line.trim()
                .strip_prefix("table bridge ")?
                .strip_prefix(TABLE)
        });
        Ok(bridge.map(ToOwned::to_owned).collect())
    }
}

/// The last octet of the switch's own address, which it uses when it caches ARP.
const SWITCH_HOST: u8 = 250;

/// Prefix of the impairments' table names.
const TABLE: &str = "i_";

fn check_name(name: &str) -> Result<(), LabError> {
    let fits = (1..=32).contains(&name.len())
        && name
            .bytes()
            .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_');
    if fits {
        Ok(())
    } else {
        Err(LabError::BadName(name.to_owned()))
    }
}

/// Returns the output of `nft list tables` in the bridge's namespace.
fn tables(record: &Record) -> Result<String, LabError> {
    network::in_namespace(&record.switch(), "nft", &["list", "tables"])
}

/// Returns commands that delete the tables for `name`. Only tables listed in `there` are included,
/// because naming a table whose family the kernel lacks would fail the whole batch.
fn removal(name: &str, there: &str) -> String {
    let mut text = String::new();
    for family in ["bridge", "netdev"] {
        let table = format!("table {family} {TABLE}{name}");
        if there.lines().any(|line| line.trim() == table) {
            let _ = writeln!(text, "delete {table}");
        }
    }
    text
}

/// Returns the rules. Frames are dropped in the bridge and duplicated at egress, so a dropped frame
/// is never duplicated.
fn ruleset(record: &Record, name: &str, impairments: &[Impairment], there: &str) -> String {
    let mut text = removal(name, there);
    let _ = write!(
        text,
        "table bridge {TABLE}{name} {{\n chain forward {{\n  type filter hook forward priority 0; policy accept;\n"
    );
    for impairment in impairments {
        let (from, to) = (
            ports(record, &impairment.from),
            ports(record, &impairment.to),
        );
        if let (Some(from), Some(to), Some(probability)) =
            (from, to, probability(impairment.effect.drop_ppm))
        {
            let frames = match_of(record, impairment.frames);
            for frames in frames {
                let _ = writeln!(
                    text,
                    "  iifname {from} oifname {to} {frames}{probability}drop"
                );
            }
        }
    }
    text += " }\n}\n";
    for (host, rules) in copies(record, impairments) {
        let _ = write!(
            text,
            "table netdev {TABLE}{name} {{\n chain {host} {{\n  \
             type filter hook egress device \"{port}\" priority 0; policy accept;\n{rules} }}\n}}\n",
            port = bridge_port(&host)
        );
    }
    text
}

/// Returns commands that delete the router's table of `name`, whether or not it exists.
fn router_removal(name: &str) -> String {
    format!("table inet {TABLE}{name}\ndelete table inet {TABLE}{name}\n")
}

/// Returns the rules for the router of a routed lab. Omits impairments that involve the router
/// itself, because the bridges already apply those to everything it forwards.
fn router_ruleset(
    record: &Record,
    router: &HostRecord,
    name: &str,
    impairments: &[Impairment],
) -> String {
    let interfaces = |hosts: &[String]| {
        let known = hosts.iter().filter_map(|name| record.host(name).ok());
        let names = known.filter_map(|host| host.place.router_interface());
        name_set(names).filter(|_| !hosts.contains(&router.name))
    };
    let mut rules = String::new();
    for impairment in impairments {
        if let (Some(from), Some(to), Some(probability)) = (
            interfaces(&impairment.from),
            interfaces(&impairment.to),
            probability(impairment.effect.drop_ppm),
        ) && impairment.frames != Frames::Announcements
        {
            for frames in match_of(record, impairment.frames) {
                let _ = writeln!(
                    rules,
                    "  iifname {from} oifname {to} {frames}{probability}drop"
                );
            }
        }
    }
    format!(
        "{}table inet {TABLE}{name} {{\n chain forward {{\n  \
         type filter hook forward priority 0; policy accept;\n{rules} }}\n}}\n",
        router_removal(name)
    )
}

/// Returns the nft matches for frames from `sender`. In a routed lab, hosts are matched by IP
/// address, because the router rewrites the source MAC address.
fn sent_by(record: &Record, sender: &HostRecord) -> Vec<String> {
    if record.central_router().is_some() && !sender.place.router {
        let address = sender.address;
        return vec![
            format!("ip saddr {address}"),
            format!("ip6 saddr {}", twin(address)),
        ];
    }
    vec![format!("ether saddr {}", format_mac(sender.mac))]
}

/// Returns the duplication rules for each receiving host.
fn copies(record: &Record, impairments: &[Impairment]) -> Vec<(String, String)> {
    let mut chains: Vec<(String, String)> = Vec::new();
    for impairment in impairments {
        let Some(probability) = probability(impairment.effect.duplicate_ppm) else {
            continue;
        };
        for to in &impairment.to {
            let senders = impairment.from.iter().filter(|from| *from != to);
            let senders = senders.filter_map(|from| record.host(from).ok());
            for sender in senders.flat_map(|sender| sent_by(record, sender)) {
                for frames in match_of(record, impairment.frames) {
                    let rule = format!(
                        "  {sender} {frames}{probability}dup to \"{port}\"\n",
                        port = bridge_port(to),
                    );
                    match chains.iter_mut().find(|(host, _)| host == to) {
                        Some((_, rules)) => *rules += &rule,
                        None => chains.push((to.clone(), rule)),
                    }
                }
            }
        }
    }
    chains
}

/// Returns the bridge ports of all interfaces of `hosts` as an nft set.
fn ports(record: &Record, hosts: &[String]) -> Option<String> {
    let known = hosts.iter().filter_map(|name| record.host(name).ok());
    name_set(known.flat_map(bridge_ports))
}

/// Returns `names` as an nft set, or `None` if there are none.
fn name_set(names: impl Iterator<Item = String>) -> Option<String> {
    let names: Vec<String> = names.map(|name| format!("\"{name}\"")).collect();
    (!names.is_empty()).then(|| format!("{{ {} }}", names.join(", ")))
}

/// Returns the nft matches for `frames`, one per rule. nft cannot compare two fields of a frame, so
/// gratuitous ARP needs one rule per VIP.
fn match_of(record: &Record, frames: Frames) -> Vec<String> {
    match frames {
        Frames::All => vec![String::new()],
        Frames::LongerThan(bytes) => vec![format!("meta length > {bytes} ")],
        Frames::PeerPort => ["sport", "dport"]
            .map(|end| format!("tcp {end} {PEER_PORT} "))
            .to_vec(),
        Frames::Announcements => record
            .vips
            .iter()
            .map(|vip| format!("ether type arp arp saddr ip {vip} arp daddr ip {vip} "))
            .collect(),
    }
}

/// Returns the match for a probability, or `None` if it is zero.
fn probability(ppm: u32) -> Option<String> {
    match ppm {
        0 => None,
        PPM.. => Some(String::new()),
        part => Some(format!("numgen random mod {PPM} < {part} ")),
    }
}
