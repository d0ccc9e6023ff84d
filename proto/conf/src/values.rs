//! Parses and range-checks individual values: names, paths, numbers, durations, addresses and
//! masks.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;
use std::time::Duration;

use super::bounds::{ALLOWED_NETWORKS_MAX, FALLBACKS_MAX, PORT_RANGES_MAX};
use super::code::Code;
use super::ports::Ports;
use super::prefix::Prefix;
use super::types::{HostAddr, NotifyState, PrefixLength};
use crate::EventKind;

/// Maximum length of a name in bytes. Longer names would not fit in tables, metrics and log lines.
pub const NAME_BYTES_MAX: usize = 64;
/// Maximum length of a path in bytes. It is slightly below Linux's `PATH_MAX`, so that the whole
/// line stays within the line limit.
pub const PATH_BYTES_MAX: usize = 4000;

/// The reason why a token is not a valid value, with a suggested fix.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ValueError {
    pub(super) code: Code,
    pub(super) message: String,
    pub(super) help: String,
}

impl ValueError {
    pub(super) fn new(code: Code, message: impl Into<String>, help: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            help: help.into(),
        }
    }
}

/// Parses the name of a service, server, pool or check.
pub(super) fn name(word: &str) -> Result<String, ValueError> {
    let error = |message| ValueError::new(Code::BadName, message, NAME_HELP);
    if word.len() > NAME_BYTES_MAX {
        return Err(error(format!(
            "a name has at most {NAME_BYTES_MAX} characters, this one has {}",
            word.len()
        )));
    }
    if let Some(bad) = word
        .chars()
        .find(|c| !(c.is_ascii_alphanumeric() || NAME_PUNCTUATION.contains(*c)))
    {
        return Err(error(format!(
            "`{word}` is not a name: `{bad}` is not allowed in names"
        )));
    }
    if !word.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_') {
        return Err(error(format!(
            "`{word}` is not a name: it must begin with a letter, a digit or `_`"
        )));
    }
    Ok(word.to_owned())
}

/// Parses a network interface name. Linux allows 15 characters (IFNAMSIZ in linux/if.h).
pub(super) fn interface(word: &str) -> Result<String, ValueError> {
    const INTERFACE_BYTES_MAX: usize = 15;
    if word.len() > INTERFACE_BYTES_MAX {
        let message = format!("`{word}` is too long for an interface name");
        let help = "`ip link` shows the interfaces of an ATM";
        return Err(ValueError::new(Code::BadName, message, help));
    }
    name(word)
}

/// Parses a comma-separated list of event kinds.
pub(super) fn event_kinds(word: &str) -> Result<Vec<String>, ValueError> {
    let known = EventKind::ALL.map(EventKind::as_str);
    if let Some(bad) = word
        .split(',')
        .find(|kind| *kind != "all" && !known.contains(kind))
    {
        let help = format!("write `all`, or some of {}", known.join(", "));
        return Err(ValueError::new(
            Code::BadName,
            format!("`{bad}` is not an event kind"),
            help,
        ));
    }
    Ok(word.split(',').map(str::to_owned).collect())
}

/// Parses `on=`, a comma-separated list of states, and sorts it.
pub(super) fn notify_states(word: &str) -> Result<Vec<NotifyState>, ValueError> {
    let state = |given: &str| {
        let mut names = NotifyState::NAMES.into_iter();
        let found = names.find(|(name, _)| name.eq_ignore_ascii_case(given));
        let help = "some of `master`, `backup`, `fault` and `stop`, with commas between them";
        found
            .map(|(_, state)| state)
            .ok_or_else(|| bad_value(given, "on=", help))
    };
    let states: BTreeSet<NotifyState> = word.split(',').map(state).collect::<Result<_, _>>()?;
    Ok(states.into_iter().collect())
}

