//! Options of a health check.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use crate::built_in::{BuiltInCheck, Target, Transport};
use crate::certificate::Roots;
use crate::login::Login;
use crate::protocol::RecordType;

/// Options of a health check. The defaults match the original product's checks, which take no
/// options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// Whether and when the connection is encrypted.
    pub tls: Tls,
    /// The host name for TLS SNI, the HTTP `Host` header and certificate verification. Defaults to
    /// the IP address.
    pub server_name: Option<String>,
    /// The address by which clients know the server, if that is not the target's. It stands in for
    /// a missing `server_name`.
    pub known_as: Option<IpAddr>,
    /// The roots against which the certificate is verified. The crate documentation explains why
    /// there are none by default.
    pub verify: Option<Roots>,
    /// The HTTP path to request. Must begin with `/` and may include a query string.
    pub path: String,
    /// The HTTP status codes that indicate a healthy server.
    pub expect: Statuses,
    /// The text that `connect` sends. If [`login`](Self::login) is set, it fills in the `{name}`
    /// and `{password}` placeholders.
    pub send: Option<Vec<u8>>,
    /// The text expected in a healthy server's HTTP body, DNS answer or reply to `connect`.
    pub expect_text: Option<Vec<u8>>,
    /// The text that identifies a standby server, in the reply to `connect` or anywhere in an HTTP
    /// response. If it precedes the expected text, the check ends with
    /// [`Cause::Standby`](crate::Cause::Standby). With any text, a database is a standby if it is
    /// read-only.
    pub standby_text: Option<Vec<u8>>,
    /// The name that the DNS check looks up, or the service about which the gRPC check asks.
    pub query: Option<String>,
    /// The type of the records that the DNS check asks for.
    pub query_type: RecordType,
    /// The database to which the PostgreSQL or MySQL check connects.
    pub database: Option<String>,
    /// The credentials to log in with, if any.
    pub login: Option<Login>,
    /// The source port of a check over UDP, which other sockets may share. 0 lets the kernel
    /// choose.
    pub source_port: u16,
    /// The interface through which a check over UDP leaves. By default, the routes decide.
    pub interface: Option<String>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            tls: Tls::None,
            server_name: None,
            known_as: None,
            verify: None,
            path: "/".to_owned(),
            expect: Statuses::default(),
            send: None,
            expect_text: None,
            standby_text: None,
            query: None,
            query_type: RecordType::default(),
            database: None,
            login: None,
            source_port: 0,
            interface: None,
        }
    }
}

impl Options {
    /// Returns the default options for `built_in`. Implicit TLS is enabled if `port` is the
    /// protocol's well-known TLS port.
    ///
    /// The original configuration format has no check options, so `tcp:993 imapAgent` could never
    /// pass without this default.
    #[must_use]
    pub fn usual(built_in: BuiltInCheck, transport: Transport, port: u16) -> Self {
        Self {
            tls: Tls::usual(built_in, transport, port),
            ..Self::default()
        }
    }

    /// Returns the host as it appears in a URL: the server's name, or else an address.
    pub(crate) fn host(&self, target: &Target) -> Result<String, BadOption> {
        let address = self.known_as.unwrap_or(target.address);
        match (&self.server_name, address) {
            (Some(name), _) => crate::tls::server_name(name).map(|_| name.clone()),
            (None, IpAddr::V4(address)) => Ok(address.to_string()),
            (None, IpAddr::V6(address)) => Ok(format!("[{address}]")),
        }
    }
}

/// Whether and when a connection is encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub enum Tls {
    /// No encryption.
    #[default]
    None,
    /// TLS starts as soon as the connection is open.
    Implicit,
    /// TLS starts after the protocol's upgrade command: STARTTLS (SMTP, IMAP, NNTP, LDAP), STLS
    /// (POP3), AUTH TLS (FTP) or SSLRequest (PostgreSQL, MySQL).
    StartTls,
}

impl Tls {
    /// Returns [`Tls::Implicit`] if `port` is the TCP port that IANA assigns to the protocol over
    /// TLS, such as 443 or 993, and [`Tls::None`] otherwise.
    #[must_use]
    pub fn usual(built_in: BuiltInCheck, transport: Transport, port: u16) -> Self {
        if transport == Transport::Udp {
            return Self::None;
        }
        match (built_in, port) {
            (BuiltInCheck::Smtp, 465)
            | (BuiltInCheck::Pop, 995)
            | (BuiltInCheck::Imap, 993)
            | (BuiltInCheck::Ftp, 990)
            | (BuiltInCheck::Nntp, 563)
            | (BuiltInCheck::Http | BuiltInCheck::Grpc, 443)
            | (BuiltInCheck::Ldap, 636)
            | (BuiltInCheck::Dns, 853) => Self::Implicit,
            _ => Self::None,
        }
    }
}

