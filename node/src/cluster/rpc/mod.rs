//! gRPC channels and servers, and access control in front of every service.

pub(crate) mod access;
pub(crate) mod channels;
pub(crate) mod renewal;
