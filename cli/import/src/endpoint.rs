//! Parses `ADDRESS:PORT` as ipvsadm and ldirectord write it, where the port may be a name.

use std::net::IpAddr;
use std::path::Path;

/// Common lines of services(5), for hosts without that file.
const WELL_KNOWN: &str = "\
    ftp 21/tcp\nssh 22/tcp\nsmtp 25/tcp\ndomain 53/tcp\nhttp 80/tcp www\npop3 110/tcp\n\
    imap2 143/tcp imap\nldap 389/tcp\nhttps 443/tcp\nsubmission 587/tcp\nimaps 993/tcp\n\
    pop3s 995/tcp\nmysql 3306/tcp\npostgresql 5432/tcp postgres\n";

/// Returns the address and the port, which is 0 if it is missing. IPv6 addresses are in brackets.
pub(crate) fn parse(word: &str) -> Result<(IpAddr, u16), String> {
    let (host, port) = match word.rsplit_once(':') {
        Some(parts) if !word.ends_with(']') => parts,
        Some(_) | None => (word, "0"),
    };
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let Ok(address) = host.parse() else {
        return Err(format!(
            "`{word}` is not ADDRESS:PORT; write an IP address in place of a host name"
        ));
    };
    let number = port.parse().ok().or_else(|| find_port(WELL_KNOWN, port));
    let number = number.or_else(|| find_port(&crate::read(Path::new("/etc/services")).ok()?, port));
    let why = || format!("`{port}` is neither a port number nor a name in /etc/services");
    Ok((address, number.ok_or_else(why)?))
}

fn find_port(services: &str, name: &str) -> Option<u16> {
    services.lines().find_map(|line| {
        let words: Vec<&str> = line.split('#').next()?.split_whitespace().collect();
        let (port, _protocol) = words.get(1)?.split_once('/')?;
        port.parse().ok().filter(|_| words.contains(&name))
    })
}
