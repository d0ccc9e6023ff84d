//! The conditions of an ATM: everything that its own detectors can find wrong
//! (docs/design/health.md).
//!
//! [`Kind::rule`] is the only place that says what a condition means. The ATM's fitness, the
//! status, the log, the metrics and docs/conditions.md are derived from it.

mod table;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use model::Instant;

use crate::fitness::Fitness;
pub use table::Kind;

/// The consequence of a condition. The most serious sorts last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// The status mentions it and stays OK. A cluster may run that way for good.
    Advice,
    /// The status is WARNING.
    Warning,
    /// The status is WARNING, and the addresses move to an ATM that is clearly better.
    Degraded,
    /// The ATM gets no addresses, but keeps those that it has.
    NotReady,
    /// The ATM cannot serve clients, and gives up its addresses if another ATM can.
    Fault,
}

impl Effect {
    /// Returns the name that the metrics and the documents use.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Advice => "advice",
            Self::Warning => "warning",
            Self::Degraded => "degraded",
            Self::NotReady => "not-ready",
            Self::Fault => "fault",
        }
    }
}

/// The way in which a condition ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fall {
    /// After this many samples in a row without it.
    Samples(u32),
    /// After one sample without it, or this long after it was last seen. The detector reports
    /// events, or cannot always take a sample.
    After(Duration),
}

/// One row of the table of conditions.
#[derive(Clone, Copy, Debug)]
pub struct Rule {
    /// The name in the API, the metrics and the log. It must not change between releases.
    pub name: &'static str,
    pub effect: Effect,
    /// The number of samples in a row that raise the condition, at least 1. Samples are counted
    /// instead of the time, so that a pause of the whole process is no fault.
    pub rise: u32,
    pub fall: Fall,
    /// True if the cause may hit all ATMs at once. The active ATM then takes twice as many samples
    /// to raise the condition and only one to clear it, so that the addresses stay where they are.
    pub may_hit_all: bool,
    /// True if the subject is an address, which is not served while this ATM has it. The status is
    /// then CRITICAL.
    pub stops_owner: bool,
    /// The kinds that explain this one, and therefore hide it.
    pub suppressed_by: &'static [Kind],
    /// The message, with the placeholders `{atm}`, `{subject}` and `{detail}`.
    pub message: &'static str,
    /// Further help for docs/conditions.md, in Markdown.
    pub help: &'static str,
}

impl Rule {
    /// Fills in the message. The values are not searched for placeholders.
    pub fn render(&self, atm: &str, subject: &str, detail: &str) -> String {
        let pieces = self.message.split(['{', '}']).enumerate();
        let filled = pieces.map(|(index, piece)| match (index % 2, piece) {
            (0, text) => text,
            (_, "atm") => atm,
            (_, "subject") => subject,
            (_, _) => detail,
        });
        filled.collect()
    }
}

impl Kind {
    /// The kinds with which an ATM serves badly, but still serves. The most serious comes first.
    pub const DEGRADATIONS: [Self; 7] = [
        Self::ClaimFailed,
        Self::PortDown,
        Self::NoRouteToClients,
        Self::Loss,
        Self::LocalCheckFailure,
        Self::DiskFailed,
        Self::DiskSlow,
    ];

    /// Looks up a kind by [`Rule::name`].
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|it| it.name() == name)
    }

    pub const fn name(self) -> &'static str {
        self.rule().name
    }

    pub const fn effect(self) -> Effect {
        self.rule().effect
    }

    /// Returns true for the kinds in [`Self::DEGRADATIONS`].
    pub fn is_degradation(self) -> bool {
        self.effect() == Effect::Degraded
    }

    /// Returns true if an ATM should give up its addresses because of this kind.
    pub const fn is_failure(self) -> bool {
        matches!(self.effect(), Effect::Degraded | Effect::Fault)
    }

    /// Returns true if this kind keeps an ATM from getting any address.
    pub fn prevents_takeover(self) -> bool {
        self.effect() >= Effect::NotReady
    }

    /// Returns true for the kinds that affect only the log.
    pub const fn is_of_disk(self) -> bool {
        matches!(self, Self::DiskFailed | Self::DiskSlow)
    }

    /// Returns true for the kinds that affect only the addresses that they name.
    pub const fn has_addresses(self) -> bool {
        matches!(
            self,
            Self::ClaimFailed | Self::PortDown | Self::NoRouteToClients | Self::LocalCheckFailure
        )
    }

    /// Returns true for the kinds that keep the other ATMs from calling this one.
    pub(crate) const fn is_of_peer_port(self) -> bool {
        matches!(self, Self::NoNewConnections | Self::PeerPortClosed)
    }

    /// Returns true if an ATM can still serve some addresses. Floating addresses need no servers,
    /// and `announce=arp` needs no BGP.
    pub(crate) const fn is_partial(self) -> bool {
        matches!(self, Self::NoServers | Self::BgpDown)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Status {
    /// The first measurements of a degradation are bad. The ATM keeps its addresses, but gets none
    /// from a degraded ATM. Operators are not told.
    Suspected,
    #[default]
    Raised,
}

/// Something that is wrong with an ATM. Its kind and subject identify it while it lasts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    pub kind: Kind,
    /// The interface, host or check that is concerned. Empty if the kind has only one.
    pub subject: String,
    pub status: Status,
    /// The time of the first sample that showed it.
    pub since: Instant,
    /// The message for operators.
    pub text: String,
    /// The VIPs that are affected, if the kind [has addresses](Kind::has_addresses).
    pub addresses: BTreeSet<IpAddr>,
}

