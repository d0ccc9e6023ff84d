//! Sends one Admin request to several ATMs concurrently, and reports which did not respond.
//!
//! Invariant: a request has a deadline, and is never retried or relayed further. It never shares a
//! connection with Raft or lease traffic, so a large or stalled response cannot delay them (P13).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use model::state::State;
use parking_lot::Mutex;
use tonic::{Code, Request, Response, Status};

use super::relay::{self, Client};
use crate::cluster::Node;
use crate::cluster::rpc::channels;

/// An ATM's name, and its response or error message.
pub(super) type Answer<R> = (String, Result<R, String>);

/// The kind of connection that a request uses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Link {
    /// A persistent connection, for frequent requests.
    Kept,
    /// A dedicated connection, so that a stalled stream cannot block other calls.
    Own,
}

/// Clients of the other ATMs' Admin services.
pub(super) struct FanOut {
    node: Arc<Node>,
    /// The address and the client of each ATM, by name.
    kept: Mutex<BTreeMap<String, (String, Client)>>,
}

impl FanOut {
    pub(super) fn new(node: Arc<Node>) -> Self {
        let kept = Mutex::default();
        Self { node, kept }
    }

    /// Returns the other ATMs that may be forwarding.
    pub(super) fn other_forwarders(&self, state: &State) -> Vec<String> {
        let mut names = state.leases().forwarders();
        names.remove(self.node.local.name.as_str());
        names.into_iter().map(str::to_owned).collect()
    }

    /// Returns true if this ATM may be forwarding.
    pub(super) fn is_forwarder(&self, state: &State) -> bool {
        let names = state.leases().forwarders();
        names.contains(self.node.local.name.as_str())
    }

    /// Returns the responses of all forwarding ATMs, sorted by name. `own` produces the local one.
    ///
    /// If no other ATM responds, the local result is used even if this ATM does not forward, and a
    /// local error fails the call. This preserves the status code of a request that all ATMs
    /// reject.
    pub(super) async fn ask_forwarders<M, R, F>(
        &self,
        message: M,
        limits: (Link, Duration),
        call: impl Fn(Client, Request<M>) -> F,
        own: impl Future<Output = Result<R, Status>>,
    ) -> Result<Vec<Answer<R>>, Status>
    where
        M: Clone,
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let read = |state: &State| (self.other_forwarders(state), self.is_forwarder(state));
        let (atms, is_forwarder) = self.node.read(read);
        let others = self.ask(atms, message, limits, call);
        let has_answer = |all: &[Answer<R>]| all.iter().any(|(_, it)| it.is_ok());
        let (mut answers, own) = if is_forwarder {
            tokio::join!(others, own)
        } else {
            let answers = others.await;
            if has_answer(&answers) {
                return Ok(answers);
            }
            (answers, own.await)
        };
        let own = match has_answer(&answers) {
            true => own.map_err(|status| reason(&status)),
            false => Ok(own?),
        };
        answers.push((self.node.local.name.clone(), own));
        answers.sort_by(|one, other| one.0.cmp(&other.0));
        Ok(answers)
    }

    /// Sends `message` to each of `atms`, and returns their responses in the same order. For a
    /// stream, `deadline` applies only to opening it.
    pub(super) async fn ask<M, R, F>(
        &self,
        atms: Vec<String>,
        message: M,
        (link, deadline): (Link, Duration),
        call: impl Fn(Client, Request<M>) -> F,
    ) -> Vec<Answer<R>>
    where
        M: Clone,
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let mut calls = Vec::new();
        for atm in atms {
            let request = relay::relayed_request(message.clone(), deadline);
            let sent = self.client(&atm, link).map(|client| call(client, request));
            calls.push(async move { (atm, answer(sent, deadline).await) });
        }
        join_all(calls).await
    }

    fn client(&self, name: &str, link: Link) -> Result<Client, String> {
        let members = self.node.state_machine.members();
        let member = members.values().find(|atm| atm.name == name);
        let member = member.ok_or("it is no longer a member")?;
        let address = self.node.channels.reach(name, &member.address);
        let connect = || match self.node.channels.to_admin(&address) {
            Ok(channel) => Ok(channels::admin_client(channel)),
            Err(error) => Err(error.to_string()),
        };
        if link == Link::Own {
            return connect();
        }
        let mut kept = self.kept.lock();
        kept.retain(|known, _| members.values().any(|atm| atm.name == *known));
        if let Some((_, client)) = kept.get(name).filter(|(known, _)| *known == address) {
            return Ok(client.clone());
        }
        let client = connect()?;
        kept.insert(name.to_owned(), (address, client.clone()));
        Ok(client)
    }
}

async fn answer<R>(
    sent: Result<impl Future<Output = Result<Response<R>, Status>>, String>,
    deadline: Duration,
) -> Result<R, String> {
    let call = sent?;
    match tokio::time::timeout(deadline, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(reason(&status)),
        Err(_) => Err(LATE.to_owned()),
    }
}

/// The error message for an ATM that missed the deadline.
pub(super) const LATE: &str = "no answer in time";

/// Describes why a call has failed.
pub(super) fn reason(status: &Status) -> String {
    if matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded) {
        LATE.to_owned()
    } else if status.code() == Code::Unknown {
        // `tonic` gives this code to a connection that breaks during a call.
        "the connection to it is broken".to_owned()
    } else {
        status.message().to_owned()
    }
}

/// Formats an unresponsive ATM for the API's `silent_atms` field.
pub(super) fn silent(atm: &str, why: &str) -> String {
    format!("{atm} ({why})")
}
