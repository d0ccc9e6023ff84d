//! Keeps each connection on its server (P2).

pub(crate) mod ecmp;
pub(crate) mod exclusive;
pub(crate) mod roles;
pub(crate) mod schedule;
pub(crate) mod settle;
