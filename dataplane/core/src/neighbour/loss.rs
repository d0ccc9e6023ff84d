//! Measures the frame loss on an interface, from the replies to ARP requests and neighbour
//! solicitations (docs/design/packets.md).
//!
//! A lost reply does not tell whose link lost it, so two neighbours are compared. The loss is
//! attributed to this interface only if both show it. Extra requests are sent only during a
//! measurement, which starts when a neighbour is heard after a miss.
//!
//! A switch that limits the rate of ARP also causes misses, and extra requests would cause more. So
//! a measurement first pings the other ATMs, and ends there if one of them answers every ping.
//! Unanswered pings never count as loss, because a firewall may drop them.
//!
//! On a routed link without other ATMs, the router may be the only neighbour. Loss at either end of
//! that link hurts this ATM's clients, so the router alone is measured there.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use model::Instant;

use crate::MacAddr;

/// The interval between two requests to one neighbour during a measurement.
const INTERVAL: Duration = Duration::from_millis(300);

/// The interval between two pings to one ATM, which is also the time that it gets to reply.
const PING_INTERVAL: Duration = Duration::from_millis(100);

/// A request that follows an unanswered one this closely does not show that the first was lost.
const REPLY_TIME: Duration = Duration::from_millis(50);

/// The pause after a measurement. It limits the requests that another host's bad link causes.
const PAUSE: Duration = Duration::from_secs(5);

/// The number of latest results that are kept for each neighbour.
const WINDOW: u32 = u16::BITS;

/// A neighbour is judged this early if it has answered all of its first requests, or none.
const FIRST_SAMPLES: u32 = 6;

/// A neighbour is lossy with this many misses in its window. At a loss of 4 % per round trip, that
/// happens in one window of 3,000.
const MISSES_MIN: u32 = 5;

/// The misses must also fall into this many separate runs, because a single run is an outage.
const RUNS_MIN: u32 = 2;

/// The result of measuring the loss on an interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Loss {
    /// No loss is known.
    #[default]
    Low,
    /// Two neighbours have missed a request, and the measurement continues.
    Suspected,
    /// Two neighbours have missed about a third of the requests or more.
    High,
}

/// The loss measurement of one interface.
#[derive(Debug, Default)]
pub(crate) struct LossMeter {
    /// The known neighbours. A measurement asks the first two that are not silent.
    hosts: Vec<Host>,
    /// The default router, if no other ATM is on this link.
    router: Option<IpAddr>,
    /// The time of the next step, while a measurement runs.
    due: Option<Instant>,
    /// Set from the start of a measurement until every ATM has missed a ping.
    pings: Option<Pings>,
    paused_until: Instant,
    loss: Loss,
}

#[derive(Debug, Default)]
struct Pings {
    rounds: u32,
    /// The ATMs that were pinged in the last round, and whether each has replied.
    asked: Vec<(Ipv4Addr, bool)>,
}

#[derive(Clone, Copy, Debug)]
struct Host {
    address: IpAddr,
    mac: Option<MacAddr>,
    asked_at: Instant,
    is_awaited: bool,
    /// A bit for each result, which is set for a miss. The lowest bit is the latest result.
    misses: u16,
    /// The number of results in `misses`.
    samples: u32,
}

impl Host {
    const fn new(address: IpAddr) -> Self {
        Self {
            address,
            mac: None,
            asked_at: Instant::BOOT,
            is_awaited: false,
            misses: 0,
            samples: 0,
        }
    }

    /// Records a result. Returns true if it refutes that the host is silent or lossless.
    fn record(&mut self, is_miss: bool) -> bool {
        let is_refuted = if is_miss {
            self.is_lossless()
        } else {
            self.is_silent()
        };
        self.misses = self.misses << 1 | u16::from(is_miss);
        self.samples = WINDOW.min(self.samples + 1);
        is_refuted
    }

    const fn is_silent(&self) -> bool {
        self.samples >= FIRST_SAMPLES && self.misses.count_ones() == self.samples
    }

