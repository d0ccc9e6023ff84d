//! The identity that this ATM presents to its peers, and the handler for Hello requests.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use model::command::{Command, Control, Response as Applied};
use model::ids::NodeId;
use model::level::Level;
use model::state::{IfaceEntry, MemberEntry};
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use prost::bytes::Bytes;
use proto::peer::v1;
use tonic::Status;

use super::clones::NewAddresses;
use crate::cluster::lease::LeaseKeeper;
use crate::cluster::monitor::{self, Kind, SharedMonitor};
use crate::cluster::peer::bootstrap::SILENCE;
use crate::cluster::peer::identity::Member;
use crate::cluster::peer::peers::HELLO_TIMEOUT;
use crate::cluster::peer::replies::Replies;
use crate::cluster::peer_table::PeerTable;
use crate::cluster::planned_stop::PlannedStops;
use crate::cluster::raft::{Atm, Raft, matched, membership};
use crate::cluster::replica::StateMachine;
use crate::cluster::rpc::access::{PeerHint, Unauthorized};
use crate::cluster::{Node, TieBreakerStatus};

const SOFTWARE: &str = env!("CARGO_PKG_VERSION");

/// How long a join request stays valid. A waiting ATM repeats its request several times within this
/// period.
const WAITS_FOR: Duration = Duration::from_secs(3);

/// The maximum number of pending join requests. It is several times the maximum cluster size.
const WAITING_MAX: usize = 64;

/// The identity and status that this ATM presents to its peers.
pub(crate) struct LocalNode {
    /// This ATM's name in `AtmPool`.
    pub(crate) name: String,
    /// The interfaces on which this ATM forwards packets.
    ifaces: Vec<IfaceEntry>,
    /// The SHA-256 of this ATM's configuration.
    pub(crate) digest: [u8; 32],
    /// The random ID of the data directory.
    pub(crate) incarnation: String,
    pub(crate) start: Start,
    pub(crate) monitor: Arc<SharedMonitor>,
    pub(crate) peer_table: PeerTable,
    pub(crate) replies: Arc<Replies>,
    /// The state of this ATM's tie-breaker, or `None` if the cluster has none.
    pub(crate) tie_breaker: Mutex<Option<TieBreakerStatus>>,
    /// A sample of the clients that this ATM has served.
    pub(crate) recent_clients: Mutex<Vec<v1::RecentClient>>,
    /// The evidence that the other ATMs need. See [`v1::HelloResponse::endpoints`].
    pub(crate) endpoints: Mutex<Vec<v1::EndpointObservation>>,
    pub(crate) stops: PlannedStops,
    /// True while this ATM leads, and a change of the members waits for an ATM to be started.
    pub(crate) is_membership_blocked: AtomicBool,
    /// Locked while an operator asks this ATM to enable itself without a quorum.
    pub(crate) enabling: tokio::sync::Mutex<()>,
    /// The member addresses that other ATMs have reported.
    pub(crate) peer_hint: Arc<PeerHint>,
    /// Pending join requests by ATM name, each with its data directory ID, the time of the last
    /// request, and whether the ATM's previous directory was damaged.
    waiting: Mutex<BTreeMap<String, (String, tokio::time::Instant, bool)>>,
    /// The digest of clusterserver.conf while that file waits to be applied.
    pub(crate) unapplied_file: Mutex<Option<[u8; 32]>>,
    /// True once another ATM has reached this one at its expected address.
    is_reached: AtomicBool,
    pub(crate) new_addresses: NewAddresses,
    /// True once this ATM is about to found a cluster. No other ATM may then found one.
    is_founding: AtomicBool,
    /// The VIPs that this cluster yields to another cluster.
    pub(crate) yielded: Mutex<Vec<IpAddr>>,
    /// The other hosts that claim a VIP, as of the last second.
    pub(crate) conflicts: Mutex<Vec<v1::Conflict>>,
    /// The virtual hosts for which this ATM is promoted and has not finished its demotion. `None`
    /// stands for the top-level `Notify` lines.
    pub(crate) promoted: Mutex<BTreeSet<Option<String>>>,
    /// The BGP session, or `None` if no address needs one.
    bgp: Mutex<Option<v1::BgpSession>>,
    /// The state of this host while this ATM is in migration mode (ADR-0047).
    migration: Mutex<Option<v1::Standby>>,
    participation: OnceLock<Participation>,
}

