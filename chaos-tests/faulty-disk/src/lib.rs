//! An `LD_PRELOAD` library that injects disk faults into one process: slow, hanging, failing or
//! fake syncs, failed, torn or lost writes, a full or read-only file system, and power cuts that
//! lose unsynced data.
//!
//! A test configures it through the [`control`] page. `rules` decides each operation's fate, `undo`
//! saves the data that unsynced writes replace, and `hooks` replaces the C library's functions.
//! Only regular files under one directory are affected.
//!
//! The library does not intercept memory-mapped writes, `sendfile`, `copy_file_range`, io_uring,
//! `pwritev2`, or system calls that bypass the C library. It treats creating, renaming and removing
//! a file as immediately durable.

pub mod control;
mod hooks;
mod rules;
mod undo;
