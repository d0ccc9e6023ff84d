//! Sends invalid and stale Raft messages to a cluster of real ATMs that have no data plane.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use failover::members::PeerAddr;
use futures_util::stream;
use model::command::{Command, Control};
use model::health::EventKind;
use model::ids::NodeId;
use model::state::State;
use openraft::async_runtime::WatchReceiver;
use prost::bytes::Bytes;
use proto::peer::v1;
use proto::peer::v1::append_response::Outcome;
use proto::peer::v1::entry::Payload;
use proto::peer::v1::peer_service_client::PeerServiceClient;
use proto::peer::v1::peer_service_server::PeerServiceServer;
use rand::{RngExt, SeedableRng};
use rand_pcg::Pcg64;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::cluster::lease::LeaseKeeper;
use crate::cluster::peer::identity::DataDir;
use crate::cluster::peer::local_node::{LocalNode, Start};
use crate::cluster::peer::peers::Peers;
use crate::cluster::peer::service::{Consensus, PeerService};
use crate::cluster::raft::{Atm, LogStore, PeerNetwork, Raft, Vote, seeded};
use crate::cluster::replica::{NoopApplied, StateMachine};
use crate::cluster::rpc::channels::{self, Channels};
use crate::host::{Caller, Host, Keyring, Linux, RpcConnection};
use crate::timing::Timing;

const GROUP: &[u8] = b"a group";

/// A term, index or node ID that no real cluster reaches.
const FAR: u64 = u64::MAX;

/// A node ID that is not in the cluster.
const NON_MEMBER: u64 = 77;

/// A generous timeout for a loaded machine.
const SOON: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn invalid_messages_are_refused_and_change_nothing() {
    for size in [1, 3] {
        let group = Group::found(size, 1000).await;
        group.commit("before").await;
        for target in &group.members {
            let known = target.known();
            for (what, message) in invalid_messages(&known) {
                let code = target.send(message).await.map_err(|status| status.code());
                assert_eq!(code, Err(Code::InvalidArgument), "{what}");
                assert_eq!(target.known(), known, "{what}");
            }
        }
        group.commit("after").await;
    }
}

