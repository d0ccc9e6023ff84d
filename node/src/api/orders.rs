//! Orders about servers, and the events that tell of everything that happened to them.

use std::pin::Pin;
use std::sync::Arc;

use futures_util::{Stream, StreamExt, stream};
use model::command::{Control, Response as Outcome};
use model::health::{AdminState, Event, HOST, OverrideKey};
use model::state::State;
use proto::admin::v1;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use super::change::{author, commit, no_answer};
use super::convert::{Loads, server_name, sum};
use super::errors;
use crate::cluster::Node;
use crate::cluster::raft::StateWatch;
use crate::forwarding::dataplane::Dataplane;

/// Clients that follow the events of one ATM: each is a connection and a task that every event wakes.
const EVENT_FOLLOWERS_MAX: usize = 64;

/// What `ListEvents` answers.
pub(super) type EventPages =
    Pin<Box<dyn Stream<Item = Result<v1::ListEventsResponse, Status>> + Send>>;

/// Puts an order into the log.
pub(super) async fn set_server_state(
    node: &Node,
    packets: &Dataplane,
    request: v1::SetServerStateRequest,
) -> Result<v1::SetServerStateResponse, Status> {
    let order = order(&request)?;
    let by = author(node, &request.comment)?;
    let key = OverrideKey {
        server: node.read(|state| server_name(state, &request.server)),
        service: request.service,
    };
    let order = Control::AdminState {
        key: key.clone(),
        admin_state: order,
        by,
        at_ms: node.unix_ms(),
    };
    let late =
        "no quorum committed the order in time; it may still be committed: see atmctl status";
    let (outcome, index) = commit(node, order.at_revision(request.expected_revision), late).await?;
    let Outcome::Health(changed) = outcome else {
        return Err(no_answer(outcome));
    };
    let snapshot = packets.engine().snapshot().await;
    let loads = snapshot.map(|snapshot| snapshot.loads).unwrap_or_default();
    let (connections, idle_connections) = node.read(|state| connections(state, &loads, &key));
    Ok(v1::SetServerStateResponse {
        changed,
        connections,
        idle_connections,
        index,
    })
}

/// Events from the one after `request.after` on.
pub(super) fn events(
    node: &Arc<Node>,
    followers: &EventFollowers,
    request: &v1::ListEventsRequest,
) -> Result<EventPages, Status> {
    let place = request.follow.then(|| followers.place());
    let place = place.transpose()?;
    let reader = Reader {
        state_watches: node.state_machine.watch(),
        after: request.after,
        first: true,
        place,
        node: Arc::clone(node),
    };
    let pages = stream::unfold(reader, |mut reader| async move {
        let page = reader.next().await?;
        Some((Ok(page), reader))
    });
    Ok(pages.boxed())
}

/// Places for those who follow the events of this ATM.
pub(crate) struct EventFollowers(Arc<Semaphore>);

impl EventFollowers {
    /// All of them are free.
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(EVENT_FOLLOWERS_MAX)))
    }

    fn place(&self) -> Result<OwnedSemaphorePermit, Status> {
        let place = Arc::clone(&self.0).try_acquire_owned();
        place.map_err(|_full| {
            Status::resource_exhausted(format!(
                "{EVENT_FOLLOWERS_MAX} clients already follow the events of this ATM"
            ))
        })
    }
}

/// Reads events as they are applied.
struct Reader {
    node: Arc<Node>,
    state_watches: tokio::sync::watch::Receiver<StateWatch>,
    after: u64,
    first: bool,
    /// Only who has one follows.
    place: Option<OwnedSemaphorePermit>,
}

impl Reader {
    /// The next events; the first answer comes at once, even with none.
    async fn next(&mut self) -> Option<v1::ListEventsResponse> {
        let after = self.after;
        if !std::mem::replace(&mut self.first, false) {
            self.place.as_ref()?;
            let comes = self
                .state_watches
                .wait_for(|state_watch| state_watch.events > after);
            comes.await.ok()?;
        }
        let events: Vec<v1::Event> = self
            .node
            .read(|state| state.events().since(after).map(event).collect());
        // Who asks for all of them misses none of those that are not kept any more.
        let missed = match events.first() {
            Some(oldest) if after > 0 => oldest.number - after - 1,
            Some(_) | None => 0,
        };
        self.after = events.last().map_or(after, |event| event.number);
        Some(v1::ListEventsResponse { events, missed })
    }
}

fn order(request: &v1::SetServerStateRequest) -> Result<AdminState, Status> {
    use v1::set_server_state_request::Action;
    let refused = |field, why| Err(errors::invalid_field(field, why));
    if request.server.is_empty() {
        return refused("server", "a name is needed");
    }
    if request.weight.is_some() && request.action() != Action::Weight {
        return refused("weight", "only with ACTION_WEIGHT");
    }
    match request.action() {
        Action::Unspecified => refused("action", "one is needed"),
        Action::Enable => Ok(AdminState::Enable),
        Action::Drain => Ok(AdminState::Drain { sticky: true }),
        Action::DrainAll => Ok(AdminState::Drain { sticky: false }),
        Action::Disable => Ok(AdminState::Disable),
        Action::Weight => match request.weight.map(u16::try_from).transpose() {
            Ok(weight) => Ok(AdminState::Weight(weight)),
            Err(_) => refused("weight", "from 0 to 65535"),
        },
    }
}

/// Connections of a server, or of one service of it.
fn connections(state: &State, loads: &Loads, key: &OverrideKey) -> (u64, u64) {
    sum(loads, |service, server| {
        let server = state.servers().get(&server);
        let service = state.services().get(&service);
        server.is_some_and(|known| known.name == key.server)
            && (key.service == HOST || service.is_some_and(|known| known.name == key.service))
    })
}

pub(crate) fn event(event: &Event) -> v1::Event {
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
    fn so_many_follow_and_no_more() {
        let followers = EventFollowers::new();
        let mut places: Vec<_> = (0..EVENT_FOLLOWERS_MAX)
            .map(|_| followers.place().unwrap())
            .collect();
        let refused = followers.place().unwrap_err();
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
        places.pop();
        assert!(followers.place().is_ok(), "one has left");
    }
}