    const fn is_lossless(&self) -> bool {
        self.samples >= FIRST_SAMPLES && self.misses == 0
    }

    const fn loss(&self) -> Loss {
        let ended_runs = (self.misses >> 1 & !self.misses).count_ones();
        match self.misses.count_ones() {
            0 => Loss::Low,
            MISSES_MIN.. if ended_runs >= RUNS_MIN => Loss::High,
            _ => Loss::Suspected,
        }
    }
}

impl LossMeter {
    pub(crate) const fn loss(&self) -> Loss {
        self.loss
    }

    pub(crate) const fn poll_timeout(&self) -> Option<Instant> {
        self.due
    }

    /// Sets the neighbours that may be compared, the preferred ones first.
    pub(crate) fn set_hosts(&mut self, addresses: impl Iterator<Item = IpAddr>) {
        let before = std::mem::take(&mut self.hosts);
        for address in addresses {
            if self.find(address).is_none() {
                let known = before.iter().find(|it| it.address == address);
                self.hosts
                    .push(known.copied().unwrap_or(Host::new(address)));
            }
        }
    }

    /// Sets the default router of a link without other ATMs. Call this about once a second, after
    /// [`Self::set_hosts`]. Returns the request to send, because no other probe would show a miss.
    pub(crate) fn watch_router(
        &mut self,
        router: Option<IpAddr>,
        now: Instant,
    ) -> Option<(IpAddr, Option<MacAddr>)> {
        self.router = router;
        let host = *self.find(router?)?;
        // A router that has not replied since the last measurement is down, and not lossy.
        if host.is_awaited && host.mac.is_some() {
            self.start(now);
        }
        // A router that does not reply may have a new MAC address.
        let mac = host.mac.filter(|_| !host.is_awaited);
        self.due.is_none().then_some((host.address, mac))
    }

    /// Records a request that was sent for another purpose, so that its reply is no surprise.
    pub(crate) fn record_request(&mut self, address: IpAddr, now: Instant) {
        let Some(host) = self.find(address) else {
            return;
        };
        let is_miss = host.is_awaited && now >= host.asked_at + REPLY_TIME;
        (host.asked_at, host.is_awaited) = (now, true);
        if is_miss && host.record(true) {
            self.resume(now);
        }
    }

    /// Records a reply. The first one after a miss starts a measurement.
    pub(crate) fn record_reply(&mut self, address: IpAddr, mac: MacAddr, now: Instant) {
        let Some(host) = self.find(address).filter(|it| it.is_awaited) else {
            return;
        };
        let has_missed = host.misses & 1 == 1;
        (host.mac, host.is_awaited) = (Some(mac), false);
        if host.record(false) {
            self.resume(now);
        }
        if has_missed {
            self.start(now);
        }
    }

    /// Records an ARP request from `address`. It starts a measurement if that host owes a reply,
    /// because the host is then not simply down.
    pub(crate) fn record_activity(&mut self, address: IpAddr, now: Instant) {
        let owes_reply = |it: &mut Host| it.is_awaited && now >= it.asked_at + INTERVAL;
        if self.find(address).is_some_and(owes_reply) {
            self.start(now);
        }
    }

    fn start(&mut self, now: Instant) {
        if self.due.is_none() && now >= self.paused_until {
            (self.due, self.pings) = (Some(now), Some(Pings::default()));
            self.discard_results();
        }
    }

    /// Continues a measurement that has just ended. On a lossy link, one measurement in ten ends
    /// early because a neighbour happens to answer all of its first requests, or none.
    fn resume(&mut self, now: Instant) {
        if now < self.paused_until {
            self.due.get_or_insert(now);
        }
    }

    /// Ends the measurement and discards its results. Used when this ATM may have dropped the
    /// replies itself.
    pub(crate) fn abort(&mut self, now: Instant) {
        if self.due.is_some() {
            self.stop(now);
            self.discard_results();
        }
    }

