//! Finds the clients with the most connections and the most refusals.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

use dataplane_core::Verdict;
use proto::admin::v1;
use tonic::Status;

use super::fan_out::{self, Link};
use super::relay::{READ_TIMEOUT, remote};
use super::{Api, errors, lists};
use crate::cluster::Node;

const USUAL: u32 = 10;
/// Each ATM is asked for this many, because a client may stand out only in the sum.
const CLIENTS_MAX: u32 = 1000;

type Clients = BTreeMap<IpAddr, v1::TopClient>;

pub(super) async fn own(node: &Node) -> Result<v1::ListTopClientsResponse, Status> {
    let (state, _) = node.state_machine.state();
    let mut connections = BTreeMap::<IpAddr, u64>::new();
    for entry in lists::scan_engine(node, &state, |it| it.is_live).await? {
        *connections.entry(entry.key.client).or_default() += 1;
    }
    let refused = node.engine.read(|it, now| it.refused_clients(now)).await;
    let refused = refused.map_err(|it| errors::try_again(it.to_string()))?;
    let mut clients = Clients::new();
    for (client, count) in connections {
        clients.entry(client).or_default().connections = count;
    }
    for (client, refused) in refused {
        let known = clients.entry(client).or_default();
        known.refusals = refused.count;
        Verdict::Drop(refused.latest)
            .name()
            .clone_into(&mut known.reason);
    }
    Ok(v1::ListTopClientsResponse {
        clients: top(clients, CLIENTS_MAX),
        silent_atms: Vec::new(),
    })
}

pub(super) async fn of_all_atms(
    api: &Api,
    request: v1::ListTopClientsRequest,
) -> Result<v1::ListTopClientsResponse, Status> {
    let limit = match request.limit {
        0 => USUAL,
        limit @ ..=CLIENTS_MAX => limit,
        _ => return Err(errors::invalid_field("limit", "at most 1000")),
    };
    let (fan_out, call) = (&api.forwarders.fan_out, remote!(list_top_clients));
    let answers = fan_out.ask_forwarders(request, (Link::Own, READ_TIMEOUT), call, own(&api.node));
    let (mut clients, mut silent_atms) = (Clients::new(), Vec::new());
    for (atm, answer) in answers.await? {
        let answer = answer.inspect_err(|why| silent_atms.push(fan_out::silent(&atm, why)));
        for part in answer.into_iter().flat_map(|it| it.clients) {
            let Ok(client) = part.client.parse() else {
                continue;
            };
            let sum = clients.entry(client).or_default();
            sum.connections = sum.connections.saturating_add(part.connections);
            sum.refusals = sum.refusals.saturating_add(part.refusals);
            if !part.reason.is_empty() {
                sum.reason = part.reason;
            }
        }
    }
    Ok(v1::ListTopClientsResponse {
        clients: top(clients, limit),
        silent_atms,
    })
}

/// Keeps the `limit` clients with the most connections, and as many with the most refusals.
fn top(clients: Clients, limit: u32) -> Vec<v1::TopClient> {
    let counts: [fn(&v1::TopClient) -> u64; 2] = [|it| it.connections, |it| it.refusals];
    let mut kept = Clients::new();
    for count in counts {
        let mut ranked = Vec::from_iter(clients.iter().filter(|it| count(it.1) > 0));
        ranked.sort_by_key(|it| Reverse(count(it.1)));
        ranked.truncate(limit as usize);
        kept.extend(ranked.into_iter().map(|(at, it)| (*at, it.clone())));
    }
    let named = kept.into_iter().map(|(address, counts)| v1::TopClient {
        client: address.to_string(),
        ..counts
    });
    let mut named = Vec::from_iter(named);
    named.sort_by_key(|it| Reverse(it.connections.saturating_add(it.refusals)));
    named
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_clients_do_not_hide_refused_ones() {
        let client = |(last, connections, refusals)| {
            let counts = v1::TopClient {
                connections,
                refusals,
                ..Default::default()
            };
            (IpAddr::from([192, 0, 2, last]), counts)
        };
        let all = [(1, 50, 0), (2, 90, 0), (3, 70, 0), (4, 0, 2)].map(client);
        let listed = top(all.into(), 2).into_iter().map(|it| it.client);
        let expected = ["192.0.2.2", "192.0.2.3", "192.0.2.4"];
        assert_eq!(Vec::from_iter(listed), expected);
    }
}
