//! Temporary blocks of client networks, set with `atmctl client block`.
//!
//! The state has no clock. Each block stores its expiry time, and the active ATM proposes an
//! `EndBlocks` command once that time has passed.

use crate::Prefix;
use crate::access::Access;
use crate::events::{EventKind, Events};
use crate::response::{Refusal, Response};

/// Maximum number of blocked networks. Each takes about 50 bytes in a snapshot, and looking up a
/// client among 4096 takes 12 comparisons per packet.
pub const BLOCKS_MAX: usize = 4096;

/// The start of the event for blocks that have expired.
pub(crate) const EXPIRED: &str = "the time is over: ";

/// A temporary block on a client network: when it expires and who requested it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    /// Expiry time, in Unix milliseconds.
    pub until_ms: u64,
    /// The requesting user (or the ATM's name if there is none), with an optional comment, and
    /// any named [bans](super::bans).
    pub by: String,
    /// Time of the request, in Unix milliseconds on the receiving ATM's wall clock.
    pub at_ms: u64,
}

impl Access {
    /// Blocks a network, replacing any earlier block of the same network.
    pub(crate) fn block(
        &mut self,
        events: &mut Events,
        clients: Prefix,
        block: Block,
    ) -> Result<Response, Refusal> {
        if self.blocks.len() >= BLOCKS_MAX && !self.blocks.contains_key(&clients) {
            return Err(Refusal::TooManyBlocks(BLOCKS_MAX));
        }
        let (at_ms, until_ms) = (block.at_ms, block.until_ms);
        let seconds = until_ms.saturating_sub(at_ms).div_ceil(1000);
        let text = format!("{clients} for {seconds} s, by {}", block.by);
        let before = self.blocks.insert(clients, block);
        let changed = before.is_none_or(|before| before.until_ms != until_ms);
        if changed {
            events.add(at_ms, EventKind::ClientsBlocked, ("", ""), text);
        }
        Ok(Response::Changed(changed))
    }

    /// Unblocks a network and all blocked networks inside it. Fails if a wider network is blocked.
    pub(crate) fn unblock(
        &mut self,
        events: &mut Events,
        clients: Prefix,
        by: &str,
        at_ms: u64,
    ) -> Result<Response, Refusal> {
        let wider = |known: &&Prefix| **known != clients && known.covers(clients);
        if let Some(wider) = self.blocks.keys().find(wider) {
            return Err(Refusal::BlockedWith(*wider));
        }
        let ended = self.end_blocks(|blocked, _| clients.covers(blocked));
        if !ended.is_empty() {
            let text = format!("by {by}: {}", ended.join(" "));
            events.add(at_ms, EventKind::ClientsUnblocked, ("", ""), text);
        }
        Ok(Response::Changed(!ended.is_empty()))
    }

    /// Removes the blocks that have expired by `at_ms`.
    pub(crate) fn end_old_blocks(&mut self, events: &mut Events, at_ms: u64) -> Response {
        let ended = self.end_blocks(|_, block| block.until_ms <= at_ms);
        if !ended.is_empty() {
            let text = format!("{EXPIRED}{}", ended.join(" "));
            events.add(at_ms, EventKind::ClientsUnblocked, ("", ""), text);
        }
        Response::Changed(!ended.is_empty())
    }

    fn end_blocks(&mut self, ends: impl Fn(Prefix, &Block) -> bool) -> Vec<String> {
        let ended = self
            .blocks
            .extract_if(.., |clients, block| ends(*clients, block));
        ended.map(|(clients, _)| clients.to_string()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::State;

    fn network(text: &str) -> Prefix {
        text.parse().unwrap()
    }

    fn block(state: &mut State, clients: &str, until_ms: u64) -> Result<Response, Refusal> {
        let block = Block {
            until_ms,
            by: "atm1".to_owned(),
            at_ms: 1_000,
        };
        state
            .access
            .block(&mut state.health.events, network(clients), block)
    }

    const CHANGED: Response = Response::Changed(true);
    const UNCHANGED: Response = Response::Changed(false);

    #[test]
    fn the_latest_block_of_a_network_wins_and_expires() {
        let mut state = State::default();
        assert_eq!(block(&mut state, "192.0.2.0/24", 9_000), Ok(CHANGED));
        assert_eq!(block(&mut state, "192.0.2.9/24", 9_000), Ok(UNCHANGED));
        assert_eq!(block(&mut state, "192.0.2.0/24", 5_000), Ok(CHANGED));
        assert_eq!(block(&mut state, "2001:db8::/32", 5_001), Ok(CHANGED));
        let mut end_at = |at_ms| state.access.end_old_blocks(&mut state.health.events, at_ms);
        assert_eq!(end_at(4_999), UNCHANGED);
        assert_eq!(end_at(5_000), CHANGED);
        assert_eq!(end_at(5_000), UNCHANGED);
        let left: Vec<_> = state.blocks().keys().copied().collect();
        assert_eq!(left, [network("2001:db8::/32")]);
        let events = state.events().since(0);
        let events: Vec<_> = events
            .map(|event| (event.kind, event.text.as_str()))
            .collect();
        let expected = [
            (EventKind::ClientsBlocked, "192.0.2.0/24 for 8 s, by atm1"),
            (EventKind::ClientsBlocked, "192.0.2.0/24 for 4 s, by atm1"),
            (EventKind::ClientsBlocked, "2001:db8::/32 for 5 s, by atm1"),
            (
                EventKind::ClientsUnblocked,
                "the time is over: 192.0.2.0/24",
            ),
        ];
        assert_eq!(events, expected);
    }

    #[test]
    fn unblocking_leaves_no_overlapping_block() {
        let mut state = State::default();
        for clients in ["192.0.2.0/24", "192.0.2.7", "192.0.3.0/24"] {
            assert_eq!(block(&mut state, clients, 9_000), Ok(CHANGED));
        }
        let mut unblock = |clients| {
            state
                .access
                .unblock(&mut state.health.events, network(clients), "atm2", 2_000)
        };
        let wider = Refusal::BlockedWith(network("192.0.2.0/24"));
        assert_eq!(unblock("192.0.2.7"), Err(wider.clone()));
        assert_eq!(unblock("192.0.2.8"), Err(wider));
        assert_eq!(unblock("192.0.2.0/24"), Ok(CHANGED));
        assert_eq!(unblock("192.0.2.7"), Ok(UNCHANGED));
        assert_eq!(unblock("0.0.0.0/0"), Ok(CHANGED));
        assert!(state.blocks().is_empty());
    }

    #[test]
    fn the_number_of_blocks_is_bounded() {
        let mut state = State::default();
        for number in 0..BLOCKS_MAX {
            let [high, low] = u16::try_from(number).unwrap().to_be_bytes();
            let clients = format!("10.0.{high}.{low}");
            assert_eq!(block(&mut state, &clients, 9_000), Ok(CHANGED));
        }
        let refused = block(&mut state, "10.1.0.0", 9_000);
        assert_eq!(refused, Err(Refusal::TooManyBlocks(BLOCKS_MAX)));
        assert_eq!(block(&mut state, "10.0.0.0", 9_001), Ok(CHANGED));
    }
}