/// Identifies one run of the daemon with a given data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Start {
    /// The start count, beginning at 1.
    pub(crate) number: u64,
    /// A random value that distinguishes two copies of a directory with the same start count.
    pub(crate) mark: String,
}

/// The purpose of a Hello request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HelloPurpose {
    /// Only queries the peer's status.
    Query,
    /// Asks to join the cluster. An existing member uses this to register its restart.
    Join,
}

pub(crate) fn address_to(address: &IpAddr) -> Bytes {
    match address {
        IpAddr::V4(v4) => Bytes::copy_from_slice(&v4.octets()),
        IpAddr::V6(v6) => Bytes::copy_from_slice(&v6.octets()),
    }
}

/// Returns `None` unless there are 4 or 16 bytes.
pub(crate) fn address_from(bytes: &Bytes) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from))
        .ok()
}

fn iface_to(iface: &IfaceEntry) -> v1::Interface {
    v1::Interface {
        interface: iface.interface.clone(),
        addresses: iface.addresses.iter().map(address_to).collect(),
    }
}

/// Converts an interface from protobuf, skipping addresses of invalid length.
fn iface_from(iface: v1::Interface) -> IfaceEntry {
    IfaceEntry {
        interface: iface.interface,
        addresses: iface.addresses.iter().filter_map(address_from).collect(),
    }
}

struct Participation {
    member: Member,
    /// The initial members if this ATM founds the cluster. Otherwise empty.
    founders: BTreeMap<u64, Atm>,
    raft: Raft,
    state_machine: StateMachine,
    lease: LeaseKeeper,
}

impl LocalNode {
    /// Creates the identity of an ATM that has not started Raft yet.
    pub(crate) fn new(
        name: String,
        ifaces: Vec<IfaceEntry>,
        digest: [u8; 32],
        incarnation: String,
        start: Start,
    ) -> Self {
        Self {
            monitor: Arc::new(SharedMonitor::new(&name)),
            name,
            ifaces,
            digest,
            incarnation,
            start,
            peer_table: PeerTable::default(),
            replies: Arc::default(),
            tie_breaker: Mutex::default(),
            recent_clients: Mutex::default(),
            endpoints: Mutex::default(),
            enabling: tokio::sync::Mutex::default(),
            stops: PlannedStops::default(),
            is_membership_blocked: AtomicBool::new(false),
            peer_hint: Arc::default(),
            waiting: Mutex::default(),
            unapplied_file: Mutex::default(),
            is_reached: AtomicBool::new(false),
            new_addresses: NewAddresses::default(),
            is_founding: AtomicBool::new(false),
            yielded: Mutex::default(),
            conflicts: Mutex::default(),
            promoted: Mutex::default(),
            bgp: Mutex::default(),
            migration: Mutex::default(),
            participation: OnceLock::new(),
        }
    }

    pub(crate) fn migration(&self) -> Option<v1::Standby> {
        self.migration.lock().clone()
    }

    /// Publishes the state of this host while this ATM is in migration mode, or `None` at the end
    /// of that.
    pub(crate) fn set_migration(&self, migration: Option<v1::Standby>) {
        let before = std::mem::replace(&mut *self.migration.lock(), migration.clone());
        if before != migration {
            self.monitor.announce_change();
        }
    }

    /// Attaches the running Raft instance, so that Hello responses include the cluster's status.
    pub(crate) fn attach_raft(&self, node: &Node, member: Member, founders: BTreeMap<u64, Atm>) {
        let _ = self.participation.set(Participation {
            member,
            founders,
            raft: node.raft.clone(),
            state_machine: node.state_machine.clone(),
            lease: node.lease.clone(),
        });
    }

    /// Returns true once another ATM has reached this one at its expected address.
    pub(crate) fn is_reached(&self) -> bool {
        self.is_reached.load(Ordering::Relaxed)
    }

    pub(super) fn is_founding(&self) -> bool {
        self.is_founding.load(Ordering::SeqCst)
    }

    pub(super) fn set_founding(&self, is_founding: bool) {
        self.is_founding.store(is_founding, Ordering::SeqCst);
    }

    /// Returns the state of the BGP session, or `None` if no address needs one.
    pub(crate) fn bgp(&self) -> Option<v1::BgpSession> {
        self.bgp.lock().clone()
    }

    pub(crate) fn set_bgp(&self, session: Option<v1::BgpSession>) {
        let is_usable = session.as_ref().map(v1::BgpSession::is_usable);
        let before = std::mem::replace(&mut *self.bgp.lock(), session);
        if before.as_ref().map(v1::BgpSession::is_usable) != is_usable {
            self.monitor.announce_change();
        }
    }

