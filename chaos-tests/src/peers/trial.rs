//! One fault, and what the client and a passive observer saw of it.

use std::net::{Ipv4Addr, SocketAddr};
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::PeersError;
use super::contender::{Contender, Strike};
use super::ear::{Ear, split_brain};
use super::echo::{Echo, Outage};
use super::rig::{Rig, vip_of};
use crate::clock::realtime_ns;
use crate::cluster::eventually;
use crate::lab::{Host, LINES_PORT, connector};
use crate::lines::{Client, Options};

/// Connections where the client talks, and as many where the server does.
const CONNECTIONS: usize = 50;

/// Between two lines of the side that talks.
const INTERVAL: Duration = Duration::from_millis(50);

/// The side that listens says nothing of its own for longer than any trial takes.
const SILENCE: Duration = Duration::from_secs(60);

/// How long opening the connections may take, also where a first SYN is lost.
const OPEN_MAX: Duration = Duration::from_secs(10);

/// The VIP has to answer this long without a gap before an outage counts as over.
const STEADY: Duration = Duration::from_millis(200);

/// How long after the failover is watched: a second voice that stays shows at once.
const WATCH: Duration = Duration::from_millis(500);

/// A VIP that has not come back after this long is lost: three times the slowest peer's median.
const OUTAGE_MAX: Duration = Duration::from_secs(12);

/// The result of one trial.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Trial {
    /// Name of the [`Contender`].
    pub contender: String,
    /// What happened to it.
    pub strike: Strike,
    /// Attempts before this one that proved nothing.
    #[serde(default)]
    pub void: usize,
    /// The longest time without an answer of the VIP after the fault.
    pub outage_ns: u64,
    /// The same after the fault's end, where it ends within the trial.
    pub relief_outage_ns: Option<u64>,
    /// Whether it answered again.
    pub restored: bool,
    /// For how long two routers spoke for the VIP.
    pub split_brain_ns: u64,
    /// Whether there still were two when the fault was ended, or the trial.
    pub split_brain_to_the_end: bool,
    /// Connections where the client talks and where the server does, if the contender forwards any.
    pub talks: Option<[Talk; 2]>,
    /// When this product's new ATM was elected, had committed its ownership, had its table, got its lease and
    /// announced itself: after the fault.
    pub steps_ns: Option<[u64; 5]>,
}

/// What became of open connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Talk {
    /// How many there were.
    pub open: usize,
    /// Those that ended in order, after the fault, with no line lost, repeated or out of order.
    pub alive: usize,
    /// Median of the longest silence of each of these. The 50 ms between two lines are part of it.
    pub stall_ms: Option<u64>,
}

