//! What the observer heard, as facts of a history.

use std::collections::BTreeMap;

use super::facts::{SplitBrain, Voice};
use super::op::Op;
use crate::lab::format_mac;
use crate::observer::{Hearing, Mac};

/// Voices and contradictions with their times. `realtime_offset_ns` is CLOCK_REALTIME, by which the observer stamps frames, minus
/// CLOCK_MONOTONIC; `names` are those of the ATMs.
pub(crate) fn facts(
    heard: Hearing,
    realtime_offset_ns: i128,
    names: &BTreeMap<Mac, String>,
) -> Vec<(u64, Op)> {
    let at = |realtime: u64| u64::try_from(i128::from(realtime) - realtime_offset_ns).unwrap_or(0);
    let name = |mac: Mac| names.get(&mac).cloned().unwrap_or_else(|| format_mac(mac));
    let (voices, contradictions) = heard.end();
    let voices = voices.into_iter().map(|voice| {
        let fact = Voice {
            vip: voice.vip,
            atm: name(voice.mac),
            first_ns: at(voice.first),
            last_ns: at(voice.last),
            frames: voice.frames,
        };
        (fact.last_ns, Op::Voice(Box::new(fact)))
    });
    let contradictions = contradictions.into_iter().map(|found| {
        let fact = SplitBrain {
            vip: found.vip,
            holder: name(found.holder),
            other: name(found.other),
            how: found.kind,
        };
        (at(found.at), Op::SplitBrain(Box::new(fact)))
    });
    voices.chain(contradictions).collect()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::observer::{Contradiction, Event, Kind};

    #[test]
    fn voices_and_contradictions_become_facts_on_the_axis_of_the_run() {
        const OFFSET: u64 = 1_700_000_000_000_000_000;
        let (one, two) = ([2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 0xab]);
        let mut heard = Hearing::default();
        for (at, source, kind) in [
            (10, one, Kind::GratuitousArp),
            (20, one, Kind::Tunnelled),
            (30, two, Kind::Tunnelled),
        ] {
            heard.hear(&Event {
                at: OFFSET + at,
                source,
                vip: Ipv4Addr::new(10, 1, 0, 100),
                kind,
                flow: None,
            });
        }
        let names = BTreeMap::from([(one, "atm1".to_owned())]);
        let facts = facts(heard, OFFSET.into(), &names);
        let [
            (20, Op::Voice(first)),
            (30, Op::Voice(second)),
            (30, Op::SplitBrain(found)),
        ] = &facts[..]
        else {
            panic!("{facts:?}")
        };
        assert_eq!((first.atm.as_str(), first.first_ns), ("atm1", 10));
        let second = (second.atm.as_str(), second.frames);
        assert_eq!(second, ("02:00:00:00:00:ab", 1));
        assert_eq!(found.how, Contradiction::Spoke(Kind::Tunnelled));
    }
}