    /// Adds this ATM's conditions to the reply to `request`. A caller that is not `is_trusted` gets
    /// no notices, because it may be a stranger, or attribute them to its own cluster.
    fn write_conditions(
        &self,
        request: &v1::HelloRequest,
        is_trusted: bool,
        reply: &mut v1::HelloResponse,
    ) {
        let own = self.monitor.conditions();
        let shown = own.all().iter();
        let shown = shown.filter(|it| is_trusted || it.kind.prevents_takeover());
        monitor::wire::write(&shown.cloned().collect(), reply);
        if request.format_level == u32::from(Level::FIRST.0) {
            reply.fault = format!(
                "its atmd {SOFTWARE} cannot work beside 0.1.0: install 0.2.0 on every ATM first"
            );
            reply.vote_fault.clone_from(&reply.fault);
        }
    }

    /// While this is true, this ATM asks the leader to replace its old member.
    fn was_damaged(&self) -> bool {
        self.monitor
            .conditions()
            .text_of(Kind::DataDamaged)
            .is_some()
    }

    /// Builds this ATM's Hello request.
    pub(crate) fn hello_request(&self, purpose: HelloPurpose) -> v1::HelloRequest {
        let member = self.participation.get().map(|part| &part.member);
        v1::HelloRequest {
            name: self.name.clone(),
            incarnation: self.incarnation.clone(),
            software: SOFTWARE.into(),
            format_level: Level::newest().0.into(),
            join: purpose == HelloPurpose::Join,
            last_log_index: None,
            group: member.map(Member::group).unwrap_or_default(),
            node: member.map_or(0, |member| member.node),
            start_count: self.start.number,
            start_id: self.start.mark.clone(),
            interfaces: self.ifaces.iter().map(iface_to).collect(),
            callee: String::new(),
            new_addresses: self.new_addresses.announced(),
            silences: self.replies.ask(),
            was_damaged: self.was_damaged(),
            is_stopping: self.stops.is_own(),
        }
    }

    /// Returns the member entry with which this ATM registers at startup.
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

    /// Returns true if the local replica contains this ATM's registration for the current run.
    pub(crate) fn is_registered(&self) -> bool {
        self.participation.get().is_some_and(|part| {
            let node = NodeId(part.member.node);
            let wanted = self.entry();
            part.state_machine
                .read_group(|state| state.members().get(&node) == Some(&wanted))
        })
    }

    /// Returns true if the latest membership in this ATM's log has another member at `address`.
    ///
    /// Raft uses that membership before it is applied. After a restart, this ATM may need a message
    /// from such a member to learn that the entry is committed.
    pub(crate) fn has_peer_in_log(&self, address: IpAddr) -> bool {
        self.participation.get().is_some_and(|part| {
            membership(&part.raft).nodes().any(|(_, atm)| {
                let at = atm.address.parse::<SocketAddr>();
                atm.name != self.name && at.is_ok_and(|at| at.ip() == address)
            })
        })
    }

    /// Returns true if `node` is a former member according to this ATM's state.
    pub(super) fn has_removed(&self, node: u64) -> bool {
        let part = self.participation.get();
        part.is_some_and(|part| part.state_machine.has_left(node))
    }

    /// Commits this ATM's registration for the current run. This succeeds only on the leader.
    pub(crate) async fn register(&self) {
        if let Some(part) = self.participation.get() {
            // A follower fails here, and registers through a Hello request to the leader instead.
            let _refused = part.register(NodeId(part.member.node), self.entry()).await;
        }
    }

    /// Returns the names and data directory IDs of the ATMs that are asking to join.
    pub(crate) fn waiting(&self) -> BTreeMap<String, String> {
        let mut waiting = self.waiting.lock();
        waiting.retain(|_, (_, at, _)| at.elapsed() < WAITS_FOR);
        let known = waiting.iter();
        known
            .map(|(name, (incarnation, ..))| (name.clone(), incarnation.clone()))
            .collect()
    }

    /// Returns true if the ATM `name` has asked to join because its data directory was damaged.
    pub(crate) fn replaces_damaged(&self, name: &str) -> bool {
        let waiting = self.waiting.lock();
        waiting.get(name).is_some_and(|(.., damaged)| *damaged)
    }
}