/// Neither ATM starts Raft here, as if that took longer than the second waits for the first.
#[tokio::test(flavor = "multi_thread")]
async fn no_atm_stands_in_for_a_slow_founder() {
    let (mut atms, mut running) = (Vec::new(), Vec::new());
    for name in ["a", "b"].map(str::to_owned) {
        let (local, listener) = (
            local_node(&name),
            TcpListener::bind("127.0.0.1:0").await.unwrap(),
        );
        let address = listener.local_addr().unwrap().to_string();
        atms.push(PeerAddr { name, address });
        running.push((serve(PeerService::new(local.clone()), listener), local));
    }
    let find_group = async |local: &LocalNode| {
        let directory = tempfile::tempdir().unwrap();
        let mut data = DataDir::open(directory.path(), &local.name, || 0).unwrap();
        let peers = Peers::new(Channels::new(Arc::new(Linux), Keyring::default()));
        peers.set(atms.iter().filter(|it| it.name != local.name).cloned());
        let (no_owner, group_id) = (|| std::future::ready(None), || GROUP.to_vec());
        local
            .find_group(&atms, &peers, &mut data, no_owner, group_id)
            .await
    };
    let first = find_group(&running[0].1).await;
    let (_, founders) = first.unwrap();
    assert!(!founders.is_empty());
    let second = tokio::time::timeout(Duration::from_secs(3), find_group(&running[1].1)).await;
    assert!(second.is_err(), "{second:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_messages_are_answered_and_change_nothing() {
    let group = Group::found(3, 1000).await;
    group.commit("before").await;
    for target in &group.members {
        let known = target.known();
        for (what, message) in late(&known) {
            let sent = target.send(message).await;
            assert!(sent.is_ok(), "{what}: {sent:?}");
            assert_eq!(target.known(), known, "{what}");
        }
    }
    group.commit("after").await;
}

/// A vote in a later term prevents the acknowledgement, whether that vote is on disk or only in
/// memory.
#[tokio::test(flavor = "multi_thread")]
async fn no_heartbeat_overtakes_a_sync_after_a_later_vote() {
    let group = Group::found(3, 1000).await;
    let leader = group.commit("before").await.id;
    let atm = group.members.iter().find(|atm| atm.id != leader).unwrap();
    let vote = atm.raft.metrics().borrow_watched().vote;
    let term = vote.leader_id().term;
    let next = Vote::new_committed(term + 1, leader);
    assert!(atm.consensus.may_acknowledge(vote));
    assert!(atm.consensus.may_acknowledge(next));
    let earlier = Vote::new_committed(term - 1, leader);
    assert!(!atm.consensus.may_acknowledge(earlier));
    atm.consensus.lease.vote_granted(term + 1);
    assert!(!atm.consensus.may_acknowledge(vote));
    assert!(atm.consensus.may_acknowledge(next));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_other_members_report() {
    let group = Group::found(3, 1000).await;
    group.commit("before").await;
    let target = &group.members[0];
    for (from, expected) in [
        (target.known().other, Ok(())),
        (target.id, Err(Code::FailedPrecondition)),
        (NON_MEMBER, Err(Code::FailedPrecondition)),
    ] {
        let result = target.send(Message::Report(from)).await;
        assert_eq!(result.map_err(|status| status.code()), expected, "{from}");
    }
}

/// The commit index must be capped. Otherwise openraft would remember the higher index and apply
/// uncommitted entries.
#[tokio::test(flavor = "multi_thread")]
async fn a_commit_counts_as_far_as_its_sender_shows_the_log() {
    let group = Group::found(3, 1000).await;
    let leader = group.commit("before").await.id;
    let mut followers = group.members.iter().filter(|atm| atm.id != leader);
    let follower = followers.next().unwrap();
    let known = follower.known();
    let far = Some(at(known.last.term, FAR - 1));
    for prev in [None, Some(known.last), far] {
        let heartbeat = v1::AppendRequest {
            vote: Some(known.vote),
            prev,
            commit: far,
            ..Default::default()
        };
        follower.send(Message::Append(heartbeat)).await.unwrap();
        let metrics = follower.raft.metrics();
        let committed = metrics.borrow_watched().cluster_committed;
        let committed = committed.map_or(0, |id| id.index());
        assert!(committed <= known.last.index, "{prev:?}: {committed}");
    }
    group.commit("after").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_makes_no_sense_any_more_is_refused_after_its_answers() {
    let group = Group::found(1, 1000).await;
    group.commit("before").await;
    let target = &group.members[0];
    let known = target.known();
    let beginning = v1::AppendRequest {
        vote: Some(vote(known.vote.term, known.other, true)),
        ..Default::default()
    };
    let next = v1::AppendRequest::default();
    let requests = [beginning, next].map(|request| target.address(request));
    let replies = target.client.clone().append(stream::iter(requests)).await;
    let mut replies = replies.unwrap().into_inner();
    let first = replies.message().await.unwrap().unwrap().outcome;
    assert!(matches!(first, Some(Outcome::Higher(_))), "{first:?}");
    let second = replies.message().await.unwrap_err();
    assert_eq!(second.code(), Code::InvalidArgument);
}

/// The second append would truncate the log, and the third would commit the truncated entries.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_cannot_take_back_its_entries() {
    for wrong_term in [0, 2] {
        let group = Group::found(1, 1000).await;
        let target = group.commit("before").await;
        let known = target.known();
        let later = |terms, entries| at(known.last.term + terms, known.last.index + entries);
        let append = |prev, commit| v1::AppendRequest {
            vote: Some(vote(known.vote.term + 2, known.other, true)),
            prev: Some(prev),
            commit,
            ..Default::default()
        };
        let (mut first, last) = (append(known.last, None), later(1, 3));
        first
            .entries
            .extend((1..=3).map(|index| blank(later(1, index))));
        target.send(Message::Append(first)).await.unwrap();
        let requests = [append(later(wrong_term, 2), None), append(last, Some(last))];
        let requests = stream::iter(requests.map(|request| target.address(request)));
        let replies = target.client.clone().append(requests).await;
        let commit = Message::Append(append(last, Some(last)));
        target.send(commit).await.unwrap();
        let wait = target.raft.wait(Some(SOON));
        wait.applied_index_at_least(Some(last.index), "all")
            .await
            .unwrap();
        assert_eq!(replies.unwrap_err().code(), Code::InvalidArgument);
    }
}

/// A switchover can race with the demotion of its target, for example if both disks are slow.
#[tokio::test(flavor = "multi_thread")]
async fn a_sole_voter_commits_again_after_a_transfer_to_a_learner() {
    let group = Group::found(2, 50).await;
    let leader = group.commit("before").await;
    let (raft, learner) = (&leader.raft, 3 - leader.id);
    raft.change_membership([leader.id], true).await.unwrap();
    group.commit("alone").await;
    raft.trigger().transfer_leader(learner).await.unwrap();
    assert!(raft.write_blank().await.is_err());
    assert_eq!(group.commit("after").await.id, leader.id);
}

/// openraft trusts a follower's claim that its leader has started a new election or won one.
#[tokio::test(flavor = "multi_thread")]
async fn impersonating_the_leader_does_not_stop_the_group() {
    let group = Group::found(3, 50).await;
    for elected in [false, true] {
        let leader = group.commit("before").await.known();
        let mut followers = group.members.iter().filter(|atm| atm.id != leader.me);
        let follower = followers.next().unwrap();
        let name = vote(leader.vote.term + 2, leader.me, elected);
        let message = if elected {
            Message::Append(v1::AppendRequest {
                vote: Some(name),
                ..Default::default()
            })
        } else {
            Message::Vote(v1::VoteRequest {
                vote: Some(name),
                last: Some(leader.last),
                transfer_from: Some(leader.vote),
                ..Default::default()
            })
        };
        follower.send(message).await.unwrap();
        group.commit("after").await;
    }
}

/// Sends random combinations of nearly correct terms and indexes. Many would make openraft panic if
/// they passed validation.
#[tokio::test(flavor = "multi_thread")]
async fn random_log_positions_do_not_stop_the_atm() {
    let group = Group::found(1, 20).await;
    let target = &group.members[0];
    for round in 0..40 {
        group.commit("between").await;
        for seed in 0..25 {
            // Either result is fine, because many of these messages are valid for a new leader.
            let _ = target.send(near(&target.known(), round * 25 + seed)).await;
        }
    }
    group.commit("after").await;
}

/// A message that a test sends to an ATM.
enum Message {
    Append(v1::AppendRequest),
    Vote(v1::VoteRequest),
    Snapshot(v1::SnapshotRequest),
    Transfer(v1::TransferLeaderRequest),
    Report(u64),
}

/// The ATM state from which test messages are built. The messages must not change it.
#[derive(Clone, Debug, PartialEq)]
struct Known {
    me: u64,
    other: u64,
    vote: v1::RaftVote,
    last: v1::LogId,
    digest: [u8; 32],
}

fn at(term: u64, index: u64) -> v1::LogId {
    v1::LogId { term, index }
}

fn blank(id: v1::LogId) -> v1::Entry {
    v1::Entry {
        id: Some(id),
        payload: None,
    }
}

fn vote(term: u64, node: u64, committed: bool) -> v1::RaftVote {
    v1::RaftVote {
        term,
        node,
        committed,
    }
}

fn node(id: u64) -> v1::Node {
    v1::Node {
        id,
        ..Default::default()
    }
}

fn membership(voters: &[&[u64]], nodes: &[u64]) -> v1::Membership {
    let voters = voters.iter().map(|ids| v1::NodeSet { ids: ids.to_vec() });
    v1::Membership {
        voters: voters.collect(),
        nodes: nodes.iter().copied().map(node).collect(),
    }
}

/// Returns an encoded state whose current epoch began in `term`.
fn state(term: u64) -> Bytes {
    let mut state = State::default();
    state.apply(Command::Control(Control::BeginEpoch {
        node: NodeId(1),
        name: "atm1".to_owned(),
        term,
        lease: Duration::from_secs(1),
        above: Default::default(),
    }));
    state.encode().into()
}

/// Returns invalid messages. Each differs in one detail from a message that the next leader could
/// send.
fn invalid_messages(known: &Known) -> Vec<(&'static str, Message)> {
    let Known {
        me, other, last, ..
    } = *known;
    let term = known.vote.term + 1;
    let next = at(term, last.index + 1);
    let leader = vote(term, other, true);
    let candidate = Some(vote(term, other, false));
    let far_leader = Some(vote(FAR, other, true));
    let itself = Some(vote(term, me, true));
    let future = at(term + 1, 9);
    let mut all = Vec::new();

    let mut append = |what, change: &dyn Fn(&mut v1::AppendRequest, &mut v1::Entry)| {
        let mut entry = blank(next);
        let mut append = v1::AppendRequest {
            vote: Some(leader),
            prev: Some(last),
            commit: Some(last),
            ..Default::default()
        };
        change(&mut append, &mut entry);
        append.entries.push(entry);
        all.push((what, Message::Append(append)));
    };
    append("append without a vote", &|append, _| append.vote = None);
    append("append of a far term", &|append, _| {
        append.vote = far_leader;
    });
    append("append of a candidate", &|append, _| {
        append.vote = candidate;
    });
    append("append in the ATM's own name", &|append, _| {
        append.vote = itself;
    });
    append("append of node 0", &|append, _| {
        append.vote = Some(vote(term, 0, true));
    });
    append("append after a gap", &|_, entry| {
        entry.id = Some(at(term, last.index + 2));
    });
    append("append without its beginning", &|append, _| {
        append.prev = None
    });
    append("append in which the term falls", &|_, entry| {
        entry.id = Some(at(0, next.index));
    });
    append("append of an entry of the future", &|_, entry| {
        entry.id = Some(at(term + 1, next.index));
    });
    append("append of an entry without a place", &|_, entry| {
        entry.id = None
    });
    append(
        "append after another entry than the committed one",
        &|append, _| {
            append.prev = Some(at(0, last.index));
        },
    );
    append("append with another commit", &|append, _| {
        append.commit = Some(at(0, last.index));
    });
    append("append with a commit of the future", &|append, _| {
        append.commit = Some(at(term + 1, last.index + 9));
    });
    for command in [&b""[..], b"rubbish", &[0xff, 1], &[1, 2, 0, 0]] {
        append("append of a damaged command", &|_, entry| {
            entry.payload = Some(Payload::Command(Bytes::copy_from_slice(command)));
        });
    }
    let groups = [
        membership(&[], &[1, 2, 3]),
        membership(&[&[]], &[1, 2, 3]),
        membership(&[&[1, 2]], &[1]),
        membership(&[&[1, FAR]], &[1, FAR]),
    ];
    for members in &groups {
        append("append of members that are none", &|_, entry| {
            entry.payload = Some(Payload::Membership(members.clone()));
        });
    }

    let mut ask = |what, wish, last| {
        for pre_vote in [false, true] {
            let request = v1::VoteRequest {
                vote: wish,
                last: Some(last),
                transfer_from: (!pre_vote).then_some(known.vote),
                pre_vote,
                ..Default::default()
            };
            all.push((what, Message::Vote(request)));
        }
    };
    ask("a vote for nobody", None, next);
    ask("a vote of a far term", Some(vote(FAR, other, false)), next);
    ask("a vote for a leader", Some(leader), next);
    ask(
        "a vote for the ATM itself",
        Some(vote(term, me, false)),
        next,
    );
    ask("a vote with a log of the future", candidate, future);
    ask(
        "a vote for a stranger",
        Some(vote(term, NON_MEMBER, false)),
        last,
    );

    let mut pass_on = |what, from, last| {
        let request = v1::TransferLeaderRequest {
            from,
            to: me,
            last: Some(last),
            ..Default::default()
        };
        all.push((what, Message::Transfer(request)));
    };
    pass_on("a transfer from nobody", None, last);
    pass_on("a transfer of a far term", far_leader, last);
    pass_on("a transfer by a candidate", candidate, last);
    pass_on("a transfer from the ATM itself", itself, last);
    pass_on("a transfer with a log of the future", Some(leader), future);

    let mut snapshot = |what, change: &dyn Fn(&mut v1::SnapshotRequest, &mut v1::SnapshotMeta)| {
        let mut meta = v1::SnapshotMeta {
            last: Some(at(term, last.index + 5)),
            membership_at: Some(at(0, 0)),
            membership: Some(membership(&[&[1, 2, 3]], &[1, 2, 3])),
        };
        let mut snapshot = v1::SnapshotRequest {
            vote: Some(leader),
            data: state(term),
            ..Default::default()
        };
        change(&mut snapshot, &mut meta);
        snapshot.total = snapshot.data.len() as u64;
        snapshot.meta = Some(meta);
        all.push((what, Message::Snapshot(snapshot)));
    };
    snapshot("a snapshot of a far term", &|snapshot, _| {
        snapshot.vote = far_leader;
    });
    snapshot("a snapshot by a candidate", &|snapshot, _| {
        snapshot.vote = candidate;
    });
    snapshot("a snapshot of no entry", &|_, meta| meta.last = None);
    snapshot("a snapshot of a far entry", &|_, meta| {
        meta.last = Some(at(term, FAR));
    });
    snapshot("a snapshot of the future", &|_, meta| {
        meta.last = Some(at(term + 1, last.index + 5));
    });
    snapshot("a snapshot without what is committed", &|_, meta| {
        meta.last = Some(at(term, last.index));
    });
    snapshot("a snapshot without members", &|_, meta| {
        meta.membership = Some(membership(&[], &[]));
    });
    snapshot("a snapshot with members of later", &|_, meta| {
        meta.membership_at = Some(at(term, last.index + 6));
    });
    snapshot("a snapshot that cannot be read", &|snapshot, _| {
        snapshot.data = Bytes::from_static(b"rubbish");
    });
    snapshot("an empty snapshot", &|snapshot, _| snapshot.data.clear());
    snapshot("a snapshot with an ownership of later", &|snapshot, _| {
        snapshot.data = state(term + 1);
    });

    all
}

/// Returns valid but stale messages, as sent by an ATM that lags.
fn late(known: &Known) -> [(&'static str, Message); 4] {
    let before = vote(0, known.other, true);
    let append = v1::AppendRequest {
        vote: Some(before),
        entries: vec![blank(at(0, 0))],
        ..Default::default()
    };
    let ask = v1::VoteRequest {
        vote: Some(vote(known.vote.term + 1, known.other, false)),
        last: Some(at(0, 0)),
        ..Default::default()
    };
    let transfer = v1::TransferLeaderRequest {
        from: Some(before),
        to: known.me,
        ..Default::default()
    };
    let data = state(0);
    let snapshot = v1::SnapshotRequest {
        vote: Some(before),
        meta: Some(v1::SnapshotMeta {
            last: Some(at(0, 0)),
            membership_at: Some(at(0, 0)),
            membership: Some(membership(&[&[1, 2, 3]], &[1, 2, 3])),
        }),
        total: data.len() as u64,
        data,
        ..Default::default()
    };
    [
        ("an append of a leader of the past", Message::Append(append)),
        ("a vote for a short log", Message::Vote(ask)),
        ("a transfer of the past", Message::Transfer(transfer)),
        ("a snapshot of the past", Message::Snapshot(snapshot)),
    ]
}

/// Returns a random message whose terms and indexes are close to those in `known`.
fn near(known: &Known, seed: u64) -> Message {
    let mut rng = Pcg64::seed_from_u64(seed);
    let mut below = |bound: u64| rng.random_range(0..bound);
    let place = |below: &mut dyn FnMut(u64) -> u64| {
        let term = (known.vote.term + 2).saturating_sub(below(4));
        let place = at(term, (known.last.index + 3).saturating_sub(below(8)));
        (below(4) > 0).then_some(place)
    };
    let kind = below(8);
    let (prev, last, commit) = (place(&mut below), place(&mut below), place(&mut below));
    let term = (known.vote.term + 2).saturating_sub(below(4));
    let sender = Some(vote(term, known.other, kind > 1));
    let first = prev.map_or(0, |prev| prev.index + 1);
    match kind {
        0 | 1 => Message::Vote(v1::VoteRequest {
            vote: sender,
            last,
            transfer_from: (below(2) == 0).then_some(known.vote),
            ..Default::default()
        }),
        2 => Message::Transfer(v1::TransferLeaderRequest {
            from: sender,
            to: known.me,
            last,
            ..Default::default()
        }),
        _ => {
            let entries = (first..first + below(6))
                .map(|index| blank(at(term.saturating_sub(below(2)), index)));
            Message::Append(v1::AppendRequest {
                vote: sender,
                prev,
                entries: entries.collect(),
                commit,
                ..Default::default()
            })
        }
    }
}

/// An ATM with only Raft and the Peer service.
struct Member {
    id: u64,
    raft: Raft,
    consensus: Consensus,
    state_machine: StateMachine,
    client: PeerServiceClient<Channel>,
    _reports: mpsc::Receiver<v1::ReportHealthRequest>,
    _serves: AbortOnDropHandle<()>,
    _directory: TempDir,
}

struct Group {
    members: Vec<Member>,
}

impl Group {
    /// Starts a cluster with the given heartbeat interval. Followers time out after ten intervals.
    async fn found(size: u64, heartbeat_ms: u64) -> Self {
        let mut members = Vec::new();
        let mut atms = BTreeMap::new();
        for id in 1..=size {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let atm = Atm {
                name: format!("atm{id}"),
                address: listener.local_addr().unwrap().to_string(),
                incarnation: String::new(),
            };
            members.push(Member::start(id, &atm, listener, heartbeat_ms).await);
            atms.insert(id, atm);
        }
        members[0].raft.initialize(atms).await.unwrap();
        Self { members }
    }

    /// Commits an event, waits until all ATMs have the same state, and returns the leader.
    async fn commit(&self, text: &str) -> &Member {
        let command = Command::Control(Control::Note {
            at_ms: 0,
            kind: EventKind::Active,
            text: text.to_owned(),
        });
        let committed = async {
            loop {
                for member in self.members.iter().filter(|atm| atm.raft.is_leader()) {
                    let stored = member.state_machine.stored(&command);
                    if let Ok(written) = member.raft.client_write(stored).await {
                        return (member, written.log_id.index());
                    }
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let (leader, index) = tokio::time::timeout(SOON, committed).await.unwrap();
        for member in &self.members {
            let wait = member.raft.wait(Some(SOON));
            wait.applied_index_at_least(Some(index), text)
                .await
                .unwrap();
            assert_eq!(member.known().digest, self.members[0].known().digest);
        }
        leader
    }
}

impl Member {
    async fn start(id: u64, atm: &Atm, listener: TcpListener, heartbeat_ms: u64) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let host: Arc<dyn Host> = Arc::new(Linux);
        let conf = format!(
            "AtmPool a\nAddAtm 10.0.0.1\nHeartBeatDelay {heartbeat_ms}ms\nMaxLostHeartbeats 10\nEndAtmPool\n"
        );
        let timing = Timing::from_pool(&conf::check("x", &conf).config.unwrap().atm_pool);
        let channels = Channels::new(Arc::clone(&host), Keyring::default());
        let lease = LeaseKeeper::new(
            NodeId(id),
            String::new(),
            timing,
            Arc::default(),
            host.clock(),
        );
        let store = LogStore::open(&*host, &directory.path().join("log")).unwrap();
        store.set_lease(lease.clone());
        let state_machine = StateMachine::open(
            directory.path(),
            None,
            Arc::new(NoopApplied),
            Arc::clone(&host),
        );
        let state_machine = state_machine.await.unwrap();
        let group = Bytes::from_static(GROUP);
        let network = PeerNetwork::new(
            NodeId(id),
            group.clone(),
            lease.clone(),
            store.clone(),
            channels,
        );
        let config = Arc::new(timing.raft_config(host.log_limits()).validate().unwrap());
        let raft = Raft::new(id, config, network, store.clone(), state_machine.clone());
        let raft = seeded(id, raft).await.unwrap();
        let service = PeerService::new(local_node(&atm.name));
        let (suspicions, _) = mpsc::channel(1);
        let (reports, arrived) = mpsc::channel(100);
        let consensus = Consensus {
            me: id,
            node: Default::default(),
            group,
            raft: raft.clone(),
            lease,
            store,
            state_machine: state_machine.clone(),
            suspicions,
            reports,
        };
        service.start(consensus.clone());
        // Use a plain endpoint, because the ATMs' channel would time out on a busy machine.
        let endpoint = Endpoint::from_shared(format!("http://{}", atm.address)).unwrap();
        Self {
            id,
            raft,
            consensus,
            state_machine,
            client: channels::peer_client(endpoint.connect_lazy()),
            _reports: arrived,
            _serves: serve(service, listener),
            _directory: directory,
        }
    }

    fn known(&self) -> Known {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.vote.leader_id();
        let last = metrics.last_applied.unwrap();
        Known {
            me: self.id,
            other: if self.id == 2 { 3 } else { 2 },
            vote: vote(leader.term, leader.voted_for, metrics.vote.is_committed()),
            last: at(last.committed_leader_id().term, last.index()),
            digest: self.state_machine.read(State::digest),
        }
    }

    fn address(&self, append: v1::AppendRequest) -> v1::AppendRequest {
        v1::AppendRequest {
            group: Bytes::from_static(GROUP),
            target: self.id,
            ..append
        }
    }

    /// Sends a message and waits for the response.
    async fn send(&self, message: Message) -> Result<(), Status> {
        let (group, target) = (Bytes::from_static(GROUP), self.id);
        let mut client = self.client.clone();
        match message {
            Message::Append(append) => {
                let append = stream::iter([self.address(append)]);
                let mut replies = client.append(append).await?.into_inner();
                replies.message().await.map(drop)
            }
            Message::Vote(mut vote) => {
                (vote.group, vote.target) = (group, target);
                client.vote(vote).await.map(drop)
            }
            Message::Snapshot(mut snapshot) => {
                (snapshot.group, snapshot.target) = (group, target);
                client.snapshot(stream::iter([snapshot])).await.map(drop)
            }
            Message::Transfer(mut transfer) => {
                (transfer.group, transfer.target) = (group, target);
                client.transfer_leader(transfer).await.map(drop)
            }
            Message::Report(from) => {
                let report = v1::ReportHealthRequest {
                    group,
                    target,
                    from,
                    ..Default::default()
                };
                client.report_health(report).await.map(drop)
            }
        }
    }
}

fn local_node(name: &str) -> Arc<LocalNode> {
    let start = Start {
        number: 1,
        mark: String::new(),
    };
    Arc::new(LocalNode::new(
        name.to_owned(),
        vec![],
        [0; 32],
        String::new(),
        start,
    ))
}

fn serve(service: PeerService, listener: TcpListener) -> AbortOnDropHandle<()> {
    let incoming = stream::unfold(listener, |listener| async {
        let accepted = listener.accept().await;
        let accepted = accepted.map(|(stream, from)| {
            let caller = Caller::Host(from.ip());
            RpcConnection::new(stream, caller, ())
        });
        Some((accepted, listener))
    });
    let server = channels::server().add_service(PeerServiceServer::new(service));
    let serves = tokio::spawn(async move {
        let _ended: Result<(), tonic::transport::Error> =
            server.serve_with_incoming(incoming).await;
    });
    AbortOnDropHandle::new(serves)
}

#[tokio::test]
async fn an_atm_of_the_first_release_is_told_to_upgrade() {
    let local = local_node("atm1");
    for (format_level, is_told) in [(1, true), (2, false)] {
        let request = v1::HelloRequest {
            format_level,
            ..Default::default()
        };
        let reply = local.hello(request, None).await.unwrap();
        for text in [reply.fault, reply.vote_fault] {
            assert_eq!(
                text.contains("install 0.2.0 on every ATM"),
                is_told,
                "{text}"
            );
        }
    }
}
