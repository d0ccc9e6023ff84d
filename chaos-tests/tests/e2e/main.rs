//! End-to-end tests: real daemons on hosts made of network namespaces.

#![cfg(test)]

mod bare_lab;
mod bgp;
mod common;
mod dataplane;
mod docs;
mod fixture;
mod forwarding;
mod harness;
mod operations;
mod planted;
mod promises;
mod released;
mod server_role;