/// Strikes the router that speaks, `delay` after everything is calm. Afterwards the rig has to be mended;
/// the name of the struck host is put into `victim`.
pub(super) fn run(
    rig: &Rig,
    contender: &Contender,
    strike: Strike,
    delay: Duration,
    victim: &mut Option<String>,
) -> Result<Trial, PeersError> {
    let (lab, vip) = (rig.lab(), vip_of(rig.lab()));
    let client = lab.host("client")?;
    let ear = Ear::open(lab)?;
    ear.wait_for_speaker()?;
    let echo = Echo::start(&client, vip)?;
    let talks = contender.keeps_connections().then(|| open(&client, vip));
    let talks = talks.transpose()?;
    eventually("answers of the VIP before the fault", OUTAGE_MAX, || {
        echo.answers(STEADY)
    })?;
    thread::sleep(delay);
    let void = |what: &str| PeersError::Void(what.to_owned());
    let speaker = ear
        .speaker()
        .ok_or_else(|| void("the routers are not calm before the fault"))?;
    let hosts = lab.hosts();
    let struck_host = hosts.iter().find(|host| host.mac() == speaker);
    let struck_host = struck_host
        .ok_or_else(|| void("no router speaks for the VIP"))?
        .name();

    let struck = realtime_ns();
    *victim = Some(struck_host.to_owned());
    rig.strike(strike, struck_host)?;
    // After four beats, and elections, a failover that has not come does not come.
    let by = Instant::now() + contender.beat() * 4 + Duration::from_millis(500);
    settle(&echo, || {
        Instant::now() >= by || ear.hears_another(speaker, struck)
    });
    let mut relieved = None;
    if strike.is_relieved() {
        relieved = Some(realtime_ns());
        rig.relieve(struck_host)?;
        // The routers have to find each other again.
        let by = Instant::now() + contender.beat() * 2 + Duration::from_millis(300);
        settle(&echo, || Instant::now() >= by);
    }
    let ended = realtime_ns();
    let talks = talks.map(|talks| talks.map(|talk| judge(talk, struck)));
    let first = echo.longest(struck, relieved.unwrap_or(ended));
    let second = relieved.map(|relieved| echo.longest(relieved, ended));
    let events = ear.stop(speaker, struck)?;
    let (split_brain_ns, split_brain_to_the_end) = split_brain(&events, relieved.unwrap_or(ended));
    let steps = rig.ownership(struck_host).map(|ownership| {
        let steps = [
            ownership.elected_at_ns,
            ownership.committed_at_ns,
            ownership.table_at_ns,
            ownership.claimed_at_ns,
            ownership.first_arp_at_ns,
        ];
        steps.map(|at| ownership.unix_ns(at).saturating_sub(struck))
    });
    Ok(Trial {
        contender: contender.name.to_owned(),
        strike,
        void: 0,
        outage_ns: first.ns,
        relief_outage_ns: second.map(|second| second.ns),
        restored: first.over && second.is_none_or(|second: Outage| second.over),
        split_brain_ns,
        split_brain_to_the_end,
        talks,
        steps_ns: steps,
    })
}

/// Waits until `effect` shows, [`WATCH`] longer, and then until the VIP answers steadily.
fn settle(echo: &Echo, effect: impl FnMut() -> bool) {
    // What does not come true is seen in the result.
    let _ = eventually("an effect", OUTAGE_MAX, effect);
    thread::sleep(WATCH);
    let _ = eventually("steady answers", OUTAGE_MAX, || echo.answers(STEADY));
}

/// Opens the connections of both kinds.
fn open(client: &Host<'_>, vip: Ipv4Addr) -> Result<[Client; 2], PeersError> {
    let to = SocketAddr::from((vip, LINES_PORT));
    let talking = |prefix: &str, interval, server_interval| {
        let options = Options {
            prefix: prefix.to_owned(),
            server_interval: Some(server_interval),
            ..Options::new(CONNECTIONS, interval)
        };
        let talk = Client::open(options, connector(client.namespace(), to, OPEN_MAX));
        let talk = talk.map_err(|error| PeersError::Void(error.to_string()))?;
        if talk.wait_open(OPEN_MAX) {
            return Ok(talk);
        }
        let failures = talk.snapshot().open_failures;
        Err(PeersError::Void(format!(
            "connections were not opened: {failures:?}"
        )))
    };
    Ok([
        talking("c", INTERVAL, SILENCE)?,
        talking("s", SILENCE, INTERVAL)?,
    ])
}

/// Ends the connections and says how many were alive. A TCP sender pauses twice as long each time, so it tries again within as long
/// as the silence has lasted, which began no earlier than the fault.
fn judge(talk: Client, struck: u64) -> Talk {
    /// For the first pause, the lines that follow, and a busy machine.
    const MARGIN: Duration = Duration::from_secs(1);
    let since = Duration::from_nanos(realtime_ns().saturating_sub(struck));
    let report = talk.finish(since + MARGIN);
    let connections = report.per_connection.iter();
    let alive =
        connections.filter(|one| one.alive && one.lost + one.repeated + one.out_of_order == 0);
    let mut stalls: Vec<u64> = alive.map(|one| one.longest_stall_ms).collect();
    stalls.sort_unstable();
    Talk {
        open: report.opened,
        alive: stalls.len(),
        stall_ms: stalls.get(stalls.len() / 2).copied(),
    }
}
