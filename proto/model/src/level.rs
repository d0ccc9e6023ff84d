//! The cluster's format level: the newest storage format that all of its ATMs can read.
//!
//! ATMs write only what the cluster's level allows. The level rises when the last ATM registers
//! after an upgrade. It never falls, because existing data must stay readable.

use serde::{Deserialize, Serialize};

/// A version of the storage format. `docs/adr/0015-stored-state.md` lists what each level adds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Level(pub u8);

impl Level {
    /// The level at which every new cluster starts.
    pub const FIRST: Self = Self(1);
    /// Adds the phases of connections, `timeout=`, and hashing for `sh` and `sticky`.
    pub const SECOND: Self = Self(2);
    /// Adds notes, deeper checks, backup servers, sticky groups, deadlines of drains, and canaries.
    pub const THIRD: Self = Self(3);

    /// Returns the newest level that this build can read and write.
    #[must_use]
    pub fn newest() -> Self {
        // Upgrade tests need two releases, so a test build (feature `planted`) can pretend to be
        // the next release.
        #[cfg(feature = "planted")]
        if crate::planted::is_next_version() {
            return Self(Self::THIRD.0 + 1);
        }
        Self::THIRD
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

/// The error for data written at a format level that this build cannot read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "it has format level {}, and this version of atmd reads up to level {}; install the version that the other ATMs run",
    .0, Level::newest()
)]
pub struct UnknownLevel(pub Level);

impl Level {
    /// Returns the level if this build can read it, and an error otherwise.
    pub fn check(self) -> Result<Self, UnknownLevel> {
        if (Self::FIRST..=Self::newest()).contains(&self) {
            Ok(self)
        } else {
            Err(UnknownLevel(self))
        }
    }
}
