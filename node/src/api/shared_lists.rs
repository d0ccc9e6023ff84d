//! Lists the connections of the whole cluster.
//!
//! Each ATM streams the connections that it forwards, recorded or not, in key order. The ATM that
//! received the request merges these streams. It buffers one page per stream and removes
//! duplicates.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use model::connections::ConnectionKey;
use model::ids::VirtualServiceId;
use proto::admin::v1;
use tonic::Status;

use super::Api;
use super::fan_out::{self, Answer, Link};
use super::lists::{self, PAGE, Pages};
use super::relay::Client;

/// The timeout for each page. The first page includes scanning and sorting the ATM's table.
const PAGE_TIMEOUT: Duration = Duration::from_secs(3);

type ConnectionPages = Pages<v1::ListConnectionsResponse>;

/// Lists the connections of all forwarding ATMs.
pub(super) async fn merged(
    api: &Api,
    request: v1::ListConnectionsRequest,
) -> Result<ConnectionPages, Status> {
    let fan_out = &api.forwarders.fan_out;
    let call = |mut client: Client, request| async move {
        let pages = client.list_connections(request).await?;
        Ok(pages.map(StreamExt::boxed))
    };
    let own = lists::list_connections(&api.node, request.clone());
    let limit = request.limit;
    let answers = fan_out.ask_forwarders(request, (Link::Own, PAGE_TIMEOUT), call, own);
    Ok(Merge::new(answers.await?, limit).into_pages())
}

/// One ATM's stream of connections.
struct Source {
    atm: String,
    /// `None` once the stream has ended.
    pages: Option<ConnectionPages>,
    rows: VecDeque<(ConnectionKey, v1::Connection)>,
    total: u64,
    /// Set if the ATM has left out connections because of the limit.
    has_more: bool,
}

struct Merge {
    sources: Vec<Source>,
    /// The number of connections that may still be listed.
    room: u64,
    duplicates: u64,
    last: Option<ConnectionKey>,
    silent_atms: Vec<String>,
}

impl Merge {
    fn new(answers: Vec<Answer<ConnectionPages>>, limit: u64) -> Self {
        let (mut sources, mut silent_atms) = (Vec::new(), Vec::new());
        for (atm, answer) in answers {
            match answer {
                Ok(pages) => sources.push(Source {
                    atm,
                    pages: Some(pages),
                    rows: VecDeque::new(),
                    total: 0,
                    has_more: false,
                }),
                Err(why) => silent_atms.push(fan_out::silent(&atm, &why)),
            }
        }
        Self {
            sources,
            room: if limit == 0 { u64::MAX } else { limit },
            duplicates: 0,
            last: None,
            silent_atms,
        }
    }

    fn into_pages(self) -> ConnectionPages {
        let pages = stream::unfold(Some(self), |merge| async move {
            let mut merge = merge?;
            let (page, is_last) = merge.next_page().await;
            Some((Ok(page), (!is_last).then_some(merge)))
        });
        pages.boxed()
    }

    /// Returns the next page, and whether it is the last. Only the last page can have a token.
    async fn next_page(&mut self) -> (v1::ListConnectionsResponse, bool) {
        let mut page = v1::ListConnectionsResponse::default();
        self.fill().await;
        while page.connections.len() < PAGE
            && self.room > 0
            && let Some(connection) = self.take_first()
        {
            page.connections.push(connection);
            self.room -= 1;
            self.fill().await;
        }
        let has_rows = self.sources.iter().any(|it| !it.rows.is_empty());
        let is_last = self.room == 0 || !has_rows;
        if is_last && (has_rows || self.sources.iter().any(|it| it.has_more)) {
            let token = self.last.as_ref().map(lists::page_token);
            page.next_page_token = token.unwrap_or_default();
        }
        let totals = self.sources.iter().map(|it| it.total);
        page.total = totals
            .fold(0, u64::saturating_add)
            .saturating_sub(self.duplicates);
        page.atms = self.sources.iter().map(|it| it.atm.clone()).collect();
        page.silent_atms.clone_from(&self.silent_atms);
        (page, is_last)
    }

    /// Reads from each source until it has buffered a connection or reached its end.
    async fn fill(&mut self) {
        for source in &mut self.sources {
            while source.rows.is_empty()
                && let Some(pages) = &mut source.pages
            {
                let failure = match tokio::time::timeout(PAGE_TIMEOUT, pages.next()).await {
                    Ok(Some(Ok(page))) => {
                        source.total = page.total;
                        source.has_more = !page.next_page_token.is_empty();
                        for row in page.connections {
                            let key = key_of(&row);
                            source.rows.extend(key.map(|key| (key, row)));
                        }
                        continue;
                    }
                    Ok(None) => None,
                    Ok(Some(Err(status))) => Some(fan_out::reason(&status)),
                    Err(_) => Some(fan_out::LATE.to_owned()),
                };
                source.pages = None;
                let silent = failure.map(|why| fan_out::silent(&source.atm, &why));
                self.silent_atms.extend(silent);
            }
        }
    }