const NAME_PUNCTUATION: &str = "_-.+";
const NAME_HELP: &str = "names are made of ASCII letters, digits, `_`, `-`, `.` and `+`";

/// Parses the absolute path of a program.
pub(super) fn path(word: &str) -> Result<String, ValueError> {
    if !word.starts_with('/') || word.ends_with('/') {
        let message = format!("`{word}` is not the path of a program");
        return Err(ValueError::new(
            Code::BadPath,
            message,
            "give an absolute path, for instance `/usr/bin/smtpAgent`",
        ));
    }
    if word.len() > PATH_BYTES_MAX {
        let message = format!("the path has {} bytes", word.len());
        return Err(ValueError::new(
            Code::BadPath,
            message,
            format!("a path has at most {PATH_BYTES_MAX} bytes"),
        ));
    }
    Ok(word.to_owned())
}

/// Parses an integer within `bounds`. `what` names the directive in error messages.
pub(super) fn number(
    what: &str,
    word: &str,
    bounds: RangeInclusive<u32>,
) -> Result<u32, ValueError> {
    digits(word)
        .and_then(|n| u32::try_from(n).ok())
        .filter(|n| bounds.contains(n))
        .ok_or_else(|| {
            let (low, high) = (bounds.start(), bounds.end());
            let help = format!("a whole number from {low} to {high}");
            ValueError::new(
                Code::BadNumber,
                format!("`{word}` is not a valid value of `{what}`"),
                help,
            )
        })
}

/// Parses a weight from 0 to 65535.
pub(super) fn weight(word: &str) -> Result<u16, ValueError> {
    digits(word).and_then(|n| u16::try_from(n).ok()).ok_or_else(|| {
        let help = "a whole number from 0 to 65535; the higher, the more connections, and 0 takes no new ones";
        ValueError::new(Code::BadWeight, format!("`{word}` is not a weight"), help)
    })
}

/// Parses a port from 1 to 65535.
pub(super) fn port(word: &str) -> Result<u16, ValueError> {
    digits(word)
        .and_then(|n| u16::try_from(n).ok())
        .filter(|port| *port > 0)
        .ok_or_else(|| {
            ValueError::new(
                Code::BadPort,
                format!("`{word}` is not a port"),
                "a whole number from 1 to 65535",
            )
        })
}

/// Parses a list of ports and port ranges, such as `20,21,30000-30100`.
pub(super) fn ports(word: &str) -> Result<Ports, ValueError> {
    let error = |message| {
        let help = "ports and ranges without blanks, as in `20,21,30000-30100`";
        ValueError::new(Code::BadPort, message, help)
    };
    let mut ranges = Vec::new();
    for part in word.split(',') {
        if part.is_empty() && word.contains(',') {
            return Err(error(format!("`{word}` has a comma without a port")));
        }
        let range = match part.split_once('-') {
            Some((first, last)) => port(first)?..=port(last)?,
            None => {
                let port = port(part)?;
                port..=port
            }
        };
        if range.is_empty() {
            return Err(error(format!("`{part}` ends before it begins")));
        }
        ranges.push(range);
    }
    let ports: Ports = ranges.into_iter().collect();
    if ports.ranges().count() > PORT_RANGES_MAX {
        let message = format!("a service has at most {PORT_RANGES_MAX} ports and ranges of ports");
        let help = "write a range, or split the service";
        return Err(ValueError::new(Code::BadPort, message, help));
    }
    Ok(ports)
}

/// Parses a string of decimal digits, without sign or whitespace.
fn digits(word: &str) -> Option<u64> {
    // Every u64 fits in 20 digits, so a longer word overflows or is padded with zeros.
    let plain = !word.is_empty() && word.len() <= 20 && word.bytes().all(|b| b.is_ascii_digit());
    plain.then(|| word.parse().ok()).flatten()
}

