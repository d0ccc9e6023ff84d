//! Who this ATM is to the others, and what it answers when another one introduces itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use model::command::{Command, Control, Response as Applied};
use model::ids::NodeId;
use model::level::Level;
use model::state::{IfaceEntry, MemberEntry};
use openraft::async_runtime::WatchReceiver;
use prost::bytes::Bytes;
use proto::peer::v1;
use tonic::Status;

use crate::cluster::lease::LeaseKeeper;
use crate::cluster::peer::bootstrap::SILENCE;
use crate::cluster::peer::identity::Member;
use crate::cluster::peer::peers::{HELLO_TIMEOUT, Peers};
use crate::cluster::raft::{Atm, Raft, StateMachine};
use crate::cluster::readiness::Readiness;
use crate::cluster::rpc::access::{PeerHint, Stranger};
use crate::cluster_file::peer_addrs;

/// The version of this program.
const SOFTWARE: &str = env!("CARGO_PKG_VERSION");

/// An ATM that asks to be let in asks several times in this time.
const WAITS_FOR: Duration = Duration::from_secs(3);

/// ATMs that wait at one time: several times as many as a group can have.
const WAITING_MAX: usize = 64;

/// Answers introductions.
pub(crate) trait Introduction: Send + Sync + 'static {
    /// Who this is and where it stands; the leader also does what the caller asks for. Of
    /// strangers, only those who know the group hear more than why they are not heard.
    fn hello(
        &self,
        request: v1::HelloRequest,
        stranger: Option<Stranger>,
    ) -> BoxFuture<'_, Result<v1::HelloResponse, Status>>;
}

/// Who this ATM is to the others.
pub(crate) struct LocalNode {
    /// Its name in AtmPool.
    pub(crate) name: String,
    /// The interfaces by which it forwards.
    ifaces: Vec<IfaceEntry>,
    /// SHA-256 of its configuration.
    pub(crate) digest: [u8; 32],
    /// Of its data directory.
    pub(crate) incarnation: String,
    /// This start of it.
    pub(crate) start: Start,
    /// How it is.
    pub(crate) readiness: Arc<Readiness>,
    /// The members that other ATMs have told it of.
    pub(crate) peer_hint: Arc<PeerHint>,
    /// ATMs that ask to be let in: by name, with their data directories.
    waiting: Mutex<BTreeMap<String, (String, tokio::time::Instant)>>,
    taking_part: OnceLock<TakingPart>,
}

/// A start of an ATM, as its data directory counts them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Start {
    /// From 1.
    pub(crate) number: u64,
    /// Random: two copies of a directory count the same.
    pub(crate) mark: String,
}

/// What an introduction asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Asks {
    /// Nothing.
    Nothing,
    /// Let this ATM in; or, if it is a member, write this start of it down.
    ToTakePart,
    /// As a member, with a log that ends there: may it go on?
    ToReturn(u64),
}

fn iface_to(iface: &IfaceEntry) -> v1::Interface {
    let addresses = iface.addresses.iter().map(|address| match address {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    });
    v1::Interface {
        interface: iface.interface.clone(),
        addresses: addresses.map(Bytes::from).collect(),
    }
}

/// What is no address is left out.
fn iface_from(iface: v1::Interface) -> IfaceEntry {
    let addresses = iface.addresses.iter().filter_map(|bytes| {
        let v4 = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
        v4.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from))
            .ok()
    });
    IfaceEntry {
        interface: iface.interface,
        addresses: addresses.collect(),
    }
}

struct TakingPart {
    member: Member,
    /// With whom this ATM founds the group; empty: it does not.
    founders: BTreeMap<u64, Atm>,
    raft: Raft,
    machine: StateMachine,
    lease: LeaseKeeper,
    conflicts: Heard,
}

/// Who else claims a virtual address, as this ATM hears it.
pub(crate) type Heard = Arc<dyn Fn() -> Vec<v1::Conflict> + Send + Sync>;

