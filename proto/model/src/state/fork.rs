//! The local copy of the state on which an ATM works while it serves alone (ADR-0031).
//!
//! Invariant: a fork keeps the configuration and the members that it began with, so its server and
//! service IDs never change. [`merge`](crate::state::merge) brings its changes back to the group.

use std::collections::{BTreeMap, BTreeSet};

use crate::Prefix;
use crate::access::blocks::Block;
use crate::command::{Command, Control, Response};
use crate::ha::node_leases::LeaseChange;
use crate::health::{ClusterEvent, EventKind, Override, OverrideKey};
use crate::ids::Epoch;
use crate::state::State;
use crate::state::merge::Merge;

/// A state that is no longer replicated, and a record of what operators have changed in it.
#[derive(Clone, Debug)]
pub struct Fork {
    state: State,
    /// The number of the last event before the fork.
    first_event: u64,
    first_blocks: BTreeMap<Prefix, Block>,
    /// The names of the servers whose admin state an operator has set since the fork.
    administered: BTreeSet<String>,
}

impl Fork {
    /// Forks `state`, which must include every entry of the local log.
    ///
    /// A fork always has orphans (ADR-0032). Its ATM may move to a new epoch of the group at any
    /// time, and then forgets the connections that have no record.
    pub fn new(mut state: State) -> Self {
        state.homes.add_orphans(|_, homes| !homes.has_orphans);
        Self {
            first_event: state.events().last(),
            first_blocks: state.access.blocks.clone(),
            administered: BTreeSet::new(),
            state,
        }
    }

    pub const fn state(&self) -> &State {
        &self.state
    }

    /// Returns false for a command that only the group may decide.
    pub fn accepts(command: &Command) -> bool {
        match command {
            Command::Connections { .. } => true,
            Command::Control(control) => is_local(control),
        }
    }

    /// Applies a command that the fork [`accepts`](Self::accepts). `group` is Raft's own state.
    ///
    /// The lease moves to a new epoch of the group before the fork is merged. The fork follows at
    /// the first command of that epoch, so that no new connection is refused in between.
    pub fn apply(&mut self, command: Command, group: &State) -> Response {
        debug_assert!(Self::accepts(&command));
        if let (Some(own), Some(next)) = (self.state.leader_epoch(), group.leader_epoch())
            && next.epoch > own.epoch
            && next.node == own.node
            && epoch_of(&command) == Some(next.epoch)
        {
            self.state.leases.leader_epoch = Some(next.clone());
        }
        // A proposal that was in flight at the fork comes from the log, and then from its proposer.
        if let Command::Control(Control::Note { at_ms, kind, text }) = &command
            && self
                .state
                .events()
                .since(0)
                .any(|it| (it.at_ms, it.kind, &it.text) == (*at_ms, *kind, text))
        {
            return Response::Noted(false);
        }
        let server = administered_by(&command).map(str::to_owned);
        let command = self.without_idle_settles(command);
        let response = self.state.apply(command);
        if !matches!(response, Response::Connections { .. }) {
            self.keep_orphans();
        }
        // A drain that changes nothing here counts, too: the group may not have the first one.
        if matches!(response, Response::Changed(_)) {
            self.administered.extend(server);
        }
        response
    }

    /// Leaves out the services of a `Settle` that would only lose their orphans. The sets
    /// themselves do settle, or a drained server would stay a home while the ATM is alone.
    fn without_idle_settles(&self, mut command: Command) -> Command {
        if let Command::Control(Control::Settle { services, .. }) = &mut command {
            let homes = |id| self.state.homes(id);
            services.retain(|(id, _)| homes(*id).is_some_and(|it| it.current != it.next));
        }
        command
    }

    fn keep_orphans(&mut self) {
        self.state.homes.add_orphans(|_, homes| !homes.has_orphans);
    }

    /// Encodes the admin states that were set since the fork, for [`restore`](Self::restore).
    pub fn saved(&self) -> Vec<u8> {
        let events = self.new_events();
        let events = events.filter(|event| event.kind == EventKind::AdminStateSet);
        let saved = Merge {
            administered: self.administered.clone(),
            overrides: self.new_overrides(),
            events: events.cloned().collect(),
            last_event: self.first_event,
            ..Merge::default()
        };
        Command::Control(Control::Merge(Box::new(saved))).encode(self.state.level())
    }

