//! Process-level tests of the daemon.

#![cfg(test)]

mod process_end;
