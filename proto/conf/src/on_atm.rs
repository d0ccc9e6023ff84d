//! Chooses the forwarding method for a server that is also an ATM (ADR-0017).

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::types::{Config, ForwardingMethod};

impl ForwardingMethod {
    /// Returns the method to use if the server is also an ATM, or `None` if this method cannot work
    /// there.
    ///
    /// `direct` becomes `tunnel`. Without encapsulation, a backup ATM could not tell frames for its
    /// server role from stale-ARP frames, and its kernel would reset other servers' connections.
    ///
    /// `nat` cannot work, because replies from a server on the active ATM would bypass NAT.
    #[must_use]
    pub const fn towards_atm(self) -> Option<Self> {
        match self {
            Self::Tunnel | Self::Direct => Some(Self::Tunnel),
            Self::Nat => None,
        }
    }
}

impl Config {
    /// Returns the effective forwarding method for the server at `address`, given its configured
    /// `method`. `hosts` maps host names to addresses.
    ///
    /// All code that forwards to a server or sets one up must use this, so that both sides agree.
    #[must_use]
    pub fn reached_by(
        &self,
        method: ForwardingMethod,
        address: IpAddr,
        hosts: &BTreeMap<String, IpAddr>,
    ) -> ForwardingMethod {
        let mut atms = self.atm_pool.atms.iter();
        let is_atm = atms.any(|atm| atm.host.address(hosts) == Some(address));
        if is_atm {
            // Keep `nat` unchanged: validation allows it on an ATM only if that ATM is a witness.
            method.towards_atm().unwrap_or(method)
        } else {
            method
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::check;
    use super::*;

    const FILE: &str = "\
        Services\n  Service web tcp:80 connect\nEndServices\n\
        Servers\n  Server serv1 10.1.0.1 tunnel\nEndServers\n\
        ServerPool Pool\n  AddServer serv1 web/1\nEndServerPool\n\
        AtmPool ATMs\n  AddAtm 10.1.0.1\n  AddAtm atm2\nEndAtmPool\n\
        VirtualHost www\n  Address 10.1.0.100\n  AddAtmPool ATMs\n  AddServerPool Pool\nEndVirtualHost\n";

    #[test]
    fn a_server_is_reached_as_its_line_says_unless_it_is_an_atm() {
        use ForwardingMethod::{Direct, Nat, Tunnel};
        let config = check("file", FILE).config.unwrap();
        let [first, named, none] = [[10, 1, 0, 1], [10, 1, 0, 2], [10, 1, 0, 3]].map(IpAddr::from);
        let hosts = BTreeMap::from([("atm2".to_owned(), named)]);
        for (method, address, expected) in [
            (Tunnel, first, Tunnel),
            (Direct, first, Tunnel),
            (Direct, named, Tunnel),
            (Direct, none, Direct),
            (Nat, none, Nat),
            (Nat, first, Nat),
        ] {
            let found = config.reached_by(method, address, &hosts);
            assert_eq!(found, expected, "{method:?} {address}");
        }
    }
}