/// Parses a duration within `bounds`. A number without a unit means seconds.
pub(super) fn duration(
    what: &str,
    word: &str,
    bounds: RangeInclusive<Duration>,
) -> Result<Duration, ValueError> {
    let error = |message: String| {
        let (low, high) = (
            print_duration(*bounds.start()),
            print_duration(*bounds.end()),
        );
        let help = format!(
            "from `{low}` to `{high}`: a whole number with `ms`, `s`, `m` or `h`; a bare number is seconds"
        );
        ValueError::new(Code::BadDuration, message, help)
    };
    let unit_at = word
        .find(|c: char| !c.is_ascii_digit())
        .unwrap_or(word.len());
    let (number, unit) = word.split_at(unit_at);
    let milliseconds = match unit.to_ascii_lowercase().as_str() {
        "ms" => 1,
        "" | "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        _ => return Err(error(format!("`{word}` is not a duration"))),
    };
    if number.is_empty() {
        return Err(error(format!("`{word}` is not a duration")));
    }
    // Saturate on overflow, so that the value is reported as too long.
    let value = digits(number)
        .and_then(|n| n.checked_mul(milliseconds))
        .map_or(Duration::MAX, Duration::from_millis);
    if value.is_zero() {
        return Err(error(format!("`{what}` cannot be zero")));
    }
    if !bounds.contains(&value) {
        let which = if value < *bounds.start() {
            "short"
        } else {
            "long"
        };
        return Err(error(format!("`{word}` is too {which} for `{what}`")));
    }
    Ok(value)
}

/// Formats a duration in its shortest exact form, truncated to milliseconds. If two forms are
/// equally short, prefers seconds without a unit, which is the TurboLinux syntax.
pub(super) fn print_duration(duration: Duration) -> String {
    let milliseconds = duration.as_millis();
    [("", 1_000), ("m", 60_000), ("h", 3_600_000), ("ms", 1)]
        .into_iter()
        .filter(|(_, unit)| milliseconds.is_multiple_of(*unit))
        .map(|(name, unit)| format!("{}{name}", milliseconds / unit))
        .min_by_key(String::len)
        .unwrap_or_default()
}

/// Parses a unicast IP address.
pub(super) fn address(word: &str) -> Result<IpAddr, ValueError> {
    let address = word.parse().map_err(|_| {
        let help = "four numbers from 0 to 255 as in `10.1.0.100`, or IPv6 as in `2001:db8::1`";
        ValueError::new(
            Code::BadAddress,
            format!("`{word}` is not an IP address"),
            help,
        )
    })?;
    unicast(address)
}

pub(super) fn unicast(address: IpAddr) -> Result<IpAddr, ValueError> {
    let kind = if address.is_unspecified() {
        "the unspecified address"
    } else if address.is_multicast() {
        "a multicast address"
    } else if address == IpAddr::V4(Ipv4Addr::BROADCAST) {
        "the broadcast address"
    } else if matches!(address, IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some()) {
        "an IPv4 address in IPv6 form"
    } else {
        return Ok(address);
    };
    Err(ValueError::new(
        Code::BadAddress,
        format!("`{address}` is {kind}"),
        "give the unicast address of one host",
    ))
}

/// Checks that `address` can be a VIP, which rules out loopback addresses.
pub(super) fn virtual_address(address: IpAddr) -> Result<IpAddr, ValueError> {
    if address.is_loopback() {
        let message = format!("`{address}` is a loopback address");
        return Err(ValueError::new(
            Code::BadAddress,
            message,
            "clients must be able to reach a virtual address",
        ));
    }
    Ok(address)
}

/// Parses a `source=` or `Gateway` address, which must be unicast and not loopback.
pub(super) fn source_address(word: &str) -> Result<IpAddr, ValueError> {
    let address = address(word)?;
    if address.is_loopback() {
        let message = format!("`{address}` is a loopback address");
        let help =
            "servers send their replies to this address; choose an unused address on their network";
        return Err(ValueError::new(Code::BadAddress, message, help));
    }
    Ok(address)
}