impl LocalNode {
    /// Before it takes part.
    pub(crate) fn new(
        name: String,
        ifaces: Vec<IfaceEntry>,
        digest: [u8; 32],
        incarnation: String,
        start: Start,
    ) -> Self {
        Self {
            name,
            ifaces,
            digest,
            incarnation,
            start,
            readiness: Arc::default(),
            peer_hint: Arc::default(),
            waiting: Mutex::default(),
            taking_part: OnceLock::new(),
        }
    }

    /// From now on introductions tell where this ATM stands.
    pub(crate) fn takes_part(
        &self,
        (member, founders): (Member, BTreeMap<u64, Atm>),
        raft: Raft,
        machine: StateMachine,
        lease: LeaseKeeper,
        conflicts: Heard,
    ) {
        let _ = self.taking_part.set(TakingPart {
            member,
            founders,
            raft,
            machine,
            lease,
            conflicts,
        });
    }

    /// What operators should know of an ATM.
    pub(crate) fn note(&self, atm: &str, notice: Option<String>) {
        self.readiness.notice(atm, notice.into_iter().collect());
    }

    /// How it introduces itself.
    pub(crate) fn introduction(&self, asks: Asks) -> v1::HelloRequest {
        let member = self.taking_part.get().map(|part| &part.member);
        v1::HelloRequest {
            name: self.name.clone(),
            digest: Bytes::copy_from_slice(&self.digest),
            incarnation: self.incarnation.clone(),
            software: SOFTWARE.into(),
            format_level: Level::newest().0.into(),
            join: asks == Asks::ToTakePart,
            last_log_index: match asks {
                Asks::ToReturn(index) => Some(index),
                Asks::Nothing | Asks::ToTakePart => None,
            },
            group: member.map(Member::group).unwrap_or_default(),
            node: member.map_or(0, |member| member.node),
            start_count: self.start.number,
            start_id: self.start.mark.clone(),
            interfaces: self.ifaces.iter().map(iface_to).collect(),
        }
    }

    /// What the group is to know of this start.
    pub(crate) fn entry(&self) -> MemberEntry {
        MemberEntry {
            starts: self.start.number,
            start: self.start.mark.clone(),
            software: SOFTWARE.into(),
            reads: Level::newest(),
            name: self.name.clone(),
            ifaces: self.ifaces.clone(),
        }
    }

    /// Whether the group knows of this start, as far as this ATM knows the group.
    pub(crate) fn is_registered(&self) -> bool {
        self.taking_part.get().is_some_and(|part| {
            let node = NodeId(part.member.node);
            let wanted = self.entry();
            part.machine
                .read(|state| state.members().get(&node) == Some(&wanted))
        })
    }

    /// Has the group write this start down, if this ATM leads it.
    pub(crate) async fn register(&self) {
        if let Some(part) = self.taking_part.get() {
            // Whoever does not lead asks the one that does.
            let _refused = part.register(NodeId(part.member.node), self.entry()).await;
        }
    }

    /// ATMs that ask to be let in, and their data directories.
    pub(crate) fn waiting(&self) -> BTreeMap<String, String> {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.retain(|_, (_, at)| at.elapsed() < WAITS_FOR);
        let known = waiting.iter();
        known
            .map(|(name, (incarnation, _))| (name.clone(), incarnation.clone()))
            .collect()
    }

