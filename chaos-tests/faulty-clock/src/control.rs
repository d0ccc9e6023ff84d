//! The control page through which a test sets one process's clocks. It is a one-page file of native
//! 64-bit words, which the library maps and the test writes. The test includes this source file.

/// Environment variable with the page's path. Without it, the clocks are correct.
pub const ENV_CONTROL: &str = "FAULTY_CLOCK_CONTROL";

/// Length of the page's file.
pub const PAGE: usize = 4096;

/// The value of word 0 in a valid page.
pub const MAGIC: u64 = 0x4154_4d43_4c4f_4331;

/// Index of the word that selects the active setting, 0 or 1. It is written last.
pub const IN_FORCE: usize = 1;

/// Index of the word that counts faked clock reads.
pub const FAKED: usize = 2;

/// Index of the word in which the library reports whether it patched the vDSO: 1 for yes, 2 for no.
pub const REPLACED: usize = 3;

/// A clock that can be faked independently of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clock {
    /// CLOCK_MONOTONIC and its variants.
    Monotonic = 0,
    /// CLOCK_BOOTTIME.
    Boottime = 1,
    /// CLOCK_REALTIME.
    Realtime = 2,
}

impl Clock {
    pub const ALL: [Self; 3] = [Self::Monotonic, Self::Boottime, Self::Realtime];
}

/// Word offsets within a clock's setting.
pub mod word {
    /// Real time at which the setting took effect, in ns.
    pub const SINCE: usize = 0;
    /// The clock's signed offset from real time when the setting took effect, in ns.
    pub const AHEAD: usize = 1;
    /// Signed rate error, in parts per million.
    pub const RATE: usize = 2;
}

/// Returns the page index of a clock's `word` in one of the two settings.
#[must_use]
pub const fn index(setting: u64, clock: Clock, word: usize) -> usize {
    let begin = if setting == 0 { 8 } else { 24 };
    begin + 4 * (clock as usize) + word
}
