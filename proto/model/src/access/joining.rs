//! Manages join tokens, and finds or adds a joining host's configuration line (ADR-0038).
//!
//! Invariant: a host gets only the name configured for its address or an unused name, and only the
//! role of its token.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use conf::{Config, Document, HostAddr, NewServer};

use crate::access::Access;
use crate::config::names::{Names, Resolved};
use crate::events::{EventKind, Events};
use crate::response::{Refusal, Response};

/// Maximum number of unexpired tokens: enough for one per server at the default `NumServers`.
pub const TOKENS_MAX: usize = 1024;

/// The role in which a token lets a host join.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostRole {
    Atm,
    Witness,
    Server,
}

impl HostRole {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Atm => "atm",
            Self::Witness => "witness",
            Self::Server => "server",
        }
    }
}

impl fmt::Display for HostRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for HostRole {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut all = [Self::Atm, Self::Witness, Self::Server].into_iter();
        let role = all.find(|role| role.as_str() == text);
        role.ok_or("write atm, witness or server")
    }
}

/// The public part of a token. Its secret is derived from the CA's key, and is never stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinToken {
    pub role: HostRole,
    /// The pool to which a new server is added, or an empty string for no pool.
    pub pool: String,
    /// The expiry time, in Unix milliseconds.
    pub until_ms: u64,
    /// The administrator who created the token, with an optional comment.
    pub by: String,
    /// The time of creation, in Unix milliseconds on the proposing ATM's wall clock.
    pub at_ms: u64,
}

impl Access {
    /// Adds a token unless its ID is in use, and drops the expired ones.
    pub(crate) fn add_token(
        &mut self,
        events: &mut Events,
        id: String,
        token: JoinToken,
    ) -> Result<Response, Refusal> {
        if self.tokens.contains_key(&id) {
            return Ok(Response::Noted(false));
        }
        self.tokens.retain(|_, old| old.until_ms > token.at_ms);
        if self.tokens.len() >= TOKENS_MAX {
            return Err(Refusal::TooManyTokens(TOKENS_MAX));
        }
        let text = format!("{id} for the role {}, by {}", token.role, token.by);
        events.add(token.at_ms, EventKind::TokenCreated, ("", ""), text);
        self.tokens.insert(id, token);
        Ok(Response::Noted(true))
    }

    pub(crate) fn revoke_token(
        &mut self,
        events: &mut Events,
        id: &str,
        by: &str,
        at_ms: u64,
    ) -> Response {
        let is_known = self.tokens.remove(id).is_some();
        if is_known {
            let text = format!("{id}, by {by}");
            events.add(at_ms, EventKind::TokenRevoked, ("", ""), text);
        }
        Response::Noted(is_known)
    }
}

/// A host that asks to join.
#[derive(Clone, Copy, Debug)]
pub struct Applicant<'a> {
    /// The name that the operator gave with `--name`.
    pub name: Option<&'a str>,
    pub host_name: &'a str,
    /// The source address of the request, which is the host's only verified address.
    pub address: IpAddr,
    /// The host's self-reported addresses.
    pub addresses: &'a [IpAddr],
    /// True if the operator wants a host that is listed only as a server to become an ATM.
    pub promotes_server: bool,
}

/// The configuration line assigned to a joining host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// The name in the `AddAtm` or `Server` line.
    pub name: String,
    /// The configured address. The host gets its certificate only if it connects from this address.
    pub address: IpAddr,
    /// The text of the configuration with the host added, if it is not listed yet.
    pub added: Option<String>,
}

