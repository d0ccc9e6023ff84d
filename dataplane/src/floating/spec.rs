//! A host's desired floating addresses, routes and rules, and the result of applying them.

use std::net::IpAddr;

use conf::{Route, Rule};
use model::server::ServicePorts;

/// The desired state of one host's kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FloatingSpec {
    /// All floating addresses of the cluster. Each is fenced, whether or not this host owns it.
    pub addresses: Vec<FloatingAddress>,
    /// The routes of the virtual hosts that this ATM owns.
    pub routes: Vec<Route>,
    /// The policy rules of the virtual hosts that this ATM owns.
    pub rules: Vec<Rule>,
    /// The routes of the other virtual hosts, which this ATM would add in a takeover.
    pub standby_routes: Vec<Route>,
}

/// One floating address on one host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FloatingAddress {
    pub address: IpAddr,
    pub prefix_len: u8,
    /// The configured interface. Defaults to the interface on the address's network, or to the
    /// first interface if there is none.
    pub device: Option<String>,
    /// Whether the kernel should have the address.
    pub is_held: bool,
    /// Whether the address stays fenced despite a valid lease, because this ATM does not own it.
    pub is_elsewhere: bool,
    /// The source ports from which a server on this host may reply even without a lease.
    pub server_ports: ServicePorts,
}

/// The differences that remain between a [`FloatingSpec`] and the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FloatingReport {
    /// An error message for each address that has no usable link or fence, or belongs to another
    /// program. Unlike a failure, that shows whether or not the address is held.
    pub blockers: Vec<String>,
    /// An error message for each change of an address, a route or a rule that has failed.
    pub failures: Vec<String>,
    /// An error message for each address or route that the kernel would refuse in a takeover.
    pub obstacles: Vec<String>,
    /// The spec's addresses that are absent from the kernel, whether or not that is intended.
    pub absent: Vec<IpAddr>,
    /// The reason why the kernel is not enforcing the lease, or `None` if it is.
    pub unfenced: Option<String>,
}
