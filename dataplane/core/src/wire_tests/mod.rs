//! Tests of `dataplane-wire`. They are in this crate so that they can share its frame builders and
//! test binary.

mod arp;
mod checksum;
mod fuzz;
mod ipv4;
mod ipv6;
mod nd;
mod summary;
mod udp;