/// Parses an IP address or a host name (RFC 1123 §2.1). Underscores are allowed, because resolvers
/// accept them.
pub(super) fn host(word: &str) -> Result<HostAddr, ValueError> {
    let unrooted = word.strip_suffix('.').unwrap_or(word);
    if word.contains(':') || looks_like_ipv4(unrooted) {
        return address(unrooted).map(HostAddr::Address);
    }
    let error = |message| {
        let help =
            "an IP address, or a host name of letters, digits, `-` and dots as in `serv1.my.org`";
        ValueError::new(Code::BadHost, message, help)
    };
    let name = unrooted.to_ascii_lowercase();
    if name.len() > HOST_BYTES_MAX {
        let message = format!(
            "the host name has {} characters; at most {HOST_BYTES_MAX} are allowed",
            name.len()
        );
        return Err(error(message));
    }
    for label in name.split('.') {
        let plain = label
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_');
        if label.is_empty()
            || label.len() > LABEL_BYTES_MAX
            || !plain
            || label.starts_with('-')
            || label.ends_with('-')
        {
            return Err(error(format!(
                "`{word}` is neither a host name nor an address"
            )));
        }
    }
    Ok(HostAddr::Name(name))
}

/// Maximum length of a host name. The 255 octets on the wire are 253 characters of text (RFC 1035
/// §2.3.4).
const HOST_BYTES_MAX: usize = 253;
/// Maximum length of one label in a host name (RFC 1035 §2.3.4).
const LABEL_BYTES_MAX: usize = 63;

/// Returns true if the last label is numeric. Top-level domains are never numeric (RFC 1123 §2.1),
/// so `10.1.0.300` is a mistyped address and not a name.
fn looks_like_ipv4(word: &str) -> bool {
    word.rsplit('.')
        .next()
        .is_some_and(|last| !last.is_empty() && last.bytes().all(|b| b.is_ascii_digit()))
}

/// Parses an IPv4 netmask, written as `255.255.255.0`, `/24` or `24`.
pub(super) fn mask(word: &str) -> Result<PrefixLength, ValueError> {
    let error = |message| {
        let help = "a mask as in `255.255.255.0`, or a prefix length from 0 to 32 as in `/24`";
        ValueError::new(Code::BadMask, message, help)
    };
    if let Ok(dotted) = word.parse::<Ipv4Addr>() {
        let bits = dotted.to_bits();
        let ones = bits.leading_ones();
        return match u8::try_from(ones) {
            Ok(length) if ones == bits.count_ones() => Ok(PrefixLength(length)),
            _ => Err(error(format!(
                "`{word}` is not a mask: its one bits are not all at the front"
            ))),
        };
    }
    digits(word.strip_prefix('/').unwrap_or(word))
        .and_then(|length| u8::try_from(length).ok())
        .filter(|length| *length <= 32)
        .map(PrefixLength)
        .ok_or_else(|| error(format!("`{word}` is not a network mask")))
}

/// Parses an IPv6 prefix length, written as `/64` or `64`.
pub(super) fn prefix6(word: &str) -> Result<u8, ValueError> {
    digits(word.strip_prefix('/').unwrap_or(word))
        .and_then(|length| u8::try_from(length).ok())
        .filter(|length| *length <= 128)
        .ok_or_else(|| {
            let help = "a prefix length from 0 to 128 as in `/64`: IPv6 has no other masks";
            let message = format!("`{word}` is not the prefix length of an IPv6 network");
            ValueError::new(Code::BadMask, message, help)
        })
}

/// Parses the prefix length of a VIP, written without its slash.
pub(super) fn prefix_length(address: IpAddr, word: &str) -> Result<u8, ValueError> {
    let bits = if address.is_ipv4() { 32 } else { 128 };
    digits(word)
        .and_then(|length| u8::try_from(length).ok())
        .filter(|length| (1..=bits).contains(length))
        .ok_or_else(|| {
            let message = format!("`{word}` is not a prefix length for {address}");
            ValueError::new(
                Code::BadMask,
                message,
                format!("a whole number from 1 to {bits}"),
            )
        })
}

