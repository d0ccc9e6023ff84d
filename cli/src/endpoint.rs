//! Parses the `--endpoint` option.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

/// The address of an ATM's admin API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Endpoint {
    /// The path of a local ATM's Unix socket.
    Socket(String),
    /// A `HOST:PORT` pair that is a valid URI authority (RFC 3986 §3.2), with IPv6 addresses in
    /// brackets. The port is never 0.
    Host(String),
}

/// The port on which ATMs accept remote calls by default.
pub(crate) const PEER_PORT: u16 = 7410;

impl Endpoint {
    /// Returns the URI that `tonic` expects for this endpoint.
    pub(crate) fn uri(&self) -> String {
        match self {
            Self::Socket(path) => format!("unix:{path}"),
            Self::Host(authority) => format!("http://{authority}"),
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Socket(text) | Self::Host(text) => f.write_str(text),
        }
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum EndpointError {
    #[error("{0:?} is not a port from 1 to 65535")]
    Port(String),
    #[error("{0:?} is neither a host name nor an address, nor an absolute socket path")]
    Host(String),
    #[error("write HOST:PORT alone, without {0}://")]
    Scheme(String),
    #[error("write an IPv6 address in brackets, for example [fd00::1]:7410")]
    Brackets,
}

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        if text.starts_with('/') {
            return Ok(Self::Socket(text.to_owned()));
        }
        if let Some((scheme, _)) = text.split_once("://") {
            return Err(EndpointError::Scheme(scheme.to_owned()));
        }
        if text.parse::<Ipv6Addr>().is_ok() {
            return Err(EndpointError::Brackets);
        }
        let Some((host, port)) = text.rsplit_once(':').filter(|_| !text.ends_with(']')) else {
            return format!("{text}:{PEER_PORT}").parse();
        };
        match port.parse::<u16>() {
            Ok(1..) if port.bytes().all(|byte| byte.is_ascii_digit()) => {}
            _ => return Err(EndpointError::Port(port.to_owned())),
        }
        let valid = match host
            .strip_prefix('[')
            .and_then(|inner| inner.strip_suffix(']'))
        {
            Some(address) => address.parse::<Ipv6Addr>().is_ok(),
            None if host.contains(':') => return Err(EndpointError::Brackets),
            None => is_host_name(host),
        };
        if valid {
            Ok(Self::Host(text.to_owned()))
        } else {
            Err(EndpointError::Host(host.to_owned()))
        }
    }
}

/// Returns whether `host` is a valid host name. Letters, digits, hyphens and dots are allowed (RFC
/// 1123 §2.1), and so are underscores, which are common in internal names.
fn is_host_name(host: &str) -> bool {
    /// The maximum length of a domain name (RFC 1035 §2.3.4).
    const HOST_BYTES_MAX: usize = 253;
    !host.is_empty()
        && host.len() <= HOST_BYTES_MAX
        && host
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_or_a_host_and_perhaps_a_port() {
        for (text, uri) in [
            ("/run/atmd/admin.sock", "unix:/run/atmd/admin.sock"),
            ("atm-1.example:65535", "http://atm-1.example:65535"),
            (" atm1 ", "http://atm1:7410"),
            ("10.0.0.1", "http://10.0.0.1:7410"),
            ("[fd00::1]", "http://[fd00::1]:7410"),
            ("[::1]:1", "http://[::1]:1"),
        ] {
            assert_eq!(text.parse::<Endpoint>().unwrap().uri(), uri);
        }
    }

    #[test]
    fn anything_else_is_named() {
        let bad = |text: &str| text.parse::<Endpoint>().unwrap_err();
        assert_eq!(bad(""), EndpointError::Host(String::new()));
        assert_eq!(bad("::1"), EndpointError::Brackets);
        let scheme = EndpointError::Scheme("http".to_owned());
        assert_eq!(bad("http://atm1:7410"), scheme);
        assert_eq!(bad("fd00::1:70000"), EndpointError::Port("70000".into()));
        assert_eq!(bad("fd00:0:0:0:0:0:0:0:1:7411"), EndpointError::Brackets);
        for port in ["0", "65536", "+80", "", "http"] {
            assert_eq!(
                bad(&format!("atm1:{port}")),
                EndpointError::Port(port.into())
            );
        }
        for host in ["", "a b", "a/b", "user@host", "[::g]", "häuser"] {
            assert_eq!(bad(&format!("{host}:1")), EndpointError::Host(host.into()));
        }
    }
}
