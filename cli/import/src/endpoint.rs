//! Parses `HOST:PORT` as ipvsadm and ldirectord write it, where either may be a name.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::LazyLock;

use conf::HostAddr;

use crate::input;

/// Common lines of services(5), for hosts without that file.
const WELL_KNOWN: &str = "\
    ftp 21/tcp\nssh 22/tcp\nsmtp 25/tcp\ndomain 53/tcp\nhttp 80/tcp www\npop3 110/tcp\n\
    imap2 143/tcp imap\nldap 389/tcp\nhttps 443/tcp\nsubmission 587/tcp\nimaps 993/tcp\n\
    pop3s 995/tcp\nmysql 3306/tcp\npostgresql 5432/tcp postgres\n";
/// The length of the longest host name (RFC 1035 §2.3.4).
const NAME_BYTES_MAX: usize = 253;

static PORTS: LazyLock<BTreeMap<String, u16>> = LazyLock::new(|| {
    let services = input::read(Path::new("/etc/services")).unwrap_or_default();
    let mut ports = BTreeMap::new();
    for line in WELL_KNOWN.lines().chain(services.lines()) {
        let code = line.split('#').next().unwrap_or_default();
        let words: Vec<&str> = code.split_whitespace().collect();
        if let [name, port, aliases @ ..] = words.as_slice()
            && let Some(Ok(port)) = port.split_once('/').map(|(port, _)| port.parse())
        {
            for name in aliases.iter().chain([name]) {
                ports.entry((*name).to_owned()).or_insert(port);
            }
        }
    }
    ports
});

/// Returns the host and the port, which is 0 if it is missing. IPv6 addresses are in brackets.
pub(crate) fn parse(word: &str) -> Result<(HostAddr, u16), String> {
    let (host, port) = match word.rsplit_once(':') {
        Some(parts) if !word.ends_with(']') => parts,
        Some(_) | None => (word, "0"),
    };
    let host = parse_host(host.trim_start_matches('[').trim_end_matches(']'));
    let host = host.ok_or_else(|| format!("`{word}` is not HOST:PORT"))?;
    let number = port.parse().ok().or_else(|| PORTS.get(port).copied());
    let why = || format!("`{port}` is neither a port number nor a name in /etc/services");
    Ok((host, number.ok_or_else(why)?))
}

/// Parses an IP address or a host name.
pub(crate) fn parse_host(word: &str) -> Option<HostAddr> {
    if let Ok(address) = word.parse() {
        return Some(HostAddr::Address(address));
    }
    let name = word.trim_end_matches('.').to_ascii_lowercase();
    if matches!(name.as_str(), "localhost" | "localhost.localdomain") {
        return Some(HostAddr::Address(Ipv4Addr::LOCALHOST.into()));
    }
    let is_label = |label: &str| {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
        (1..64).contains(&label.len()) && label.chars().all(is_plain) && !label.starts_with('-')
    };
    // A last label of digits belongs to a mistyped address (RFC 1123 §2.1).
    let last = name.rsplit('.').next()?;
    let is_name = name.len() <= NAME_BYTES_MAX
        && name.split('.').all(is_label)
        && last.contains(|c: char| c.is_ascii_alphabetic());
    is_name.then_some(HostAddr::Name(name))
}
