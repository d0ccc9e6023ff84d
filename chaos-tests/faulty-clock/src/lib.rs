//! An `LD_PRELOAD` library that fakes one process's clocks at run time. CLOCK_MONOTONIC and
//! CLOCK_BOOTTIME can run fast, run slow or jump forward, and CLOCK_REALTIME can step.
//!
//! [`control`] defines the settings, `rules` computes the faked times, and `hooks` installs the
//! replacements. The first two clocks are patched in the vDSO, because rustix calls it directly.
//! CLOCK_REALTIME is faked only in the C library: direct vDSO callers compare it with the kernel's
//! packet timestamps, which cannot be faked.
//!
//! Kernel timeouts are not scaled. A process that reads the clock on waking, as timer wheels do,
//! finds itself early or late by the rate error.

pub mod control;
mod hooks;
mod rules;
