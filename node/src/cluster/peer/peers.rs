//! Clients for the other ATMs: those in the current configuration, and members whose removal is
//! pending.

use std::sync::Arc;
use std::time::Duration;

use failover::members::PeerAddr;
use futures_util::Stream;
use futures_util::future::join_all;
use parking_lot::Mutex;
use proto::peer::v1;
use proto::peer::v1::peer_service_client::PeerServiceClient;
use tonic::transport::Channel;
use tonic::{Status, Streaming};
use tracing::warn;

use crate::cluster::peer::local_node::{HelloPurpose, LocalNode};
use crate::cluster::rpc::channels::{Channels, peer_client};

/// The timeout for a Hello request. A peer that does not reply in time is treated as absent until
/// the next request.
pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_millis(500);

/// A client for another ATM's Peer service.
#[derive(Clone)]
pub(crate) struct PeerClient {
    /// The ATM's name in `AtmPool`.
    pub(crate) name: String,
    /// The `host:port` of the ATM's Peer service.
    pub(crate) address: String,
    client: PeerServiceClient<Channel>,
}

/// The result of a Hello request to each peer.
pub(crate) type HelloResults = Vec<(PeerClient, Result<v1::HelloResponse, Status>)>;

/// The list of all other ATMs, shared by all clones.
#[derive(Clone)]
pub(crate) struct Peers {
    channels: Channels,
    list: Arc<Mutex<Arc<[PeerClient]>>>,
}

impl Peers {
    pub(crate) fn new(channels: Channels) -> Self {
        let list = Arc::new(Mutex::new(Arc::from([])));
        Self { channels, list }
    }

    pub(crate) fn now(&self) -> Arc<[PeerClient]> {
        Arc::clone(&self.list.lock())
    }

    pub(crate) fn named(&self, name: &str) -> Option<PeerClient> {
        self.now().iter().find(|other| other.name == name).cloned()
    }

    /// Replaces the list, keeping the connections to peers whose address is unchanged.
    pub(crate) fn set(&self, peer_addrs: impl IntoIterator<Item = PeerAddr>) {
        let before = self.now();
        let mut peers: Vec<PeerClient> = Vec::new();
        for PeerAddr { name, address } in peer_addrs {
            if peers.iter().any(|other| other.name == name) {
                continue;
            }
            let known = before
                .iter()
                .find(|other| other.name == name && other.address == address);
            match known
                .cloned()
                .map_or_else(|| self.client(&name, &address), Ok)
            {
                Ok(other) => peers.push(other),
                Err(error) => {
                    warn!(%error, name, address, "ignoring an ATM with an invalid address")
                }
            }
        }
        *self.list.lock() = peers.into();
    }

    /// Creates a client with a connection of its own, which opens on first use.
    fn client(&self, name: &str, address: &str) -> Result<PeerClient, tonic::transport::Error> {
        Ok(PeerClient {
            name: name.to_owned(),
            address: address.to_owned(),
            client: peer_client(self.channels.to_peer(address)?),
        })
    }

    /// Makes a call on the open connection to a peer, and after each `pause` also on a new one.
    /// After a partition, the open one waits for its next retransmission. The first connection that
    /// answers is kept.
    pub(crate) async fn call_on_any<T, F: Future<Output = Result<T, Status>>>(
        &self,
        name: &str,
        pause: Duration,
        call: impl Fn(PeerClient) -> F,
    ) -> Result<T, Status> {
        let open = self.named(name);
        let open = open.ok_or_else(|| Status::unavailable("no such ATM"))?;
        let address = open.address.clone();
        let on_new = async {
            loop {
                tokio::time::sleep(pause).await;
                if let Ok(new) = self.client(name, &address)
                    && let Ok(answer) = call(new.clone()).await
                {
                    let is_same = |it: &PeerClient| it.name == name && it.address == address;
                    let mut list = self.list.lock();
                    let peers = list.iter().map(|it| if is_same(it) { &new } else { it });
                    *list = peers.cloned().collect();
                    return Ok(answer);
                }
            }
        };
        tokio::select! {
            biased;
            answer = call(open) => answer,
            answer = on_new => answer,
        }
    }

    /// Returns those of the future members `atms` that do not reply. The list stays as it is.
    pub(crate) async fn find_silent(
        &self,
        local_node: &LocalNode,
        atms: impl IntoIterator<Item = PeerAddr>,
    ) -> Vec<PeerClient> {
        let peers = Self::new(self.channels.clone());
        peers.set(atms);
        let replies = peers
            .hello(local_node, HelloPurpose::Query)
            .await
            .into_iter();
        replies.filter(|it| it.1.is_err()).map(|it| it.0).collect()
    }

    /// Sends this ATM's Hello request to all peers concurrently.
    pub(super) async fn hello(
        &self,
        local_node: &LocalNode,
        purpose: HelloPurpose,
    ) -> HelloResults {
        self.ask(&local_node.hello_request(purpose)).await
    }

    /// Sends `request` to all peers concurrently.
    pub(super) async fn ask(&self, request: &v1::HelloRequest) -> HelloResults {
        join_all(self.now().iter().map(|other| self.ask_one(other, request))).await
    }

