//! Makes the standard library's randomness and clocks depend on the seed alone.
//!
//! The standard library draws the keys of hash maps from `getrandom`, and tokio uses those keys to
//! choose among the ready branches of a `select!`. This module overrides the C library's
//! `getrandom` with a deterministic one.
//!
//! h2 expires reset streams by the standard library's clock, and hyper sends the date. This module
//! also overrides `clock_gettime`, because a run would otherwise depend on the speed of the CPU.

use std::cell::Cell;
use std::hash::RandomState;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rand::prelude::*;
use rand_pcg::Pcg64;

/// The seed for the next call of `getrandom`.
static STATE: AtomicU64 = AtomicU64::new(0);

/// The reading of every clock at the start of a run. As a date, it is in 2027.
const CLOCK_START: Duration = Duration::from_hours(500_000);

thread_local! {
    /// The reading of every clock, on the thread of a run. Other threads get the real time.
    static CLOCK: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// Sets this thread's clocks to `elapsed` after the start of the run.
pub(crate) fn set_time(elapsed: Duration) {
    CLOCK.set(Some(CLOCK_START + elapsed));
}

/// Calls `run` with hash keys derived from `seed`. Only the first call in a process is
/// reproducible.
pub(crate) fn seeded<T: Send>(seed: u64, run: impl FnOnce() -> T + Send) -> T {
    STATE.store(seed, Ordering::Relaxed);
    // Each thread draws its hash keys once, so the run needs a new thread.
    let run = move || {
        let _ = RandomState::new();
        let calls = STATE.load(Ordering::Relaxed).wrapping_sub(seed);
        assert!(calls > 0, "the standard library bypassed our getrandom");
        set_time(Duration::ZERO);
        let stands_still = Instant::now().elapsed().is_zero();
        assert!(stands_still, "the standard library bypassed our clock");
        run()
    };
    std::thread::scope(|scope| match scope.spawn(run).join() {
        Ok(result) => result,
        Err(panic) => std::panic::resume_unwind(panic),
    })
}

/// A deterministic replacement for getrandom(2).
///
/// # Safety
///
/// `buffer` must be valid for writes of `length` bytes.
#[expect(unsafe_code, reason = "the standard library calls it by this name")]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    let mut rng = Pcg64::seed_from_u64(STATE.fetch_add(1, Ordering::Relaxed));
    // SAFETY: The caller provides exclusive access to `length` bytes at `buffer`.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer, length) };
    rng.fill_bytes(bytes);
    isize::try_from(length).unwrap_or(isize::MAX)
}

/// A replacement for clock_gettime(2) that gives a run the simulated time.
///
/// # Safety
///
/// `time` must be valid for writes.
#[expect(unsafe_code, reason = "the standard library calls it by this name")]
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(id: libc::clockid_t, time: *mut libc::timespec) -> libc::c_int {
    let Some(now) = CLOCK.get() else {
        // SAFETY: The system call has the same contract as this function.
        let result = unsafe { libc::syscall(libc::SYS_clock_gettime, id, time) };
        return result.try_into().unwrap_or(-1);
    };
    let now = libc::timespec {
        tv_sec: now.as_secs().cast_signed(),
        tv_nsec: now.subsec_nanos().into(),
    };
    // SAFETY: The caller provides exclusive access to `time`.
    unsafe { time.write(now) };
    0
}
