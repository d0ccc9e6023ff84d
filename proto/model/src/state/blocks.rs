//! Computes the commands that end one block, or bring back those of an ATM that served alone.

use std::collections::BTreeMap;

use crate::Prefix;
use crate::access::blocks::{Block, EXPIRED};
use crate::command::{Command, Control};
use crate::health::EventKind;
use crate::state::State;

impl State {
    /// Returns the command that ends the block of exactly `clients`.
    #[must_use]
    pub fn end_of_block(&self, clients: Prefix, by: String, at_ms: u64) -> Control {
        let overlaps = |it: &Prefix| *it != clients && (it.covers(clients) || clients.covers(*it));
        if !self.blocks().keys().any(overlaps) {
            return Control::Unblock { clients, by, at_ms };
        }
        // `Unblock` would be refused, or end narrower blocks too. So let this one expire.
        let until_ms = at_ms;
        let block = Block {
            until_ms,
            by,
            at_ms,
        };
        Control::Block { clients, block }
    }

    /// Returns the commands that repeat the blocks and unblocks of a
    /// [saved fork](super::fork::Fork::saved), except where this state has them or knows better.
    #[must_use]
    pub fn lost_blocks(&self, saved: &[u8]) -> Vec<Control> {
        let Ok(Command::Control(Control::Merge(saved))) = Command::decode(saved) else {
            return Vec::new();
        };
        let (changed, now_ms) = (
            self.block_changes(saved.last_event),
            self.events().last_at_ms(),
        );
        let unblocked = saved.unblocked.into_iter();
        let unblocked = unblocked
            .filter(|it| self.blocks().contains_key(it) && !changed.contains_key(it))
            .map(|it| self.end_of_block(it, "an ATM that served alone".to_owned(), now_ms));
        let blocked = saved.blocks.into_iter().filter(|(clients, block)| {
            let known = self.blocks().get(clients).map(|it| it.at_ms);
            block.until_ms > now_ms && known.max(changed.get(clients).copied()) < Some(block.at_ms)
        });
        let blocked = blocked.map(|(clients, block)| Control::Block { clients, block });
        unblocked.chain(blocked).collect()
    }

    /// Returns when each network was last blocked or unblocked on request, after event `after`.
    fn block_changes(&self, after: u64) -> BTreeMap<Prefix, u64> {
        let changes = self.events().since(after).flat_map(|event| {
            let (kind, text) = (event.kind, &event.text);
            let blocked = text
                .split(' ')
                .next()
                .filter(|_| kind == EventKind::ClientsBlocked);
            let is_unblock = kind == EventKind::ClientsUnblocked && !text.starts_with(EXPIRED);
            let networks = blocked.or(text.rsplit(": ").next().filter(|_| is_unblock));
            let networks = networks.unwrap_or_default().split(' ');
            networks.filter_map(|it| Some((it.parse().ok()?, event.at_ms)))
        });
        changes.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::fork::Fork;
    use crate::testing::{apply, plain};

    fn block(clients: &str, at_ms: u64, until_ms: u64) -> Control {
        let (clients, by) = (clients.parse().unwrap(), "root".to_owned());
        let block = Block {
            until_ms,
            by,
            at_ms,
        };
        Control::Block { clients, block }
    }

    fn unblock(clients: &str, at_ms: u64) -> Control {
        let (clients, by) = (clients.parse().unwrap(), "root".to_owned());
        Control::Unblock { clients, by, at_ms }
    }

    fn blocked(state: &State) -> Vec<String> {
        state.blocks().keys().map(ToString::to_string).collect()
    }

    #[test]
    fn ending_one_block_leaves_the_wider_and_the_narrower() {
        let mut state = plain();
        for clients in ["192.0.0.0/16", "192.0.2.0/24", "192.0.2.0/28"] {
            let _ = apply(&mut state, block(clients, 1, 900));
        }
        let end = state.end_of_block("192.0.2.0/24".parse().unwrap(), String::new(), 2);
        let _ = apply(&mut state, end);
        let _ = apply(&mut state, Control::EndBlocks { at_ms: 2 });
        assert_eq!(blocked(&state), ["192.0.0.0/16", "192.0.2.0/28"]);
    }

    #[test]
    fn the_blocks_of_a_saved_fork_come_back_unless_they_were_changed_later() {
        let (lifted, longer, new) = ("10.1.0.0/16", "10.2.0.0/16", "fd00::/64");
        let mut group = plain();
        let _ = apply(&mut group, block(lifted, 1, 900));
        let _ = apply(&mut group, block(longer, 1, 20));
        let mut fork = Fork::new(group.clone());
        for change in [
            unblock(lifted, 10),
            block(longer, 10, 900),
            block(new, 10, 900),
        ] {
            let _ = fork.apply(Command::Control(change), &group);
        }
        let saved = fork.saved();
        let mut restarted = Fork::new(group.clone());
        restarted.restore_blocks(&saved);
        assert_eq!(restarted.state().blocks(), fork.state().blocks());

        let _ = apply(&mut group, Control::EndBlocks { at_ms: 30 });
        for change in group.lost_blocks(&restarted.saved()) {
            let _ = apply(&mut group, change);
        }
        assert_eq!(blocked(&group), [longer, new]);
        let _ = apply(&mut group, unblock(new, 40));
        let _ = apply(&mut group, block(lifted, 40, 900));
        assert!(group.lost_blocks(&saved).is_empty());
    }
}