impl Applicant<'_> {
    /// Finds this host's line in `version`, whose text is `source`, or adds one.
    ///
    /// # Errors
    /// Returns the reason and the remedy if the host is listed in another role or under another
    /// name, or if its name belongs to another host.
    pub fn place(
        &self,
        token: &JoinToken,
        version: &Resolved<'_>,
        source: &str,
    ) -> Result<Place, String> {
        let config = version.config;
        let own = |host: &HostAddr| {
            let address = version.address(host)?;
            (address == self.address || self.addresses.contains(&address)).then_some(address)
        };
        let atm = config.atm_pool.atms.iter().find_map(|atm| {
            let role = match atm.witness {
                true => HostRole::Witness,
                false => HostRole::Atm,
            };
            Some((role, atm.name(), own(&atm.host)?))
        });
        let mut servers = config.servers.iter();
        let server =
            servers.find_map(|it| Some((HostRole::Server, it.name.clone(), own(&it.host)?)));
        if let (None, Some((_, name, _))) = (&atm, &server)
            && token.role == HostRole::Atm
            && !self.promotes_server
        {
            return Err(format!(
                "the configuration lists this host only as the server {name}, and an ATM gets the \
                 key of the CA: use the command for servers, or add --promote to make it an ATM too"
            ));
        }
        // A server may also join as an ATM, but a host with an `AddAtm` line always starts as an
        // ATM.
        let Some((role, name, address)) = atm.or(server.filter(|_| token.role == HostRole::Server))
        else {
            return self.add(token, version, source);
        };
        if role != token.role {
            return Err(format!(
                "the configuration gives {address} the role {role}, and the token has the role \
                 {}: use one of `atmctl token create --role {role}`",
                token.role
            ));
        }
        match self.name {
            Some(given) if !given.eq_ignore_ascii_case(&name) => Err(format!(
                "the configuration lists {address} as {name}, not as {given}: leave out --name"
            )),
            Some(_) | None => Ok(Place {
                name,
                address,
                added: None,
            }),
        }
    }

    fn add(
        &self,
        token: &JoinToken,
        version: &Resolved<'_>,
        source: &str,
    ) -> Result<Place, String> {
        let address = self.address;
        let name = match (self.name, token.role) {
            (Some(name), _) => name.to_lowercase(),
            (None, HostRole::Server) => self.short_name(),
            // Default to the address, because every host must be able to resolve an ATM's name.
            (None, HostRole::Atm | HostRole::Witness) => address.to_string(),
        };
        let is_fit = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:".contains(&byte);
        if name.is_empty() || !name.bytes().all(is_fit) {
            return Err(format!("{name:?} cannot be a host's name: see --name"));
        }
        // Reject another host's name, because certificates are matched to hosts by name. A server's
        // certificate matches both the name and the host on a `Server` line.
        let names = Names::from_host(Some(&name), "", Vec::new());
        let config = version.config;
        let atms = config
            .atm_pool
            .atms
            .iter()
            .map(|atm| (&atm.host, atm.given_name.as_deref().unwrap_or_default()));
        let servers = config.servers.iter().map(|it| (&it.host, it.name.as_str()));
        for (host, server) in atms.chain(servers) {
            let other = version.address(host);
            let is_named = names.matches(host, other) || server.eq_ignore_ascii_case(&name);
            if let Some(other) = other.filter(|other| is_named && *other != address) {
                return Err(format!(
                    "the name {name} belongs to the host at {other}, and this one calls from \
                     {address}: correct the configuration, or choose another name with --name"
                ));
            }
        }
        let document = Document::parse(source, BTreeMap::new());
        let document = document.ok_or("this ATM cannot read the configuration: upgrade it")?;
        let added = match token.role {
            HostRole::Server => add_server(config, &document, (&name, address), &token.pool)?,
            HostRole::Atm => document.add_atm(&name, false),
            HostRole::Witness => document.add_atm(&name, true),
        };
        Ok(Place {
            name,
            address,
            added: Some(added),
        })
    }

    fn short_name(&self) -> String {
        let short = self.host_name.split('.').next();
        short.unwrap_or_default().to_lowercase()
    }
}

/// Adds a server with the settings of the last server in `pool`. Without a pool, the new server
/// copies the file's last server and gets no connections.
fn add_server(
    config: &Config,
    document: &Document,
    (name, address): (&str, IpAddr),
    pool: &str,
) -> Result<String, String> {
    let Some(last) = config.servers.last() else {
        return Err(format!(
            "the configuration has no server to take the forwarding method from: add `Server \
             {name} {address} METHOD` to it first"
        ));
    };
    let mut new = NewServer {
        name: name.to_owned(),
        host: Some(address.to_string()),
        like: Some(last.name.clone()),
        ..NewServer::default()
    };
    if pool.is_empty() {
        return document.declare(&new);
    }
    new.like = Some(last_member(config, pool)?.to_owned());
    new.pools.push(pool.to_owned());
    document.add(&new)
}

