//! Hearing who speaks for the VIP: the passive observer, and a prober that makes every claimant speak.

use std::time::Duration;

use super::PeersError;
use super::rig::vip_of;
use crate::clock::realtime_ns;
use crate::cluster::wait_until;
use crate::lab::{Lab, LabError};
use crate::observer::{Event, Kind, Mac, Observer, Prober, SPLIT_BRAINS_MAX, split_brains};

/// How often every router that believes to hold the VIP has to say so.
const ASKED_EVERY: Duration = Duration::from_millis(2);

/// For this long only one router may have spoken before a fault, and it must have: 100 ms.
const CALM_NS: u64 = 100_000_000;

/// How long a router may take to speak alone: elections, and three advertisements of a second.
const SPEAK_MAX: Duration = Duration::from_secs(20);

/// Two voices that were heard so shortly before an end lasted to that end: a dozen questions.
const BREATH_NS: u64 = 25_000_000;

pub(super) struct Ear {
    observer: Observer,
    _prober: Prober,
}

impl Ear {
    pub(super) fn open(lab: &Lab) -> Result<Self, LabError> {
        Ok(Self {
            observer: Observer::start(lab)?,
            _prober: Prober::start(lab, vip_of(lab), ASKED_EVERY)?,
        })
    }

    /// The router that speaks, if it is the only one that has spoken lately.
    pub(super) fn speaker(&self) -> Option<Mac> {
        let (events, now) = (self.recent(), realtime_ns());
        only_owner(&events, now.saturating_sub(CALM_NS / 2), now)?;
        only_owner(&events, now.saturating_sub(CALM_NS), now)
    }

    /// Waits for a router that speaks alone.
    pub(super) fn wait_for_speaker(&self) -> Result<Mac, PeersError> {
        let what = "one router that speaks for the VIP";
        let look = || self.speaker().ok_or_else(|| "none, or several".to_owned());
        Ok(wait_until(what, SPEAK_MAX, look)?)
    }

    /// Whether a router other than `mac` has spoken since `since`.
    pub(super) fn hears_another(&self, mac: Mac, since: u64) -> bool {
        let mut later = self.recent().into_iter().filter(|event| event.at >= since);
        later.any(|event| event.source != mac)
    }

    fn recent(&self) -> Vec<Event> {
        /// More than is heard in a few times [`CALM_NS`] under the traffic of a trial.
        const RECENT: usize = 4000;
        let first = self.observer.count().saturating_sub(RECENT);
        self.observer.events_from(first)
    }

    /// Everything that was heard.
    pub(super) fn stop(self, mac: Mac, struck: u64) -> Result<Vec<Event>, PeersError> {
        let observation = self.observer.stop();
        if observation.overflow > 0 || observation.missed > 0 || !observation.complete {
            return Err(PeersError::Void("the observer missed frames".to_owned()));
        }
        let calm = struck.saturating_sub(CALM_NS);
        if only_owner(&observation.events, calm, struck) != Some(mac) {
            let what = "another router spoke right before the fault";
            return Err(PeersError::Void(what.to_owned()));
        }
        Ok(observation.events)
    }
}

/// The only router that spoke between `from` and `to`; `None` if none did, or several.
fn only_owner(events: &[Event], from: u64, to: u64) -> Option<Mac> {
    let voices = events.iter().filter(|event| event.kind != Kind::Relayed);
    let mut heard = voices.filter(|event| (from..=to).contains(&event.at));
    let first = heard.next()?.source;
    heard.all(|event| event.source == first).then_some(first)
}

/// For how many nanoseconds two routers spoke, and whether they still did at `end`.
pub(super) fn split_brain(events: &[Event], end: u64) -> (u64, bool) {
    let found = split_brains(events);
    let (Some(first), Some(last)) = (found.first(), found.last()) else {
        return (0, false);
    };
    let asked_every = u64::try_from(ASKED_EVERY.as_nanos()).unwrap_or(u64::MAX);
    let at_the_end = |at: u64| at <= end && at + BREATH_NS >= end;
    let lasts = found.len() == SPLIT_BRAINS_MAX || found.iter().any(|found| at_the_end(found.at));
    (last.at - first.at + asked_every, lasts)
}