    fn stop(&mut self, now: Instant) {
        (self.loss, self.due, self.paused_until) = (Loss::Low, None, now + PAUSE);
    }

    fn discard_results(&mut self) {
        for host in &mut self.hosts {
            *host = Host::new(host.address);
        }
    }

    /// Returns those of the other `atms` to ping now. Call this before each [`Self::step`].
    pub(crate) fn ping(
        &mut self,
        atms: impl Iterator<Item = (MacAddr, Ipv4Addr)>,
        now: Instant,
    ) -> Vec<(MacAddr, Ipv4Addr)> {
        let is_due = self.due.is_some_and(|due| due <= now);
        let Some(Pings { rounds, asked }) = self.pings.take_if(|_| is_due) else {
            return Vec::new();
        };
        let lossless = atms.filter(|(_, atm)| rounds == 0 || asked.contains(&(*atm, true)));
        let lossless = Vec::from_iter(lossless);
        if lossless.is_empty() {
            return Vec::new();
        }
        if rounds == WINDOW {
            // No pause follows, because no ARP was sent.
            self.due = None;
            return Vec::new();
        }
        self.due = Some(now + PING_INTERVAL);
        self.pings = Some(Pings {
            rounds: rounds + 1,
            asked: lossless.iter().map(|(_, atm)| (*atm, false)).collect(),
        });
        lossless
    }

    pub(crate) fn record_ping_reply(&mut self, from: Ipv4Addr) {
        for (atm, has_replied) in self.pings.iter_mut().flat_map(|it| &mut it.asked) {
            *has_replied |= *atm == from;
        }
    }

    /// Advances the measurement. Returns the neighbours to ask now, each with its MAC address if
    /// the request can be unicast.
    pub(crate) fn step(&mut self, now: Instant) -> Vec<(IpAddr, Option<MacAddr>)> {
        if self.due.is_none_or(|due| now < due) {
            return Vec::new();
        }
        let answering = self.hosts.iter().filter(|it| !it.is_silent());
        let router = answering.clone().find(|it| Some(it.address) == self.router);
        let (needed, compared) = match router {
            Some(router) => (1, vec![*router]),
            None => (2, answering.take(2).copied().collect()),
        };
        if compared.len() < needed || compared.iter().any(Host::is_lossless) {
            self.stop(now);
            return Vec::new();
        }
        // High loss stays in effect until a neighbour has answered a whole window.
        if self.loss != Loss::High {
            // Any two neighbours count. The tie-breaker is often asked far more than the others.
            let judged = router.map_or(&self.hosts[..], |_| &compared[..]);
            let answering = judged.iter().filter(|it| !it.is_silent());
            let mut losses = Vec::from_iter(answering.map(Host::loss));
            losses.sort_unstable();
            self.loss = losses[losses.len() - needed];
        }
        self.due = Some(now + INTERVAL);
        let due = compared.iter().filter(|it| now >= it.asked_at + INTERVAL);
        let asked = Vec::from_iter(due.map(|it| (it.address, it.mac)));
        for (address, _) in &asked {
            self.record_request(*address, now);
        }
        asked
    }