/// Returns the name of the last server of a pool.
///
/// # Errors
/// Fails if there is no such pool, or if it is empty.
pub fn last_member<'a>(config: &'a Config, pool: &str) -> Result<&'a str, String> {
    let found = config.server_pools.iter().find(|it| it.name == pool);
    let last = found.and_then(|it| it.servers.last());
    last.map(|it| it.server.as_str())
        .ok_or_else(|| format!("the configuration has no pool {pool:?} with a server"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = "\
Services
  Service web tcp:80 http
EndServices
Servers
  Server serv1 10.0.0.11 direct noping # the old one
  Server serv2 web2.my.org tunnel
EndServers
ServerPool Farm
  AddServer serv1 web/3
EndServerPool
AtmPool ATMs
  AddAtm 10.0.0.1
  AddAtm 10.0.0.2 witness
EndAtmPool
";

    fn token(role: HostRole, pool: &str) -> JoinToken {
        JoinToken {
            role,
            pool: pool.to_owned(),
            until_ms: 10,
            by: "root".to_owned(),
            at_ms: 1,
        }
    }

    fn place(token: &JoinToken, last_byte: u8, name: Option<&str>) -> Result<Place, String> {
        let config = conf::check("", SOURCE).config;
        let hosts = [("web2.my.org".to_owned(), [10, 0, 0, 12].into())].into();
        let version = Resolved {
            config: &config.unwrap(),
            hosts: &hosts,
        };
        let applicant = Applicant {
            name,
            host_name: "New.my.org",
            address: [10, 0, 0, last_byte].into(),
            addresses: &[],
            promotes_server: false,
        };
        applicant.place(token, &version, SOURCE)
    }

    #[test]
    fn a_listed_host_gets_its_line_only_in_its_role() {
        use HostRole::{Atm, Server, Witness};
        for (byte, role, name) in [(1, Atm, "10.0.0.1"), (2, Witness, "10.0.0.2")] {
            for other in [Atm, Witness, Server] {
                let found = place(&token(other, ""), byte, None).ok();
                let found = found.map(|place| (place.name, place.added));
                assert_eq!(found, (other == role).then(|| (name.to_owned(), None)));
            }
        }
        assert_eq!(place(&token(Server, ""), 12, None).unwrap().name, "serv2");
        assert!(place(&token(Server, ""), 12, Some("serv1")).is_err());
        let why = place(&token(Atm, ""), 12, None).unwrap_err();
        assert!(why.contains("--promote"), "{why}");
    }

    #[test]
    fn the_name_of_another_host_is_never_given_away() {
        for role in [HostRole::Atm, HostRole::Witness, HostRole::Server] {
            for name in ["SERV1", "10.0.0.11", "web2.my.org", "10.0.0.12", "10.0.0.1"] {
                let why = place(&token(role, ""), 99, Some(name)).unwrap_err();
                assert!(why.contains("belongs to the host at"), "{why}");
            }
            for name in ["", "a witness", "a\nNotify /bin/sh", "a#"] {
                assert!(place(&token(role, ""), 99, Some(name)).is_err());
            }
        }
    }

    #[test]
    fn a_new_host_adds_only_its_own_lines() {
        let added = |role, pool| {
            let text = place(&token(role, pool), 99, None).unwrap().added.unwrap();
            assert!(conf::check("", &text).config.is_some(), "{text}");
            let new = text.lines().filter(|line| !SOURCE.contains(line));
            new.collect::<Vec<_>>().join("|")
        };
        assert_eq!(added(HostRole::Atm, ""), "  AddAtm 10.0.0.99");
        assert_eq!(added(HostRole::Witness, ""), "  AddAtm 10.0.0.99 witness");
        assert_eq!(added(HostRole::Server, ""), "  Server new 10.0.0.99 tunnel");
        assert_eq!(
            added(HostRole::Server, "Farm"),
            "  Server new 10.0.0.99 direct noping|  AddServer new web/3"
        );
        assert!(place(&token(HostRole::Server, "Other"), 99, None).is_err());
    }

    #[test]
    fn the_tokens_are_bounded_and_expired_ones_make_room() {
        let (mut access, events) = (Access::default(), &mut Events::default());
        for id in 0..TOKENS_MAX {
            let added = access.add_token(events, id.to_string(), token(HostRole::Atm, ""));
            assert_eq!(added, Ok(Response::Noted(true)));
        }
        let mut more = token(HostRole::Server, "");
        let refused = access.add_token(events, "more".to_owned(), more.clone());
        assert_eq!(refused, Err(Refusal::TooManyTokens(TOKENS_MAX)));
        more.at_ms = 10;
        access.add_token(events, "more".to_owned(), more).unwrap();
        assert_eq!(access.tokens.len(), 1);
        assert_eq!(
            access.revoke_token(events, "more", "root", 11),
            Response::Noted(true)
        );
        assert_eq!(
            access.revoke_token(events, "more", "root", 11),
            Response::Noted(false)
        );
    }
}
