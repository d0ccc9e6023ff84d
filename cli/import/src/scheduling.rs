//! Translates how a `virtual_server` chooses its servers: the scheduler, weights and persistence.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use crate::statement::{Statement, inherit, number, parse_switch};

/// The persistence timeout of IPVS, in seconds, where it is implied or has no value.
const PERSIST_DEFAULT: u32 = 360;

/// How a service shares its clients.
pub(crate) struct Scheduling {
    /// Options for the `Service` line.
    pub(crate) options: Vec<String>,
    /// The weight of each server.
    pub(crate) weights: Vec<u32>,
    /// True if only the server of the highest weight gets clients, and the others are backups.
    pub(crate) is_ranked: bool,
}

/// Translates the scheduler of `service`, and the weights of its servers `reals`.
/// `takes_turns` is set unless the service is better off with hashing while it is busy.
pub(crate) fn translate(
    service: &Statement,
    reals: &[&Statement],
    takes_turns: bool,
) -> Scheduling {
    let read = |real: &&Statement| inherit(&[real, service], "weight", number(0, 65535));
    let mut weights = Vec::from_iter(reals.iter().map(|real| read(real).unwrap_or(1)));
    review_quorum(service, &weights);
    let (mut scheduler, mut is_ranked) = ("wlc", false);
    if let Some(line) = service.find("lvs_sched|lb_algo") {
        let distinct = BTreeSet::from_iter(weights.iter().filter(|weight| **weight > 0)).len();
        if matches!(line.word(1), "rr" | "lc") && distinct > 1 {
            line.note("This scheduler ignored the weights, so all servers have the same one.");
            weights.iter_mut().for_each(|it| *it = (*it).min(1));
        }
        is_ranked = line.word(1) == "fo";
        if is_ranked && distinct < weights.iter().filter(|weight| **weight > 0).count() {
            line.todo(
                "Assumed: of servers with equal weights, the first was preferred. Compare the \
                 order of AddServer with `ipvsadm -Ln --stats`.",
            );
        }
        scheduler = choose_scheduler(service, line, takes_turns);
    }
    // ATM always passes over a server that is down, and the other schedulers have no flags.
    service.enter(
        "sh-fallback|mh-fallback|sh-port|mh-port|flag-1|flag-2|flag-3",
        1,
    );
    let options = Vec::from_iter((scheduler != "auto").then(|| format!("scheduler={scheduler}")));
    Scheduling {
        options,
        weights,
        is_ranked,
    }
}

fn choose_scheduler(service: &Statement, line: &Statement, takes_turns: bool) -> &'static str {
    match line.take(1) {
        "rr" | "wrr" if takes_turns => return "wrr",
        "rr" | "wrr" => {
            line.note(
                "The default scheduler takes turns while the service is quiet, and hashes when it \
                 is busy. For strict turns at a lower rate, write scheduler=wrr.",
            );
            return "auto";
        }
        // The three names are one bit.
        "sh" | "mh" if service.peek("sh-port|mh-port|flag-2").is_some() => return "maglev",
        "sh" | "mh" => return "sh",
        "lc" | "wlc" | "fo" => {}
        "sed" | "nq" | "twos" => {
            line.note("Like this scheduler, wlc prefers the fewest connections per weight.");
        }
        "ovf" | "dh" | "lblc" | "lblcr" => line.todo(
            "Changed: this scheduler sent the clients of an address to one server at a time, and \
             wlc shares them among all. If only one may be in use, add `backup` to the others.",
        ),
        _ => line.todo(
            "Changed: there is no such scheduler, so wlc shares the load among all. If that does \
             not suit, choose another scheduler=.",
        ),
    }
    "wlc"
}

/// Losing the quorum only brings in the sorry server and runs scripts, which have their own remark.
fn review_quorum(service: &Statement, weights: &[u32]) {
    service.enter("hysteresis", 2);
    let Some(line) = service.find("quorum") else {
        return;
    };
    let read = |word: &str| number(0, u32::MAX)(word);
    let quorum = read(line.take(1)).unwrap_or(1).max(1);
    let margin = service.peek("hysteresis").and_then(read).unwrap_or(0);
    let needed = quorum.saturating_add(margin.min(quorum - 1));
    if weights.iter().all(|it| *it == 0 || *it >= needed) {
        return;
    }
    match service.peek("sorry_server") {
        Some(_) => line.todo(
            "Changed: the fallback= now takes over only when no server is left. If too few servers \
             are worse than none, have a Notify program with events=server-down drain the rest.",
        ),
        None => line.note("Left out: without a sorry server, the remaining servers stayed in use."),
    }
}

