//! Lists and follows the cluster's event log.

use std::sync::Arc;

use futures_util::{StreamExt, stream};
use model::health::ClusterEvent;
use proto::admin::v1;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tonic::Status;

use super::errors;
use super::lists::Pages;
use crate::cluster::Node;
use crate::cluster::peer::bootstrap::SILENCE;
use crate::cluster::replica::StateWatch;

/// The maximum number of clients that may follow the event log. Each uses a connection and a task
/// that wakes on every event.
const EVENT_FOLLOWERS_MAX: usize = 64;

/// Streams the events whose sequence number is greater than `request.after`.
pub(super) fn events(
    node: &Arc<Node>,
    followers: &EventFollowers,
    request: &v1::ListEventsRequest,
) -> Result<Pages<v1::ListEventsResponse>, Status> {
    let permit = request.follow.then(|| followers.permit());
    let permit = permit.transpose()?;
    let reader = EventReader {
        state_watches: node.state_machine.watch(),
        after: request.after,
        first: true,
        permit,
        node: Arc::clone(node),
    };
    let pages = stream::unfold(reader, |mut reader| async move {
        let page = reader.next().await?;
        // An error ends the stream.
        reader.permit.take_if(|_| page.is_err());
        Some((page, reader))
    });
    Ok(pages.boxed())
}

/// Limits the number of clients that follow this ATM's events.
pub(crate) struct EventFollowers(Arc<Semaphore>);

impl EventFollowers {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(EVENT_FOLLOWERS_MAX)))
    }

    fn permit(&self) -> Result<OwnedSemaphorePermit, Status> {
        let permit = Arc::clone(&self.0).try_acquire_owned();
        permit.map_err(|_full| {
            Status::resource_exhausted(format!(
                "{EVENT_FOLLOWERS_MAX} clients already follow the events of this ATM"
            ))
        })
    }
}

/// Reads events as they are applied.
struct EventReader {
    node: Arc<Node>,
    state_watches: tokio::sync::watch::Receiver<StateWatch>,
    after: u64,
    first: bool,
    /// The client's slot under the follower limit. `None` if the client does not follow new events.
    permit: Option<OwnedSemaphorePermit>,
}

impl EventReader {
    /// Waits for the next batch of events. The first call returns at once, even if there are none.
    async fn next(&mut self) -> Option<Result<v1::ListEventsResponse, Status>> {
        let after = self.after;
        if !std::mem::replace(&mut self.first, false) {
            self.permit.as_ref()?;
            if let Err(status) = self.wait().await? {
                return Some(Err(status));
            }
        }
        let events: Vec<v1::Event> = self
            .node
            .read(|state| state.events().since(after).map(event).collect());
        // If the client requested the whole log, events that were already discarded are not
        // reported as missed.
        let missed = match events.first() {
            Some(oldest) if after > 0 => oldest.number - after - 1,
            Some(_) | None => 0,
        };
        self.after = events.last().map_or(after, |event| event.number);
        Some(Ok(v1::ListEventsResponse { events, missed }))
    }

    /// Waits for a new event. Fails if this ATM would miss it, so that the client can turn to
    /// another. An election takes less than one of the two intervals.
    async fn wait(&mut self) -> Option<Result<(), Status>> {
        let (after, mut was_cut_off) = (self.after, false);
        loop {
            let comes = self.state_watches.wait_for(|it| it.events > after);
            if let Ok(came) = timeout(SILENCE, comes).await {
                return came.is_ok().then_some(Ok(()));
            }
            let why = why_cut_off(&self.node);
            if let Some(why) = why.filter(|_| was_cut_off) {
                let name = &self.node.local.name;
                return Some(Err(errors::try_again(format!(
                    "{name} gets no new events, because {why}: continue after event {after} at \
                     another ATM"
                ))));
            }
            was_cut_off = why.is_some();
        }
    }
}

fn why_cut_off(node: &Node) -> Option<&'static str> {
    let cannot_store = node.local.monitor.conditions().vote_fault().is_some();
    match node.has_leader() {
        false => Some("it hears no leader"),
        true => (cannot_store && !node.has_leader_lease()).then_some("it cannot write its log"),
    }
}

pub(crate) fn event(event: &ClusterEvent) -> v1::Event {
    v1::Event {
        number: event.number,
        at_unix_ms: event.at_ms,
        kind: event.kind.as_str().to_owned(),
        server: event.server.clone(),
        service: event.service.clone(),
        text: event.text.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_followers_are_limited() {
        let followers = EventFollowers::new();
        let mut permits: Vec<_> = (0..EVENT_FOLLOWERS_MAX)
            .map(|_| followers.permit().unwrap())
            .collect();
        let refused = followers.permit().unwrap_err();
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
        permits.pop();
        assert!(followers.permit().is_ok(), "one has left");
    }
}
