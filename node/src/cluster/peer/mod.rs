//! Communication between ATMs: identity, bootstrap, and the client and server of the Peer service.

mod arrivals;
pub(crate) mod bootstrap;
pub(crate) mod clones;
pub(crate) mod datagrams;
pub(crate) mod identity;
pub(crate) mod local_node;
pub(crate) mod notes;
pub(crate) mod peers;
pub(crate) mod replies;
pub(crate) mod service;
#[cfg(test)]
mod tests;
