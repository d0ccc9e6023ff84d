//! Observes the cluster after every simulated millisecond, and decides whether it has recovered.

use model::ha::ownership::AddressRole;
use model::state::State;
use node::AtmView;

use super::{Atm, RESTART_MS, World, mix};
use crate::checker::{CATCH_UP_BARRIER, FENCING, Held};
use crate::configuration;

/// State digests are compared at log indexes that are multiples of this.
const DIGEST_EVERY: u64 = 8;

impl World<'_> {
    /// Runs all safety checks and delivers the frames that the ATMs have sent.
    pub(super) fn observe(&mut self) {
        let now_ms = self.cluster.now_ms;
        let now = self.cluster.now();
        let mut held = Vec::new();
        let mut begun = false;
        for index in 0..self.cluster.atms.len() {
            let atm = &mut self.cluster.atms[index];
            let (before, forwarded_by) = (atm.lease, atm.forwarding);
            let view = atm.machine.atm();
            if view.is_none() {
                atm.digested = 0;
                self.checker.forget_epoch(index);
            }
            atm.lease = view.as_ref().and_then(AtmView::lease);
            atm.forwarding = view.as_ref().and_then(AtmView::forwarding_lease);
            for (host, role) in atm.roles.iter_mut().enumerate() {
                let address = configuration::vip(host).into();
                *role = view
                    .as_ref()
                    .map_or(AddressRole::None, |it| it.address_role(address));
            }
            if let Some(lease) = atm.lease {
                let until = atm.machine.clock.true_time(lease.until);
                if until > now {
                    held.push(Held {
                        atm: index,
                        epoch: lease.epoch,
                        until,
                        newest_known: None,
                    });
                }
            }
            let lease = atm.lease;
            if before.map(|lease| lease.epoch) != lease.map(|lease| lease.epoch) {
                let epoch =
                    |state: &State| state.leader_epoch().map(|leader_epoch| leader_epoch.epoch);
                let leader_epoch = view.as_ref().and_then(|view| {
                    let of_group = view.state(|state, _| epoch(state));
                    of_group.max(view.state_in_use(epoch)).flatten()
                });
                if let Some(lease) = lease
                    && leader_epoch < Some(lease.epoch)
                {
                    let message = format!(
                        "atm{} holds epoch {} and has applied {leader_epoch:?}",
                        index + 1,
                        lease.epoch.0
                    );
                    self.checker.report(CATCH_UP_BARRIER, message);
                }
                if lease.is_some() && self.cluster.shape.witness() == Some(index) {
                    let message = format!("atm{} is a witness and active", index + 1);
                    self.checker.report(FENCING, message);
                }
                begun |= lease.is_some();
                mix(&mut self.fingerprint, now_ms);
                mix(
                    &mut self.fingerprint,
                    lease.map_or(0, |lease| lease.epoch.0),
                );
                if self.plan.verbose {
                    eprintln!("{now_ms} ms: atm{} lease {lease:?}", index + 1);
                }
            }
            // A digest costs as much as a snapshot. Sampling is enough, because states that have
            // diverged stay different.
            let digested = atm.digested;
            let due = |index: u64| index > digested && index.is_multiple_of(DIGEST_EVERY);
            let digest = |state: &State, index| due(index).then(|| (index, state.digest()));
            if let Some((applied, digest)) = view.and_then(|view| view.state(digest)).flatten() {
                atm.digested = applied;
                mix(&mut self.fingerprint, applied);
                let prefix = std::array::from_fn(|at| digest[at]);
                mix(&mut self.fingerprint, u64::from_be_bytes(prefix));
                self.checker.check_digest(index, (applied, digest));
            }
            self.addresses.follow_ownerships(&self.cluster, index);
            self.deliver_sent(index, forwarded_by);
        }
        self.deliver_late_replies();
        self.check_hosts(&mut held);
        let (cluster, checker) = (&self.cluster, &mut self.checker);
        let may_overlap = self.promises.may_overlap();
        self.addresses.check(cluster, checker, may_overlap);
        self.promotions.check(cluster, checker);
        self.stops.check(cluster, checker);
        self.check_packets(&held);
        if let [active] = held[..]
            && (begun || now_ms.is_multiple_of(25))
        {
            self.check_table(active.atm, begun);
            self.check_members(active.atm);
        }
        for index in 0..self.cluster.atms.len() {
            let ended = self.cluster.atms[index].ended.borrow_mut().take();
            if let Some(outcome) = ended {
                if self.plan.verbose {
                    eprintln!("{now_ms} ms: atm{} exited: {outcome:?}", index + 1);
                }
                mix(&mut self.fingerprint, now_ms);
                let atm = &mut self.cluster.atms[index];
                match outcome {
                    Ok(()) => atm.machine.killed(),
                    Err(_) => atm.machine.crashed(),
                }
                atm.starts_at = Some(now_ms + atm.stops_for.take().unwrap_or(RESTART_MS));
            }
        }
    }

    /// Checks the membership as the active ATM sees it.
    fn check_members(&mut self, active: usize) {
        let Some(view) = self.cluster.view(active) else {
            return;
        };
        let applied = |atm: &Atm| atm.role().map(|role| role.applied);
        let most = applied(&self.cluster.atms[active]).unwrap_or(0);
        for member in view.members() {
            let mut atms = self.cluster.atms.iter();
            let atm = atms.find(|atm| atm.address.to_string() == member.name);
            // The progress of a crashed ATM is unknown, so assume that it has caught up.
            let has = atm.and_then(applied).unwrap_or(most);
            self.checker.check_member(&member, most.saturating_sub(has));
        }
    }

    /// Checks that an ATM serves all connections, that all ATMs have caught up, and that no
    /// membership change is pending. At least one operator call must also have succeeded, not
    /// counting the first `answered_before` calls.
    pub(super) fn recovered(&self, healed_ms: u64, answered_before: usize) -> Result<(), String> {
        self.serves_all(self.cluster.active().ok_or("no ATM is active")?, healed_ms)?;
        self.cluster.all_forward()?;
        let roles: Vec<_> = self.cluster.atms.iter().map(Atm::role).collect();
        let applied = || roles.iter().map(|role| role.map_or(0, |role| role.applied));
        if applied().min().unwrap_or(0) + 50 < applied().max().unwrap_or(0) {
            return Err(format!("an ATM has not caught up: {roles:?}"));
        }
        let mut views = self.cluster.atms.iter().filter_map(|atm| atm.machine.atm());
        if views.any(|view| view.is_changing_voters()) {
            return Err("a membership change is unfinished".into());
        }
        let is_whole = |atm: &Atm| !atm.is_alone() && atm.voters().len() == self.cluster.atms.len();
        if !self.stops.has_removed_member && !self.cluster.atms.iter().all(is_whole) {
            return Err("an ATM is still alone, or has no vote".into());
        }
        let history = self.operators.history.borrow();
        let mut since = history.events.iter().skip(answered_before);
        if !since.any(|event| event.kind == checkers::history::Kind::Ok) {
            return Err("no operator got a response after healing".into());
        }
        Ok(())
    }
}
