//! Access control: blocked clients, revoked keys, and the tokens with which hosts join.

pub mod blocks;
pub mod joining;
pub mod revoked;
