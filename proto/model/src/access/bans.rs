//! The bans of a blocked network. Each has a name and an end, and the block lasts until the last.
//!
//! The state machine knows only the block. The leader lists the bans at the end of [`Block::by`],
//! as in `root [bans: sshd until 9000; recidive until 70000]`, so they need no format level.

use std::collections::BTreeMap;

use crate::access::blocks::Block;

/// The name of a ban that was given none.
pub const UNNAMED: &str = "manual";

/// The end of a permanent ban: the last second that RFC 3339 can write.
pub const FOREVER_MS: u64 = 253_402_300_799_000;

/// The maximum number of bans of one network, which bounds a block at about 10 kB.
pub const BANS_MAX: usize = 64;

/// The length limit of a name, in bytes. It fits a jail's name and a host's.
pub const NAME_BYTES_MAX: usize = 128;

const LIST_START: &str = " [bans: ";

/// The end of each ban, in Unix milliseconds.
pub type Bans<'a> = BTreeMap<&'a str, u64>;

/// Returns true if a ban can have this name.
#[must_use]
pub fn is_valid_name(name: &str) -> bool {
    let is_reserved = |it: char| it.is_control() || ";[]".contains(it);
    (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(is_reserved)
}

impl Block {
    /// Returns the block that consists of `bans`, or `None` if there are none.
    #[must_use]
    pub fn from_bans(bans: &Bans<'_>, author: &str, at_ms: u64) -> Option<Self> {
        let until_ms = *bans.values().max()?;
        let list = Vec::from_iter(bans.iter().map(|(name, end)| format!("{name} until {end}")));
        let by = match bans.keys().eq([&UNNAMED]) {
            true => author.to_owned(),
            false => format!("{author}{LIST_START}{}]", list.join("; ")),
        };
        Some(Self {
            until_ms,
            by,
            at_ms,
        })
    }

    /// Returns the bans that have not ended by `now_ms`.
    #[must_use]
    pub fn bans(&self, now_ms: u64) -> Bans<'_> {
        let unnamed = || Bans::from([(UNNAMED, self.until_ms)]);
        let mut bans = self.split().map_or_else(unnamed, |(_, bans)| bans);
        bans.retain(|_, until_ms| *until_ms > now_ms);
        bans
    }

    /// Says who has last changed the block, and which named bans it has at `now_ms`.
    #[must_use]
    pub fn describe(&self, now_ms: u64) -> String {
        let names = Vec::from_iter(self.bans(now_ms).into_keys());
        match self.split() {
            Some((author, _)) => format!("{author}{LIST_START}{}]", names.join("; ")),
            None => self.by.clone(),
        }
    }

    /// Splits `by` into the author and the list. A comment cannot pose as a list, because it is in
    /// parentheses.
    fn split(&self) -> Option<(&str, Bans<'_>)> {
        let (author, list) = self.by.strip_suffix(']')?.rsplit_once(LIST_START)?;
        let bans = list.split("; ").map(|ban| {
            let (name, until_ms) = ban.rsplit_once(" until ")?;
            Some((name, until_ms.parse().ok()?))
        });
        Some((author, bans.collect::<Option<_>>()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_keeps_its_bans_and_lasts_until_the_last() {
        let author = "root (a [bans: forged until 99999])";
        let bans = Bans::from([("a jail until 1@web1", 70), (UNNAMED, 9), ("sshd", 30)]);
        let block = Block::from_bans(&bans, author, 1).unwrap();
        assert_eq!((block.until_ms, block.bans(1)), (70, bans));
        assert_eq!(
            block.describe(30),
            format!("{author} [bans: a jail until 1@web1]")
        );

        let bans = Bans::from([(UNNAMED, 9)]);
        let block = Block::from_bans(&bans, author, 1).unwrap();
        assert_eq!((block.by.as_str(), block.bans(1)), (author, bans));
        assert_eq!(Block::from_bans(&Bans::new(), author, 1), None);
        assert!(!["", "a; b", "a]", "a\n"].into_iter().any(is_valid_name));
    }
}
