//! The role and name that a certificate assigns to its owner.

use std::fmt;
use std::str::FromStr;

/// The permissions of a certificate's owner. `Admin` includes `Operator`, which includes `Viewer`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Another ATM.
    Peer,
    /// A server behind the ATMs.
    Server,
    /// A program that may read and change the configuration part of the same name.
    Part,
    /// Has read-only access.
    Viewer,
    /// May run commands that affect traffic, such as draining a server.
    Operator,
    /// May change the configuration and the cluster membership.
    Admin,
}

impl Role {
    pub const ALL: [Self; 6] = [
        Self::Peer,
        Self::Server,
        Self::Part,
        Self::Viewer,
        Self::Operator,
        Self::Admin,
    ];
}

/// The owner of a certificate, encoded in it as the URI `atm://ROLE/NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub role: Role,
    /// The name has 1 to 253 letters, digits or `.-_:@`. For an ATM or server it matches the name
    /// in the configuration.
    name: String,
}

/// An error from parsing an [`Identity`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadIdentity {
    #[error("{0:?} is not a role: use peer, server, part, viewer, operator or admin")]
    Role(String),
    /// The name is empty, too long, or contains an invalid character.
    #[error("{0:?} is not a valid name: 1 to 253 letters, digits and .-_:@")]
    Name(String),
    #[error("{0:?} is not of the form atm://ROLE/NAME")]
    Uri(String),
}

pub(crate) const SCHEME: &str = "atm://";

/// The maximum length of a host name, in bytes (RFC 1035, section 2.3.4).
const NAME_MAX: usize = 253;

impl Identity {
    /// Creates an identity. Fails unless `name` has 1 to 253 letters, digits or `.-_:@`.
    pub fn new(role: Role, name: &str) -> Result<Self, BadIdentity> {
        let is_fit = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:@".contains(&byte);
        if name.is_empty() || name.len() > NAME_MAX || !name.bytes().all(is_fit) {
            return Err(BadIdentity::Name(name.to_owned()));
        }
        let name = name.to_owned();
        Ok(Self { role, name })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns true if the owner's name equals `name`. Like host names, the two are compared
    /// without regard to case.
    pub fn is_named(&self, name: &str) -> bool {
        self.name.eq_ignore_ascii_case(name)
    }

    /// Formats the identity as `atm://ROLE/NAME`.
    pub(crate) fn uri(&self) -> String {
        format!("{SCHEME}{}/{}", self.role, self.name)
    }

    /// Parses a URI of the form `atm://ROLE/NAME`.
    pub(crate) fn from_uri(uri: &str) -> Result<Self, BadIdentity> {
        let parts = uri
            .strip_prefix(SCHEME)
            .and_then(|rest| rest.split_once('/'));
        let (role, name) = parts.ok_or_else(|| BadIdentity::Uri(uri.to_owned()))?;
        Self::new(role.parse()?, name)
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.role)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Peer => "peer",
            Self::Server => "server",
            Self::Part => "part",
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Admin => "admin",
        })
    }
}

impl FromStr for Role {
    type Err = BadIdentity;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut all = Self::ALL.into_iter();
        all.find(|role| role.to_string() == text)
            .ok_or_else(|| BadIdentity::Role(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_is_what_its_uri_says() {
        for role in Role::ALL {
            let identity = Identity::new(role, "atm1.my.org").unwrap();
            assert_eq!(Identity::from_uri(&identity.uri()), Ok(identity));
        }
        for uri in [
            "https://admin/eve",
            "atm://admin",
            "atm://root/eve",
            "atm://admin/",
            "atm://admin/a/b",
        ] {
            assert!(Identity::from_uri(uri).is_err(), "{uri}");
        }
        assert!(Identity::new(Role::Admin, &"a".repeat(254)).is_err());
    }
}