/// Parses a network such as `192.0.2.0/24`, or one address. Host bits are an error, because they
/// suggest that a smaller network was meant.
pub(super) fn exact_network(word: &str) -> Result<Prefix, ValueError> {
    let help = "an address, or a network as in `192.0.2.0/24` or `2001:db8::/32`";
    let network: Prefix = word.parse().map_err(|_| {
        ValueError::new(Code::BadAddress, format!("`{word}` is not a network"), help)
    })?;
    let written = word.split('/').next().and_then(|it| it.parse().ok());
    if written != Some(network.address()) {
        let message = format!("`{word}` is not the address of its network");
        let help = format!("write `{network}`, or a longer prefix");
        return Err(ValueError::new(Code::BadAddress, message, help));
    }
    Ok(network)
}

/// Parses `allow=`, a comma-separated list of networks, and sorts it.
pub(super) fn allowed_networks(word: &str) -> Result<Vec<Prefix>, ValueError> {
    let networks = word.split(',').map(exact_network);
    let networks: BTreeSet<Prefix> = networks.collect::<Result<_, _>>()?;
    if networks.len() > ALLOWED_NETWORKS_MAX {
        let message = format!("`allow=` takes at most {ALLOWED_NETWORKS_MAX} networks");
        let help = "write wider networks, or filter in a firewall";
        return Err(ValueError::new(Code::BadOptionValue, message, help));
    }
    Ok(networks.into_iter().collect())
}

/// Parses `mask=`: one prefix length, or one for IPv4 and one for IPv6.
pub(super) fn client_masks(word: &str) -> Result<(u8, Option<u8>), ValueError> {
    let length = |word: &str, longest: u8| {
        let length = mask(word).map(|it| it.0).or_else(|_| prefix6(word));
        length.ok().filter(|it| (1..=longest).contains(it))
    };
    let lengths = match word.split_once(',') {
        None => length(word, 128).map(|only| (only, None)),
        Some((_, v6)) if v6.contains('.') => None,
        Some((v4, v6)) => length(v4, 32).zip(length(v6, 128).map(Some)),
    };
    let help = "a prefix length for IPv4 from 1 to 32, and one for IPv6 from 1 to 128, as in \
                `mask=24,64`; to send all clients to one server, mark the others as `backup`";
    lengths.ok_or_else(|| bad_value(word, "mask=", help))
}

/// Parses `log=`, and returns of how many connections one is logged.
pub(super) fn log_sample(word: &str) -> Result<u32, ValueError> {
    let one_in = match word.eq_ignore_ascii_case("all") {
        true => Some(1),
        false => word.strip_prefix("1/").and_then(digits),
    };
    let one_in = one_in.and_then(|it| u32::try_from(it).ok());
    let help = "`all`, or a sample such as `1/100`";
    (one_in.filter(|it| *it > 0)).ok_or_else(|| bad_value(word, "log=", help))
}

/// Parses `fallback=`, a comma-separated list of servers.
pub(super) fn fallbacks(word: &str) -> Result<Vec<String>, ValueError> {
    let names = Vec::from_iter(word.split(',').map(str::to_owned));
    let distinct = BTreeSet::from_iter(names.iter().filter(|it| !it.is_empty()));
    if names.len() > FALLBACKS_MAX || distinct.len() < names.len() {
        let help = format!("up to {FALLBACKS_MAX} servers, each once, with commas between them");
        return Err(bad_value(word, "fallback=", &help));
    }
    Ok(names)
}

