//! Keeps the last servers of a service in rotation if their checks could not ask them (ADR-0014).
//!
//! Invariant: an answer is believed, so a server that has replied "no" is never kept. Only the
//! rotation is affected. The servers are down, with their events and scripts.

use std::collections::BTreeSet;

use conf::OnDown;

use super::{Availability, CheckTarget, HealthVerdict, Outage};
use crate::ids::VirtualServiceId;

/// A server that has failed this recently is among the last. With slow checks, the time of one
/// round replaces it.
const RECENT_MS: u128 = 60_000;

/// The way in which the active ATM's latest check of a target has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The server was asked, and gave a wrong answer or none.
    Asked,
    /// The server has refused the check's own login, or the check's program could not be started.
    OfCheck,
    /// The check could not connect, and got no reply.
    Unreachable,
    /// The check's connection was refused.
    Refused,
}

impl Availability<'_> {
    /// Completes new `verdicts` so that they leave no service without a server while `works` says
    /// that its clients get through. Also releases the servers that need not be kept any longer.
    ///
    /// The second argument of `works` is true if it is enough that nothing speaks against that.
    /// `at_ms` is the Unix time of the verdicts. `failure` returns `None` for a target that this
    /// ATM has not seen fail. The result needs format level 2.
    pub fn keep_last_servers(
        self,
        verdicts: &mut Vec<HealthVerdict>,
        at_ms: u64,
        failure: impl Fn(&CheckTarget) -> Option<Failure>,
        works: impl Fn(VirtualServiceId, bool) -> bool,
    ) {
        let mut kept = BTreeSet::from_iter(self.health.kept().map(|(target, _)| target.clone()));
        let mut wanted = self.choose_kept(verdicts, &kept, at_ms, failure, works);
        for verdict in &mut *verdicts {
            verdict.is_kept = wanted.remove(&verdict.target);
            kept.remove(&verdict.target);
        }
        verdicts.extend(kept.symmetric_difference(&wanted).map(|target| {
            HealthVerdict {
                target: target.clone(),
                healthy: false,
                is_kept: wanted.contains(target),
                reason: match wanted.contains(target) {
                    true => "panic mode begins",
                    false => "panic mode ends",
                }
                .to_owned(),
            }
        }));
    }

    fn choose_kept(
        self,
        verdicts: &[HealthVerdict],
        kept: &BTreeSet<CheckTarget>,
        at_ms: u64,
        failure: impl Fn(&CheckTarget) -> Option<Failure>,
        works: impl Fn(VirtualServiceId, bool) -> bool,
    ) -> BTreeSet<CheckTarget> {
        let failed = verdicts
            .iter()
            .filter(|it| !it.healthy)
            .map(|it| &it.target);
        let names = BTreeSet::from_iter(failed.chain(kept).map(|it| it.service.as_str()));
        if names.is_empty() {
            return BTreeSet::new();
        }
        let mut after = self.health.for_forwarding();
        after.outages.clear();
        for verdict in verdicts {
            after.set_down(verdict.target.clone(), !verdict.healthy);
        }
        let (mut wanted, mut unwanted) = (BTreeSet::new(), BTreeSet::new());
        let rotations = self
            .rotations()
            .zip(after.availability(self.catalog).rotations());
        for ((id, entry, old), (.., new)) in rotations {
            let name = self.catalog.offered_as(id);
            if !names.contains(name) {
                continue;
            }
            let of_service = after
                .down
                .iter()
                .filter(|it| it.service == name && it.vip.is_none_or(|vip| vip == entry.vip));
            let failing = Vec::from_iter(of_service.filter(|it| new.offering.contains(&it.server)));
            let is_last = |target: &&CheckTarget| {
                let outage = self.health.outages.get(*target);
                outage.is_none_or(|it| it.is_kept || self.is_recent(target, it, at_ms))
            };
            let last = Vec::from_iter(failing.iter().copied().filter(is_last));
            // A firewall that bans the ATMs refuses them at the clients' port. A port that only the
            // check uses may be closed on purpose.
            let settings = self.catalog.settings(id);
            let has_one_port =
                settings.is_some_and(|it| it.check_port.is_none() && it.checks.is_empty());
            let is_shut_out = |target: &&CheckTarget| match failure(target) {
                None => kept.contains(*target),
                Some(Failure::Unreachable) => true,
                Some(Failure::Refused) => has_one_port,
                Some(Failure::Asked | Failure::OfCheck) => false,
            };
            let has_begun = failing.iter().any(|it| kept.contains(it));
            let may_begin = old.share.iter().any(|it| it.1 > 0)
                && new.share.iter().all(|it| it.1 == 0)
                && self.may_panic(id);
            // Beside a server that the check does reach, one that it does not is simply dead.
            let are_shut_out = may_begin && last.iter().all(is_shut_out) && works(id, has_begun);
            let is_unasked = |target: &&CheckTarget| match failure(target) {
                _ if are_shut_out => true,
                None => kept.contains(*target),
                Some(found) => found == Failure::OfCheck,
            };
            let unasked = last.iter().copied().filter(is_unasked);
            let unasked = BTreeSet::from_iter(unasked.filter(|_| may_begin && works(id, true)));
            unwanted.extend(failing.into_iter().filter(|it| !unasked.contains(it)));
            wanted.extend(unasked);
        }
        // Two pools may share the check of a server's own address.
        wanted.difference(&unwanted).copied().cloned().collect()
    }

    /// Returns false if a failing server must get no clients, or if a part's program decides that.
    fn may_panic(self, id: VirtualServiceId) -> bool {
        let catalog = self.catalog;
        catalog.pooled(id).is_none()
            && !catalog.is_single_writer(catalog.offered_as(id))
            && catalog
                .settings(id)
                .is_some_and(|it| it.on_down != OnDown::Reset)
    }

    fn is_recent(self, target: &CheckTarget, outage: &Outage, at_ms: u64) -> bool {
        let round = self
            .catalog
            .targets_of(target.server)
            .get(target)
            .map_or(0, |it| it.fresh_for().as_millis());
        u128::from(at_ms.saturating_sub(outage.since_ms)) < round.max(RECENT_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, Control};
    use crate::ids::{Epoch, NodeId, ServerId};
    use crate::state::State;

    /// Returns a state with one service on the servers 1 to 3.
    fn farm(options: &str) -> State {
        let text = format!(
            "Services\nService web tcp:80 connect check=server {options}\nEndServices\n\
             Servers\nServer a 10.0.0.11 tunnel\nServer b 10.0.0.12 tunnel\n\
             Server c 10.0.0.13 tunnel\nServer d 10.0.0.14 tunnel\nEndServers\n\
             ServerPool p\nAddServer a web/1\nAddServer b web/1\nAddServer c web/1\nEndServerPool\n\
             AtmPool\nAddAtm 10.0.0.1\nEndAtmPool\n\
             VirtualHost 10.0.0.100\nAddServerPool p\nEndVirtualHost\n"
        );
        let mut state = State::default();
        state.apply(Command::Control(
            Control::apply_text(text, [].into(), None, "").unwrap(),
        ));
        state.apply(Command::Control(Control::BeginEpoch {
            node: NodeId(1),
            name: "10.0.0.1".to_owned(),
            term: 1,
            lease: std::time::Duration::from_secs(1),
            above: Epoch(0),
        }));
        state
    }

    /// Like [`judge_by`], for checks that cannot connect.
    fn judge(state: &mut State, at: u64, results: &[(u16, bool)], works: bool) -> Vec<u16> {
        judge_by(state, at, results, works, [Some(Failure::Unreachable); 4])
    }

    /// Applies a verdict for each server number at second `at`, and returns the servers in
    /// rotation.
    fn judge_by(
        state: &mut State,
        at: u64,
        results: &[(u16, bool)],
        works: bool,
        failures: [Option<Failure>; 4],
    ) -> Vec<u16> {
        let failure = |target: &CheckTarget| failures[usize::from(target.server.0) - 1];
        let mut verdicts = Vec::from_iter(results.iter().map(|&(server, healthy)| HealthVerdict {
            target: CheckTarget::new(ServerId(server), "web"),
            healthy,
            is_kept: false,
            reason: String::new(),
        }));
        let (epoch, at_ms) = (Epoch(1), at * 1000);
        state
            .availability()
            .keep_last_servers(&mut verdicts, at_ms, failure, |_, _| works);
        crate::testing::apply(
            state,
            Control::Verdicts {
                epoch,
                verdicts,
                at_ms,
            },
        );
        state
            .for_forwarding()
            .share(VirtualServiceId(1))
            .iter()
            .map(|it| it.0.0)
            .collect()
    }

    #[test]
    fn the_last_servers_are_kept_until_one_recovers_or_clients_fail() {
        let mut state = farm("");
        assert_eq!(judge(&mut state, 0, &[(1, false)], true), [2, 3]);
        assert_eq!(judge(&mut state, 100, &[(2, false)], true), [3]);
        assert_eq!(judge(&mut state.clone(), 900, &[(3, false)], true), [3]);
        assert_eq!(judge(&mut state, 101, &[(3, false)], true), [2, 3]);
        assert_eq!(judge(&mut state, 900, &[], true), [2, 3]);
        assert_eq!(judge(&mut state.clone(), 901, &[(2, true)], true), [2]);
        assert_eq!(judge(&mut state, 901, &[], false), [0; 0]);
        assert_eq!(judge(&mut state, 902, &[], true), [0; 0]);
    }

    #[test]
    fn only_a_server_that_the_check_could_not_ask_is_kept() {
        use Failure::{Asked, OfCheck, Refused, Unreachable};
        let all = [(1, false), (2, false), (3, false)];
        for (options, [a, b, c], expected) in [
            ("", [Asked; 3], &[][..]),
            ("", [OfCheck; 3], &[1, 2, 3]),
            ("", [Refused, Refused, Unreachable], &[1, 2, 3]),
            ("", [OfCheck, Asked, Unreachable], &[1]),
            ("", [Asked, Unreachable, Refused], &[]),
            ("check-port=9200", [Refused; 3], &[]),
            ("check-port=9200", [Unreachable; 3], &[1, 2, 3]),
        ] {
            let failures = [Some(a), Some(b), Some(c), None];
            let kept = judge_by(&mut farm(options), 0, &all, true, failures);
            assert_eq!(kept, expected, "{options} {failures:?}");
        }
    }

    #[test]
    fn a_kept_server_stays_until_it_answers() {
        let mut state = farm("");
        judge(&mut state, 0, &[(1, false), (2, false), (3, false)], true);
        // An ATM that has just started has no results.
        assert_eq!(judge_by(&mut state, 1, &[], true, [None; 4]), [1, 2, 3]);
        let asked = [Some(Failure::Asked); 4];
        assert_eq!(judge_by(&mut state, 2, &[], true, asked), [0; 0]);
    }

    #[test]
    fn a_service_that_says_what_to_do_does_not_panic() {
        let all = [(1, false), (2, false), (3, false)];
        assert_eq!(judge(&mut farm(""), 0, &all, true), [1, 2, 3]);
        assert_eq!(judge(&mut farm("fallback=d"), 0, &all, true), [4]);
        assert_eq!(judge(&mut farm("on-down=reset"), 0, &all, true), [0; 0]);
        assert!(
            !farm("expect=primary standby=replica")
                .availability()
                .may_panic(VirtualServiceId(1))
        );
    }
}