    /// The other ATM that is fit to serve clients and has most of the log; `None`: none can be
    /// reached. Those in `suspected` may not know yet that they are not fit.
    pub(crate) async fn fit_successor(
        &self,
        peers: &Peers,
        suspected: &BTreeSet<NodeId>,
    ) -> Option<String> {
        let part = self.taking_part.get()?;
        // One that leaves the group may not know it yet.
        let stays = |name: &str| {
            let wanted = part.machine.read(|state| peer_addrs(state, 0));
            wanted.is_empty() || wanted.iter().any(|peer_addr| peer_addr.name == name)
        };
        let voters: BTreeSet<u64> = {
            let metrics = part.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.membership_config.voter_ids().collect()
        };
        let answers = peers.hello(self, Asks::Nothing).await.into_iter();
        let answers = answers.filter_map(|(other, reply)| Some((other, reply.ok()?)));
        let fit = answers.filter(|(other, reply)| {
            voters.contains(&reply.node)
                && stays(&other.name)
                && reply.fault.is_empty()
                && !suspected.contains(&NodeId(reply.node))
        });
        let best = fit.max_by_key(|(_, reply)| reply.applied_index);
        best.map(|(other, _)| other.name)
    }
}

impl TakingPart {
    /// Commits, as the leader, what a member says of itself.
    async fn register(&self, node: NodeId, member: MemberEntry) -> Result<(), Status> {
        let command = Command::Control(Control::Register { node, member });
        let write = self.raft.client_write(self.machine.stored(&command));
        match tokio::time::timeout(HELLO_TIMEOUT, write).await {
            Ok(Ok(written)) => {
                if let Applied::Refused(refusal) = written.data {
                    return Err(Status::already_exists(refusal.to_string()));
                }
                Ok(())
            }
            Ok(Err(error)) => Err(Status::failed_precondition(error.to_string())),
            Err(_) => Err(Status::deadline_exceeded("no quorum")),
        }
    }

    /// The member with this data directory; 0: none. Only what is committed counts: another leader
    /// may give the number to another one. But the founders cannot commit anything before they know
    /// that they are.
    fn node_of(&self, incarnation: &str) -> u64 {
        let members = self.machine.members();
        let members = if members.is_empty() {
            &self.founders
        } else {
            &members
        };
        let found = members
            .iter()
            .find(|(_, atm)| atm.incarnation == incarnation);
        found.map_or(0, |(id, _)| *id)
    }

    /// The leader, if it leads: openraft also names one that has been gone for long, and one that
    /// has lost the others. 0: none.
    fn living_leader(&self) -> u64 {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leads = match metrics.current_leader {
            Some(leader) if leader == self.member.node => !self.lease.left().is_zero(),
            Some(_) => self
                .lease
                .silence()
                .is_some_and(|silence| silence < SILENCE),
            None => false,
        };
        metrics.current_leader.filter(|_| leads).unwrap_or(0)
    }

    /// How the group stands to one that says it is a member.
    fn standing(&self, request: &v1::HelloRequest) -> v1::hello_response::MemberStatus {
        use v1::hello_response::MemberStatus;
        if request.group != self.member.group() || request.node == 0 {
            return MemberStatus::Unspecified;
        }
        if self.machine.has_left(request.node) {
            return MemberStatus::Removed;
        }
        let node = NodeId(request.node);
        let is_older = self
            .machine
            .read(|state| state.is_old_copy(node, request.start_count, &request.start_id));
        let is_shorter = request.last_log_index.is_some_and(|end| {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let replication = metrics.replication.as_ref();
            let had = replication.and_then(|known| known.get(&request.node).copied().flatten());
            had.is_some_and(|had| had.index() > end)
        });
        if is_older || is_shorter {
            return MemberStatus::StaleData;
        }
        MemberStatus::Unspecified
    }

    /// Why an ATM of this name is not let in yet, for its operator.
    fn keeps_out(&self, name: &str) -> String {
        let is_configured = self.machine.read(|state| {
            let atms = state.current().map(|current| &current.config.atm_pool.atms);
            let mut atms = atms.into_iter().flatten();
            atms.any(|atm| atm.host.to_string() == name)
        });
        if !is_configured {
            return format!(
                "the configuration in force has no ATM {name}: add `AddAtm {name}` to its AtmPool and run `atmctl config apply`"
            );
        }
        let members = self.machine.members();
        if self.living_leader() == 0 {
            return "it has no leader: start the other ATMs with their data directories or, if these are lost, run `atmd \
                    --recover` on the last one"
                .to_owned();
        }
        if members.values().any(|atm| atm.name == name) {
            return format!(
                "the group knows {name} by another data directory: move that back or, if it is lost, run `atmctl atm forget \
                 {name}`"
            );
        }
        "it is about to be let in".to_owned()
    }
}

