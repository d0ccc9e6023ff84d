//! The access list that decides which addresses may connect to the Peer port.

use std::net::IpAddr;
use std::str::FromStr;

use model::{BadPrefix, Prefix};

/// An ordered access list. The first matching rule decides, and an address that matches none is
/// allowed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules(Vec<Rule>);

/// An `allow` or `deny` rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rule {
    allows: bool,
    /// The network to match, or `None` to match every address.
    whom: Option<Prefix>,
}

/// An error from parsing a [`Rule`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadRule {
    /// The text is not `allow` or `deny` followed by one address.
    #[error(
        "{0:?}: write \"allow ADDRESS\" or \"deny ADDRESS\"; an address may be a network, or `all`"
    )]
    Shape(String),
    /// The address or network is invalid.
    #[error("{0:?}: {1}")]
    Address(String, BadPrefix),
}

impl Rules {
    /// Returns true if this address may connect.
    pub(crate) fn allow(&self, address: IpAddr) -> bool {
        let mut rules = self.0.iter();
        let first = rules.find(|rule| rule.whom.is_none_or(|whom| whom.contains(address)));
        first.is_none_or(|rule| rule.allows)
    }
}

impl FromIterator<Rule> for Rules {
    fn from_iter<I: IntoIterator<Item = Rule>>(rules: I) -> Self {
        Self(rules.into_iter().collect())
    }
}

impl FromStr for Rule {
    type Err = BadRule;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let words: Vec<&str> = text.split_whitespace().collect();
        let (allows, whom) = match words[..] {
            ["allow", whom] => (true, whom),
            ["deny", whom] => (false, whom),
            _ => return Err(BadRule::Shape(text.to_owned())),
        };
        let whom = match whom {
            "all" => None,
            network => Some(
                network
                    .parse()
                    .map_err(|error| BadRule::Address(text.to_owned(), error))?,
            ),
        };
        Ok(Self { allows, whom })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(texts: &[&str]) -> Rules {
        texts
            .iter()
            .map(|text| text.parse::<Rule>().unwrap())
            .collect()
    }

    #[test]
    fn the_first_rule_that_names_an_address_decides() {
        let may = |rules: &Rules, who: &str| rules.allow(who.parse().unwrap());
        assert!(may(&Rules::default(), "192.0.2.1"));
        let listed = rules(&["deny 10.1.0.9", "allow 10.1.0.0/24", "deny all"]);
        for (who, expected) in [
            ("10.1.0.9", false),
            ("10.1.0.8", true),
            ("10.2.0.8", false),
            ("fd00::1", false),
        ] {
            assert_eq!(may(&listed, who), expected, "{who}");
        }
    }

    #[test]
    fn what_is_no_rule_is_named() {
        for text in ["", "allow", "permit all", "deny 10.1.0.0/33", "deny a b"] {
            let error = text.parse::<Rule>().unwrap_err().to_string();
            assert!(error.starts_with(&format!("{text:?}: ")), "{error}");
        }
    }
}
