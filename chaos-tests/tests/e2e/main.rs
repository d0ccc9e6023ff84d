//! End-to-end tests: real daemons on hosts made of network namespaces.

#![cfg(test)]

mod docs;
mod forwarding;
mod harness;
mod operations;
mod planted;
mod promises;
