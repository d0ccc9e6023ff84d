//! Streams the connection log. It follows every ATM, and not only those that forward now, so that
//! it goes on through a failover.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use proto::admin::v1;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::fan_out::{self, Answer, Link};
use super::lists::{EntryFilter, Pages};
use super::relay::{Client, READ_TIMEOUT};
use super::usage::Forwarders;
use super::{Api, errors};
use crate::cluster::Node;
use crate::forwarding::connection_log::logged_services;

/// Each follower, at any ATM, takes one place at every ATM.
const FOLLOWERS_MAX: usize = 8;
/// An idle stream between ATMs has an empty message this often, because a crash closes no socket.
const KEEPALIVE: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

type Response = v1::FollowConnectionsResponse;
type Lines = Pages<Response>;

/// Streams this ATM's lines, with keepalives.
pub(super) fn own(api: &Api, request: &v1::FollowConnectionsRequest) -> Result<Lines, Status> {
    let (state, _) = api.node.state_machine.state();
    let names = (request.service.clone(), request.server.as_str());
    let wanted = EntryFilter::new(&state, names, &request.client, 0)?;
    let wanted = wanted.with_translated(&request.translated)?;
    let followers = &api.connection_log.followers;
    if followers.receiver_count() >= FOLLOWERS_MAX {
        let why = format!("{FOLLOWERS_MAX} clients already follow the connection log");
        return Err(Status::resource_exhausted(why));
    }
    let start = (followers.subscribe(), wanted, None);
    let responses = stream::unfold(start, |(mut pages, wanted, next)| async move {
        let page = match timeout(KEEPALIVE, pages.recv()).await {
            Ok(Ok(page)) => page,
            Ok(Err(RecvError::Closed)) => return None,
            Ok(Err(RecvError::Lagged(_))) | Err(_) => {
                return Some((Ok(Response::default()), (pages, wanted, next)));
            }
        };
        let lines = page.lines.iter().filter(|it| matches(&wanted, it));
        let response = Response {
            connections: lines.cloned().collect(),
            dropped: page.first.saturating_sub(next.unwrap_or(page.first)),
            silent_atms: Vec::new(),
        };
        let next = Some(page.first + page.lines.len() as u64);
        Some((Ok(response), (pages, wanted, next)))
    });
    Ok(responses.boxed())
}

fn matches(wanted: &EntryFilter, line: &v1::LoggedConnection) -> bool {
    let client = || line.client.parse::<SocketAddr>();
    [&line.service, ""].contains(&&*wanted.service)
        && [&line.server, ""].contains(&&*wanted.server)
        && (wanted.clients).is_none_or(|all| client().is_ok_and(|it| all.contains(it.ip())))
        && (wanted.translated).is_none_or(|it| line.translated.parse() == Ok(it))
}

/// Streams the lines of all ATMs.
pub(super) async fn merged(
    api: &Api,
    request: v1::FollowConnectionsRequest,
) -> Result<Lines, Status> {
    let own = own(api, &request)?;
    let is_wanted = |name: &str| [name, ""].contains(&&*request.service);
    if !api.node.read(|state| logged_services(state).any(is_wanted)) {
        return Err(Status::failed_precondition(
            "these connections are not logged: add `log=all` to the Service line",
        ));
    }
    let (node, atms) = (Arc::clone(&api.node), other_atms(&api.node));
    let answers = ask(&api.forwarders, atms.clone(), &request).await;
    let keep = |answer| keep_following(Arc::clone(&api.forwarders), request.clone(), answer);
    let all = stream::select_all(answers.into_iter().map(keep).chain([own]));
    let checked = all.map(move |response| match other_atms(&node) == atms {
        true => response,
        false => Err(errors::try_again("an ATM has joined or left: follow again")),
    });
    let news = checked.try_filter(|it| std::future::ready(*it != Response::default()));
    Ok(stream::iter([Ok(Response::default())]).chain(news).boxed())
}

fn other_atms(node: &Node) -> Vec<String> {
    let members = node.state_machine.members();
    let names = members.values().map(|it| it.name.clone());
    names.filter(|it| *it != node.local.name).collect()
}

async fn ask(
    forwarders: &Forwarders,
    atms: Vec<String>,
    request: &v1::FollowConnectionsRequest,
) -> Vec<Answer<Lines>> {
    let call = |mut client: Client, request| async move {
        let lines = client.follow_connections(request).await?;
        Ok(lines.map(StreamExt::boxed))
    };
    let limits = (Link::Own, READ_TIMEOUT);
    let fan_out = &forwarders.fan_out;
    fan_out.ask(atms, request.clone(), limits, call).await
}

/// Passes on one ATM's lines. Reports the start of each gap, and asks until the ATM answers again.
fn keep_following(
    forwarders: Arc<Forwarders>,
    request: v1::FollowConnectionsRequest,
    (atm, answer): Answer<Lines>,
) -> Lines {
    let shared = Arc::new((forwarders, request, atm));
    let responses = stream::unfold(Some(answer), move |answer| {
        let shared = Arc::clone(&shared);
        async move {
            let (forwarders, request, atm) = &*shared;
            let why = match answer {
                Some(Ok(mut lines)) => match timeout(3 * KEEPALIVE, lines.next()).await {
                    Ok(Some(Ok(response))) => return Some((Ok(response), Some(Ok(lines)))),
                    Ok(Some(Err(status))) => fan_out::reason(&status),
                    Ok(None) => "it has stopped".to_owned(),
                    Err(_) => fan_out::LATE.to_owned(),
                },
                Some(Err(why)) => why,
                None => {
                    sleep(RETRY_INTERVAL).await;
                    let mut answers = ask(forwarders, vec![atm.clone()], request).await;
                    let answer = answers.pop().map(|it| it.1).filter(Result::is_ok);
                    return Some((Ok(Response::default()), answer));
                }
            };
            let silent = Response {
                silent_atms: vec![fan_out::silent(atm, &why)],
                ..Default::default()
            };
            Some((Ok(silent), None))
        }
    });
    responses.boxed()
}
