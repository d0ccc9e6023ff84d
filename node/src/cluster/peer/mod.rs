//! What ATMs are to one another: how they find their group, who they are, and what they ask of each other.

mod arrivals;
pub(crate) mod bootstrap;
pub(crate) mod identity;
pub(crate) mod local_node;
pub(crate) mod peers;
pub(crate) mod service;
#[cfg(test)]
mod tests;