    /// Removes the connection with the lowest key from every source that lists it. Returns the copy
    /// from the ATM that saw the most recent packet.
    fn take_first(&mut self) -> Option<v1::Connection> {
        let heads = self.sources.iter().filter_map(|it| it.rows.front());
        let first = heads.map(|(key, _)| *key).min_by_key(|key| key.rank())?;
        let mut same = Vec::new();
        for source in &mut self.sources {
            if source.rows.front().is_some_and(|(key, _)| *key == first) {
                same.extend(source.rows.pop_front().map(|(_, row)| row));
            }
        }
        same.sort_by_key(|row| (row.state.is_empty(), row.idle_ms));
        self.last = Some(first);
        same.into_iter().reduce(|mut latest, other| {
            self.duplicates += 1;
            latest.age_ms = latest.age_ms.max(other.age_ms);
            latest.atms.extend(other.atms);
            latest
        })
    }
}

/// Returns the key of a listed connection, unless the row is malformed.
fn key_of(row: &v1::Connection) -> Option<ConnectionKey> {
    let (client, vip): (SocketAddr, SocketAddr) = (row.client.parse().ok()?, row.vip.parse().ok()?);
    Some(ConnectionKey {
        client: client.ip(),
        port: client.port(),
        service: VirtualServiceId(row.service_id.try_into().ok()?),
        vip_port: vip.port(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds an ATM's response, with connections from these client ports and then `failure`.
    fn answer(
        atm: &str,
        ports: std::ops::Range<u16>,
        idle_ms: u64,
        failure: Option<Status>,
    ) -> Answer<ConnectionPages> {
        let rows = ports.map(|port| v1::Connection {
            client: format!("192.0.2.1:{port}"),
            vip: "10.0.0.100:80".to_owned(),
            service: "web".to_owned(),
            idle_ms,
            atms: vec![atm.to_owned()],
            ..Default::default()
        });
        let mut rows: Vec<_> = rows.collect();
        rows.sort_by_cached_key(|row| key_of(row).unwrap().rank());
        let page = |some: &[v1::Connection]| v1::ListConnectionsResponse {
            connections: some.to_vec(),
            total: rows.len() as u64,
            ..Default::default()
        };
        let pages = rows.chunks(700).map(page).map(Ok).chain(failure.map(Err));
        let pages = stream::iter(Vec::from_iter(pages));
        (atm.to_owned(), Ok(pages.boxed()))
    }

    async fn merge(
        answers: Vec<Answer<ConnectionPages>>,
        limit: u64,
    ) -> v1::ListConnectionsResponse {
        let mut pages = Merge::new(answers, limit).into_pages();
        let mut all = v1::ListConnectionsResponse::default();
        while let Some(page) = pages.next().await {
            let mut page = page.unwrap();
            all.connections.append(&mut page.connections);
            page.connections = all.connections;
            all = page;
        }
        all
    }

    #[tokio::test]
    async fn a_connection_that_two_atms_know_is_listed_once() {
        let old = answer("old", 0..1500, 9000, None);
        let all = merge(vec![old, answer("new", 1000..2500, 10, None)], 0).await;
        assert_eq!((all.connections.len(), all.total), (2500, 2500));
        let moved = all.connections.iter().filter(|it| it.atms.len() > 1);
        assert_eq!(moved.clone().count(), 500);
        assert!(
            moved
                .clone()
                .all(|it| it.atms == ["new", "old"] && it.idle_ms == 10)
        );
        assert_eq!((&*all.next_page_token, all.silent_atms.len()), ("", 0));
    }

    #[tokio::test]
    async fn a_limit_gives_a_token_only_if_more_follows() {
        for (limit, has_token) in [(19, true), (20, false)] {
            let answers = vec![answer("a", 0..10, 0, None), answer("b", 10..20, 0, None)];
            let all = merge(answers, limit).await;
            assert_eq!(all.connections.len() as u64, limit);
            assert_eq!(!all.next_page_token.is_empty(), has_token);
        }
    }

    #[tokio::test]
    async fn atms_that_do_not_answer_or_break_off_are_named() {
        let broken = answer("a", 0..5, 0, Some(Status::unavailable("reset")));
        let absent = ("b".to_owned(), Err("refused".to_owned()));
        let all = merge(vec![broken, absent, answer("c", 5..8, 0, None)], 0).await;
        assert_eq!(all.connections.len(), 8);
        assert_eq!(all.silent_atms, ["b (refused)", "a (reset)"]);
    }
}
