//! An ATM's own account of whether it can serve clients.

/// A requirement that an ATM must meet to serve clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// Neither the configuration nor an operator prevents this ATM from becoming active.
    Permission,
    /// The interfaces that lead to IPv4 VIPs and servers have an IPv4 address.
    Ipv4,
    /// The interfaces have a carrier and their addresses, and reach their neighbours.
    Link,
    /// The packet port is open.
    Port,
    /// The kernel accepts the floating addresses, routes and rules.
    Floating,
    /// The disk completes its writes in time.
    Disk,
    /// No tracked check of `AtmPool` is down.
    Tracked,
    /// Changes of the host firewall complete in time.
    Firewall,
    /// At least one server responds.
    Servers,
    /// The daemon is not shutting down.
    Running,
    /// Every tracked check of `AtmPool` has a verdict.
    Checked,
    /// The routing daemon accepts the routes. This comes last, so that an ATM reports it only if it
    /// has no other fault.
    Bgp,
}

impl Need {
    /// Returns false if an ATM that lacks this should not get the role, but has not failed.
    pub const fn is_failure(self) -> bool {
        !matches!(self, Self::Running | Self::Checked)
    }
}
