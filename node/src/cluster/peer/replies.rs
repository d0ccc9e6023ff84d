//! Records where this ATM's health checks get replies, and compares that with the other ATMs.
//!
//! An ATM that gets no reply asks in each Hello whether the peer has had one since. Only such an
//! answer puts the blame on this ATM. A peer without a complaint may simply not have checked yet.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::bytes::Bytes;
use proto::peer::v1;
use tokio::time::Instant;

use crate::cluster::peer::local_node::{address_from, address_to};
use crate::timing::millis;

/// The source of a reply to a health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    AnyServer,
    Vip(IpAddr),
}

#[derive(Debug, Default)]
pub(crate) struct Replies(Mutex<Records>);

#[derive(Debug, Default)]
struct Records {
    latest: BTreeMap<Source, Instant>,
    silences: BTreeMap<Source, Silence>,
}

#[derive(Debug)]
struct Silence {
    since: Instant,
    /// A silence expires, because its servers may stop or be removed.
    until: Instant,
}

impl Replies {
    /// Records a reply. That ends no silence, because it may come from a server on this host.
    pub(crate) fn note_reply(&self, source: Source) {
        self.0.lock().latest.insert(source, Instant::now());
    }

    /// Begins or continues a silence, which `lasts` unless it is noted again.
    pub(crate) fn note_silence(&self, source: Source, lasts: Duration) {
        let (mut records, since) = (self.current(), Instant::now());
        let until = since + lasts;
        let entry = records.silences.entry(source);
        entry.or_insert(Silence { since, until }).until = until;
    }

    pub(crate) fn end_silence(&self, source: Source) {
        self.0.lock().silences.remove(&source);
    }

    pub(crate) fn is_silent(&self, source: Source) -> bool {
        let records = self.0.lock();
        let silence = records.silences.get(&source);
        silence.is_some_and(|it| Instant::now() < it.until)
    }

    pub(crate) fn silent_vips(&self) -> BTreeSet<IpAddr> {
        let records = self.current();
        records.silences.keys().filter_map(|it| it.vip()).collect()
    }

    /// Forgets all VIPs except `vips`.
    pub(crate) fn keep(&self, vips: &BTreeSet<IpAddr>) {
        let stays = |source: &Source| source.vip().is_none_or(|it| vips.contains(&it));
        let mut records = self.0.lock();
        records.latest.retain(|it, _| stays(it));
        records.silences.retain(|it, _| stays(it));
    }

    /// Returns the silences for a Hello request.
    pub(crate) fn ask(&self) -> Vec<v1::Silence> {
        let encode = |(source, silence): (&Source, &Silence)| v1::Silence {
            vip: source.vip().as_ref().map(address_to).unwrap_or_default(),
            age_ms: millis(silence.since.elapsed()),
        };
        self.current().silences.iter().map(encode).collect()
    }

    /// Returns those of a peer's silences during which this ATM has had a reply, and still does.
    pub(crate) fn answer(&self, asked: &[v1::Silence]) -> Vec<Bytes> {
        let records = self.current();
        let has_reply = |silence: &&v1::Silence| {
            let source = Source::decode(&silence.vip);
            let source = source.filter(|it| !records.silences.contains_key(it));
            let latest = source.and_then(|it| records.latest.get(&it));
            latest.is_some_and(|at| at.elapsed() < Duration::from_millis(silence.age_ms))
        };
        let answered = asked.iter().filter(has_reply);
        answered.map(|it| it.vip.clone()).collect()
    }

    fn current(&self) -> parking_lot::MutexGuard<'_, Records> {
        let (mut records, now) = (self.0.lock(), Instant::now());
        records.silences.retain(|_, it| now < it.until);
        records
    }
}

/// Returns the sources that have replied to one of the `peers`, but not to this ATM.
pub(crate) fn only_to_others(peers: &[Arc<v1::HelloResponse>]) -> BTreeSet<Source> {
    let answers = peers.iter().flat_map(|it| &it.replied);
    answers.filter_map(Source::decode).collect()
}

impl Source {
    const fn vip(self) -> Option<IpAddr> {
        match self {
            Self::AnyServer => None,
            Self::Vip(vip) => Some(vip),
        }
    }

    fn decode(vip: &Bytes) -> Option<Self> {
        match vip.is_empty() {
            true => Some(Self::AnyServer),
            false => address_from(vip).map(Self::Vip),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The events are a second apart. Capitals are the peer's: `s` is a check without a reply, and
    /// `r` one with a reply.
    #[tokio::test(start_paused = true)]
    async fn an_atm_is_blamed_only_for_a_reply_that_a_peer_got_during_its_silence() {
        for (what, events, is_blamed) in [
            ("the peer gets replies", "sRs", true),
            ("the peer has just started", "sss", false),
            ("the peer has not checked since", "Rss", false),
            ("the peer gets none either", "sRSs", false),
            ("the peer gets them again", "sSRs", true),
            ("this ATM gets them again", "sRr", false),
            ("the reply was in an earlier silence", "sRrs", false),
            ("this ATM has stopped checking", "sR....", false),
        ] {
            for source in [Source::AnyServer, Source::Vip([10, 1, 0, 100].into())] {
                let (own, peer) = (Replies::default(), Replies::default());
                for event in events.chars() {
                    let atm = if event.is_uppercase() { &peer } else { &own };
                    if event.eq_ignore_ascii_case(&'s') {
                        atm.note_silence(source, Duration::from_secs(5));
                    } else if event != '.' {
                        atm.note_reply(source);
                        atm.end_silence(source);
                    }
                    peer.note_reply(Source::Vip([10, 1, 0, 101].into()));
                    tokio::time::advance(Duration::from_secs(1)).await;
                }
                let status = v1::HelloResponse {
                    replied: peer.answer(&own.ask()),
                    ..v1::HelloResponse::default()
                };
                let expected = BTreeSet::from_iter(is_blamed.then_some(source));
                assert_eq!(only_to_others(&[Arc::new(status)]), expected, "{what}");
            }
        }
    }
}
