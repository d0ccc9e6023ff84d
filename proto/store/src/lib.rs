//! The stored form of commands and snapshots, generated from `atm/store/v1/*.proto`. Nothing is written by hand here;
//! `model::stored` converts it. A crate of its own, as the pure crates must not see the transport.

include!(concat!(env!("OUT_DIR"), "/atm.store.v1.rs"));