/// The conditions of one ATM, in the order of their kinds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conditions(Vec<Condition>);

impl FromIterator<Condition> for Conditions {
    fn from_iter<T: IntoIterator<Item = Condition>>(conditions: T) -> Self {
        let mut all = Vec::from_iter(conditions);
        all.sort_by_key(|it| it.kind);
        Self(all)
    }
}

impl Conditions {
    /// Returns all conditions, including the suspected ones.
    pub fn all(&self) -> &[Condition] {
        &self.0
    }

    pub fn raised(&self) -> impl Iterator<Item = &Condition> {
        self.0.iter().filter(|it| it.status == Status::Raised)
    }

    /// Returns the message of the first raised condition of `kind`.
    pub fn text_of(&self, kind: Kind) -> Option<String> {
        self.first_text(|it| it == kind)
    }

    /// Returns why the ATM can take over no address.
    pub fn fault(&self) -> Option<String> {
        self.first_text(Kind::prevents_takeover)
    }

    /// Like [`Self::fault`], but only if the ATM should also give up the addresses that it has.
    pub fn failure(&self) -> Option<String> {
        self.first_text(|it| it.effect() == Effect::Fault)
    }

    /// Returns why the ATM cannot vote. Nothing else matters on a witness or a disabled ATM.
    pub fn vote_fault(&self) -> Option<String> {
        self.text_of(Kind::DiskFailed)
    }

    /// Returns the conditions that the status lists as notices. It shows a fault with its ATM.
    pub fn notices(&self) -> impl Iterator<Item = &Condition> {
        self.raised().filter(|it| !it.kind.prevents_takeover())
    }

    /// Returns the notices that need an operator.
    pub fn warnings(&self) -> impl Iterator<Item = &Condition> {
        self.notices()
            .filter(|it| it.kind.effect() >= Effect::Warning)
    }

    /// Returns the ATM's fitness, without its tracked checks.
    pub fn fitness(&self) -> Fitness {
        let mut fitness = Fitness::default();
        for it in &self.0 {
            match it.status {
                _ if it.kind.effect() < Effect::Degraded => continue,
                Status::Suspected => drop(fitness.unproven.insert(it.kind)),
                Status::Raised => drop(fitness.faults.insert(it.kind, it.text.clone())),
            }
            fitness.impaired.extend(&it.addresses);
        }
        fitness
    }

    fn first_text(&self, is_wanted: impl Fn(Kind) -> bool) -> Option<String> {
        let found = self.raised().find(|it| is_wanted(it.kind));
        found.map(|it| it.text.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_consistent() {
        for &kind in Kind::ALL {
            let rule = kind.rule();
            assert_eq!(Kind::from_name(rule.name), Some(kind), "the name is taken");
            assert_eq!(kind.is_degradation(), Kind::DEGRADATIONS.contains(&kind));
            let mut placeholders = rule.message.split(['{', '}']).skip(1).step_by(2);
            let is_known = |it| matches!(it, "atm" | "subject" | "detail");
            assert!(placeholders.all(is_known), "{kind:?}");
            assert!(rule.suppressed_by.iter().all(|it| *it < kind), "{kind:?}");
        }
    }

    #[test]
    fn a_value_that_looks_like_a_placeholder_stays_as_it_is() {
        let text = Kind::TrackedDown.rule().render("atm1", "{detail}", "{atm}");
        assert_eq!(text, "the tracked check `{detail}` fails: {atm}");
    }

    #[test]
    fn the_effect_decides_who_learns_of_a_condition() {
        use Status::{Raised, Suspected};
        // The columns are: fault, failure, notices, warnings, and unmet kinds in the fitness.
        for (kind, status, expected) in [
            (Kind::NoKeys, Raised, (false, false, 1, 0, 0)),
            (Kind::Mtu, Raised, (false, false, 1, 1, 0)),
            (Kind::DiskSlow, Suspected, (false, false, 0, 0, 1)),
            (Kind::DiskSlow, Raised, (false, false, 1, 1, 1)),
            (Kind::TrackedPending, Raised, (true, false, 0, 0, 1)),
            (Kind::NoCarrier, Raised, (true, true, 0, 0, 1)),
        ] {
            let all = Conditions::from_iter([Condition {
                kind,
                subject: String::new(),
                status,
                since: Instant::BOOT,
                text: String::new(),
                addresses: BTreeSet::new(),
            }]);
            let found = (
                all.fault().is_some(),
                all.failure().is_some(),
                all.notices().count(),
                all.warnings().count(),
                all.fitness().lacks().count(),
            );
            assert_eq!(found, expected, "{kind:?} {status:?}");
        }
    }
}
