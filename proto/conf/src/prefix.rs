//! IPv4 and IPv6 network prefixes.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// A network prefix or a single address. A network sorts before the networks that it contains.
///
/// Invariant: `length` does not exceed the address width, and all host bits are zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Prefix {
    address: IpAddr,
    length: u8,
}

/// An error from parsing a [`Prefix`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadPrefix {
    #[error("{0:?} is not an IP address")]
    Address(String),
    #[error("{length:?} is not a prefix length from 0 to {bits}")]
    Length {
        /// The text after the slash.
        length: String,
        /// The address width in bits: 32 or 128.
        bits: u8,
    },
}

impl Prefix {
    /// Returns the network of the given length that contains `address`.
    ///
    /// `length` is capped at the address width. An IPv4-mapped IPv6 prefix is converted to IPv4.
    #[must_use]
    pub fn new(address: IpAddr, length: u8) -> Self {
        const MAPPED: u8 = 96;
        let (address, length) = match address.to_canonical() {
            v4 @ IpAddr::V4(_) if address.is_ipv6() && length >= MAPPED => (v4, length - MAPPED),
            IpAddr::V4(_) | IpAddr::V6(_) => (address, length),
        };
        Self {
            address: mask_address(address, length),
            length: length.min(bits(address)),
        }
    }

    /// Returns the first address of the network.
    #[must_use]
    pub const fn address(self) -> IpAddr {
        self.address
    }

    /// Returns the last address of the network.
    #[must_use]
    pub fn last(self) -> IpAddr {
        match self.address {
            IpAddr::V4(v4) => {
                let rest = u32::MAX.checked_shr(self.length.into()).unwrap_or(0);
                Ipv4Addr::from_bits(v4.to_bits() | rest).into()
            }
            IpAddr::V6(v6) => {
                let rest = u128::MAX.checked_shr(self.length.into()).unwrap_or(0);
                Ipv6Addr::from_bits(v6.to_bits() | rest).into()
            }
        }
    }

    /// Returns the prefix length in bits.
    #[must_use]
    pub const fn length(self) -> u8 {
        self.length
    }

    #[must_use]
    pub fn contains(self, address: IpAddr) -> bool {
        address.is_ipv4() == self.address.is_ipv4()
            && mask_address(address, self.length) == self.address
    }

    /// Returns true if `other` lies entirely within this network.
    #[must_use]
    pub fn covers(self, other: Self) -> bool {
        self.length <= other.length && self.contains(other.address)
    }
}

/// Clears all but the first `length` bits of `address`.
#[must_use]
pub fn mask_address(address: IpAddr, length: u8) -> IpAddr {
    let rest = u32::from(bits(address).saturating_sub(length));
    match address {
        IpAddr::V4(v4) => {
            let mask = u32::MAX.checked_shl(rest).unwrap_or(0);
            Ipv4Addr::from_bits(v4.to_bits() & mask).into()
        }
        IpAddr::V6(v6) => {
            let mask = u128::MAX.checked_shl(rest).unwrap_or(0);
            Ipv6Addr::from_bits(v6.to_bits() & mask).into()
        }
    }
}

const fn bits(address: IpAddr) -> u8 {
    match address {
        IpAddr::V4(_) => 32,
        IpAddr::V6(_) => 128,
    }
}

impl FromStr for Prefix {
    type Err = BadPrefix;

    /// Parses a network such as `192.0.2.0/24`, or a single address.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (address, length) = match text.split_once('/') {
            Some((address, length)) => (address, Some(length)),
            None => (text, None),
        };
        let address: IpAddr = address
            .parse()
            .map_err(|_| BadPrefix::Address(address.to_owned()))?;
        let bits = bits(address);
        let length = match length {
            None => bits,
            Some(length) => length
                .parse()
                .ok()
                .filter(|bits_wanted| *bits_wanted <= bits && !length.starts_with('+'))
                .ok_or_else(|| BadPrefix::Length {
                    length: length.to_owned(),
                    bits,
                })?,
        };
        Ok(Self::new(address, length))
    }
}

impl fmt::Display for Prefix {
    /// Omits the prefix length for a single address.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.length == bits(self.address) {
            self.address.fmt(f)
        } else {
            write!(f, "{}/{}", self.address, self.length)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes() {
        for (prefix, address, contains) in [
            ("192.0.2.7", "192.0.2.7", true),
            ("192.0.2.7", "192.0.2.6", false),
            ("192.0.2.0/24", "192.0.2.255", true),
            ("192.0.2.0/24", "192.0.3.0", false),
            ("192.0.2.99/31", "192.0.2.98", true),
            ("0.0.0.0/0", "255.0.0.1", true),
            ("0.0.0.0/0", "::1", false),
            ("::/0", "10.0.0.1", false),
            ("::ffff:192.0.2.0/120", "192.0.2.255", true),
            ("2001:db8::/33", "2001:db8:7fff::1", true),
            ("2001:db8::/33", "2001:db8:8000::1", false),
            ("2001:db8::1", "2001:db8::1", true),
        ] {
            let parsed: Prefix = prefix.parse().unwrap();
            let address: IpAddr = address.parse().unwrap();
            assert_eq!(parsed.contains(address), contains, "{prefix} {address}");
            let between = (parsed.address()..=parsed.last()).contains(&address);
            assert_eq!(between, contains, "{prefix} {address}");
            let alone = Prefix::new(address, 128);
            assert_eq!(parsed.covers(alone), contains, "{prefix} {address}");
        }
    }

    #[test]
    fn a_wider_one_covers_and_comes_first() {
        let sorted = [
            "10.0.0.0/8",
            "10.0.0.0/9",
            "10.0.0.0",
            "10.1.0.0/16",
            "::/0",
        ];
        let parsed = sorted.map(|text| text.parse::<Prefix>().unwrap());
        assert!(parsed.is_sorted());
        let covered = parsed.map(|other| parsed[0].covers(other));
        assert_eq!(covered, [true, true, true, true, false]);
        assert!(!parsed[1].covers(parsed[0]));
        assert_eq!(parsed.map(|prefix| prefix.to_string()), sorted);
        let host: Prefix = "10.1.2.3/16".parse().unwrap();
        assert_eq!(host, parsed[3]);
    }

    #[test]
    fn anything_else_is_named() {
        for (text, error) in [
            ("", "\"\" is not an IP address"),
            ("host/24", "\"host\" is not an IP address"),
            ("10.0.0.1/33", "\"33\" is not a prefix length from 0 to 32"),
            ("10.0.0.1/", "\"\" is not a prefix length from 0 to 32"),
            ("10.0.0.1/+8", "\"+8\" is not a prefix length from 0 to 32"),
            ("::1/129", "\"129\" is not a prefix length from 0 to 128"),
            ("::1/8/8", "\"8/8\" is not a prefix length from 0 to 128"),
        ] {
            assert_eq!(text.parse::<Prefix>().unwrap_err().to_string(), error);
        }
    }
}
