//! The daemon as a process.

#![cfg(test)]

mod process_end;
