//! Keeps the stream of notes to one member.

use std::sync::Arc;
use std::time::Duration;

use model::ids::NodeId;
use proto::peer::v1;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tonic::{Status, Streaming};
use tracing::debug;

use crate::cluster::Node;
use crate::cluster::peer::peers::PeerClient;

/// The batches that may wait for a member. One that lags further is refilled by a checkpoint.
const QUEUE_MAX: usize = 4096;
/// The size at which a request takes no further item, so that it delays no heartbeat.
const REQUEST_BYTES_MAX: usize = 256 << 10;
/// The first delay before a new stream. It doubles up to half a heartbeat.
const RETRY_MIN: Duration = Duration::from_millis(5);

/// Takes the items of each batch, with its serial number.
pub(super) type Queue = mpsc::Sender<(u64, Vec<v1::NoteItem>)>;

pub(super) enum Event {
    /// The member's present process has answered, with the key of its kernel if it has one.
    Connected(Queue, Option<[u64; 2]>),
    Acknowledged(u64),
    Broken,
}

/// Opens a stream whenever this ATM owns any service and has none. Never returns.
pub(super) async fn keep(
    node: Arc<Node>,
    member: NodeId,
    is_needed: watch::Sender<bool>,
    events: mpsc::Sender<(NodeId, Event)>,
) {
    let (mut needed, mut delay) = (is_needed.subscribe(), RETRY_MIN);
    while needed.wait_for(|it| *it).await.is_ok() {
        let mut has_connected = false;
        let Err(status) = write(&node, member, &events, &mut has_connected).await;
        if has_connected {
            debug!(member = member.0, %status, "stream of notes ended");
            let _shutting_down = events.send((member, Event::Broken)).await;
            delay = RETRY_MIN;
        }
        if !node.has_lease() {
            is_needed.send_replace(false);
        }
        sleep(delay).await;
        delay = (delay * 2).min(node.timing.heartbeat / 2);
    }
}

/// Runs one stream. Batches that arrive while a request is in flight go into the next one.
async fn write(
    node: &Node,
    member: NodeId,
    events: &mpsc::Sender<(NodeId, Event)>,
    has_connected: &mut bool,
) -> Result<std::convert::Infallible, Status> {
    let limit = node.timing.lease;
    let open = |peer: PeerClient| async move {
        let (requests, mut unsent) = mpsc::channel(1);
        let first = v1::WriteNotesRequest {
            group: node.group.clone(),
            from: node.id.0,
            target: member.0,
            items: Vec::new(),
        };
        requests.try_send(first).map_err(|_| ended())?;
        let unsent = futures_util::stream::poll_fn(move |cx| unsent.poll_recv(cx));
        Ok((requests, peer.write_notes(unsent, limit).await?))
    };
    let (name, pause) = (node.name_of(member), node.timing.heartbeat / 2);
    let (requests, mut responses) = node.peers.call_on_any(&name, pause, open).await?;
    let (queue, mut queued) = mpsc::channel(QUEUE_MAX);
    let key = next_response(&mut responses, limit)
        .await?
        .echo_key
        .try_into()
        .ok();
    let (mut event, mut batches) = (Some(Event::Connected(queue, key)), Vec::new());
    let (mut items, mut serial) = (Vec::new().into_iter(), 0);
    *has_connected = true;
    loop {
        if let Some(event) = event.take() {
            events.send((member, event)).await.map_err(|_| ended())?;
        }
        if items.len() == 0 {
            tokio::select! {
                biased;
                count = queued.recv_many(&mut batches, QUEUE_MAX) => {
                    (count > 0).then_some(()).ok_or_else(ended)?;
                }
                response = responses.message() => return Err(response.err().unwrap_or_else(ended)),
            }
            serial = batches.last().map_or(serial, |it| it.0);
            items = Vec::from_iter(batches.drain(..).flat_map(|it| it.1)).into_iter();
        }
        let (mut request, mut bytes) = (v1::WriteNotesRequest::default(), 0);
        while bytes < REQUEST_BYTES_MAX
            && let Some(item) = items.next()
        {
            bytes += item.notes.len() + 4 * item.services.len() + 32;
            request.items.push(item);
        }
        requests.send(request).await.map_err(|_| ended())?;
        next_response(&mut responses, limit).await?;
        event = (items.len() == 0).then_some(Event::Acknowledged(serial));
    }
}

async fn next_response(
    responses: &mut Streaming<v1::WriteNotesResponse>,
    limit: Duration,
) -> Result<v1::WriteNotesResponse, Status> {
    let response = timeout(limit, responses.message()).await;
    let response = response.map_err(|_| Status::deadline_exceeded("no response"))?;
    response?.ok_or_else(ended)
}

fn ended() -> Status {
    Status::unavailable("the stream has ended")
}