    fn find(&mut self, address: IpAddr) -> Option<&mut Host> {
        self.hosts.iter_mut().find(|it| it.address == address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Probes the first of `hosts` every 900 ms for a minute. Each host answers its requests by
    /// repeating a pattern, in which `x` is a miss. Returns the worst result, the last result, and
    /// the number of extra requests.
    fn run(hosts: &[&str]) -> (Loss, Loss, usize) {
        run_with_pings(hosts, &[])
    }

    /// Like [`run`], but the first hosts are ATMs that answer pings by the patterns in `pings`.
    fn run_with_pings(hosts: &[&str], pings: &[&str]) -> (Loss, Loss, usize) {
        let atms = (0..).map(|host| (MacAddr::ZERO, Ipv4Addr::new(10, 0, 0, host)));
        let mut pings = Vec::from_iter(atms.zip(pings.iter().map(|it| it.chars().cycle())));
        let (mut meter, mut worst, mut extra) = (LossMeter::default(), Loss::Low, 0);
        let address = |host: u8| IpAddr::from([10, 0, 0, host]);
        let patterns = hosts.iter().map(|it| it.chars().cycle());
        let mut patterns = Vec::from_iter((0..).map(address).zip(patterns));
        meter.set_hosts(patterns.iter().map(|(address, _)| *address));
        for tick in 1..=600 {
            let now = Instant::BOOT + Duration::from_millis(100) * tick;
            let pinged = meter.ping(pings.iter().map(|it| it.0), now);
            for (atm, pattern) in pings.iter_mut().filter(|it| pinged.contains(&it.0)) {
                if pattern.next() != Some('x') {
                    meter.record_ping_reply(atm.1);
                }
            }
            let mut asked = Vec::from_iter(meter.step(now).into_iter().map(|it| it.0));
            extra += asked.len();
            if tick % 9 == 0 {
                meter.record_request(address(0), now);
                asked.push(address(0));
            }
            for (address, pattern) in patterns.iter_mut().filter(|it| asked.contains(&it.0)) {
                if pattern.next() != Some('x') {
                    meter.record_reply(*address, MacAddr([2, 0, 0, 0, 0, 1]), now);
                }
            }
            worst = worst.max(meter.loss());
        }
        (worst, meter.loss(), extra)
    }

    #[test]
    fn loss_is_this_interfaces_only_if_two_neighbours_show_it() {
        let outage = format!("x.{}{}", "x".repeat(8), ".".repeat(200));
        for (hosts, worst) in [
            (&["x.", ".xx."][..], Loss::High),
            (&["x.", "x", "x."], Loss::High),
            (&["x.", "."], Loss::Low),
            (&["x."], Loss::Low),
            (&["x....", "x...."], Loss::Suspected),
            (&[&outage, &outage], Loss::Suspected),
        ] {
            assert_eq!(run(hosts).0, worst, "{hosts:?}");
        }
    }

    #[test]
    fn lost_arp_causes_no_further_arp_while_one_atm_answers_every_ping() {
        for pings in [[".", "."], ["x", "."], [".", "..x"]] {
            let result = run_with_pings(&["x.", "x."], &pings);
            assert_eq!(result, (Loss::Low, Loss::Low, 0), "{pings:?}");
        }
    }

    #[test]
    fn arp_decides_once_every_atm_has_missed_a_ping() {
        for pings in [["x", "x"], ["x.", ".x"], ["........x", "x"]] {
            assert_eq!(run_with_pings(&["x.", "x."], &pings).0, Loss::High);
            assert_eq!(run_with_pings(&["x.", "."], &pings).0, Loss::Low);
        }
    }

    #[test]
    fn a_neighbour_that_is_asked_for_another_purpose_counts_too() {
        for (second, expected) in [("x....", Loss::High), (".", Loss::Low)] {
            let (mut meter, mut last) = (LossMeter::default(), Loss::Low);
            let hosts = [1, 2, 3].map(|host| IpAddr::from([10, 0, 0, host]));
            let mut patterns = ["x.", second, "x."].map(|it| it.chars().cycle());
            meter.set_hosts(hosts.into_iter());
            for tick in 1..=50 {
                let now = Instant::BOOT + Duration::from_millis(100) * tick;
                let asked = Vec::from_iter(meter.step(now).into_iter().map(|it| it.0));
                meter.record_request(hosts[2], now);
                for (host, pattern) in hosts.into_iter().zip(&mut patterns) {
                    if (host == hosts[2] || asked.contains(&host)) && pattern.next() != Some('x') {
                        meter.record_reply(host, MacAddr([2, 0, 0, 0, 0, 1]), now);
                    }
                }
                last = meter.loss();
            }
            assert_eq!(last, expected, "{second}");
        }
    }

    #[test]
    fn the_router_alone_shows_the_loss_on_a_link_without_other_atms() {
        for (pattern, expected) in [("x.", Loss::High), (".", Loss::Low), ("x", Loss::Low)] {
            let (mut meter, router) = (LossMeter::default(), IpAddr::from([10, 0, 0, 254]));
            let (mut replies, mut worst) = (pattern.chars().cycle(), Loss::Low);
            meter.set_hosts([router].into_iter());
            for tick in 1..=100 {
                let now = Instant::BOOT + Duration::from_millis(100) * tick;
                let routine = tick % 10 == 0 && meter.watch_router(Some(router), now).is_some();
                if routine {
                    meter.record_request(router, now);
                }
                if (routine || !meter.step(now).is_empty()) && replies.next() != Some('x') {
                    meter.record_reply(router, MacAddr([2, 0, 0, 0, 0, 1]), now);
                }
                worst = worst.max(meter.loss());
            }
            assert_eq!(worst, expected, "{pattern}");
        }
    }

    #[test]
    fn a_request_from_a_neighbour_that_owes_a_reply_starts_a_measurement() {
        let (mut meter, host) = (LossMeter::default(), IpAddr::from([10, 0, 0, 1]));
        meter.set_hosts([host].into_iter());
        meter.record_request(host, Instant::BOOT);
        for (after, starts) in [(REPLY_TIME, false), (INTERVAL, true)] {
            meter.record_activity(host, Instant::BOOT + after);
            assert_eq!(meter.poll_timeout().is_some(), starts);
        }
    }

    /// Two other ATMs are probed every 500 ms. Returns the time until the loss counts as high, if
    /// a third of the frames is lost in each direction.
    fn time_to_notice(seed: u64) -> Duration {
        let (mut meter, mut state) = (LossMeter::default(), seed);
        let atms = [1, 2].map(|host| IpAddr::from([10, 0, 0, host]));
        meter.set_hosts(atms.into_iter());
        let mut is_answered = || {
            // Knuth's MMIX generator.
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (state >> 32) % 9 < 4
        };
        let resolved = [1, 2].map(|host| (MacAddr::ZERO, Ipv4Addr::new(10, 0, 0, host)));
        let mut elapsed = Duration::ZERO;
        while meter.loss() != Loss::High {
            elapsed += Duration::from_millis(100);
            let now = Instant::BOOT + elapsed;
            for (_, atm) in meter.ping(resolved.into_iter(), now) {
                if is_answered() {
                    meter.record_ping_reply(atm);
                }
            }
            let mut asked = Vec::from_iter(meter.step(now).into_iter().map(|it| it.0));
            for atm in atms
                .into_iter()
                .filter(|_| elapsed.as_millis().is_multiple_of(500))
            {
                meter.record_request(atm, now);
                asked.push(atm);
            }
            for atm in asked {
                if is_answered() {
                    meter.record_reply(atm, MacAddr([2, 0, 0, 0, 0, 1]), now);
                }
            }
        }
        elapsed
    }

    #[test]
    fn a_chance_run_of_replies_or_misses_does_not_hide_the_loss() {
        let mut times = Vec::from_iter((0..1000).map(time_to_notice));
        times.sort_unstable();
        assert!(times[990] < Duration::from_secs(10), "{:?}", times[990]);
    }

    #[test]
    fn high_loss_ends_after_a_window_of_replies() {
        let repaired = format!("{}{}", "x.".repeat(20), ".".repeat(200));
        let (worst, last, _) = run(&[&repaired, &repaired]);
        assert_eq!((worst, last), (Loss::High, Loss::Low));
    }

    #[test]
    fn a_working_or_dead_neighbour_causes_no_requests_and_a_lossy_one_few() {
        assert_eq!((run(&[".", "."]).2, run(&["x", "."]).2), (0, 0));
        assert!(run(&["x.", "."]).2 < 120);
    }
}