impl Participation {
    /// Commits a member's registration. This succeeds only on the leader.
    async fn register(&self, node: NodeId, member: MemberEntry) -> Result<(), Status> {
        let command = Command::Control(Control::Register { node, member });
        let write = self.raft.client_write(self.state_machine.stored(&command));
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

    /// Returns the node ID of the member with this data directory, or 0 if there is none.
    ///
    /// Only the committed membership is used, because a new leader could reassign an uncommitted
    /// ID. The founders are the exception: they need their IDs before they can commit anything.
    fn node_of(&self, incarnation: &str) -> u64 {
        let members = self.state_machine.members();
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

    /// Returns the node ID of a working leader, or 0. Unlike openraft's metrics, this excludes a
    /// leader that has long been silent or has lost its quorum.
    fn live_leader(&self) -> u64 {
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

    /// Checks whether a caller that claims membership has been removed or has an outdated data
    /// directory.
    fn member_status(&self, request: &v1::HelloRequest) -> v1::hello_response::MemberStatus {
        use v1::hello_response::MemberStatus;
        if request.group != self.member.group() || request.node == 0 {
            return MemberStatus::Unspecified;
        }
        if self.state_machine.has_left(request.node) {
            return MemberStatus::Removed;
        }
        let node = NodeId(request.node);
        let is_older = self.state_machine.read_group(|state| {
            state
                .roster()
                .is_old_copy(node, request.start_count, &request.start_id)
        });
        let is_shorter = request.last_log_index.is_some_and(|end| {
            let had = matched(&self.raft.metrics().borrow_watched(), request.node);
            had.is_some_and(|had| had > end)
        });
        if is_older || is_shorter {
            return MemberStatus::StaleData;
        }
        MemberStatus::Unspecified
    }

    /// Explains to the operator why the ATM `name` has not been admitted yet.
    fn join_refusal(&self, name: &str, was_damaged: bool) -> String {
        let is_configured = self.state_machine.read_group(|state| {
            let atms = state.current().map(|current| &current.config.atm_pool.atms);
            let mut atms = atms.into_iter().flatten();
            atms.any(|atm| atm.name() == name)
        });
        if !is_configured {
            return format!(
                "the configuration in force has no ATM {name}: add `AddAtm {name}` to its AtmPool and run `atmctl config apply`"
            );
        }
        let members = self.state_machine.members();
        if self.live_leader() == 0 {
            return "it has no leader: start the other ATMs with their data directories or, if these are lost, run `atmd \
                    --recover` on the last one"
                .to_owned();
        }
        if !was_damaged && members.values().any(|atm| atm.name == name) {
            return format!(
                "the group knows {name} by another data directory: move that back or, if it is lost, run `atmctl atm forget \
                 {name}`"
            );
        }
        "it is about to join".to_owned()
    }
}

impl LocalNode {
    /// Returns this ATM's identity and status. The leader also acts on a request to join or
    /// register. An unauthorized caller that does not know the cluster ID gets little more than the
    /// reason for its refusal.
    pub(super) async fn hello(
        &self,
        request: v1::HelloRequest,
        unauthorized: Option<Unauthorized>,
    ) -> Result<v1::HelloResponse, Status> {
        let part = self.participation.get();
        // Every server knows the cluster ID. An unauthorized caller that presents it may learn
        // its membership status, but cannot change anything.
        let wants_to_join = request.join && unauthorized.is_none();
        if unauthorized.is_none() && request.callee == self.name && request.name != self.name {
            self.new_addresses.receive(&request.new_addresses);
            self.is_reached.store(true, Ordering::Relaxed);
        }
        let is_authorized = unauthorized.is_none();
        if let Some(Unauthorized(refusal)) = unauthorized
            && part.is_none_or(|part| part.member.group() != request.group)
        {
            return Ok(v1::HelloResponse {
                name: self.name.clone(),
                node: part.map_or(0, |part| part.member.node),
                leader: part.map_or(0, Participation::live_leader),
                join_refusal: refusal,
                ..Default::default()
            });
        }
        // Read the tracked checks before the conditions, so that these are never older than the
        // check results.
        let mut tracked = self.monitor.tracked();
        if !is_authorized {
            tracked.clear();
        }
        let promoted = self.promoted.lock().clone();
        let (hears_tie_breaker, tie_breaker) =
            (self.tie_breaker.lock().as_ref()).map_or((false, None), |it| (it.answers, it.address));
        let mut reply = v1::HelloResponse {
            tracked,
            promoted: promoted.contains(&None),
            promoted_hosts: promoted
                .into_iter()
                .flatten()
                .filter(|_| is_authorized)
                .collect(),
            bgp: self.bgp().filter(|_| is_authorized),
            standby: self.migration.lock().clone(),
            name: self.name.clone(),
            digest: Bytes::copy_from_slice(&self.digest),
            incarnation: self.incarnation.clone(),
            reached: self.peer_table.reached().into_keys().collect(),
            is_stopping: self.stops.is_own(),
            hears_tie_breaker,
            ..Default::default()
        };
        let is_foreign = !request.group.is_empty()
            && part.is_some_and(|part| request.group != part.member.group());
        self.write_conditions(&request, is_authorized && !is_foreign, &mut reply);
        if is_authorized {
            reply.recent_clients.clone_from(&self.recent_clients.lock());
            reply.endpoints.clone_from(&self.endpoints.lock());
            reply.replied = self.replies.answer(&request.silences);
            reply.tie_breaker = tie_breaker.as_ref().map(address_to).unwrap_or_default();
        }
        let Some(part) = self.participation.get() else {
            // A start count above 1 means that this directory belongs to a member, so a new
            // cluster must not include it. The same holds for a damaged directory.
            if self.start.number > 1 || self.was_damaged() {
                reply.join_refusal = "it is returning to its group".to_owned();
            } else if self.is_founding() {
                reply.join_refusal = "it is about to found the group".to_owned();
            }
            return Ok(reply);
        };
        reply.node = part.member.node;
        reply.group = part.member.group();
        let unapplied = *self.unapplied_file.lock();
        reply.unapplied_file = unapplied.map(Bytes::from_owner).unwrap_or_default();
        if !is_foreign {
            reply.conflicts = self.conflicts.lock().clone();
        }
        // A yielding cluster does not report its leader. ATMs exit when they find another
        // cluster with a leader, so reporting it would stop the cluster that keeps the VIPs.
        if !is_foreign || self.yielded.lock().is_empty() {
            reply.leader = part.live_leader();
        }
        reply.member_status = part.member_status(&request).into();
        reply.caller_node = part.node_of(&request.incarnation);
        let members = part.state_machine.members();
        reply.members = members.values().map(|atm| atm.address.clone()).collect();
        let is_itself = members
            .get(&request.node)
            .is_some_and(|atm| atm.name == request.name);
        if is_authorized && is_itself && request.node == reply.caller_node {
            let (node, starts) = (NodeId(request.node), request.start_count);
            reply.caller_may_stop = self.stops.record(node, starts, request.is_stopping);
        }
        if wants_to_join && reply.caller_node == 0 {
            reply.join_refusal = part.join_refusal(&request.name, request.was_damaged);
            let asked = (
                request.incarnation,
                tokio::time::Instant::now(),
                request.was_damaged,
            );
            let mut waiting = self.waiting.lock();
            waiting.retain(|_, (_, at, _)| at.elapsed() < WAITS_FOR);
            let is_full = waiting.len() >= WAITING_MAX;
            // If several data directories ask to join under one name, the first has priority
            // until its request expires.
            match waiting.get_mut(&request.name) {
                Some(known) if known.0 != asked.0 => {}
                Some(known) => *known = asked,
                None if is_full => {
                    return Err(Status::resource_exhausted(
                        "too many ATMs are waiting to join",
                    ));
                }
                None => drop(waiting.insert(request.name, asked)),
            }
        } else if wants_to_join && request.node == reply.caller_node && is_itself {
            let node = NodeId(reply.caller_node);
            let member = MemberEntry {
                starts: request.start_count,
                start: request.start_id,
                software: request.software,
                reads: Level(u8::try_from(request.format_level).unwrap_or(u8::MAX)),
                name: request.name,
                ifaces: request.interfaces.into_iter().map(iface_from).collect(),
            };
            // A member that receives no appends keeps repeating its registration. Skip
            // duplicates so that the log does not grow.
            let known = part
                .state_machine
                .read_group(|state| state.members().get(&node) == Some(&member));
            if !known {
                self.peer_table.refresh();
                // Ignore errors, because a later response reports a rejected registration in
                // its member status.
                let _refused = part.register(node, member).await;
            }
        }
        (reply.applied_index, reply.format_level) = part
            .state_machine
            .read_at(|state, applied| (applied, state.level().0.into()));
        Ok(reply)
    }
}