    /// Restores the admin states of an earlier fork. Returns false, and changes nothing, if the
    /// group has recorded any event since that fork: it may have set other admin states.
    pub fn restore(&mut self, saved: &[u8]) -> bool {
        let Ok(Command::Control(Control::Merge(saved))) = Command::decode(saved) else {
            return false;
        };
        if saved.last_event != self.first_event {
            return false;
        }
        let Merge {
            administered,
            overrides,
            events,
            ..
        } = *saved;
        let (health, catalog) = (&mut self.state.health, &self.state.catalog);
        health.replace_overrides(catalog, &administered, overrides);
        health.events.merge(events, 0);
        self.state.reconcile();
        self.keep_orphans();
        self.administered = administered;
        true
    }

    /// Returns the servers whose `saved` admin state differs from that in `group`. Returns `None`
    /// while a later fork could still [`restore`](Self::restore) them, or if nothing is saved.
    pub fn unmerged(saved: &[u8], group: &State) -> Option<Vec<String>> {
        let Ok(Command::Control(Control::Merge(saved))) = Command::decode(saved) else {
            return None;
        };
        let differs = |server: &&String| {
            let own = |(key, _): &(&OverrideKey, &Override)| key.server == **server;
            let in_group = group.overrides().iter().filter(own);
            !saved.overrides.iter().filter(own).eq(in_group)
        };
        let servers = saved.administered.iter().filter(differs);
        (group.events().last() > saved.last_event).then(|| servers.cloned().collect())
    }

    pub(crate) const fn administered(&self) -> &BTreeSet<String> {
        &self.administered
    }

    pub(crate) fn new_overrides(&self) -> BTreeMap<OverrideKey, Override> {
        let mut overrides = self.state.overrides().clone();
        overrides.retain(|key, _| self.administered.contains(&key.server));
        overrides
    }

    pub(crate) fn new_events(&self) -> impl Iterator<Item = &ClusterEvent> {
        self.state.events().since(self.first_event)
    }

    pub(crate) const fn first_blocks(&self) -> &BTreeMap<Prefix, Block> {
        &self.first_blocks
    }
}

/// Returns the name of the server whose admin state `command` sets, if it does.
pub fn administered_by(command: &Command) -> Option<&str> {
    let Command::Control(outer) = command else {
        return None;
    };
    let mut control = outer;
    while let Control::AtRevision(_, inner) = control {
        control = inner;
    }
    if let Control::SetAdminState { key, .. } = control {
        Some(&key.server)
    } else {
        None
    }
}

fn is_local(control: &Control) -> bool {
    match control {
        Control::AtRevision(_, control) => is_local(control),
        Control::ApplyConfig { .. }
        | Control::TryConfig { .. }
        | Control::EndConfirmedCommit { .. }
        | Control::ChangePart(_)
        | Control::Register { .. }
        | Control::SetAtmState { .. }
        | Control::AddToken { .. }
        | Control::RevokeToken { .. }
        | Control::Move { .. }
        | Control::Known { .. }
        | Control::Merge(_) => false,
        // An ATM that serves alone makes its fork a plain cluster (ADR-0036).
        Control::Lease { change, .. } => matches!(change, LeaseChange::End { .. }),
        // A revocation needs no merge: every ATM saves it, and commits it if the group lacks it.
        Control::Revoke { .. }
        | Control::BeginEpoch { .. }
        | Control::EndEpoch { .. }
        | Control::Settle { .. }
        | Control::MarkHashed { .. }
        | Control::Verdicts { .. }
        | Control::SetRole { .. }
        | Control::SetAdminState { .. }
        | Control::Script { .. }
        | Control::Block { .. }
        | Control::Unblock { .. }
        | Control::EndBlocks { .. }
        | Control::Note { .. } => true,
    }
}

/// Returns the epoch of a command that only the active ATM may propose.
const fn epoch_of(command: &Command) -> Option<Epoch> {
    if let Command::Connections { epoch, .. }
    | Command::Control(
        Control::Verdicts { epoch, .. }
        | Control::SetRole { epoch, .. }
        | Control::Script { epoch, .. }
        | Control::Settle { epoch, .. }
        | Control::MarkHashed { epoch, .. }
        | Control::Lease { epoch, .. }
        | Control::EndEpoch { epoch, .. },
    ) = command
    {
        Some(*epoch)
    } else {
        None
    }
}
