//! Converts the observer's results into facts of a history.

use std::collections::BTreeMap;

use super::{ActivePeriod, Op, SplitBrain};
use crate::lab::format_mac;
use crate::observer::{Detector, Mac};

/// Returns the active periods and split brains with their times. `realtime_offset_ns` is
/// CLOCK_REALTIME, which stamps the frames, minus CLOCK_MONOTONIC. `names` maps MAC addresses to
/// ATMs.
pub(crate) fn facts(
    detector: Detector,
    realtime_offset_ns: i128,
    names: &BTreeMap<Mac, String>,
) -> Vec<(u64, Op)> {
    let at = |realtime: u64| u64::try_from(i128::from(realtime) - realtime_offset_ns).unwrap_or(0);
    let name = |mac: Mac| names.get(&mac).cloned().unwrap_or_else(|| format_mac(mac));
    let (periods, contradictions) = detector.end();
    let periods = periods.into_iter().map(|period| {
        let fact = ActivePeriod {
            vip: period.vip,
            atm: name(period.mac),
            first_ns: at(period.first),
            last_ns: at(period.last),
            frames: period.frames,
        };
        (fact.last_ns, Op::ActivePeriod(Box::new(fact)))
    });
    let contradictions = contradictions.into_iter().map(|found| {
        let fact = SplitBrain {
            vip: found.vip,
            owner: name(found.owner),
            other: name(found.other),
            how: found.kind,
        };
        (at(found.at), Op::SplitBrain(Box::new(fact)))
    });
    periods.chain(contradictions).collect()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::observer::{Event, Evidence, Kind};

    #[test]
    fn periods_and_split_brains_become_facts_on_the_axis_of_the_run() {
        const OFFSET: u64 = 1_700_000_000_000_000_000;
        let (one, two) = ([2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 0xab]);
        let mut detector = Detector::default();
        for (at, source, kind) in [
            (10, one, Kind::GratuitousArp),
            (20, one, Kind::Tunnelled),
            (30, two, Kind::Tunnelled),
        ] {
            detector.observe(&Event {
                at: OFFSET + at,
                source,
                vip: Ipv4Addr::new(10, 1, 0, 100),
                kind,
                flow: None,
            });
        }
        let names = BTreeMap::from([(one, "atm1".to_owned())]);
        let facts = facts(detector, OFFSET.into(), &names);
        let [
            (20, Op::ActivePeriod(first)),
            (30, Op::ActivePeriod(second)),
            (30, Op::SplitBrain(found)),
        ] = &facts[..]
        else {
            panic!("{facts:?}")
        };
        assert_eq!((first.atm.as_str(), first.first_ns), ("atm1", 10));
        let second = (second.atm.as_str(), second.frames);
        assert_eq!(second, ("02:00:00:00:00:ab", 1));
        assert_eq!(found.how, Evidence::Sent(Kind::Tunnelled));
    }
}
