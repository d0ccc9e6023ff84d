//! Detects split brain in captured frames. No I/O.
//!
//! An ATM becomes the owner by sending gratuitous ARP. Any other frame from a non-owner is a split
//! brain. Two ATMs that announce in turn would look like a series of failovers, so regaining the
//! VIP within [`OWNERSHIP_NS_MIN`] of losing it is also reported. The exception is an ATM that had
//! already been silent for that long: with `prefer=`, a failback may directly follow a failover. If
//! the other ATM still acts as the owner, its next frame reveals the split brain.
//!
//! A new owner's kernel may use a floating address before `atmd` has announced it. This is accepted
//! only if the announcement follows within [`ANNOUNCEMENT_NS_MAX`], and no other ATM sends in
//! between.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

pub use checkers::history::Evidence;

use super::event::{Event, Kind, Mac};

/// The minimum time in which a working ATM can lose a VIP and regain it. This takes two elections.
const OWNERSHIP_NS_MIN: u64 = 100_000_000;

/// Longest time from the start of a lease to its first announcement, on a busy machine.
const ANNOUNCEMENT_NS_MAX: u64 = 1_000_000_000;

/// Maximum number of split brains reported. A broken lease would produce one per packet.
pub const SPLIT_BRAINS_MAX: usize = 1000;

/// A frame that shows two ATMs acting as owner of one VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SplitBrain {
    /// Capture time, in nanoseconds since 1970.
    pub at: u64,
    pub vip: Ipv4Addr,
    pub owner: Mac,
    pub other: Mac,
    pub kind: Evidence,
}

/// A run of consecutive frames that one ATM sent for one VIP. Times are nanoseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ActivePeriod {
    pub vip: Ipv4Addr,
    pub mac: Mac,
    pub first: u64,
    pub last: u64,
    /// Time of the first gratuitous ARP.
    pub first_claim: Option<u64>,
    pub frames: u64,
}

/// Returns the periods in which each ATM sent, sorted by start. Ignores relayed frames. `events`
/// may be unsorted.
pub fn active_periods(events: &[Event]) -> Vec<ActivePeriod> {
    detect(events).end().0
}

/// Returns the first [`SPLIT_BRAINS_MAX`] split brains, earliest first. `events` may be unsorted.
pub fn split_brains(events: &[Event]) -> Vec<SplitBrain> {
    detect(events).end().1
}

/// Sorts `events`, because frames from different CPUs may arrive out of order, and feeds them to a
/// detector.
pub(super) fn detect(events: &[Event]) -> Detector {
    let mut ordered: Vec<_> = events.iter().collect();
    ordered.sort_by_key(|event| event.at);
    let mut detector = Detector::default();
    ordered
        .into_iter()
        .for_each(|event| detector.observe(event));
    detector
}

/// Analyses frames incrementally, in time order, and reduces hours of traffic to a few periods.
///
/// The first sender is assumed to be the owner, because a capture may start at any time.
#[derive(Debug, Default)]
pub struct Detector {
    over: Vec<ActivePeriod>,
    current: BTreeMap<Ipv4Addr, ActivePeriod>,
    owners: BTreeMap<Ipv4Addr, Mac>,
    last_sent: BTreeMap<(Ipv4Addr, Mac), u64>,
    /// The last time that each ATM lost a VIP while it was still sending for that VIP.
    lost: BTreeMap<(Ipv4Addr, Mac), u64>,
    /// The first frame from the kernel of an ATM that has yet to announce the address.
    unannounced: BTreeMap<Ipv4Addr, SplitBrain>,
    found: Vec<SplitBrain>,
}

