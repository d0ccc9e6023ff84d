//! The stored form of commands and snapshots, generated from `atm/store/v1/*.proto`.
//!
//! `model::state::stored` converts to and from these types. They have their own crate so that the
//! pure crates do not depend on the gRPC transport.

include!(concat!(env!("OUT_DIR"), "/atm.store.v1.rs"));
