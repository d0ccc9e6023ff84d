//! Makes glibc's allocator give freed memory back to the kernel (mallopt(3)).
#![expect(
    unsafe_code,
    reason = "mallopt has no safe wrapper; the block says why it holds"
)]

use libc::c_int;

use crate::settings::Settings;

/// A block of this size gets a mapping of its own, which ends when it is freed. By default, glibc
/// raises this limit up to 32 MiB, and each copy of a large file then leaves a hole in the heap.
const MAPPED_BYTES_MIN: c_int = 256 * 1024;

/// The free memory that an arena may keep at its end. As in glibc, it is twice the largest block.
const SPARE_BYTES_MAX: c_int = 2 * MAPPED_BYTES_MIN;

/// Each arena keeps about as much as it has ever held, and slow work wanders between dozens of
/// threads. By default, there are eight arenas for each CPU.
const ARENAS_MAX: c_int = 2;

/// Sets the allocator's limits. Call this before starting any thread.
pub fn limit_allocator(settings: &Settings) {
    set(libc::M_MMAP_THRESHOLD, MAPPED_BYTES_MIN);
    set(libc::M_TRIM_THRESHOLD, SPARE_BYTES_MAX);
    // Blocks in the fast bins pin their neighbours, and are then merged all at once under a lock.
    set(libc::M_MXFAST, 0);
    // A real-time thread should not wait for an ordinary one that holds the lock of its arena.
    if settings.realtime.is_none() {
        set(libc::M_ARENA_MAX, ARENAS_MAX);
    }
}

fn set(parameter: c_int, value: c_int) {
    // SAFETY: the call takes no pointer, and no other thread allocates yet.
    let _defaults_work_too = unsafe { libc::mallopt(parameter, value) };
}
