//! The local copy of the state that an ATM uses while it serves alone (ADR-0031).
//!
//! Invariant: a fork keeps its initial configuration and members, so its server and service IDs
//! never change. [`merge`](crate::state::merge) applies its changes to the cluster.

use std::collections::{BTreeMap, BTreeSet};

use crate::Prefix;
use crate::access::blocks::Block;
use crate::command::{Command, Control, Response};
use crate::connections::ConnectionChange;
use crate::ha::node_leases::LeaseChange;
use crate::hashing::{HashedServer, HashingTable};
use crate::health::{ClusterEvent, EventKind, Override, OverrideKey};
use crate::ids::{Epoch, VirtualServiceId};
use crate::state::State;
use crate::state::merge::Merge;

/// A state that is no longer replicated, and a record of what operators have changed in it.
#[derive(Clone, Debug)]
pub struct Fork {
    state: State,
    /// The number of the last event before the fork.
    first_event: u64,
    first_blocks: BTreeMap<Prefix, Block>,
    first_hashing: HashingTable,
    /// The names of the servers whose admin state an operator has set since the fork.
    administered: BTreeSet<String>,
    /// The names of the ATMs that an operator has enabled since the fork.
    enabled_atms: BTreeSet<String>,
}

impl Fork {
    /// Forks `state`, which must include every entry of the local log.
    ///
    /// A fork is always marked as having unsynced connections (ADR-0032), because its ATM may enter
    /// a new cluster epoch at any time and discard its unrecorded connections. Until it does, its
    /// forwarder disregards the mark (ADR-0032).
    pub fn new(mut state: State) -> Self {
        state.is_fork = true;
        state
            .hashing
            .add_unsynced(|_, hashing| !hashing.has_live_unsynced());
        Self {
            first_event: state.events().last(),
            first_blocks: state.access.blocks.clone(),
            first_hashing: state.hashing.clone(),
            administered: BTreeSet::new(),
            enabled_atms: BTreeSet::new(),
            state,
        }
    }

    pub const fn state(&self) -> &State {
        &self.state
    }

    /// Returns false for a command that requires a quorum.
    pub fn accepts(command: &Command) -> bool {
        match command {
            Command::Connections { .. } => true,
            Command::Control(control) => is_local(control),
        }
    }

    /// Applies a command that the fork [`accepts`](Self::accepts). `group` is the replicated state.
    ///
    /// The lease moves to a new cluster epoch before the fork is merged. The fork adopts that epoch
    /// on the first command that uses it, so that no new connection is refused in between.
    pub fn apply(&mut self, command: Command, group: &State) -> Response {
        debug_assert!(Self::accepts(&command));
        if let (Some(own), Some(next)) = (self.state.leader_epoch(), group.leader_epoch())
            && next.epoch > own.epoch
            && next.node == own.node
            && epoch_of(&command) == Some(next.epoch)
        {
            self.state.leases.leader_epoch = Some(next.clone());
        }
        // A proposal in flight when the state forked arrives twice: from the log and from its
        // proposer.
        if let Command::Control(Control::Note { at_ms, kind, text }) = &command
            && self
                .state
                .events()
                .since(0)
                .any(|it| (it.at_ms, it.kind, &it.text) == (*at_ms, *kind, text))
        {
            return Response::Noted(false);
        }
        let (server, atm) = match unconditional(&command) {
            Some(Control::SetAdminState { key, .. }) => (Some(key.server.clone()), None),
            Some(Control::SetAtmState { name, .. }) => (None, Some(name.clone())),
            Some(_) | None => (None, None),
        };
        let command = Self::without_waiting(&self.state, self.without_idle_hash_commits(command));
        let response = self.state.apply(command);
        if !matches!(response, Response::Connections { .. }) {
            self.keep_unsynced();
        }
        // Record even a repeated drain, because the cluster may not have the original command.
        if matches!(response, Response::Changed(_)) {
            self.administered.extend(server);
        } else if matches!(response, Response::Noted(_)) {
            self.enabled_atms.extend(atm);
        }
        response
    }

