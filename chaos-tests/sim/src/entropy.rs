//! What the standard library takes for chance comes from the seed, too.
//!
//! The keys of its hash maps do, and from them tokio draws which of several ready branches of a `select!` it takes. The library
//! asks the kernel through the C library's `getrandom`, if the program has no function of this name itself: this one has.

use std::hash::RandomState;
use std::sync::atomic::{AtomicU64, Ordering};

use rand::prelude::*;
use rand_pcg::Pcg64;

/// What the next number is made of.
static STATE: AtomicU64 = AtomicU64::new(0);

/// Runs something whose hash maps and tasks depend on nothing but `seed`, if it is the first to be run in this process.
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

/// getrandom(2), in the place of the C library's.
///
/// # Safety
/// As there: `buffer` has room for `length` bytes.
#[expect(unsafe_code, reason = "the standard library calls it by this name")]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    let mut rng = Pcg64::seed_from_u64(STATE.fetch_add(1, Ordering::Relaxed));
    // SAFETY: whoever calls it has room for `length` bytes at `buffer`, and nobody else uses them meanwhile.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer, length) };
    rng.fill_bytes(bytes);
    isize::try_from(length).unwrap_or(isize::MAX)
}