/// Validates the path of an HTTP request (RFC 9112 §3.2.1).
pub(super) fn http_path(word: &str) -> Result<(), ValueError> {
    let is_path = word.starts_with('/') && word.bytes().all(|byte| byte.is_ascii_graphic());
    let help =
        "it begins with / and has only printable ASCII without blanks; write others as in %20";
    is_path
        .then_some(())
        .ok_or_else(|| bad_value(word, "agent-path=", help))
}

/// Validates `agent-login=`, which must be the absolute path of a file.
pub(super) fn login(word: &str) -> Result<(), ValueError> {
    let is_path = word.starts_with('/') && !word.ends_with('/');
    let help = "the absolute path of a file that contains NAME:PASSWORD, as in `agent-login=/etc/clusterserver/logins/check`";
    is_path
        .then_some(())
        .ok_or_else(|| bad_value(word, "agent-login=", help))
}

/// Validates a TLS server name, which must not be an IP address (RFC 6066 §3).
pub(super) fn server_name(word: &str) -> Result<(), ValueError> {
    let is_label = |label: &str| {
        let fits =
            (1..=63).contains(&label.len()) && !label.starts_with('-') && !label.ends_with('-');
        fits && label
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let is_name =
        word.len() <= 253 && word.parse::<IpAddr>().is_err() && word.split('.').all(is_label);
    let help = "the name of a host as in `server-name=www.example`";
    is_name
        .then_some(())
        .ok_or_else(|| bad_value(word, "server-name=", help))
}

/// Validates a list of HTTP status codes and classes, such as `2xx,401`.
pub(super) fn statuses(word: &str) -> Result<(), ValueError> {
    /// The maximum number of status codes and classes that the checks accept.
    const STATUSES_MAX: usize = 16;
    let is_status = |status: &str| match status.as_bytes() {
        [b'1'..=b'5', b'x' | b'X', b'x' | b'X'] => true,
        [b'1'..=b'5', tens, ones] => tens.is_ascii_digit() && ones.is_ascii_digit(),
        _ => false,
    };
    let all = word.split(',').count() <= STATUSES_MAX && word.split(',').all(is_status);
    let help = "three digits as in 204, or a class as in 2xx, up to 16 with commas between them";
    all.then_some(())
        .ok_or_else(|| bad_value(word, "expect=", help))
}

pub(super) fn bad_value(word: &str, option: &str, help: &str) -> ValueError {
    let message = format!("`{word}` is not a valid value of `{option}`");
    ValueError::new(Code::BadOptionValue, message, help)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_options_are_validated() {
        for (check, good, bad) in [
            (http_path as fn(&str) -> _, "/health?a=1", "health"),
            (http_path, "/", "/a b"),
            (server_name, "www.my.org", "10.0.0.1"),
            (server_name, "mail_1", "a..b"),
            (statuses, "2xx,401", "600"),
            (statuses, "204", "2xx,"),
        ] {
            assert!(check(good).is_ok(), "{good}");
            assert!(check(bad).is_err(), "{bad}");
        }
    }

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn durations() {
        let bounds = Duration::from_millis(10)..=HOUR;
        let parse = |word: &str| duration("X", word, bounds.clone()).map_err(|error| error.message);
        for (word, milliseconds) in [
            ("1", 1_000),
            ("30s", 30_000),
            ("250ms", 250),
            ("5M", 300_000),
            ("1h", 3_600_000),
        ] {
            assert_eq!(
                parse(word),
                Ok(Duration::from_millis(milliseconds)),
                "{word}"
            );
        }
        for (word, message) in [
            ("0", "`X` cannot be zero"),
            ("0ms", "`X` cannot be zero"),
            ("9ms", "`9ms` is too short for `X`"),
            ("61m", "`61m` is too long for `X`"),
            (
                "99999999999999999999999h",
                "`99999999999999999999999h` is too long for `X`",
            ),
            ("1.5s", "`1.5s` is not a duration"),
            ("-1", "`-1` is not a duration"),
            ("ms", "`ms` is not a duration"),
            ("1d", "`1d` is not a duration"),
        ] {
            assert_eq!(parse(word), Err(message.to_owned()), "{word}");
        }
    }

    #[test]
    fn durations_are_printed_short_and_exact() {
        for (milliseconds, text) in [
            (1, "1ms"),
            (1_000, "1"),
            (1_500, "1500ms"),
            (60_000, "60"),
            (300_000, "5m"),
            (3_600_000, "1h"),
            (90_000, "90"),
        ] {
            assert_eq!(print_duration(Duration::from_millis(milliseconds)), text);
        }
    }

    #[test]
    fn masks() {
        for (word, length) in [
            ("255.255.255.0", 24),
            ("/24", 24),
            ("24", 24),
            ("0.0.0.0", 0),
            ("32", 32),
        ] {
            assert_eq!(mask(word), Ok(PrefixLength(length)), "{word}");
        }
        for word in ["255.0.255.0", "33", "/", "", "0x18", "24/", "::"] {
            assert_eq!(mask(word).unwrap_err().code, Code::BadMask, "{word}");
        }
        for (word, length) in [
            ("24", Some((24, None))),
            ("/64", Some((64, None))),
            ("255.255.0.0", Some((16, None))),
            ("255.255.255.0,/48", Some((24, Some(48)))),
            ("32,24", Some((32, Some(24)))),
            ("64,24", None),
            ("24,", None),
            (",64", None),
            ("24,0", None),
            ("24,255.0.0.0", None),
            ("24,64,64", None),
            ("0.0.0.0", None),
            ("0", None),
            ("129", None),
        ] {
            assert_eq!(client_masks(word).ok(), length, "{word}");
        }
    }

    #[test]
    fn hosts() {
        for (word, expected) in [
            ("Serv1.My.Org", "serv1.my.org"),
            ("a.", "a"),
            ("10.1.0.1", "10.1.0.1"),
            ("::1", "::1"),
        ] {
            assert_eq!(host(word).unwrap().to_string(), expected, "{word}");
        }
        for (word, code) in [
            ("10.1.0.300", Code::BadAddress),
            ("10.1.0", Code::BadAddress),
            ("0.0.0.0", Code::BadAddress),
            ("224.0.0.1", Code::BadAddress),
            ("255.255.255.255", Code::BadAddress),
            ("::ffff:10.1.0.1", Code::BadAddress),
            ("2001:db8::g", Code::BadAddress),
            ("a..b", Code::BadHost),
            (".", Code::BadHost),
            ("10.1.0.300.", Code::BadAddress),
            ("-a", Code::BadHost),
            ("sérv", Code::BadHost),
            ("10.1.0.0/24", Code::BadHost),
        ] {
            assert_eq!(host(word).unwrap_err().code, code, "{word}");
        }
        assert!(host(&format!("{}.org", "a".repeat(64))).is_err());
    }

    #[test]
    fn numbers_have_no_sign_and_no_room_to_overflow() {
        for word in [
            "",
            "+1",
            "-1",
            "1 ",
            "0",
            "65536",
            "99999999999999999999",
            "000000000000000000001",
        ] {
            assert!(port(word).is_err(), "{word}");
        }
        assert_eq!(port("65535"), Ok(65535));
        assert_eq!(weight("0"), Ok(0));
        assert_eq!(number("N", "4", 2..=4), Ok(4));
        assert_eq!(
            number("N", "5", 2..=4).unwrap_err().help,
            "a whole number from 2 to 4"
        );
    }

    #[test]
    fn names() {
        for word in ["smtp", "pop-3", "_x", "A.b+c"] {
            assert!(name(word).is_ok(), "{word}");
        }
        for word in ["a/b", "k=v", "-x", "ö", "", &"a".repeat(65)] {
            assert_eq!(name(word).unwrap_err().code, Code::BadName, "{word}");
        }
    }
}
