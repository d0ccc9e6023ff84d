//! ICMP messages and TCP resets that the ATM sends itself.

pub(crate) mod reply;
pub(crate) mod reset;
