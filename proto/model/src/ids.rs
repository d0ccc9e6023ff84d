//! Replicated IDs. The state machine allocates them; a node never picks one by itself.

use serde::{Deserialize, Serialize};

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($raw:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(pub $raw);

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

id! {
    /// Identifies an ATM as a member of the Raft cluster. IDs are never reused.
    NodeId(u64)
}
id! {
    /// Identifies one period in which one ATM is active. Each `BeginEpoch` raises the epoch.
    Epoch(u64)
}
id! {
    /// Identifies a real server. Changing a server's name, address, forwarding method or `source=`
    /// gives it a new ID.
    ServerId(u16)
}
id! {
    /// Identifies a virtual service, which is a VIP, a protocol and a set of ports.
    VirtualServiceId(u16)
}
id! {
    /// The number of a committed configuration version, starting at 1.
    ConfigNumber(u64)
}
