//! Sends and answers queries between ATMs about which server received a datagram's first fragment
//! (ADR-0037).

use std::time::Duration;

use dataplane_core::DatagramKey;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use model::ids::{ServerId, VirtualServiceId};
use proto::peer::v1;
use tokio::sync::mpsc;
use tonic::Status;

use crate::cluster::Node;

/// The maximum number of datagrams per call. The lookup takes well under a millisecond.
pub(crate) const DATAGRAMS_MAX: usize = 256;
/// The size limit of a request. Each datagram takes at most 110 bytes in it.
pub(super) const REQUEST_BYTES_MAX: usize = 128 * DATAGRAMS_MAX;
/// The timeout for a query. An unresponsive ATM delays later queries by this long, and fragments
/// are held for 1 s.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(200);

/// Relays the engine's queries to the other forwarding ATMs, and passes their answers back. Runs
/// until the engine stops.
pub(crate) async fn ask(node: &Node, mut questions: mpsc::Receiver<DatagramKey>) {
    let mut keys = Vec::new();
    while questions.recv_many(&mut keys, DATAGRAMS_MAX).await > 0 {
        let datagrams: Vec<_> = keys.iter().map(to_message).collect();
        let mut answers = FuturesUnordered::new();
        for (id, member) in node.state_machine.members() {
            let Some(peer) = node.peers.named(&member.name).filter(|_| id != node.id.0) else {
                continue;
            };
            let request = v1::FindDatagramsRequest {
                group: node.group.clone(),
                from: node.id.0,
                target: id,
                datagrams: datagrams.clone(),
            };
            answers.push(async move { peer.find_datagrams(request, ANSWER_TIMEOUT).await });
        }
        let mut missing = keys.len();
        while missing > 0
            && let Some(answer) = answers.next().await
        {
            let found = answer.iter().filter_map(|found| {
                let key = keys.get(usize::try_from(found.position).ok()?)?;
                let service = VirtualServiceId(found.service.try_into().ok()?);
                Some((*key, (service, ServerId(found.server.try_into().ok()?))))
            });
            let found: Vec<_> = found.take(DATAGRAMS_MAX).collect();
            missing = missing.saturating_sub(found.len());
            if !found.is_empty() && node.engine.send_unmatched(found).await.is_err() {
                return;
            }
        }
        keys.clear();
    }
}

/// Looks up another ATM's datagrams in this ATM's engine.
pub(super) async fn answer(
    node: &Node,
    datagrams: &[v1::Datagram],
) -> Result<Vec<v1::FoundDatagram>, Status> {
    let keys = datagrams.iter().take(DATAGRAMS_MAX).map(from_message);
    let keys: Option<Vec<DatagramKey>> = keys.collect();
    let keys = keys.ok_or_else(|| Status::invalid_argument("a datagram is malformed"))?;
    let engine = &node.engine;
    let found = engine.read(move |forwarder, now| {
        let found = (0..).zip(keys).filter_map(|(position, key)| {
            let (service, server) = forwarder.server_of_datagram(key, now)?;
            Some(v1::FoundDatagram {
                position,
                service: service.0.into(),
                server: server.0.into(),
            })
        });
        found.collect::<Vec<_>>()
    });
    found
        .await
        .map_err(|_gone| Status::unavailable("the engine has stopped"))
}

fn to_message(key: &DatagramKey) -> v1::Datagram {
    v1::Datagram {
        source: key.source.to_string(),
        destination: key.destination.to_string(),
        identification: key.identification,
        protocol: key.protocol.into(),
    }
}

fn from_message(datagram: &v1::Datagram) -> Option<DatagramKey> {
    Some(DatagramKey {
        source: datagram.source.parse().ok()?,
        destination: datagram.destination.parse().ok()?,
        identification: datagram.identification,
        protocol: datagram.protocol.try_into().ok()?,
    })
}
