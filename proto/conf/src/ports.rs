//! Sets of TCP or UDP ports.

use std::fmt;
use std::ops::RangeInclusive;

/// A set of ports, stored as sorted ranges that neither overlap nor touch. The set never contains
/// port 0.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ports(Vec<(u16, u16)>);

impl Ports {
    /// Returns the lowest port, or 0 if the set is empty.
    #[must_use]
    pub fn first(&self) -> u16 {
        self.0.first().map_or(0, |(first, _)| *first)
    }

    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the ranges in ascending order.
    pub fn ranges(&self) -> impl Iterator<Item = RangeInclusive<u16>> + Clone + '_ {
        self.0.iter().map(|(first, last)| *first..=*last)
    }

    /// Returns the ports in ascending order.
    pub fn each(&self) -> impl Iterator<Item = u16> + '_ {
        self.ranges().flatten()
    }

    #[must_use]
    pub fn contains(&self, port: u16) -> bool {
        self.ranges().any(|range| range.contains(&port))
    }

    /// Returns the union of both sets.
    #[must_use]
    pub fn with(&self, other: &Self) -> Self {
        self.ranges().chain(other.ranges()).collect()
    }

    /// Adds the ports of `other`. Unlike [`with`](Self::with), this does not sort the set again.
    pub fn add(&mut self, other: &Self) {
        for &(first, last) in &other.0 {
            let from = self.0.partition_point(|it| it.1.saturating_add(1) < first);
            let to = self.0.partition_point(|it| it.0 <= last.saturating_add(1));
            let touching = self.0.drain(from..to);
            let merged = touching.fold((first, last), |all, it| (all.0.min(it.0), all.1.max(it.1)));
            self.0.insert(from, merged);
        }
    }

    /// Returns the ports that are in `self` but not in `other`.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        let cut = |range: RangeInclusive<u16>| {
            let mut next = *range.start();
            let mut left = Vec::new();
            let later = &other.0[other.0.partition_point(|(_, last)| *last < next)..];
            for (first, last) in later.iter().take_while(|(first, _)| first <= range.end()) {
                if let Some(before) = first.checked_sub(1) {
                    left.push(next..=before.min(*range.end()));
                }
                match last.checked_add(1) {
                    Some(after) => next = next.max(after),
                    None => return left,
                }
            }
            left.push(next..=*range.end());
            left
        };
        self.ranges().flat_map(cut).collect()
    }

    /// Returns the intersection of both sets.
    #[must_use]
    pub fn common(&self, other: &Self) -> Self {
        self.without(&self.without(other))
    }
}

/// Sorts and merges the ranges, dropping empty ranges and port 0.
impl FromIterator<RangeInclusive<u16>> for Ports {
    fn from_iter<I: IntoIterator<Item = RangeInclusive<u16>>>(ranges: I) -> Self {
        let mut sorted: Vec<(u16, u16)> = ranges
            .into_iter()
            .map(|range| (*range.start().max(&1), *range.end()))
            .filter(|(first, last)| first <= last)
            .collect();
        sorted.sort_unstable();
        let mut merged: Vec<(u16, u16)> = Vec::with_capacity(sorted.len());
        for (first, last) in sorted {
            match merged.last_mut() {
                Some((_, end)) if first <= end.saturating_add(1) => *end = last.max(*end),
                Some(_) | None => merged.push((first, last)),
            }
        }
        Self(merged)
    }
}

impl From<u16> for Ports {
    fn from(port: u16) -> Self {
        [port..=port].into_iter().collect()
    }
}

/// Formats the ports in configuration file syntax, such as `20,21,30000-30100`.
impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (first, last)) in self.0.iter().enumerate() {
            let comma = if at == 0 { "" } else { "," };
            match last - first {
                0 => write!(f, "{comma}{first}")?,
                1 => write!(f, "{comma}{first},{last}")?,
                _ => write!(f, "{comma}{first}-{last}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ports(ranges: &[(u16, u16)]) -> Ports {
        let ranges = ranges.iter().map(|(first, last)| *first..=*last);
        ranges.collect()
    }

    #[test]
    fn ranges_are_sorted_and_merged() {
        for (ranges, text) in [
            (&[(80, 80)][..], "80"),
            (&[(443, 443), (80, 80), (443, 443)], "80,443"),
            (&[(21, 21), (30_000, 30_100), (20, 20)], "20,21,30000-30100"),
            (&[(5, 9), (1, 6), (10, 10), (12, 12)], "1-10,12"),
            (&[(0, 0), (9, 8), (0, 2)], "1,2"),
            (&[(65_535, 65_535), (1, 65_535), (7, 7)], "1-65535"),
            (&[], ""),
        ] {
            assert_eq!(ports(ranges).to_string(), text);
        }
    }

    /// Compares the set operations with bitwise operations, for all subsets of five ports.
    #[test]
    fn they_are_sets() {
        let of_bits = |bits: u32| -> Ports {
            let base = |bit: u32| u16::MAX - 4 + u16::try_from(bit).unwrap();
            let set = (0..5).filter(|bit| bits & 1 << bit != 0).map(base);
            set.map(|port| port..=port).collect()
        };
        for (a, b) in (0..32).flat_map(|a| (0..32).map(move |b| (a, b))) {
            let (one, other) = (of_bits(a), of_bits(b));
            assert_eq!(one.with(&other), of_bits(a | b));
            let mut sum = one.clone();
            sum.add(&other);
            assert_eq!(sum, of_bits(a | b));
            assert_eq!(one.without(&other), of_bits(a & !b));
            assert_eq!(one.common(&other), of_bits(a & b));
            assert_eq!(one.contains(u16::MAX), a & 16 != 0);
        }
    }
}