impl Detector {
    pub fn observe(&mut self, event: &Event) {
        if event.kind == Kind::Relayed {
            return;
        }
        match self.current.get_mut(&event.vip) {
            Some(period) if period.mac == event.source => period.observe(event),
            _ => self
                .over
                .extend(self.current.insert(event.vip, ActivePeriod::begin(event))),
        }
        if let Some(early) = self.unannounced.remove(&event.vip) {
            if early.other != event.source || event.at > early.at + ANNOUNCEMENT_NS_MAX {
                self.report(early);
            } else if event.kind != Kind::GratuitousArp {
                self.unannounced.insert(event.vip, early);
            }
        }
        self.last_sent.insert((event.vip, event.source), event.at);
        let owner = *self.owners.entry(event.vip).or_insert(event.source);
        if owner == event.source {
            return;
        }
        let contradiction = if event.kind == Kind::GratuitousArp {
            self.owners.insert(event.vip, event.source);
            let last_sent = self.last_sent.get(&(event.vip, owner));
            if last_sent.is_some_and(|at| event.at < at + OWNERSHIP_NS_MIN) {
                self.lost.insert((event.vip, owner), event.at);
            }
            let lost = self.lost.get(&(event.vip, event.source));
            lost.map(|at| event.at - at)
                .filter(|away| *away < OWNERSHIP_NS_MIN)
                .map(Evidence::Alternated)
        } else {
            Some(Evidence::Sent(event.kind))
        };
        let Some(kind) = contradiction else { return };
        let found = SplitBrain {
            at: event.at,
            vip: event.vip,
            owner,
            other: event.source,
            kind,
        };
        if matches!(
            event.kind,
            Kind::Sourced | Kind::ArpRequest | Kind::ArpReply
        ) {
            self.unannounced.entry(event.vip).or_insert(found);
        } else {
            self.report(found);
        }
    }

    fn report(&mut self, found: SplitBrain) {
        if self.found.len() < SPLIT_BRAINS_MAX {
            self.found.push(found);
        }
    }

    /// Returns the periods, sorted by start, and the first [`SPLIT_BRAINS_MAX`] split brains.
    pub fn end(mut self) -> (Vec<ActivePeriod>, Vec<SplitBrain>) {
        for early in std::mem::take(&mut self.unannounced).into_values() {
            self.report(early);
        }
        self.found.sort_by_key(|found| found.at);
        self.over.extend(self.current.into_values());
        self.over.sort_by_key(|period| period.first);
        (self.over, self.found)
    }
}

impl ActivePeriod {
    fn begin(event: &Event) -> Self {
        let mut period = Self {
            vip: event.vip,
            mac: event.source,
            first: event.at,
            last: event.at,
            first_claim: None,
            frames: 0,
        };
        period.observe(event);
        period
    }