/// Returns the options that make `service` sticky, if it is persistent. keepalived makes a service
/// persistent that has all ports, or a granularity.
pub(crate) fn translate_persistence(
    service: &Statement,
    has_all_ports: bool,
    is_ipv6: bool,
) -> Option<String> {
    let given = service.get("persistence_timeout", |word| match word {
        "" => Some(PERSIST_DEFAULT),
        _ => number(0, u32::MAX)(word),
    });
    let mask = service.get("persistence_granularity", |word| parse_mask(word, is_ipv6));
    let implied = (has_all_ports || mask.is_some()).then_some(PERSIST_DEFAULT);
    let seconds = u64::from(given.filter(|it| *it > 0).or(implied)?);
    let most = conf::PERSIST_MAX.as_secs();
    if let Some(line) = service
        .find("persistence_timeout")
        .filter(|_| seconds > most)
    {
        line.todo(
            "Changed: an idle client keeps its server for a week. scheduler=sh has no limit.",
        );
    }
    let mask = match mask {
        // A single length of up to 32 bits would be for IPv4.
        Some(bits @ ..=32) if is_ipv6 => format!(" mask=32,{bits}"),
        Some(bits) if bits < if is_ipv6 { 128 } else { 32 } => format!(" mask={bits}"),
        Some(_) | None => String::new(),
    };
    Some(format!("sticky persist={}s{mask}", seconds.min(most)))
}

fn parse_mask(word: &str, is_ipv6: bool) -> Option<u32> {
    if is_ipv6 {
        return number(1, 128)(word);
    }
    let mask = word.parse().map(Ipv4Addr::to_bits).ok()?;
    (mask != 0 && mask.leading_ones() == mask.count_ones()).then(|| mask.count_ones())
}

/// Returns true if `service` schedules each datagram, and ATM can do the same.
pub(crate) fn is_per_packet(service: &Statement, udp: bool, nat: bool, is_sticky: bool) -> bool {
    // IPVS ignores this for TCP, and a sticky client keeps its server anyway.
    let is_wanted = service.get("ops", parse_switch) == Some(true) && udp && !is_sticky;
    if let Some(line) = service.find("ops").filter(|_| is_wanted && nat) {
        line.todo(
            "Changed: all datagrams from one port of a client go to the same server. To spread \
             them, use direct or tunnel, and add `per-packet`.",
        );
    }
    is_wanted && !nat
}

/// The idle timeouts of `lvs_timeouts`, in seconds.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct IdleTimeouts {
    pub(crate) tcp: Option<u32>,
    pub(crate) udp: Option<u32>,
}

impl IdleTimeouts {
    /// Applies one router's `lvs_timeouts` lines. Where the routers differ, the first one counts.
    pub(crate) fn read(&mut self, root: &Statement) {
        let globals = root.list("global_defs").into_iter();
        for line in globals.filter_map(|block| block.find("lvs_timeouts")) {
            line.take(line.words.len());
            for pair in line.words[1..].chunks(2) {
                let seconds = pair.get(1).and_then(|word| number(0, u32::MAX)(word));
                let (kept, seconds) = match (pair[0].as_str(), seconds) {
                    // 0 keeps the present value. ATM ends a closed connection by itself.
                    (_, Some(0)) | ("tcpfin", Some(_)) => continue,
                    ("tcp", Some(seconds)) => (&mut self.tcp, seconds),
                    ("udp", Some(seconds)) => (&mut self.udp, seconds),
                    _ => {
                        line.todo("Left out: a part of this line. Set timeout= on the services.");
                        continue;
                    }
                };
                if *kept.get_or_insert(seconds.clamp(5, 604_800)) != seconds {
                    line.todo(
                        "Changed: timeout= is from 5 s to a week, and the same on all routers. \
                         Check its value on the services.",
                    );
                }
            }
        }
    }
}
