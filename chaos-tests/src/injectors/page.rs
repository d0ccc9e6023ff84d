//! Controls one process's disk through the `faulty-disk` library.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use super::control::{Class, MAGIC, Mode, NAME, NAME_MAX, PAGE, SEED, word};
use super::error::InjectorError;
use super::raw_page::RawPage;

const PAUSE: Duration = Duration::from_millis(2);

/// The control page for one process's disk operations.
#[derive(Debug)]
pub struct DiskPage(RawPage);

/// A fault for one class of operations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Effect {
    pub class: Class,
    pub mode: Mode,
    /// The errno of a failed operation.
    pub errno: i32,
    /// Delay of a slow operation.
    pub delay: Duration,
    /// Largest extra random delay.
    pub jitter: Duration,
    pub seed: u64,
    /// Number of operations that pass before the fault starts.
    pub skip: u64,
    /// Number of operations affected; 0 means all.
    pub times: u64,
    /// The fraction of a torn write that reaches the file, in thousandths.
    pub keep: u64,
    /// Limits the fault to files whose path contains this string. At most 255 bytes are used.
    pub name: String,
}

impl Effect {
    /// Applies `mode` to every operation of `class`. Failures return EIO, and torn writes store
    /// half of their data.
    pub fn new(class: Class, mode: Mode) -> Self {
        Self {
            class,
            mode,
            errno: rustix::io::Errno::IO.raw_os_error(),
            delay: Duration::ZERO,
            jitter: Duration::ZERO,
            seed: 0,
            skip: 0,
            times: 0,
            keep: 500,
            name: String::new(),
        }
    }
}

/// The library's counters for one class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    /// Operations of all processes that use this page.
    pub seen: u64,
    /// Operations that a fault affected.
    pub injected: u64,
    /// Operations that are currently blocked.
    pub hanging: u64,
}

impl DiskPage {
    /// Creates a page with no faults set.
    pub fn create(path: &Path) -> Result<Self, InjectorError> {
        RawPage::create(path, MAGIC, PAGE).map(Self)
    }

    /// Opens an existing page.
    pub fn open(path: &Path) -> Result<Self, InjectorError> {
        RawPage::open(path).map(Self)
    }

    /// Starts a fault, replacing any existing fault of the same class. The file name filter and the
    /// seed are shared by all classes.
    pub fn set(&self, effect: &Effect) -> Result<(), InjectorError> {
        let mut name = [0_u8; NAME_MAX];
        let text = effect.name.as_bytes();
        let len = text.len().min(NAME_MAX - 1);
        name[..len].copy_from_slice(&text[..len]);
        self.0
            .write(effect.class.word(word::MODE), Mode::Pass as u64)?;
        self.0.write_bytes(NAME, &name)?;
        self.0.write(SEED, effect.seed)?;
        for (word, value) in [
            (word::ERRNO, u64::from(effect.errno.unsigned_abs())),
            (word::DELAY, nanos(effect.delay)),
            (word::JITTER, nanos(effect.jitter)),
            (word::SKIP, effect.skip),
            (word::TIMES, effect.times),
            (word::KEEP, effect.keep),
            (word::TURN, 0),
            (word::MODE, effect.mode as u64),
        ] {
            self.0.write(effect.class.word(word), value)?;
        }
        Ok(())
    }

    /// Ends the fault of this class and releases blocked operations.
    pub fn clear(&self, class: Class) -> Result<(), InjectorError> {
        self.0.write(class.word(word::MODE), Mode::Pass as u64)
    }

    /// Clears the faults of all classes.
    pub fn clear_all(&self) -> Result<(), InjectorError> {
        Class::ALL
            .into_iter()
            .try_for_each(|class| self.clear(class))
    }

    /// Resets the count of blocked operations after the process was killed.
    pub fn forget_hanging(&self) -> Result<(), InjectorError> {
        Class::ALL
            .into_iter()
            .try_for_each(|class| self.0.write(class.word(word::HANGING), 0))
    }

    pub fn count(&self, class: Class) -> Result<Count, InjectorError> {
        Ok(Count {
            seen: self.0.read(class.word(word::SEEN))?,
            injected: self.0.read(class.word(word::INJECTED))?,
            hanging: self.0.read(class.word(word::HANGING))?,
        })
    }

    /// Waits until the counters of `class` satisfy `holds`.
    pub fn wait(
        &self,
        class: Class,
        what: &str,
        limit: Duration,
        holds: impl Fn(Count) -> bool,
    ) -> Result<Count, InjectorError> {
        let by = Instant::now() + limit;
        loop {
            let count = self.count(class)?;
            if holds(count) {
                return Ok(count);
            }
            if Instant::now() >= by {
                return Err(InjectorError::Late {
                    what: format!("{what}; counted {count:?}"),
                    limit_ms: limit.as_millis(),
                });
            }
            thread::sleep(PAUSE);
        }
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