/// A set of HTTP status codes and classes, such as `2xx,3xx,401`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Statuses(Vec<Range>);

/// An inclusive range of status codes.
type Range = (u16, u16);

/// The maximum number of entries in a status list, so that an error message can quote the list on
/// one line.
const STATUSES_MAX: usize = 16;

impl Statuses {
    #[must_use]
    pub fn contains(&self, status: u16) -> bool {
        self.0
            .iter()
            .any(|(first, last)| (*first..=*last).contains(&status))
    }
}

impl Default for Statuses {
    /// Returns `2xx,3xx`, which is also HAProxy's default.
    fn default() -> Self {
        Self(vec![(200, 299), (300, 399)])
    }
}

impl FromStr for Statuses {
    type Err = BadOption;

    fn from_str(text: &str) -> Result<Self, BadOption> {
        let statuses: Vec<_> = text
            .split(',')
            .map(|one| range(one).ok_or_else(|| BadOption::Status(one.to_owned())))
            .collect::<Result<_, _>>()?;
        if statuses.len() > STATUSES_MAX {
            return Err(BadOption::Statuses);
        }
        Ok(Self(statuses))
    }
}

impl fmt::Display for Statuses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, (first, last)) in self.0.iter().enumerate() {
            let comma = if position == 0 { "" } else { "," };
            if first == last {
                write!(f, "{comma}{first}")?;
            } else {
                write!(f, "{comma}{}xx", first / 100)?;
            }
        }
        Ok(())
    }
}

fn range(text: &str) -> Option<Range> {
    let [class @ b'1'..=b'5', rest @ ..] = text.as_bytes() else {
        return None;
    };
    let first = u16::from(class - b'0') * 100;
    match rest {
        b"xx" | b"XX" => Some((first, first + 99)),
        [tens @ b'0'..=b'9', ones @ b'0'..=b'9'] => {
            let status = first + u16::from(tens - b'0') * 10 + u16::from(ones - b'0');
            Some((status, status))
        }
        _ => None,
    }
}

/// An invalid option value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadOption {
    #[error(
        "{0:?} is not an HTTP status: write three digits as in 204, or a class as in 2xx, with commas between them"
    )]
    Status(String),
    #[error("more than {STATUSES_MAX} statuses: write classes as in 2xx")]
    Statuses,
    #[error(
        "{0:?} is not a path: it must begin with / and have only printable ASCII without blanks; write others as in %20"
    )]
    Path(String),
    #[error("{0:?} is not a host name")]
    ServerName(String),
    #[error(
        "{0:?} is not a DNS name: write labels of 1 to 63 bytes with dots between them, at most 253 bytes"
    )]
    Query(String),
    #[error("{0:?} is not a record type: write A, AAAA, SOA, NS, MX, TXT, SRV, PTR or CNAME")]
    RecordType(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_are_classes_and_single_ones() {
        let statuses: Statuses = "2xx,301,4XX".parse().unwrap();
        for (status, contained) in [
            (199, false),
            (200, true),
            (299, true),
            (300, false),
            (301, true),
            (302, false),
            (400, true),
            (499, true),
            (500, false),
        ] {
            assert_eq!(statuses.contains(status), contained, "{status}");
        }
        assert_eq!(statuses.to_string(), "2xx,301,4xx");
        assert_eq!(Statuses::default(), "2xx,3xx".parse().unwrap());
        for bad in [
            "", "2", "2x", "6xx", "0xx", "20x", "2000", "200,", "200 ,3xx", "-20",
        ] {
            assert!(
                matches!(bad.parse::<Statuses>(), Err(BadOption::Status(_))),
                "{bad:?}"
            );
        }
        let many = ["200"; 17].join(",");
        assert_eq!(many.parse::<Statuses>(), Err(BadOption::Statuses));
    }

    #[test]
    fn ports_of_tls_mean_tls_to_their_own_protocol_only() {
        use Transport::{Tcp, Udp};
        assert_eq!(Tls::usual(BuiltInCheck::Imap, Tcp, 993), Tls::Implicit);
        assert_eq!(Tls::usual(BuiltInCheck::Imap, Tcp, 143), Tls::None);
        assert_eq!(Tls::usual(BuiltInCheck::Imap, Tcp, 465), Tls::None);
        assert_eq!(Tls::usual(BuiltInCheck::Connect, Tcp, 443), Tls::None);
        assert_eq!(Tls::usual(BuiltInCheck::Dns, Tcp, 853), Tls::Implicit);
        assert_eq!(Tls::usual(BuiltInCheck::Dns, Udp, 853), Tls::None);
        assert_eq!(
            Options::usual(BuiltInCheck::Http, Tcp, 443).tls,
            Tls::Implicit
        );
        assert_eq!(
            Options::usual(BuiltInCheck::Http, Tcp, 80),
            Options::default()
        );
    }
}
