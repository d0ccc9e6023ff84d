//! The control page through which a test configures the preloaded library and reads its counters.
//!
//! It is a one-page file of native `u64` words, which the library maps and the test writes. The
//! test includes this source file. [`word::MODE`] is written last, so a fault starts with its
//! parameters in place.

/// Environment variable with the page's path. If it is unset, no faults are injected.
pub const ENV_CONTROL: &str = "FAULTY_DISK_CONTROL";

/// Environment variable with the directory whose files are affected, as `/proc/self/fd` shows it.
pub const ENV_PREFIX: &str = "FAULTY_DISK_PREFIX";

/// Environment variable with the directory for undo records. Without it, none are kept.
pub const ENV_UNDO: &str = "FAULTY_DISK_UNDO";

/// Length of the page's file.
pub const PAGE: usize = 4096;

/// The value of word 0 in a valid page.
pub const MAGIC: u64 = 0x4154_4d44_4953_4b31;

/// Index of the word that holds the jitter seed.
pub const SEED: usize = 1;

/// Index of a string that an affected file's path must contain. An empty string matches all files.
pub const NAME: usize = 64;

/// Maximum length of the `NAME` string, including its terminating NUL.
pub const NAME_MAX: usize = 256;

/// A class of operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// fsync, fdatasync, `sync_file_range`, syncfs.
    Sync,
    /// write, pwrite, writev, pwritev.
    Write,
    /// rename, opening for writing, truncating, allocating, removing.
    Change,
    /// Writing to standard error, even if it is redirected.
    Log,
}

/// Word offsets within one class's settings.
pub mod word {
    /// The [`super::Mode`], as a number.
    pub const MODE: usize = 0;
    /// The errno of a failure.
    pub const ERRNO: usize = 1;
    /// The delay, in nanoseconds.
    pub const DELAY: usize = 2;
    /// Largest extra random delay, in ns.
    pub const JITTER: usize = 3;
    /// Number of operations that pass before the fault starts.
    pub const SKIP: usize = 4;
    /// Number of operations affected; 0 means all.
    pub const TIMES: usize = 5;
    /// The fraction of a torn write that reaches the file, in thousandths.
    pub const KEEP: usize = 6;
    /// Number of operations since the process started. The library updates it.
    pub const SEEN: usize = 8;
    /// Number of operations that a fault has affected. The library updates it.
    pub const INJECTED: usize = 9;
    /// Number of operations currently blocked.
    pub const HANGING: usize = 10;
    /// Number of operations since the fault began. The library increments it, and the test resets
    /// it.
    pub const TURN: usize = 11;
}

impl Class {
    pub const ALL: [Self; 4] = [Self::Sync, Self::Write, Self::Change, Self::Log];

    /// Returns the page index of one of this class's words.
    #[must_use]
    pub const fn word(self, word: usize) -> usize {
        let begin = match self {
            Self::Sync => 16,
            Self::Write => 32,
            Self::Change => 48,
            Self::Log => NAME + NAME_MAX / 8,
        };
        begin + word
    }
}

/// The fault applied to an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Pass = 0,
    /// Delays the operation.
    Slow = 1,
    /// Blocks the operation until the mode changes.
    Hang = 2,
    /// Fails without performing the operation.
    Fail = 3,
    /// Succeeds without performing the operation.
    Lie = 4,
    /// Performs part of the operation, then fails.
    Torn = 5,
    /// Performs part of the operation, then kills the process.
    Kill = 6,
}

impl Mode {
    /// Converts a number to a mode. Unknown numbers mean `Pass`.
    #[must_use]
    pub const fn from_number(number: u64) -> Self {
        match number {
            1 => Self::Slow,
            2 => Self::Hang,
            3 => Self::Fail,
            4 => Self::Lie,
            5 => Self::Torn,
            6 => Self::Kill,
            _ => Self::Pass,
        }
    }
}
