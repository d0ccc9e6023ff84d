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

    /// Returns the check's program name, or `None` for `connect`.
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
            Self::Smtp | Self::Pop | Self::Imap | Self::Ftp | Self::Nntp | Self::Ldap => true,
            Self::Http | Self::Connect | Self::Dns => false,
        }
    }

    /// Returns true if the check cannot run over UDP. `connect` supports UDP if `send` is set.
    #[must_use]
    pub fn is_tcp_only(self) -> bool {
        match self {
            Self::Dns => false,
            Self::Http
            | Self::Connect
            | Self::Smtp
            | Self::Pop
            | Self::Imap
            | Self::Ftp
            | Self::Nntp
            | Self::Ldap => true,
        }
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
