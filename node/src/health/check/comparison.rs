//! Decides when a failure at a further port of a service counts. This module does no IO.
//!
//! A listed port may be closed on all servers, or speak another protocol, and servers may lack
//! different ports. So a server fails only if another one is better at one port and worse at none.
//!
//! Invariant: of any set of servers, at least one is not outdone, and those that are not outdone
//! serve every port as well as the whole set.

/// What a check has found at one port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Grade {
    #[default]
    Closed,
    /// It accepts connections, but fails the check, perhaps because it has another protocol.
    Open,
    Passed,
}

/// Returns the position of the first port at which `other` is better, if it is worse at none.
pub(super) fn outdone_at(own: &[Grade], other: &[Grade]) -> Option<usize> {
    let mut pairs = own.iter().zip(other);
    let is_nowhere_worse =
        own.len() == other.len() && pairs.clone().all(|(own, other)| own <= other);
    pairs
        .position(|(own, other)| own < other)
        .filter(|_| is_nowhere_worse)
}

/// What other servers are compared with.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Found {
    #[default]
    Unchecked,
    /// The server fails a check that it must pass.
    Failing,
    Ports(Vec<Grade>),
}

/// One server's recent results. They improve at once, but get worse only after `fall` checks in a
/// row. Otherwise one lost packet would return all the servers that this one has outdone.
#[derive(Debug, Default)]
pub(super) struct Standing {
    pub(super) found: Found,
    worse: u32,
}

impl Standing {
    pub(super) fn note(&mut self, new: Found, fall: u32) {
        let is_worse = match (&self.found, &new) {
            (Found::Ports(old), Found::Ports(new)) => old.iter().zip(new).any(|it| it.0 > it.1),
            (Found::Ports(_), Found::Unchecked | Found::Failing) => true,
            (Found::Unchecked | Found::Failing, _) => false,
        };
        self.worse += 1;
        if !is_worse || self.worse >= fall {
            (self.found, self.worse) = (new, 0);
        }
    }
}

impl Found {
    pub(super) fn grades(&self) -> &[Grade] {
        match self {
            Self::Unchecked | Self::Failing => &[],
            Self::Ports(grades) => grades,
        }
    }

    /// Returns a number that is higher than that of every server that this one outdoes.
    pub(super) fn score(&self) -> usize {
        match self {
            Self::Failing => 0,
            Self::Unchecked => 1,
            Self::Ports(grades) => 2 + grades.iter().map(|it| *it as usize).sum::<usize>(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Grade::{Closed, Open, Passed};
    use super::*;

    #[test]
    fn a_failure_counts_only_beside_a_better_server() {
        for (case, own, other, expected) in [
            ("a dead port", [Passed, Closed], [Passed, Passed], Some(1)),
            ("an error page", [Open, Passed], [Passed, Passed], Some(0)),
            ("closed on all", [Passed, Closed], [Passed, Closed], None),
            ("another protocol", [Open, Open], [Open, Open], None),
            ("its daemon has died", [Closed, Open], [Open, Open], Some(0)),
            ("each lacks one", [Closed, Passed], [Passed, Closed], None),
        ] {
            assert_eq!(outdone_at(&own, &other), expected, "{case}");
        }
        assert_eq!(outdone_at(&[Closed], Found::Failing.grades()), None);
    }

    #[test]
    fn the_servers_that_stay_serve_every_port_as_well_as_all() {
        let grade =
            |number: usize, digit: u32| [Closed, Open, Passed][number / 3_usize.pow(digit) % 3];
        for number in 0..3_usize.pow(9) {
            let all = [0, 3, 6].map(|server| [0, 1, 2].map(|port| grade(number, server + port)));
            let stays = |own: &&[Grade; 3]| all.iter().all(|it| outdone_at(*own, it).is_none());
            for port in 0..3 {
                let best = all.iter().filter(stays).map(|it| it[port]).max();
                assert_eq!(best, all.iter().map(|it| it[port]).max(), "{all:?}");
            }
        }
    }

    #[test]
    fn one_bad_check_does_not_change_a_standing() {
        let (good, bad) = (Found::Ports(vec![Passed]), Found::Ports(vec![Closed]));
        let mut standing = Standing::default();
        for (new, shown) in [
            (&good, &good),
            (&bad, &good),
            (&good, &good),
            (&Found::Failing, &good),
            (&bad, &bad),
            (&good, &good),
        ] {
            standing.note(new.clone(), 2);
            assert_eq!(&standing.found, shown);
        }
    }
}
