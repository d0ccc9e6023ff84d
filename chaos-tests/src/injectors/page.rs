//! The page that steers the library `faulty-disk` in one process.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use super::control::{Class, MAGIC, Mode, NAME, NAME_MAX, PAGE, SEED, word};
use super::error::InjectorError;
use super::raw_page::RawPage;

/// Between two looks at a count.
const PAUSE: Duration = Duration::from_millis(2);

/// The disk of one process, as far as it is reached through system calls.
#[derive(Debug)]
pub struct DiskPage(RawPage);

/// What becomes of the operations of one class.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Effect {
    pub class: Class,
    /// What is done to them.
    pub mode: Mode,
    /// The errno of what fails.
    pub errno: i32,
    /// A slow operation takes this much longer.
    pub delay: Duration,
    /// And at most this much more, by the seed.
    pub jitter: Duration,
    pub seed: u64,
    /// So many operations pass first.
    pub skip: u64,
    /// So many are struck; 0: all.
    pub times: u64,
    /// Of a torn write so many thousandths are written.
    pub keep: u64,
    /// Only files whose path contains this; at most 255 bytes count.
    pub name: String,
}

impl Effect {
    /// `mode` for every operation of `class`, failing with EIO where it fails and half written where it is torn.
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

/// What the library has counted of one class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    /// Operations, of all processes with this page.
    pub seen: u64,
    /// Those that a fault struck.
    pub struck: u64,
    /// Those that hang now.
    pub hanging: u64,
}

impl DiskPage {
    /// Makes a page on which every operation passes.
    pub fn create(path: &Path) -> Result<Self, InjectorError> {
        RawPage::create(path, MAGIC, PAGE).map(Self)
    }

    /// The page that somebody made.
    pub fn open(path: &Path) -> Result<Self, InjectorError> {
        RawPage::open(path).map(Self)
    }

    /// Begins a fault; what was in force for its class ends. The name and the seed are one for all classes.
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

    /// Lets every operation of this class pass; what hangs goes on.
    pub fn clear(&self, class: Class) -> Result<(), InjectorError> {
        self.0.write(class.word(word::MODE), Mode::Pass as u64)
    }

    /// Lets everything pass.
    pub fn clear_all(&self) -> Result<(), InjectorError> {
        Class::ALL
            .into_iter()
            .try_for_each(|class| self.clear(class))
    }

    /// A process that was killed hangs no more.
    pub fn forget_hanging(&self) -> Result<(), InjectorError> {
        Class::ALL
            .into_iter()
            .try_for_each(|class| self.0.write(class.word(word::HANGING), 0))
    }

    /// What was counted.
    pub fn count(&self, class: Class) -> Result<Count, InjectorError> {
        Ok(Count {
            seen: self.0.read(class.word(word::SEEN))?,
            struck: self.0.read(class.word(word::STRUCK))?,
            hanging: self.0.read(class.word(word::HANGING))?,
        })
    }

    /// Waits until the count of a class is as `holds` says.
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
