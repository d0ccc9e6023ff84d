//! Renders traffic volumes, and each ATM's share in a cluster where several ATMs forward.

use proto::admin::v1;

use crate::output::{self, or_dash};
use crate::table::{Cell, Column, Table, Tone};

/// Returns `shares` only if there are several, because a single share would just repeat the totals.
pub(super) const fn if_several(shares: &[v1::AtmShare]) -> &[v1::AtmShare] {
    if shares.len() > 1 { shares } else { &[] }
}

/// Lists each forwarding ATM's share of the traffic.
pub(super) fn table(shares: &[v1::AtmShare]) -> Table<6> {
    let mut table = Table::new([
        Column::Left("FORWARDING ATM"),
        Column::Right("CONNECTIONS"),
        Column::Right("PACKETS/S"),
        Column::Right("BITS/S"),
        Column::Right("SHARE"),
        Column::Left(""),
    ]);
    for share in if_several(shares) {
        let atm = Cell::from(&share.atm);
        if !share.error.is_empty() {
            let [a, b, c, d] = ["?"; 4].map(Cell::from);
            let why = Cell::new(format!("not counted: {}", share.error), Tone::Bad);
            table.push([atm, a, b, c, d, why]);
            continue;
        }
        table.push([
            atm,
            share.connections.into(),
            format_rate(share.packets_per_second).into(),
            format_rate(8.0 * share.bytes_per_second).into(),
            percent(shares, share).into(),
            "".into(),
        ]);
    }
    table
}

/// Returns an ATM's share of the packets, or of the connections if there are no packets.
pub(super) fn percent(all: &[v1::AtmShare], share: &v1::AtmShare) -> String {
    let has_packets = all.iter().any(|it| it.packets_per_second > 0.0);
    let size = |it: &v1::AtmShare| match has_packets {
        true => it.packets_per_second,
        false => it.connections as f64,
    };
    let total: f64 = all.iter().map(size).sum();
    match total > 0.0 {
        true => format!("{:.0}%", 100.0 * size(share) / total),
        false => "-".to_owned(),
    }
}

/// Lists the ATMs that serve each placed address. Consecutive addresses on the same ATMs share a
/// row, unless `each` is set.
pub(super) fn addresses(status: &v1::GetStatusResponse, each: bool) -> Table<3> {
    let mut table = Table::new(["ADDRESS", "SERVED BY", "NOTE"].map(Column::Left));
    let is_alike = |one: &v1::AddressStatus, other: &v1::AddressStatus| {
        !each && served_by(one) == served_by(other) && note(one) == note(other)
    };
    let placed = Vec::from_iter(status.placed_addresses());
    for alike in placed.chunk_by(|one, other| is_alike(one, other)) {
        let first = alike[0];
        let names = Vec::from_iter(alike.iter().take(3).map(|it| it.address.as_str()));
        let name = match alike.len() - names.len() {
            0 => names.join(", "),
            more => format!("{} and {more} more", names.join(", ")),
        };
        let atms = match served_by(first).as_str() {
            "" => Cell::new("none", Tone::Bad),
            atms => atms.into(),
        };
        table.push([name.into(), atms, or_dash(&note(first)).into()]);
    }
    table
}

fn served_by(address: &v1::AddressStatus) -> String {
    match address.shared {
        true => address.announced_by.join(", "),
        false => address.holder.clone(),
    }
}

fn note(address: &v1::AddressStatus) -> String {
    let mut notes = Vec::from_iter(address.shared.then(|| "active=all".to_owned()));
    if !address.moving_to.is_empty() {
        notes.push(format!("moving to {}", address.moving_to));
    }
    if let Some(first) = address.prefer.first().filter(|it| **it != address.holder) {
        notes.push(format!("prefers {first}"));
    }
    if !address.failing_on.is_empty() {
        notes.push(format!("checks fail on {}", address.failing_on.join(", ")));
    }
    notes.join("; ")
}

/// Warns on stderr that a result is missing the data from these ATMs.
pub(super) fn warn_of_silent(atms: &[String]) {
    for atm in atms {
        let atm = output::printable(atm);
        output::log(format_args!("warning: this result lacks the ATM {atm}"));
    }
}

/// Formats a rate in at most five characters, such as `950`, `12.3k` or `480M`.
pub(super) fn format_rate(rate: f64) -> String {
    let units = [(1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k")];
    match units.into_iter().find(|(unit, _)| rate >= unit * 0.9995) {
        Some((unit, letter)) if rate < unit * 99.95 => format!("{:.1}{letter}", rate / unit),
        Some((unit, letter)) => format!("{:.0}{letter}", rate / unit),
        None => format!("{:.0}", rate.ceil()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_short_and_no_traffic_is_rounded_away() {
        let rates = [0.0, 0.4, 950.0, 999.9, 12_345.0, 480e6].map(format_rate);
        assert_eq!(rates, ["0", "1", "950", "1.0k", "12.3k", "480M"]);
    }

    #[test]
    fn a_silent_atm_has_no_numbers() {
        let share = |atm: &str, packets_per_second: f64, error: &str| v1::AtmShare {
            atm: atm.into(),
            error: error.into(),
            connections: 2,
            packets_per_second,
            bytes_per_second: 1500.0 * packets_per_second,
            ..Default::default()
        };
        let shares = [
            share("atm1", 3000.0, ""),
            share("atm2", 1000.0, ""),
            share("atm3", 0.0, "no answer in time"),
        ];
        let expected = "\
FORWARDING ATM  CONNECTIONS  PACKETS/S  BITS/S  SHARE
atm1                      2       3.0k   36.0M    75%
atm2                      2       1.0k   12.0M    25%
atm3                      ?          ?       ?      ?  not counted: no answer in time
";
        assert_eq!(table(&shares).render(false), expected);
    }

    #[test]
    fn addresses_on_the_same_atms_share_a_row() {
        let held = |last: u8, owner: &str| v1::AddressStatus {
            address: format!("10.0.0.{last}"),
            holder: owner.into(),
            ..Default::default()
        };
        let mut status = v1::GetStatusResponse::default();
        status.addresses.extend((1..=5).map(|last| held(last, "a")));
        status.addresses.push(held(6, ""));
        let expected = "\
ADDRESS                                  SERVED BY  NOTE
10.0.0.1, 10.0.0.2, 10.0.0.3 and 2 more  a          -
10.0.0.6                                 none       -
";
        assert_eq!(addresses(&status, false).render(false), expected);
        assert_eq!(addresses(&status, true).render(false).lines().count(), 7);
    }
}
