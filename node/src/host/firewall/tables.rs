//! Keeps the nftables tables that the guard needs, and removes those that it does not. A ruleset
//! that was saved at another time may bring any of them back.

use dataplane::{GUARD_TABLE, SCREEN_TABLE, ScreenRules};
use tokio::sync::{Mutex, watch};
use tracing::warn;

use super::Outcome;
use crate::host::filter::{NftTable, is_supported};

pub(super) struct Tables {
    interfaces: Vec<String>,
    outcome: watch::Receiver<Outcome>,
    guard: NftTable,
    screen: NftTable,
    /// Locked during an update.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Whether this process has asked for the guard's table, and for the screen's.
    is_wanted: [bool; 2],
    /// See [`ScreenRules::has_timeouts`]. `None` until it matters.
    has_timeouts: Option<bool>,
    has_failed: bool,
}

/// Returns true for the tables that this module manages, including those of version 0.2.0.
pub(in crate::host) fn is_guard_table(table: &str) -> bool {
    let others = [GUARD_TABLE, SCREEN_TABLE].contains(&table);
    others
        || ["netdev atm_guard_", "inet atm_nat_"]
            .iter()
            .any(|it| table.starts_with(it))
}

impl Tables {
    pub(super) fn new(interfaces: &[String], outcome: watch::Receiver<Outcome>) -> Self {
        Self {
            interfaces: interfaces.to_vec(),
            outcome,
            guard: NftTable::new(GUARD_TABLE, None),
            screen: NftTable::new(SCREEN_TABLE, None),
            state: Mutex::default(),
        }
    }

    /// Follows the passes, and restores the tables after other programs' changes. Never returns.
    pub(super) async fn keep(&self) {
        let follow = async {
            let mut outcome = self.outcome.clone();
            outcome.mark_changed();
            while outcome.changed().await.is_ok() {
                self.update().await;
            }
        };
        tokio::join!(follow, self.guard.keep(), self.screen.keep());
    }

    /// Brings the tables in line with the latest pass. Returns whether the screen's table exists.
    pub(super) async fn update(&self) -> bool {
        let state = &mut *self.state.lock().await;
        let Outcome {
            spec,
            filter,
            needs_guard_table,
            screens,
            ..
        } = self.outcome.borrow().clone();
        let Some(spec) = spec else { return false };
        let mut rules = ScreenRules {
            has_conntrack: filter.has_conntrack,
            has_timeouts: true,
            has_nat: filter.has_nat,
        };
        if screens && filter.has_conntrack && state.has_timeouts.is_none() {
            state.has_timeouts = Some(is_supported(rules.ruleset()).await);
        }
        rules.has_timeouts = state.has_timeouts.unwrap_or_default();
        let guard = needs_guard_table.then(|| spec.ruleset(&self.interfaces));
        let screen = screens.then(|| rules.ruleset());
        let (mut stale, mut removed, mut exists) = (filter.our_tables, Vec::new(), false);
        let tables = [
            (GUARD_TABLE, &self.guard, guard),
            (SCREEN_TABLE, &self.screen, screen),
        ];
        for ((name, table, wanted), was_wanted) in tables.into_iter().zip(&mut state.is_wanted) {
            let may_exist = stale.remove(name) | std::mem::replace(was_wanted, wanted.is_some());
            exists = match wanted {
                // The table logs a failed write, and retries it.
                Some(transaction) => table.put(transaction).await.is_ok(),
                None if may_exist => {
                    removed.push(table.remove().await);
                    false
                }
                None => false,
            };
        }
        for name in stale.iter().filter(|it| is_guard_table(it)) {
            removed.push(NftTable::new(name, None).remove().await);
        }
        let error = removed.into_iter().find_map(Result::err);
        if !std::mem::replace(&mut state.has_failed, error.is_some())
            && let Some(error) = error
        {
            warn!(%error, "cannot remove the VIP firewall table");
        }
        exists
    }
}