    /// Returns whether a command lets connections do without a note (ADR-0066).
    pub const fn replaces_notes(command: &Command) -> bool {
        matches!(
            command,
            Command::Connections { .. }
                | Command::Control(Control::CommitHashTable { .. } | Control::MarkHashed { .. })
        )
    }

    /// Applies an entry of the forking ATM's own epoch that may never be committed. No connection
    /// comes to depend on it, and the engine repeats its request.
    pub fn apply_in_doubt(state: &mut State, command: Command) -> Response {
        if !state.has_notes() || !Self::replaces_notes(&command) {
            return state.apply(Self::without_waiting(state, command));
        }
        // A successor may have either set.
        if let Command::Control(Control::CommitHashTable { services, .. }) = &command {
            services.iter().for_each(|it| state.hashing.watch_all(it.0));
        }
        Response::Changed(false)
    }

    /// Removes the records and the hash table commits of services with `on-stall=wait`. Their first
    /// packets then stay held, or go to a hashed server that the other ATMs know too.
    fn without_waiting(state: &State, mut command: Command) -> Command {
        let goes_on = |id| {
            !state
                .catalog
                .settings(id)
                .is_some_and(|it| it.waits_for_log)
        };
        if let Command::Connections { changes, .. } = &mut command {
            changes.retain(|it| goes_on(it.service()));
        } else if let Command::Control(Control::CommitHashTable { services, .. }) = &mut command {
            services.retain(|(id, _)| goes_on(*id));
        }
        command
    }

    /// Removes services with unchanged server sets from a `CommitHashTable`, so that their flags
    /// for unsynced connections stay set. Changed sets must still be committed, or a drained server
    /// would stay in the hash table while the ATM serves alone. Sets with a removed server or
    /// service are left to the cluster, where only a commit drops those, and not a merge. So is
    /// a `Settle`.
    fn without_idle_hash_commits(&self, mut command: Command) -> Command {
        if let Command::Connections { changes, .. } = &mut command {
            changes.retain(|it| !matches!(it, ConnectionChange::Settle(..)));
        } else if let Command::Control(Control::CommitHashTable { services, .. }) = &mut command {
            let (state, servers) = (&self.state, self.state.servers());
            let stays = |it: &HashedServer| servers.get(&it.server).is_some_and(|it| it.configured);
            services.retain(|(id, _)| {
                let hashing = state.hashing(*id).filter(|it| it.is_remapped());
                hashing.is_some_and(|it| it.current.iter().all(stays))
                    && state.services().get(id).is_some_and(|it| it.configured)
            });
        }
        command
    }

    fn keep_unsynced(&mut self) {
        self.state
            .hashing
            .add_unsynced(|_, hashing| !hashing.has_live_unsynced());
    }

    /// Encodes the admin states and the blocks that were set since the fork, for
    /// [`restore`](Self::restore) and [`restore_blocks`](Self::restore_blocks).
    pub fn saved(&self) -> Vec<u8> {
        let events = self.new_events();
        let events = events
            .filter(|it| matches!(it.kind, EventKind::AdminStateSet | EventKind::AtmStateSet));
        let saved = Merge {
            administered: self.administered.clone(),
            overrides: self.new_overrides(),
            enabled_atms: self.enabled_atms.clone(),
            unblocked: self.unblocked(),
            blocks: self.new_blocks(),
            events: events.cloned().collect(),
            last_event: self.first_event,
            ..Merge::default()
        };
        Command::Control(Control::Merge(Box::new(saved))).encode(self.state.level())
    }

