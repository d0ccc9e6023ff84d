//! Parses the values that say where a health check asks, and what it asks for.

use super::code::Code;
use super::types::Protocol;
use super::values::{self, ValueError, bad_value};

/// The types of DNS records that `query-type=` takes.
pub(super) const QUERY_TYPES: [&str; 9] =
    ["A", "AAAA", "SOA", "NS", "MX", "TXT", "SRV", "PTR", "CNAME"];

/// Parses `<port>`, `tcp:<port>` or `udp:<port>`.
pub(super) fn check_port(word: &str) -> Result<(Option<Protocol>, u16), ValueError> {
    match word.contains(':') {
        true => protocol_and_port(word).map(|(protocol, port)| (Some(protocol), port)),
        false => Ok((None, values::port(word)?)),
    }
}

/// Parses `tcp:<port>` or `udp:<port>`.
pub(super) fn protocol_and_port(word: &str) -> Result<(Protocol, u16), ValueError> {
    let parsed = word.split_once(':').and_then(|(given, port)| {
        let mut names = Protocol::NAMES.into_iter();
        let (_, protocol) = names.find(|(name, _)| name.eq_ignore_ascii_case(given))?;
        Some((protocol, values::port(port).ok()?))
    });
    parsed.ok_or_else(|| {
        let message = format!("`{word}` is neither `tcp:<port>` nor `udp:<port>`");
        let help = "a check has one port from 1 to 65535, as in `tcp:8080`";
        ValueError::new(Code::BadPort, message, help)
    })
}

/// Validates the name that a DNS check looks up (RFC 1035 §2.3.1, RFC 8552 for underscores).
pub(super) fn dns_name(word: &str) -> Result<(), ValueError> {
    let is_label = |label: &str| {
        let is_inner = |it: char| it.is_ascii_alphanumeric() || it == '-' || it == '_';
        label.len() <= 63
            && label.chars().all(is_inner)
            && !label.starts_with('-')
            && label.ends_with(|it: char| it.is_ascii_alphanumeric())
    };
    let relative = word.strip_suffix('.').unwrap_or(word);
    let is_name = word == "." || (relative.len() <= 253 && relative.split('.').all(is_label));
    let help = "a DNS name, as in `query=www.example.org`";
    is_name
        .then_some(())
        .ok_or_else(|| bad_value(word, "query=", help))
}

/// Validates the service whose health a gRPC check asks for.
pub(super) fn grpc_service(word: &str) -> Result<(), ValueError> {
    let help = "the name of a gRPC service without quotes, as in `query=shop.Orders`; leave the \
                option out to ask about the whole server";
    is_plain(word, 253)
        .then_some(())
        .ok_or_else(|| bad_value(word, "query=", help))
}

/// Validates `database=`. MySQL allows 64 characters, and PostgreSQL 63 bytes.
pub(super) fn database(word: &str) -> Result<(), ValueError> {
    let help = "the name of a database, without quotes or blanks, and with at most 64 characters";
    is_plain(word, 64)
        .then_some(())
        .ok_or_else(|| bad_value(word, "database=", help))
}

/// Parses `verify=`: `system`, or the absolute path of a file.
pub(super) fn roots(word: &str) -> Result<String, ValueError> {
    if word.eq_ignore_ascii_case("system") {
        return Ok(word.to_ascii_lowercase());
    }
    let help = "`system` for the roots of the ATM's host, or the absolute path of a PEM file";
    values::path(word).map_err(|_| bad_value(word, "verify=", help))
}

/// Returns true if `word` is sent as it is written, so that nobody takes it for a quoted text.
fn is_plain(word: &str, characters_max: usize) -> bool {
    (1..=characters_max).contains(&word.chars().count()) && !word.contains(['"', '\'', '\\'])
}
