//! The built-in checks, and the service that a check targets.

use std::ffi::OsStr;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

/// A built-in health check, named after its protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum BuiltInCheck {
    /// HTTP/1.1: `http` and `httpAgent`.
    Http,
    /// Opens a TCP connection, and optionally sends a request and checks the reply: `connect`.
    Connect,
    /// SMTP (RFC 5321): `smtpAgent`.
    Smtp,
    /// POP3 (RFC 1939): `popAgent`.
    Pop,
    /// IMAP (RFC 9051): `imapAgent`.
    Imap,
    /// FTP (RFC 959): `ftpAgent`.
    Ftp,
    /// NNTP (RFC 3977): `nntpAgent`.
    Nntp,
    /// DNS (RFC 1035): `dnsAgent`.
    Dns,
    /// LDAP (RFC 4511): `ldapAgent`.
    Ldap,
    /// PostgreSQL: `postgresql`.
    Postgresql,
    /// MySQL and MariaDB: `mysql`.
    Mysql,
    /// The health service of gRPC: `grpc`.
    Grpc,
}

impl BuiltInCheck {
    /// Maps each check program's name to its check.
    pub const PROGRAMS: [(&'static str, Self); 8] = [
        ("smtpAgent", Self::Smtp),
        ("popAgent", Self::Pop),
        ("imapAgent", Self::Imap),
        ("ftpAgent", Self::Ftp),
        ("httpAgent", Self::Http),
        ("nntpAgent", Self::Nntp),
        ("dnsAgent", Self::Dns),
        ("ldapAgent", Self::Ldap),
    ];

    /// Maps each plain name to its check. These are no programs, because `mysql` and `ftp` exist.
    pub const NAMES: [(&'static str, Self); 12] = [
        ("http", Self::Http),
        ("connect", Self::Connect),
        ("smtp", Self::Smtp),
        ("pop3", Self::Pop),
        ("imap", Self::Imap),
        ("ftp", Self::Ftp),
        ("nntp", Self::Nntp),
        ("dns", Self::Dns),
        ("ldap", Self::Ldap),
        ("postgresql", Self::Postgresql),
        ("mysql", Self::Mysql),
        ("grpc", Self::Grpc),
    ];

    /// Returns the check with this plain name or program name.
    #[must_use]
    pub fn by_name(name: &str) -> Option<Self> {
        let mut names = Self::NAMES.into_iter().chain(Self::PROGRAMS);
        names.find_map(|(known, built_in)| (known == name).then_some(built_in))
    }

    /// Returns the check for a program name or path. Only the file name is compared, and case
    /// matters.
    #[must_use]
    pub fn by_program(program: impl AsRef<Path>) -> Option<Self> {
        let name = program.as_ref().file_name()?;
        let mut programs = Self::PROGRAMS.into_iter();
        programs
            .find(|(program, _)| OsStr::new(program) == name)
            .map(|(_, built_in)| built_in)
    }

    /// Returns the check's program name, if it has one.
    #[must_use]
    pub fn program(self) -> Option<&'static str> {
        let mut programs = Self::PROGRAMS.into_iter();
        programs
            .find(|(_, built_in)| *built_in == self)
            .map(|(program, _)| program)
    }

    /// Returns true if the protocol has a command that upgrades the connection to TLS.
    #[must_use]
    pub fn has_starttls(self) -> bool {
        match self {
            Self::Smtp
            | Self::Pop
            | Self::Imap
            | Self::Ftp
            | Self::Nntp
            | Self::Ldap
            | Self::Postgresql
            | Self::Mysql => true,
            Self::Http | Self::Connect | Self::Dns | Self::Grpc => false,
        }
    }

    /// Returns true if the check cannot run over UDP.
    #[must_use]
    pub fn is_tcp_only(self) -> bool {
        !matches!(self, Self::Dns | Self::Connect)
    }
}

/// The transport protocol of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Transport {
    /// TCP, which is socket type 1 on the command line.
    Tcp,
    /// UDP, which is socket type 2 on the command line.
    Udp,
}

impl Transport {
    /// Returns the `<socktype>` argument for a check program: `SOCK_STREAM` or `SOCK_DGRAM`.
    #[must_use]
    pub fn socktype(self) -> u8 {
        match self {
            Self::Tcp => 1,
            Self::Udp => 2,
        }
    }

    /// Converts a `<socktype>` argument: 1 is TCP and 2 is UDP.
    #[must_use]
    pub fn by_socktype(socktype: u8) -> Option<Self> {
        match socktype {
            1 => Some(Self::Tcp),
            2 => Some(Self::Udp),
            _ => None,
        }
    }
}

/// The service to check: a port on one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Target {
    pub address: IpAddr,
    pub port: u16,
    pub transport: Transport,
}

impl Target {
    pub(crate) fn socket_address(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.port)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let transport = match self.transport {
            Transport::Tcp => "tcp",
            Transport::Udp => "udp",
        };
        write!(f, "{} {transport}:{}", self.address, self.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_known_by_the_name_of_its_file() {
        for (program, built_in) in BuiltInCheck::PROGRAMS {
            assert_eq!(BuiltInCheck::by_program(program), Some(built_in));
            assert_eq!(
                BuiltInCheck::by_program(Path::new("/usr/local/bin").join(program)),
                Some(built_in)
            );
            assert_eq!(built_in.program(), Some(program));
        }
        for other in [
            "",
            "/",
            "smtpagent",
            "/usr/bin/smtpAgent2",
            "/usr/bin/smtpAgent/..",
        ] {
            assert_eq!(BuiltInCheck::by_program(other), None, "{other:?}");
        }
        assert_eq!(BuiltInCheck::Connect.program(), None);
    }

    #[test]
    fn socktypes_are_the_originals() {
        for transport in [Transport::Tcp, Transport::Udp] {
            assert_eq!(
                Transport::by_socktype(transport.socktype()),
                Some(transport)
            );
        }
        assert_eq!(Transport::by_socktype(0), None);
        assert_eq!(Transport::by_socktype(3), None);
    }
}
