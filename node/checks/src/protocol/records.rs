//! The types of DNS records that a check can ask for, and the search of their data.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use simple_dns::TYPE;
use simple_dns::rdata::RData;

use crate::options::BadOption;

/// The type of the records that the DNS check asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordType(pub(super) TYPE);

impl Default for RecordType {
    fn default() -> Self {
        Self(TYPE::A)
    }
}

impl FromStr for RecordType {
    type Err = BadOption;

    fn from_str(text: &str) -> Result<Self, BadOption> {
        Ok(Self(match text.to_ascii_uppercase().as_str() {
            "A" => TYPE::A,
            "AAAA" => TYPE::AAAA,
            "SOA" => TYPE::SOA,
            "NS" => TYPE::NS,
            "MX" => TYPE::MX,
            "TXT" => TYPE::TXT,
            "SRV" => TYPE::SRV,
            "PTR" => TYPE::PTR,
            "CNAME" => TYPE::CNAME,
            _ => return Err(BadOption::RecordType(text.to_owned())),
        }))
    }
}

/// Returns a record's data as a zone file has it, or `None` if a check cannot ask for its type.
#[expect(clippy::wildcard_enum_match_arm, reason = "DNS has dozens of types")]
pub(super) fn text_of(data: &RData<'_>) -> Option<String> {
    Some(match data {
        RData::A(it) => Ipv4Addr::from_bits(it.address).to_string(),
        RData::AAAA(it) => Ipv6Addr::from_bits(it.address).to_string(),
        RData::NS(it) => it.0.to_string(),
        RData::PTR(it) => it.0.to_string(),
        RData::CNAME(it) => it.0.to_string(),
        RData::MX(it) => format!("{} {}", it.preference, it.exchange),
        RData::SRV(it) => format!("{} {} {} {}", it.priority, it.weight, it.port, it.target),
        RData::SOA(it) => format!("{} {} {}", it.mname, it.rname, it.serial),
        RData::TXT(it) => String::try_from(it.clone()).ok()?,
        _ => return None,
    })
}

/// Returns true if a record has the `expected` text. Except in a TXT record, only whole fields
/// match, so that 192.0.2.7 is not found in 192.0.2.70.
pub(super) fn has(data: &RData<'_>, expected: &str) -> bool {
    let Some(text) = text_of(data) else {
        return false;
    };
    if matches!(data, RData::TXT(_)) {
        return text.contains(expected);
    }
    let (found, expected) = (fields(&text), fields(expected));
    expected.is_empty() || found.windows(expected.len()).any(|it| it == expected)
}

/// Splits a text into fields, each in one spelling.
fn fields(text: &str) -> Vec<String> {
    let spell = |field: &str| match field.parse::<IpAddr>() {
        Ok(address) => address.to_string(),
        Err(_) => field.trim_end_matches('.').to_ascii_lowercase(),
    };
    text.split_ascii_whitespace().map(spell).collect()
}
