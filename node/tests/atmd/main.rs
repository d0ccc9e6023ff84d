//! The daemon as a process, and its server role on real hosts.

#![cfg(test)]

mod process_end;
mod server_role;
