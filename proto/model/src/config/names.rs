//! Finds the local host in a configuration, by name or by address.

use std::collections::BTreeMap;
use std::net::IpAddr;

use conf::{Config, HostAddr, Server};

/// A validated configuration together with the addresses of its host names.
#[derive(Clone, Copy, Debug)]
pub struct Resolved<'c> {
    pub config: &'c Config,
    pub hosts: &'c BTreeMap<String, IpAddr>,
}

impl Resolved<'_> {
    /// Returns the address of `host`, or `None` if its name is unresolved.
    #[must_use]
    pub fn address(&self, host: &HostAddr) -> Option<IpAddr> {
        host.address(self.hosts)
    }

    /// Returns the names and addresses of the ATMs, in the order of `AtmPool`.
    #[must_use]
    pub fn atms(&self) -> Vec<(String, IpAddr)> {
        let atms = &self.config.atm_pool.atms;
        atms.iter()
            .filter_map(|atm| Some((atm.name(), self.address(&atm.host)?)))
            .collect()
    }
}

/// The names and addresses by which a configuration may refer to a host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Names {
    /// A name set explicitly by the operator. If present, the other fields are ignored.
    pub given: Option<String>,
    /// The full and the short host name, in lower case.
    pub host_names: Vec<String>,
    pub addresses: Vec<IpAddr>,
}

impl Names {
    /// Builds the names from the system's host name and an optional explicit name.
    #[must_use]
    pub fn from_host(given: Option<&str>, host_name: &str, addresses: Vec<IpAddr>) -> Self {
        let whole = host_name.to_lowercase();
        let short = whole.split_once('.').map(|(short, _)| short.to_owned());
        Self {
            given: given.map(str::to_owned),
            host_names: std::iter::once(whole).chain(short).collect(),
            addresses,
        }
    }

    /// Names a host by those of its `addresses` that have another IP version than `address`.
    #[must_use]
    pub fn in_other_version(address: IpAddr, addresses: &[IpAddr]) -> Self {
        let others = addresses
            .iter()
            .filter(|it| it.is_ipv4() != address.is_ipv4());
        Self {
            addresses: others.copied().collect(),
            ..Self::default()
        }
    }

    /// Returns true if the configuration entry `host`, which resolves to `address`, refers to this
    /// host.
    #[must_use]
    pub fn matches(&self, host: &HostAddr, address: Option<IpAddr>) -> bool {
        let written = host.to_string();
        match &self.given {
            Some(given) => {
                let given = given.to_lowercase();
                given == written || address.is_some_and(|address| given == address.to_string())
            }
            None => {
                self.host_names.contains(&written)
                    || address.is_some_and(|address| self.addresses.contains(&address))
            }
        }
    }

    /// Returns the first `Server` line that refers to this host.
    #[must_use]
    pub fn server<'c>(&self, file: &Resolved<'c>) -> Option<&'c Server> {
        let given = self.given.as_deref();
        file.config.servers.iter().find(|server| {
            given == Some(server.name.as_str())
                || self.matches(&server.host, file.address(&server.host))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "\
Services
  Service http tcp:80 connect
EndServices
Servers
  Server web1 10.1.0.11 tunnel
  Server mail3 10.1.0.13 tunnel
  Server web6 2001:db8::11 tunnel
EndServers
ServerPool Web
  AddServer web1 http/1
  AddServer mail3 http/1
  AddServer web6 http/1
EndServerPool
AtmPool ATMs
  AddAtm 10.1.0.1
EndAtmPool
VirtualHost web
  Address 10.1.0.100
  AddAtmPool ATMs
  AddServerPool Web
EndVirtualHost
";

    #[test]
    fn a_host_name_counts_whole_and_short_and_once() {
        let names = |host_name| Names::from_host(None, host_name, Vec::new()).host_names;
        assert_eq!(names("Web1.Example.com"), ["web1.example.com", "web1"]);
        assert_eq!(names("web1"), ["web1"]);
    }

    #[test]
    fn a_host_is_found_by_the_name_it_was_given_or_by_its_own() {
        let file = conf::check("test", FILE).config.unwrap();
        let hosts = BTreeMap::new();
        let file = Resolved {
            config: &file,
            hosts: &hosts,
        };
        let found = |given: Option<&str>, host_names: &[&str], own: &[&str]| {
            let names = Names {
                given: given.map(str::to_owned),
                host_names: host_names.iter().map(|name| (*name).to_owned()).collect(),
                addresses: own.iter().map(|address| address.parse().unwrap()).collect(),
            };
            names.server(&file).map(|server| server.name.clone())
        };
        for (given, own, expected) in [
            (Some("mail3"), &[][..], Some("mail3")),
            (Some("10.1.0.13"), &[], Some("mail3")),
            (Some("2001:DB8::11"), &[], Some("web6")),
            // An explicit name overrides the host's addresses.
            (Some("nobody"), &["10.1.0.13"], None),
            (None, &["192.0.2.1", "10.1.0.13"], Some("mail3")),
            (None, &["192.0.2.1"], None),
        ] {
            assert_eq!(
                found(given, &["web1"], own).as_deref(),
                expected,
                "{given:?} {own:?}"
            );
        }
    }
}
