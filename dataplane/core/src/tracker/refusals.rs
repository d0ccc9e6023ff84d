//! Finds the clients that were refused most often of late, in bounded memory (Misra and Gries,
//! 1982). A count is exact unless more than [`CLIENTS_MAX`] clients were refused, and never too
//! high.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use model::Instant;

use crate::DropReason;

const CLIENTS_MAX: usize = 1024;
/// The counts cover the present period and the one before.
const PERIOD: Duration = Duration::from_mins(5);

/// One client's refused first packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refused {
    pub count: u64,
    pub latest: DropReason,
}

/// The counts of two periods, each with its number.
#[derive(Debug, Default)]
pub(crate) struct Refusals([(u64, BTreeMap<IpAddr, Refused>); 2]);

fn period(now: Instant) -> u64 {
    now.saturating_since(Instant::BOOT).as_secs() / PERIOD.as_secs()
}

impl Refusals {
    pub(crate) fn count(&mut self, client: IpAddr, latest: DropReason, now: Instant) {
        if self.0[1].0 != period(now) {
            self.0[0] = std::mem::replace(&mut self.0[1], (period(now), BTreeMap::new()));
        }
        let clients = &mut self.0[1].1;
        if clients.len() < CLIENTS_MAX || clients.contains_key(&client) {
            let known = clients
                .entry(client)
                .or_insert(Refused { count: 0, latest });
            (known.count, known.latest) = (known.count + 1, latest);
        } else {
            // Each step down undoes an earlier one up, so this takes constant time on average.
            clients.retain(|_, it| {
                it.count -= 1;
                it.count > 0
            });
        }
    }

    pub(crate) fn recent(&self, now: Instant) -> BTreeMap<IpAddr, Refused> {
        let mut all = BTreeMap::<_, Refused>::new();
        let periods = self.0.iter().filter(|it| it.0 + 1 >= period(now));
        for (client, refused) in periods.flat_map(|it| &it.1) {
            let count = refused.count + all.get(client).map_or(0, |it| it.count);
            all.insert(*client, Refused { count, ..*refused });
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

    #[test]
    fn a_client_stands_out_of_a_flood_from_forged_addresses() {
        let (mut refusals, now) = (Refusals::default(), Instant::BOOT);
        for forged in 0..100_000 {
            refusals.count(
                Ipv4Addr::from_bits(forged).into(),
                DropReason::TableFull,
                now,
            );
            if forged % 100 == 0 {
                refusals.count(CLIENT, DropReason::ClientFull, now);
            }
        }
        let recent = refusals.recent(now);
        assert!(recent.len() <= CLIENTS_MAX);
        assert!((900..=1000).contains(&recent[&CLIENT].count), "{recent:?}");
    }

    #[test]
    fn a_refusal_is_forgotten_after_five_to_ten_minutes() {
        let (mut refusals, at) = (Refusals::default(), |n| Instant::BOOT + PERIOD * n);
        refusals.count(CLIENT, DropReason::NoServer, at(0));
        refusals.count(CLIENT, DropReason::ClientFull, at(1));
        let seen = [1, 2, 3].map(|n| refusals.recent(at(n)).get(&CLIENT).copied());
        let latest = DropReason::ClientFull;
        let refused = |count| Some(Refused { count, latest });
        assert_eq!(seen, [refused(2), refused(1), None]);
    }
}