    /// Restores the admin states of an earlier fork. Returns false, with no effect, if the cluster
    /// has recorded any event since that fork, because its admin states may be newer.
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
            enabled_atms,
            events,
            ..
        } = *saved;
        let (health, catalog) = (&mut self.state.health, &self.state.catalog);
        health.replace_overrides(catalog, &administered, overrides);
        health.events.merge(events, 0);
        self.state
            .roster
            .disabled_atms
            .retain(|name, _| !enabled_atms.contains(name));
        self.state.reconcile();
        self.keep_unsynced();
        (self.administered, self.enabled_atms) = (administered, enabled_atms);
        true
    }

    /// Repeats the blocks and unblocks of an earlier fork.
    pub fn restore_blocks(&mut self, saved: &[u8]) {
        for change in self.state.lost_blocks(saved) {
            let _table_is_full = self.state.apply(Command::Control(change));
        }
        self.keep_unsynced();
    }

    /// Returns the servers whose `saved` admin state differs from the cluster's (`group`). Returns
    /// `None` if nothing is saved, or if a later fork could still [`restore`](Self::restore) the
    /// saved states.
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

    /// Returns true if the fork has replaced the `current` set of a service.
    pub(crate) fn has_rehashed(&self, service: VirtualServiceId) -> bool {
        let first = self.first_hashing.services.get(&service);
        first.map(|it| &it.current) != self.state.hashing(service).map(|it| &it.current)
    }

    pub(crate) const fn administered(&self) -> &BTreeSet<String> {
        &self.administered
    }

    pub(crate) const fn enabled_atms(&self) -> &BTreeSet<String> {
        &self.enabled_atms
    }

    pub(crate) fn new_overrides(&self) -> BTreeMap<OverrideKey, Override> {
        let mut overrides = self.state.overrides().clone();
        overrides.retain(|key, _| self.administered.contains(&key.server));
        overrides
    }

    pub(crate) fn new_events(&self) -> impl Iterator<Item = &ClusterEvent> {
        self.state.events().since(self.first_event)
    }

    pub(crate) fn new_blocks(&self) -> BTreeMap<Prefix, Block> {
        let mut blocks = self.state.blocks().clone();
        blocks.retain(|clients, block| self.first_blocks.get(clients) != Some(&*block));
        blocks
    }

    pub(crate) fn unblocked(&self) -> Vec<Prefix> {
        let first = self.first_blocks.keys().copied();
        first
            .filter(|it| !self.state.blocks().contains_key(it))
            .collect()
    }
}

/// Returns true if `command` changes what [`Fork::saved`] has.
pub fn must_be_saved(command: &Command) -> bool {
    matches!(
        unconditional(command),
        Some(
            Control::SetAdminState { .. }
                | Control::SetAtmState { .. }
                | Control::Block { .. }
                | Control::Unblock { .. }
        )
    )
}

/// Returns the control in `command`, without its expected revision.
fn unconditional(command: &Command) -> Option<&Control> {
    let Command::Control(outer) = command else {
        return None;
    };
    let mut control = outer;
    while let Control::AtRevision(_, inner) = control {
        control = inner;
    }
    Some(control)
}

fn is_local(control: &Control) -> bool {
    match control {
        Control::AtRevision(_, control) => is_local(control),
        Control::ApplyConfig { .. }
        | Control::TryConfig { .. }
        | Control::EndConfirmedCommit { .. }
        | Control::ChangePart(_)
        | Control::Register { .. }
        | Control::AddToken { .. }
        | Control::RevokeToken { .. }
        | Control::Move { .. }
        | Control::HandOver { .. }
        | Control::HashingRecorded { .. }
        | Control::WatchServers { .. }
        | Control::Merge(_) => false,
        // Disabling an ATM needs another that takes over.
        Control::SetAtmState { enabled, .. } => *enabled,
        // Allow only `End`, which an ATM serving alone uses to close its fork's node leases
        // (ADR-0036).
        Control::Lease { change, .. } => matches!(change, LeaseChange::End { .. }),
        // Revocations need no merge: each ATM saves them, and commits any that the cluster lacks.
        Control::Revoke { .. }
        | Control::BeginEpoch { .. }
        | Control::EndEpoch { .. }
        | Control::CommitHashTable { .. }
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
pub const fn epoch_of(command: &Command) -> Option<Epoch> {
    if let Command::Connections { epoch, .. }
    | Command::Control(
        Control::Verdicts { epoch, .. }
        | Control::SetRole { epoch, .. }
        | Control::Script { epoch, .. }
        | Control::CommitHashTable { epoch, .. }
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