impl Introduction for LocalNode {
    fn hello(
        &self,
        request: v1::HelloRequest,
        stranger: Option<Stranger>,
    ) -> BoxFuture<'_, Result<v1::HelloResponse, Status>> {
        Box::pin(async move {
            let part = self.taking_part.get();
            // Every server knows the group's identity. It tells a stranger how the group stands to
            // it, and changes nothing.
            let takes_part = request.join && stranger.is_none();
            let notices = stranger.is_none().then(|| self.readiness.notices());
            if let Some(Stranger(keeps_out)) = stranger
                && part.is_none_or(|part| part.member.group() != request.group)
            {
                return Ok(v1::HelloResponse {
                    name: self.name.clone(),
                    node: part.map_or(0, |part| part.member.node),
                    leader: part.map_or(0, TakingPart::living_leader),
                    join_refusal: keeps_out,
                    ..Default::default()
                });
            }
            let mut reply = v1::HelloResponse {
                name: self.name.clone(),
                digest: Bytes::copy_from_slice(&self.digest),
                incarnation: self.incarnation.clone(),
                fault: self.readiness.unfit().unwrap_or_default(),
                notices: notices.unwrap_or_default(),
                ..Default::default()
            };
            let Some(part) = self.taking_part.get() else {
                // Only members count their starts. A new group must not count on this directory.
                if self.start.number > 1 {
                    reply.join_refusal = "it is returning to its group".to_owned();
                }
                return Ok(reply);
            };
            reply.node = part.member.node;
            reply.group = part.member.group();
            reply.conflicts = (part.conflicts)();
            reply.leader = part.living_leader();
            reply.member_status = part.standing(&request).into();
            reply.caller_node = part.node_of(&request.incarnation);
            let members = part.machine.members();
            reply.members = members.values().map(|atm| atm.address.clone()).collect();
            let is_itself = members
                .get(&request.node)
                .is_some_and(|atm| atm.name == request.name);
            if takes_part && reply.caller_node == 0 {
                reply.join_refusal = part.keeps_out(&request.name);
                let asked = (request.incarnation, tokio::time::Instant::now());
                let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
                waiting.retain(|_, (_, at)| at.elapsed() < WAITS_FOR);
                let is_full = waiting.len() >= WAITING_MAX;
                // Whoever came first stays first until it has given up.
                match waiting.get_mut(&request.name) {
                    Some(known) if known.0 != asked.0 => {}
                    Some(known) => *known = asked,
                    None if is_full => {
                        return Err(Status::resource_exhausted("too many ATMs wait"));
                    }
                    None => drop(waiting.insert(request.name, asked)),
                }
            } else if takes_part && request.node == reply.caller_node && is_itself {
                let node = NodeId(reply.caller_node);
                let member = MemberEntry {
                    starts: request.start_count,
                    start: request.start_id,
                    software: request.software,
                    reads: Level(u8::try_from(request.format_level).unwrap_or(u8::MAX)),
                    name: request.name,
                    ifaces: request.interfaces.into_iter().map(iface_from).collect(),
                };
                // One that cannot hear of it asks again and again, and the log must not grow with
                // that.
                let known = part
                    .machine
                    .read(|state| state.members().get(&node) == Some(&member));
                if !known {
                    // A refusal shows when it is asked for its standing.
                    let _refused = part.register(node, member).await;
                }
            }
            (
                reply.applied_index,
                reply.config_version,
                reply.format_level,
            ) = part.machine.read_at(|state, applied| {
                let level = state.level().0.into();
                (applied, state.config_number().0, level)
            });
            Ok(reply)
        })
    }
}
