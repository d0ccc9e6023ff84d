//! The floating addresses, routes and rules that a host should have, and the outcome.

use std::net::IpAddr;

use conf::{Route, Rule};
use model::server::ServicePorts;

/// The wanted state of one host's kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FloatingSpec {
    /// All floating addresses of the cluster. Each is fenced, whether or not this host holds it.
    pub addresses: Vec<FloatingAddress>,
    /// Those of the virtual hosts that this ATM holds.
    pub routes: Vec<Route>,
    /// Those of the virtual hosts that this ATM holds.
    pub rules: Vec<Rule>,
}

/// One floating address on one host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FloatingAddress {
    pub address: IpAddr,
    pub prefix_len: u8,
    /// The configured interface. The default is the one on the address's network, or the first.
    pub device: Option<String>,
    /// Whether the kernel should have the address.
    pub is_held: bool,
    /// Whether the address is fenced even under the lease, because it is not this ATM's.
    pub is_elsewhere: bool,
    /// The ports from which a server on this host replies without a lease.
    pub server_ports: ServicePorts,
}

/// The differences that remain between a [`FloatingSpec`] and the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FloatingReport {
    /// One clause for each address, route or rule that is not as wanted.
    pub failures: Vec<String>,
    /// The addresses of the spec that the kernel does not have, whether or not it should.
    pub absent: Vec<IpAddr>,
    /// The reason why the kernel does not enforce the lease, if it does not.
    pub unfenced: Option<String>,
}