    fn observe(&mut self, event: &Event) {
        self.last = event.at;
        self.frames += 1;
        if event.kind == Kind::GratuitousArp {
            self.first_claim.get_or_insert(event.at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VIP: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 100);
    const MS: u64 = 1_000_000;

    fn mac(name: char) -> Mac {
        [2, 0, 0, 0, 0, u8::try_from(name).unwrap()]
    }

    /// Parses events such as `A0!` (gratuitous ARP by A at 0 ms), `B5?` (reply), `A7>` (tunnelled),
    /// `A7<` (from a floating address) and `A7=` (relayed).
    fn parse(text: &str) -> Vec<Event> {
        let event = |word: &str| {
            let (name, rest) = word.split_at(1);
            let (time, kind) = rest.split_at(rest.len() - 1);
            Event {
                at: time.parse::<u64>().unwrap() * MS,
                source: mac(name.chars().next().unwrap()),
                vip: VIP,
                kind: match kind {
                    "!" => Kind::GratuitousArp,
                    "?" => Kind::ArpReply,
                    ">" => Kind::Tunnelled,
                    "<" => Kind::Sourced,
                    "=" => Kind::Relayed,
                    other => panic!("{other}"),
                },
                flow: None,
            }
        };
        text.split_whitespace().map(event).collect()
    }

    fn judged(text: &str) -> Vec<(u64, Evidence)> {
        split_brains(&parse(text))
            .iter()
            .map(|t| (t.at / MS, t.kind))
            .collect()
    }

    #[test]
    fn orderly_sequences_are_single_owner() {
        for (name, text) in [
            ("nothing", ""),
            ("one ATM", "A0! A0! A20! A30> A40? A100! A500! A20500!"),
            ("observation begins in the middle", "A0> A1> A2?"),
            (
                "failover",
                "A0! A5> A900> B1000! B1000! B1001> B1020! B1100! B1500!",
            ),
            (
                "failover by a third",
                "A0! A5> B1000! B1001> C2000! C2001> C2020!",
            ),
            (
                "the kernel is faster",
                "A0! A5< B1000< B1001? B1002! B1003<",
            ),
            ("there and back", "A0! A5> B1000! B1001> A1100! A1101>"),
            (
                "failback right after a failover",
                "A0! A5< B712! B732! B733< A789! A790<",
            ),
            (
                "switched over while frames are relayed",
                "A0! A5> B10! B11> A12= B13> A14=",
            ),
            (
                "out of order in the capture, in order in time",
                "B1000! A0! A5>",
            ),
        ] {
            assert_eq!(judged(text), [], "{name}");
        }
    }

    #[test]
    fn split_brains_are_found() {
        use Evidence::{Alternated, Sent};
        let tunnelled = |at| (at, Sent(Kind::Tunnelled));
        let sourced = |at| (at, Sent(Kind::Sourced));
        let alternated = |at, after_ms: u64| (at, Alternated(after_ms * MS));
        for (name, text, expected) in [
            (
                "forwards after it lost the VIP",
                "A0! A5> B10! A11>",
                vec![tunnelled(11)],
            ),
            (
                "answers after it lost the VIP",
                "A0! B1000! B1001> A5000?",
                vec![(5000, Sent(Kind::ArpReply))],
            ),
            (
                "forwards before it claims",
                "A0! A5> B10> B11!",
                vec![tunnelled(10)],
            ),
            (
                "the kernel of a stopped ATM goes on",
                "A0! A5< B1000! A1001< B1002< A1003<",
                vec![sourced(1001), sourced(1003)],
            ),
            (
                "the kernel sends while the owner does",
                "A0! B5< A6< B7!",
                vec![sourced(5)],
            ),
            (
                "the kernel sends long before the announcement",
                "A0! B5< B2000!",
                vec![sourced(5)],
            ),
            (
                "an owner never announced",
                "A0> B1> A2>",
                vec![tunnelled(1)],
            ),
            (
                "announce by turns",
                "A0! B50! A120!",
                vec![alternated(120, 70)],
            ),
            (
                "a resumed burst",
                "A0! A20! B50! B70! A100! A101>",
                vec![alternated(100, 50)],
            ),
            (
                "a stopped ATM resumes during the burst of its successor",
                "A0! A5> B1000! B1020! A1077! B1100!",
                vec![alternated(1100, 23)],
            ),
            (
                "round in three",
                "A0! B10! C20! A30!",
                vec![alternated(30, 20)],
            ),
            (
                "both to the end",
                "A0! A5> B1000! A1001> B1002> A1003>",
                vec![tunnelled(1001), tunnelled(1003)],
            ),
        ] {
            assert_eq!(judged(text), expected, "{name}");
        }
    }

    #[test]
    fn vips_are_judged_apart() {
        let mut events = parse("A0! A5>");
        let mut second = parse("B1! B6>");
        second
            .iter_mut()
            .for_each(|e| e.vip = Ipv4Addr::new(10, 1, 0, 101));
        events.extend(second);
        assert_eq!(split_brains(&events), []);
    }

    #[test]
    fn reports_are_bounded() {
        let mut text = String::from("A0! B1! ");
        for at in 2..3000 {
            text += &format!("A{at}> ");
        }
        assert_eq!(split_brains(&parse(&text)).len(), SPLIT_BRAINS_MAX);
    }

    #[test]
    fn periods_give_the_timeline_of_a_failover() {
        let found = active_periods(&parse("A0! A5> A900> A901? B1000! B1003> B1004= B1009>"));
        let [a, b] = found.as_slice() else {
            panic!("{found:?}")
        };
        assert_eq!((a.mac, a.last, a.frames), (mac('A'), 901 * MS, 4));
        assert_eq!(
            (b.mac, b.first_claim, b.frames),
            (mac('B'), Some(1000 * MS), 3)
        );
    }
}