    /// Sends `request` to one peer. If that fails, tries the peer's other address.
    pub(in crate::cluster) async fn ask_one(
        &self,
        other: &PeerClient,
        request: &v1::HelloRequest,
    ) -> (PeerClient, Result<v1::HelloResponse, Status>) {
        let response = other.ask(request.clone()).await;
        if let (Err(_), Some(elsewhere)) = (&response, self.elsewhere(other)) {
            let there = elsewhere.ask(request.clone()).await;
            if self.confirm_address(&elsewhere, &there) {
                return (elsewhere, there);
            }
        }
        self.confirm_address(other, &response);
        (other.clone(), response)
    }

    /// Makes Raft use the open connections to the peers `names`, because new ones fail.
    pub(crate) fn share_connections(&self, names: &[&str]) {
        let peers = self.now();
        let shared = peers.iter().filter(|it| names.contains(&it.name.as_str()));
        let shared = shared.map(|it| (it.name.clone(), it.client.clone()));
        self.channels.set_shared(shared.collect());
    }

    /// Sends `request` to an ATM over a new connection. The ATM need not be in the list.
    pub(crate) async fn ask_at(
        &self,
        PeerAddr { name, address }: PeerAddr,
        request: v1::HelloRequest,
    ) -> Option<v1::HelloResponse> {
        let other = self.client(&name, &address).ok()?;
        other.ask(request).await.ok()
    }

    /// Returns a client for the alternative address of an ATM whose address is changing.
    fn elsewhere(&self, other: &PeerClient) -> Option<PeerClient> {
        let address = self.channels.elsewhere(&other.name, &other.address)?;
        self.client(&other.name, &address).ok()
    }

    /// Returns true if the expected ATM responded, and if so records its address.
    fn confirm_address(
        &self,
        other: &PeerClient,
        response: &Result<v1::HelloResponse, Status>,
    ) -> bool {
        let is_expected = response
            .as_ref()
            .is_ok_and(|response| response.name == other.name);
        if is_expected {
            self.channels.record_response(&other.name, &other.address);
        }
        is_expected
    }
}

impl PeerClient {
    async fn ask(&self, mut request: v1::HelloRequest) -> Result<v1::HelloResponse, Status> {
        request.callee.clone_from(&self.name);
        let mut client = self.client.clone();
        within(HELLO_TIMEOUT, client.hello(request)).await
    }

    /// Returns the programs that the peer cannot run. The list is empty if the call fails.
    pub(crate) async fn missing_programs(&self, paths: Vec<String>) -> Vec<String> {
        let mut client = self.client.clone();
        let asked = client.find_programs(v1::FindProgramsRequest { paths });
        let response = within(HELLO_TIMEOUT, asked).await;
        response.map_or_else(|_| Vec::new(), |response| response.missing)
    }

    /// Asks the peer which servers received these datagrams. The list is empty if the call fails.
    pub(crate) async fn find_datagrams(
        &self,
        request: v1::FindDatagramsRequest,
        limit: Duration,
    ) -> Vec<v1::FoundDatagram> {
        let mut client = self.client.clone();
        let response = within(limit, client.find_datagrams(request)).await;
        response.map_or_else(|_| Vec::new(), |response| response.found)
    }

    /// Opens a stream of notes to the peer.
    pub(crate) async fn write_notes(
        &self,
        requests: impl Stream<Item = v1::WriteNotesRequest> + Send + 'static,
        limit: Duration,
    ) -> Result<Streaming<v1::WriteNotesResponse>, Status> {
        within(limit, self.client.clone().write_notes(requests)).await
    }

    pub(crate) async fn read_notes(
        &self,
        request: v1::ReadNotesRequest,
        limit: Duration,
    ) -> Result<Streaming<v1::ReadNotesResponse>, Status> {
        within(limit, self.client.clone().read_notes(request)).await
    }

    /// Asks the peer to renew this ATM's node lease.
    pub(crate) async fn renew(
        &self,
        request: v1::RenewRequest,
        limit: Duration,
    ) -> Result<v1::RenewResponse, Status> {
        let mut client = self.client.clone();
        within(limit, client.renew(request)).await
    }

    /// Asks the peer to announce its addresses again.
    pub(crate) async fn announce(&self, request: v1::AnnounceRequest) -> Result<(), Status> {
        let mut client = self.client.clone();
        within(HELLO_TIMEOUT, client.announce(request))
            .await
            .map(drop)
    }

    /// Asks the peer, which is the leader, to commit a command.
    pub(crate) async fn propose(
        &self,
        request: v1::ProposeRequest,
        limit: Duration,
    ) -> Result<(), Status> {
        let mut client = self.client.clone();
        within(limit, client.propose(request)).await.map(drop)
    }

    /// Sends this ATM's health check results to the peer.
    pub(crate) async fn report(
        &self,
        report: v1::ReportHealthRequest,
        limit: Duration,
    ) -> Result<(), Status> {
        let mut client = self.client.clone();
        within(limit, client.report_health(report)).await.map(drop)
    }
}

async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, Status> {
    match tokio::time::timeout(limit, call).await {
        Ok(reply) => reply.map(tonic::Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded(format!(
            "no answer within {limit:?}"
        ))),
    }
}
