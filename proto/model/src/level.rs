//! The format level of a group: the newest stored format that every one of its ATMs reads.
//!
//! An ATM writes only what the group's level has. The level rises with the command that registers the last upgraded ATM, and
//! never falls: what was written has to be read.

use serde::{Deserialize, Serialize};

/// A format level. What a level adds stands in `docs/adr/0015-stored-state.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Level(pub u8);

impl Level {
    /// The level of every group at its beginning.
    pub const FIRST: Self = Self(1);

    /// The newest level that this version reads and writes.
    #[must_use]
    pub fn newest() -> Self {
        // A build with planted bugs can play the version that comes after this one: tests of upgrades need two.
        #[cfg(feature = "planted")]
        if crate::planted::is_next_version() {
            return Self(Self::FIRST.0 + 1);
        }
        Self::FIRST
    }
}

impl Default for Level {
    fn default() -> Self {
        Self::FIRST
    }
}

impl std::fmt::Display for Level {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// Something was written at a level that this version does not read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "it has format level {}, and this version of atmd reads up to level {}; install the version that the other ATMs run",
    .0, Level::newest()
)]
pub struct UnknownLevel(pub Level);

impl Level {
    /// Whether this version reads what is written at this level.
    pub fn check(self) -> Result<Self, UnknownLevel> {
        if (Self::FIRST..=Self::newest()).contains(&self) {
            Ok(self)
        } else {
            Err(UnknownLevel(self))
        }
    }
}
