//! Injects one fault, and records its effect on the client and on the wire.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use chaos_tests::clock::realtime_ns;
use chaos_tests::cluster::{eventually, wait_until};
use chaos_tests::lab::{LINES_PORT, Lab, connector};
use chaos_tests::lines::{Client, Options};
use chaos_tests::nemesis::Fault;
use chaos_tests::observer::{self, Event, Kind, Mac, Observer, SPLIT_BRAINS_MAX, split_brains};
use serde::{Deserialize, Serialize};

use super::contender::{Contender, Routers};
use crate::Result;
use crate::prober::{MS, Prober};

/// The number of connections on which the client sends, and of those on which the server sends.
const CONNECTIONS: usize = 50;
const LINE_INTERVAL: Duration = Duration::from_millis(50);
/// The line interval of the receiving side, which is longer than any trial.
const NEVER: Duration = Duration::from_secs(60);

/// The longest wait for the VIP: three times the median outage of the slowest contender.
const OUTAGE_MAX: Duration = Duration::from_secs(12);

/// Before a fault, exactly one router must have sent for the VIP for this long.
const CALM_NS: u64 = 100 * MS;
/// The interval of the ARP requests that make every router with the VIP reveal itself.
const ARP_INTERVAL_NS: u64 = 2 * MS;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Trial {
    pub(super) contender: String,
    pub(super) fault: String,
    /// The number of invalid attempts before this one.
    pub(super) repeats: usize,
    pub(super) outage_ns: u64,
    /// The outage after the fault was healed, unless it lasts until the end of the trial.
    pub(super) heal_outage_ns: Option<u64>,
    /// Whether the VIP came back.
    pub(super) recovered: bool,
    pub(super) split_brain_ns: u64,
    /// Whether the split brain lasted until the fault was healed or the trial ended.
    pub(super) split_brain_to_the_end: bool,
    /// The connections on which the client sends, then those on which the server sends.
    pub(super) connections: Option<[Survival; 2]>,
    /// ATM only: time from the fault to election, commit, catch-up, lease and first announcement.
    pub(super) steps_ns: Option<[u64; 5]>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Survival {
    pub(super) open: usize,
    /// Connections that closed normally, with no line lost, repeated or reordered.
    pub(super) alive: usize,
    /// The median of the surviving connections' longest stalls, including the line interval.
    pub(super) stall_ms: Option<u64>,
}

/// Injects a fault into the active router, `delay` after the VIP has become steady.
///
/// Returns the result and the faulty host, which the caller has to restore.
pub(super) fn run(
    routers: &Routers,
    contender: &Contender,
    (name, fault): (&str, &Fault),
    delay: Duration,
) -> Result<(Trial, String)> {
    let lab = routers.lab();
    let wiretap = Wiretap::start(lab)?;
    wiretap.wait_for_owner()?;
    let prober = Prober::start(lab, lab.vips()[0])?;
    let clients = contender
        .carries_connections()
        .then(|| connect(lab))
        .transpose()?;
    eventually("replies before the fault", OUTAGE_MAX, || {
        prober.is_steady()
    })?;
    thread::sleep(delay);
    let owner = wiretap.owner().ok_or("the VIP has no single owner")?;
    let victim = lab.hosts().into_iter().find(|host| host.mac() == owner);
    let victim = victim.ok_or("no router owns the VIP")?.name().to_owned();

    let injected = realtime_ns();
    routers.inject(fault, &victim)?;
    // Allow for the lost heartbeats and an election.
    let by = Instant::now() + contender.heartbeat() * 4 + Duration::from_millis(500);
    let is_successor = |event: &Event| event.at >= injected && event.source != owner;
    settle(&prober, || {
        Instant::now() >= by || wiretap.recent().iter().any(is_successor)
    });
    let is_final = [Fault::CRASH, Fault::LINK_DOWN, Fault::KILL].contains(fault);
    let healed = (!is_final).then(realtime_ns);
    if healed.is_some() {
        routers.heal(&victim)?;
        // Allow the routers to find each other again.
        let by = Instant::now() + contender.heartbeat() * 2 + Duration::from_millis(300);
        settle(&prober, || Instant::now() >= by);
    }
    let ended = realtime_ns();

    let connections = clients.map(|clients| clients.map(|client| close(client, injected)));
    let outage = prober.longest_outage(injected, healed.unwrap_or(ended));
    let heal_outage = healed.map(|healed| prober.longest_outage(healed, ended));
    let mut seen = wiretap.observer.stop();
    if seen.overflow > 0 || seen.missed > 0 || !seen.complete {
        return Err("the observer missed frames".into());
    }
    if only_sender(&seen.events, injected - CALM_NS, injected) != Some(owner) {
        return Err("another router was active just before the fault".into());
    }
    if *fault == Fault::CRASH {
        // The observer gets its copies before the cut, but a crashed host sends nothing.
        seen.events
            .retain(|event| event.source != owner || event.at < injected);
    }
    let (split_brain_ns, split_brain_to_the_end) =
        measure_split_brain(&seen.events, healed.unwrap_or(ended));
    let steps = routers.failover_steps(&victim);
    let trial = Trial {
        contender: contender.name.to_owned(),
        fault: name.to_owned(),
        repeats: 0,
        outage_ns: outage.ns,
        heal_outage_ns: heal_outage.map(|outage| outage.ns),
        recovered: outage.ended && heal_outage.is_none_or(|outage| outage.ended),
        split_brain_ns,
        split_brain_to_the_end,
        connections,
        steps_ns: steps.map(|steps| steps.map(|at| at.saturating_sub(injected))),
    };
    Ok((trial, victim))
}

/// Waits for `condition`, watches for half a second more, and waits until the VIP is steady.
fn settle(prober: &Prober, condition: impl FnMut() -> bool) {
    // A timeout is not an error here: it shows in the result.
    let _ = eventually("a failover", OUTAGE_MAX, condition);
    thread::sleep(Duration::from_millis(500));
    let _ = eventually("steady replies", OUTAGE_MAX, || prober.is_steady());
}

fn connect(lab: &Lab) -> Result<[Client; 2]> {
    let (host, vip) = (
        lab.host("client")?,
        SocketAddr::from((lab.vips()[0], LINES_PORT)),
    );
    let open = |prefix: &str, interval, server_interval| -> Result<Client> {
        let options = Options {
            prefix: prefix.to_owned(),
            server_interval: Some(server_interval),
            ..Options::new(CONNECTIONS, interval)
        };
        let client = Client::open(options, connector(host.namespace(), vip, OUTAGE_MAX))?;
        match client.wait_open(OUTAGE_MAX) {
            true => Ok(client),
            false => Err(format!("cannot connect: {:?}", client.snapshot().open_failures).into()),
        }
    };
    Ok([
        open("c", LINE_INTERVAL, NEVER)?,
        open("s", NEVER, LINE_INTERVAL)?,
    ])
}

fn close(client: Client, injected: u64) -> Survival {
    // TCP doubles its retransmission timeout, so it retries within the time since the fault.
    let since = Duration::from_nanos(realtime_ns().saturating_sub(injected));
    let report = client.finish(since + Duration::from_secs(1));
    let connections = report.per_connection.iter();
    let alive = connections.filter(|it| it.alive && it.lost + it.repeated + it.out_of_order == 0);
    let mut stalls: Vec<u64> = alive.map(|it| it.longest_stall_ms).collect();
    stalls.sort_unstable();
    Survival {
        open: report.opened,
        alive: stalls.len(),
        stall_ms: stalls.get(stalls.len() / 2).copied(),
    }
}

/// Returns the duration of the split brain in ns, and whether it lasted until `end`.
fn measure_split_brain(events: &[Event], end: u64) -> (u64, bool) {
    let found = split_brains(events);
    let (Some(first), Some(last)) = (found.first(), found.last()) else {
        return (0, false);
    };
    let is_at_end = found
        .iter()
        .any(|it| (end - 25 * MS..=end).contains(&it.at));
    (
        last.at - first.at + ARP_INTERVAL_NS,
        is_at_end || found.len() == SPLIT_BRAINS_MAX,
    )
}

/// Asks for the VIP by ARP, and captures every frame that a router sends for it.
pub(super) struct Wiretap {
    observer: Observer,
    _arp: observer::Prober,
}

impl Wiretap {
    pub(super) fn start(lab: &Lab) -> Result<Self> {
        let observer = Observer::start(lab)?;
        let _arp =
            observer::Prober::start(lab, lab.vips()[0], Duration::from_nanos(ARP_INTERVAL_NS))?;
        Ok(Self { observer, _arp })
    }

    pub(super) fn wait_for_owner(&self) -> Result<Mac> {
        let owner = || self.owner().ok_or_else(|| "none, or several".to_owned());
        Ok(wait_until(
            "one owner of the VIP",
            Duration::from_secs(20),
            owner,
        )?)
    }

    /// Returns the router that is sending for the VIP, unless another one has sent recently.
    fn owner(&self) -> Option<Mac> {
        let (events, now) = (self.recent(), realtime_ns());
        only_sender(&events, now - CALM_NS / 2, now)?;
        only_sender(&events, now - CALM_NS, now)
    }

    /// Returns the latest events: enough to cover [`CALM_NS`] several times.
    fn recent(&self) -> Vec<Event> {
        self.observer
            .events_from(self.observer.count().saturating_sub(4000))
    }
}

/// Returns the router that sent for the VIP between `from` and `to`, if exactly one did.
fn only_sender(events: &[Event], from: u64, to: u64) -> Option<Mac> {
    let mut sent = events
        .iter()
        .filter(|it| it.kind != Kind::Relayed && (from..=to).contains(&it.at));
    let first = sent.next()?.source;
    sent.all(|event| event.source == first).then_some(first)
}
