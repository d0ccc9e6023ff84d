//! Decides when another program, such as keepalived, has given up the addresses (ADR-0047).
//!
//! Invariant: only the active ATM ends the wait by itself. The others follow an ATM that serves.

use std::net::IpAddr;
use std::time::Duration;

use model::Instant;

use super::{Action, Context, Member, MigrationHost, Outcome, Report, Task};

/// The pause after a host has answered a probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The time that a VRRP backup may need to take over. With the default advertisement interval, it
/// is less than 4 s (RFC 9568, section 6.1).
const VRRP_TAKEOVER_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Migration {
    is_busy: bool,
    probe_at: Instant,
    /// The address for which a foreign host has last answered, and the time of that answer.
    answered: Option<(IpAddr, Instant)>,
    /// The reason why the probes do not show that the addresses are free.
    objection: Option<String>,
    /// True for one step, after a probe for all addresses has found no owner.
    is_free: bool,
    reported: Option<String>,
}

impl Migration {
    pub(super) fn step(&mut self, cx: &mut Context<'_>) {
        let is_active = cx.seen.is_migrating && cx.leader_epoch().is_some();
        let (on_atm, is_free) = (find_on_atms(cx), std::mem::take(&mut self.is_free));
        if on_atm.is_some() {
            (self.answered, self.objection, self.probe_at) = (None, None, cx.now);
        }
        let may_probe = is_active && on_atm.is_none();
        let why = on_atm
            .or_else(|| self.objection.clone())
            .filter(|_| is_active);
        if why != self.reported {
            self.reported.clone_from(&why);
            cx.report(Report::Migrating(why));
        }
        if self.is_busy || !cx.seen.is_migrating {
            return;
        }
        let has_expired = self
            .answered
            .take_if(|(_, at)| cx.now >= *at + VRRP_TAKEOVER_MAX)
            .is_some();
        let action =
            if (may_probe && is_free) || cx.seen.members.iter().any(|it| is_serving(cx, it)) {
                Action::EndMigration
            } else if may_probe && (has_expired || cx.now >= self.probe_at) {
                self.probe_at = cx.now + PROBE_INTERVAL;
                // While one address is answered for, the others need no broadcasts.
                Action::ProbeAddresses(self.answered.map(|(address, _)| address))
            } else {
                return;
            };
        self.is_busy = true;
        cx.run(Task::Migration, action);
    }

    pub(super) fn complete(&mut self, cx: &Context<'_>, result: Result<Outcome, String>) {
        self.is_busy = false;
        match result {
            Ok(Outcome::Answers(answers)) => {
                // A switch with ARP suppression answers from its cache for an ATM's host.
                let is_foreign =
                    |(_, mac): &(IpAddr, String)| hosts(cx).all(|(_, it)| !it.macs.contains(mac));
                if let Some((address, mac)) = answers.into_iter().find(is_foreign) {
                    self.answered = Some((address, cx.now));
                    self.objection = Some(format!("the host at {mac} has {address}"));
                }
                self.is_free = self.answered.is_none();
            }
            Ok(_) => {}
            Err(error) => self.objection = Some(format!("it cannot probe them: {error}")),
        }
    }
}

fn hosts<'a>(cx: &Context<'a>) -> impl Iterator<Item = (&'a String, &'a MigrationHost)> {
    cx.seen
        .members
        .iter()
        .filter_map(|it| Some((&it.name, it.migration.as_ref()?)))
}

/// Returns a description if another program on an ATM's host has an address, or may take one.
fn find_on_atms(cx: &Context<'_>) -> Option<String> {
    let owner = hosts(cx)
        .find_map(|(atm, it)| Some(format!("another program on {atm} has {}", it.address?)));
    owner.or_else(|| {
        let (atm, _) = hosts(cx).find(|(_, it)| it.runs_keepalived)?;
        Some(format!("keepalived still runs on {atm}"))
    })
}

/// Returns true for another ATM that may own addresses, and has said that it is not in migration
/// mode.
fn is_serving(cx: &Context<'_>, member: &Member) -> bool {
    let (state, id) = (cx.state(), member.id);
    id != cx.settings.me
        && member.fitness.is_some()
        && member.migration.is_none()
        && (state.leader_epoch().is_some_and(|it| it.node == id)
            || state.leases().lease_of(id).is_some())
}
