//! Keeps the last servers of a service in rotation although they fail their checks, as Envoy's
//! panic mode does (ADR-0014).
//!
//! Invariant: only the rotation is affected. The servers are down, with their events and scripts.

use std::collections::BTreeSet;

use conf::OnDown;

use super::{Availability, CheckTarget, HealthVerdict, Outage};
use crate::ids::VirtualServiceId;

/// A server that has failed this recently is among the last. With slow checks, the time of one
/// round replaces it.
const RECENT_MS: u128 = 60_000;

impl Availability<'_> {
    /// Completes new `verdicts` so that they leave no service without a server while `works` says
    /// that its clients get through. Also releases the servers that need not be kept any longer.
    ///
    /// The second argument of `works` is true if the service is in panic mode already. `at_ms` is
    /// the Unix time of the verdicts. The checks of the `unreachable` targets could not even
    /// connect. The result needs format level 2.
    pub fn keep_last_servers(
        self,
        verdicts: &mut Vec<HealthVerdict>,
        at_ms: u64,
        unreachable: &BTreeSet<CheckTarget>,
        works: impl Fn(VirtualServiceId, bool) -> bool,
    ) {
        let mut kept = BTreeSet::from_iter(self.health.kept().map(|(target, _)| target.clone()));
        let mut wanted = self.choose_kept(verdicts, &kept, at_ms, unreachable, works);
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
        unreachable: &BTreeSet<CheckTarget>,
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
            let has_begun = failing.iter().any(|it| kept.contains(it));
            let panics = old.share.iter().any(|it| it.1 > 0)
                && new.share.iter().all(|it| it.1 == 0)
                && self.may_panic(id)
                && works(id, has_begun);
            let last = Vec::from_iter(failing.iter().copied().filter(|target| {
                panics
                    && self
                        .health
                        .outages
                        .get(target)
                        .is_none_or(|it| it.is_kept || self.is_recent(target, it, at_ms))
            }));
            // A check that only one server has passed may be there to select a primary.
            if !panics || (!has_begun && last.len() == 1 && failing.len() > 1) {
                unwanted.extend(failing);
                continue;
            }
            // If no server accepts the checks, they may all have banned the ATMs.
            let are_all = last.iter().all(|it| unreachable.contains(it));
            wanted.extend(
                last.into_iter()
                    .filter(|it| are_all || !unreachable.contains(it)),
            );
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

    /// Applies a verdict for each server number at second `at`, and returns the servers in
    /// rotation.
    fn judge(state: &mut State, at: u64, results: &[(u16, bool)], works: bool) -> Vec<u16> {
        let mut verdicts = Vec::from_iter(results.iter().map(|&(server, healthy)| HealthVerdict {
            target: CheckTarget::new(ServerId(server), "web"),
            healthy,
            is_kept: false,
            reason: String::new(),
        }));
        let (epoch, at_ms) = (Epoch(1), at * 1000);
        state
            .availability()
            .keep_last_servers(&mut verdicts, at_ms, &[].into(), |_, _| works);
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
        // A server that was long the only one to pass may be a demoted primary.
        assert_eq!(judge(&mut state.clone(), 900, &[(3, false)], true), [0; 0]);
        assert_eq!(judge(&mut state, 101, &[(3, false)], true), [2, 3]);
        assert_eq!(judge(&mut state, 900, &[], true), [2, 3]);
        assert_eq!(judge(&mut state.clone(), 901, &[(2, true)], true), [2]);
        assert_eq!(judge(&mut state, 901, &[], false), [0; 0]);
        assert_eq!(judge(&mut state, 902, &[], true), [0; 0]);
    }

    #[test]
    fn a_dead_server_is_not_kept_beside_one_that_answers() {
        let mut state = farm("");
        judge(&mut state, 0, &[(1, false), (2, false), (3, false)], true);
        for (dead, released) in [(2, 2), (3, 0)] {
            let unreachable = (1..=dead)
                .map(|it| CheckTarget::new(ServerId(it), "web"))
                .collect();
            let mut verdicts = Vec::new();
            state
                .availability()
                .keep_last_servers(&mut verdicts, 0, &unreachable, |_, _| true);
            assert_eq!(verdicts.iter().filter(|it| !it.is_kept).count(), released);
        }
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
