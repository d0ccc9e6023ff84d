//! Makes the standard library's randomness depend on the seed.
//!
//! The standard library draws the keys of hash maps from `getrandom`, and tokio uses those keys to
//! choose among the ready branches of a `select!`. This module overrides the C library's
//! `getrandom` with a deterministic one.

use std::hash::RandomState;
use std::sync::atomic::{AtomicU64, Ordering};

use rand::prelude::*;
use rand_pcg::Pcg64;

/// The seed for the next call of `getrandom`.
static STATE: AtomicU64 = AtomicU64::new(0);

/// Calls `run` with hash keys derived from `seed`. Only the first call in a process is
/// reproducible.
pub(crate) fn seeded<T: Send>(seed: u64, run: impl FnOnce() -> T + Send) -> T {
    STATE.store(seed, Ordering::Relaxed);
    // Each thread draws its hash keys once, so the run needs a new thread.
    let run = move || {
        let _ = RandomState::new();
        let calls = STATE.load(Ordering::Relaxed).wrapping_sub(seed);
        assert!(calls > 0, "the standard library bypassed our getrandom");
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
