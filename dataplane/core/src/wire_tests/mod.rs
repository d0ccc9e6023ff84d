//! Tests of `dataplane-wire`. They are here to share the frame builders and the test program.

mod arp;
mod checksum;
mod fuzz;
mod ipv4;
mod ipv6;
mod nd;
mod summary;
mod udp;
