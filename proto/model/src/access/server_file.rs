//! The configuration file that a joining server gets (ADR-0038).
//!
//! Invariant: the text is built from names and addresses, so no free text of the cluster's
//! configuration can get into it.

use conf::{ForwardingMethod, Nat};

use crate::config::names::Resolved;

/// Returns a file with which the server `name` finds its interface and the ATMs, from which it then
/// gets its plan.
#[must_use]
pub fn for_server(version: &Resolved<'_>, name: &str) -> String {
    let config = version.config;
    let mut text = "# This server gets its plan from the ATMs.\n".to_owned();
    if let Some(server) = config.servers.iter().find(|it| it.name == name) {
        let source = server.source.map(|it| format!(" source={it}"));
        if server.method == ForwardingMethod::Nat && source.is_none() {
            let gateways = config.nat.iter().flat_map(Nat::gateways);
            let lines = String::from_iter(gateways.map(|it| format!("  Gateway {it}\n")));
            text += &format!("NAT\n{lines}EndNAT\n");
        }
        let (host, method) = (&server.host, server.method.as_str());
        let source = source.unwrap_or_default();
        text += &format!("Servers\n  Server {name} {host} {method}{source}\nEndServers\n");
    }
    text + &atm_pool(version, |atm| !atm.witness)
}

/// Returns a file with only the addresses of the ATMs, for one that has not proven its address.
#[must_use]
pub fn for_stranger(version: &Resolved<'_>) -> String {
    atm_pool(version, |_| true)
}

fn atm_pool(version: &Resolved<'_>, is_wanted: fn(&conf::AddAtm) -> bool) -> String {
    let atms = version.config.atm_pool.atms.iter();
    let lines = atms.filter(|atm| is_wanted(atm)).filter_map(|atm| {
        let witness = if atm.witness { " witness" } else { "" };
        Some(format!(
            "  AddAtm {}{witness}\n",
            version.address(&atm.host)?
        ))
    });
    format!("AtmPool\n{}EndAtmPool\n", String::from_iter(lines))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = "\
        NAT\n Subnet 10.0.1.0 255.255.255.0\n Gateway 10.0.1.1\nEndNAT\n\
        Services\n Service db tcp:6379 connect send=SECRET # SECRET\nEndServices\n\
        Servers\n Server n 10.0.1.11 nat\n Server s 10.0.1.12 nat source=10.0.1.2 port=1\n\
        Server t 10.0.1.13 tunnel\n Server d 10.0.0.14 direct\nEndServers\n\
        ServerPool p\n AddServer n db\n AddServer s db\n AddServer t db\nEndServerPool\n\
        AtmPool\n AddAtm 10.0.0.1\n AddAtm 10.0.0.2\n AddAtm 10.0.0.3 witness\n\
        Track url http://127.0.0.1/SECRET\nEndAtmPool\n\
        VirtualHost 10.0.0.100\n AddServerPool p\nEndVirtualHost\n";

    #[test]
    fn a_server_gets_a_valid_file_with_only_its_line_and_the_atms() {
        let (config, hosts) = (conf::check("", SOURCE).config.unwrap(), [].into());
        let version = Resolved {
            config: &config,
            hosts: &hosts,
        };
        for server in &config.servers {
            let text = for_server(&version, &server.name);
            assert!(!text.contains("SECRET"), "{text}");
            let own = conf::check("", &text).config.expect(&text);
            let line = conf::Server {
                port: None,
                ..server.clone()
            };
            assert_eq!(own.servers, [line]);
            assert_eq!(own.atm_pool.atms, config.atm_pool.atms[..2]);
        }
    }
}
