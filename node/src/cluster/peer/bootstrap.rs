//! Cluster bootstrap: founding a Raft cluster, joining one, and detecting removal from it
//! (ADR-0019).
//!
//! Invariant: a single ATM founds the cluster for all ATMs present, once every ATM of `AtmPool` has
//! said that it has no cluster, and a majority has the same configuration. The cluster gets a
//! unique ID, and members of other clusters are refused. A data directory always stays the same
//! member. Only after `atmd --found` does an ATM found a cluster without the others (ADR-0038).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use failover::members::PeerAddr;
use futures_util::future::join_all;
use model::level::{Level, UnknownLevel};
use proto::peer::v1;
use proto::peer::v1::hello_response::MemberStatus;
use tonic::Status;
use tracing::info;

use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind};
use crate::cluster::peer::identity::{DataDir, DataDirError, Member};
use crate::cluster::peer::local_node::{HelloPurpose, LocalNode};
use crate::cluster::peer::peers::{HelloResults, PeerClient, Peers};
use crate::cluster::raft::{Atm, LogStore};
use crate::timing::{TICK, next_poll};

/// The delay between two rounds of Hello requests.
const ROUND: Duration = Duration::from_millis(100);

/// The interval at which an unchanged "waiting" message is logged again.
const PROGRESS: Duration = Duration::from_secs(60);

/// A new cluster is abandoned if a majority has not joined within this time.
const GIVE_UP: Duration = Duration::from_secs(10);

/// An ATM waits this long for each ATM listed before it in `AtmPool`, and then founds the cluster
/// itself.
const STAND_IN: Duration = Duration::from_secs(2);

/// After this long without an append, the leader is presumed gone and a member asks its peers
/// whether it still belongs to the cluster.
pub(crate) const SILENCE: Duration = Duration::from_secs(2);

/// The reason why this ATM cannot take part in the cluster.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BootstrapError {
    /// The data directory is older than the state that the cluster has recorded for this member.
    #[error(
        "{peer} says that this ATM's data directory is an older copy: it may lack votes and entries that it acknowledged; move it away, run \
         `atmctl atm forget {name}` and start again"
    )]
    OldCopy {
        /// The peer that reported the problem.
        peer: String,
        /// This ATM's name.
        name: String,
    },
    /// Another host runs with the same data directory.
    #[error(
        "this host is a clone: the ATM {name} runs at {address} with the same data directory; to \
         add an ATM, move the directory away here, and give this host its own name and `AddAtm` \
         line"
    )]
    Cloned { name: String, address: IpAddr },
    /// The data directory belongs to a different cluster.
    #[error(
        "the data directory belongs to another group than {peer}; set data_dir to the directory of this group, or move it away"
    )]
    OtherGroup { peer: String },
    /// The cluster uses a format level that this version cannot read.
    #[error("{peer} belongs to a group that this version of atmd cannot take part in")]
    Newer {
        peer: String,
        #[source]
        source: UnknownLevel,
    },
    /// This ATM was removed from the cluster, and restarts with an empty data directory.
    #[error("this ATM has left the group; it waits to be admitted again")]
    Left,
    /// The bootstrap of this data directory's cluster never completed.
    #[error("cluster bootstrap never completed; restarting with an empty data directory")]
    NeverStarted,
    /// The host got its address only after the interfaces were chosen and opened.
    #[error("the address of this ATM has arrived; starting again")]
    AddressArrived,
    /// The data directory cannot be updated.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

/// Returns a notice for each configured ATM that is a member of another cluster.
fn find_other_groups(member: &Member, replies: HelloResults) -> Vec<Finding> {
    let others = replies.into_iter().filter(|(_, reply)| {
        let reply = reply.as_ref();
        reply.is_ok_and(|reply| reply.node != 0 && reply.group != member.group())
    });
    others
        .map(|(other, _)| Finding::new(other.name, ""))
        .collect()
}

/// Creates the ID of a cluster founded at `unix_ms`. Older clusters sort first, which breaks the
/// tie when two clusters serve the same VIP.
pub(crate) fn new_group_id(unix_ms: u64, random: u64) -> Vec<u8> {
    [unix_ms.to_be_bytes(), random.to_be_bytes()].concat()
}

/// The founding members of a new cluster, keyed by node ID. Empty if the cluster already exists.
pub(crate) type Founders = BTreeMap<u64, Atm>;

impl LocalNode {
    /// Asks the peers once whether this member may rejoin after a restart. Unreachable peers do not
    /// prevent it from rejoining.
    pub(crate) async fn check_return(
        &self,
        member: &Member,
        peers: &Peers,
        store: &LogStore,
    ) -> Result<(), BootstrapError> {
        let request = v1::HelloRequest {
            group: member.group(),
            node: member.node,
            last_log_index: Some(store.last_index()),
            ..self.hello_request(HelloPurpose::Query)
        };
        let replies = peers.ask(&request).await;
        let is_unknown = is_unknown(member, &replies);
        for (other, reply) in replies {
            let Ok(reply) = reply else { continue };
            self.check_member_status(member, &other, &reply, store)?;
        }
        // This ATM either founded a cluster that never started, or was admitted but dropped before
        // it received any entry.
        if store.is_empty() && is_unknown {
            return Err(BootstrapError::NeverStarted);
        }
        Ok(())
    }

    fn check_member_status(
        &self,
        member: &Member,
        other: &PeerClient,
        reply: &v1::HelloResponse,
        store: &LogStore,
    ) -> Result<(), BootstrapError> {
        if reply.group.is_empty() {
            return Ok(());
        }
        let peer = other.name.clone();
        if reply.group != member.group() {
            if reply.leader == 0 {
                return Ok(());
            }
            // If no other ATM depends on this log, two clusters were founded concurrently and this
            // ATM's cluster never started.
            return Err(if store.has_promised_nothing(member.node) {
                BootstrapError::NeverStarted
            } else {
                BootstrapError::OtherGroup { peer }
            });
        }
        check_level(other, reply)?;
        match reply.member_status() {
            MemberStatus::Removed if self.is_removed(member, reply) => Err(BootstrapError::Left),
            MemberStatus::StaleData => Err(BootstrapError::OldCopy {
                peer,
                name: self.name.clone(),
            }),
            MemberStatus::Removed | MemberStatus::Unspecified => Ok(()),
        }
    }

    /// Waits until an existing cluster admits this ATM, or founds a new cluster. `atms` lists all
    /// ATMs in the order of the configuration file. `find_vip_owner` checks whether another host
    /// already answers for a VIP, and if so returns a message that names the host and the remedy.
    pub(crate) async fn find_group<F: Future<Output = Option<String>>>(
        &self,
        atms: &[PeerAddr],
        peers: &Peers,
        data: &mut DataDir,
        find_vip_owner: impl Fn() -> F,
        create_group_id: impl Fn() -> Vec<u8>,
    ) -> Result<(Member, Founders), BootstrapError> {
        let majority = atms.len() / 2 + 1;
        let (mut logged_at, mut logged) = (None::<tokio::time::Instant>, String::new());
        let mut complete = None::<tokio::time::Instant>;
        loop {
            let mut founders = BTreeMap::from([(self.name.clone(), self.incarnation.clone())]);
            let mut missing = Vec::new();
            let mut has_group = false;
            let (mut without_group, mut unlisted) = (1, BTreeSet::new());
            for (other, reply) in peers.hello(self, HelloPurpose::Join).await {
                let reply = match reply {
                    Ok(reply) => reply,
                    Err(status) => {
                        let why = reason(&status);
                        missing.push(format!("{} does not answer ({why})", other.name));
                        continue;
                    }
                };
                if !reply.group.is_empty() {
                    let level = check_level(&other, &reply)?;
                    if reply.leader != 0 {
                        data.note_group()?;
                    }
                    if reply.caller_node != 0 {
                        let member = Member::new(reply.caller_node, &reply.group, level);
                        return Ok((member, Founders::new()));
                    }
                    self.peer_hint.learn(reply.applied_index, &reply.members);
                    let is_unlisted = |it: &String| atms.iter().all(|atm| atm.address != *it);
                    unlisted.extend(
                        reply
                            .members
                            .into_iter()
                            .filter(is_unlisted)
                            .take(conf::ATMS_MAX),
                    );
                    has_group = true;
                    missing.push(format!(
                        "{} has a group: {}",
                        other.name, reply.join_refusal
                    ));
                    continue;
                }
                // The peer has refused this host or is still rejoining, so its response is
                // incomplete.
                if !reply.join_refusal.is_empty() {
                    if reply.leader != 0 {
                        data.note_group()?;
                    }
                    has_group |= reply.node != 0;
                    missing.push(format!("{} says: {}", other.name, reply.join_refusal));
                    continue;
                }
                without_group += 1;
                let is_same = reply.digest[..] == self.digest;
                let differs = (!is_same).then_some("");
                self.monitor
                    .set_subject(Kind::FilesDiffer, &other.name, differs);
                if is_same {
                    founders.insert(other.name, reply.incarnation);
                } else {
                    missing.push(format!("{} has a different configuration", other.name));
                }
            }
            // Only the leader admits, and this ATM's file may not name it.
            join_all(unlisted.into_iter().map(|address| {
                let name = String::new();
                peers.ask_at(
                    PeerAddr { name, address },
                    self.hello_request(HelloPurpose::Join),
                )
            }))
            .await;
            // Wait for all ATMs: one that has not answered may be serving the VIPs in an existing
            // cluster, which the others should join. A majority is not enough, because new hosts
            // can outnumber that cluster.
            let is_ready = if data.founds_alone() {
                founders.retain(|name, _| *name == self.name);
                !has_group
            } else {
                without_group == atms.len() && founders.len() >= majority
            };
            if !is_ready || data.joins_only() {
                complete = None;
                self.set_founding(false);
            } else if self.is_founding() {
                return Ok(self.found(atms, &founders, &create_group_id()));
            } else {
                let since = complete.get_or_insert_with(tokio::time::Instant::now);
                let before_me = atms.iter().take_while(|atm| atm.name != self.name);
                let before_me = before_me.filter(|atm| founders.contains_key(&atm.name));
                let rank = u32::try_from(before_me.count()).unwrap_or(u32::MAX);
                if since.elapsed() >= STAND_IN * rank {
                    match find_vip_owner().await {
                        // Declare the intention, and ask again. Of two ATMs that do so at the same
                        // time, at least one sees the other's, however slow either is.
                        None => {
                            self.set_founding(true);
                            continue;
                        }
                        // The VIP may belong to an older cluster whose ATMs are not in the
                        // configuration file.
                        Some(who) => {
                            missing.push(who);
                            // Restart the delay, so that ATMs earlier in `AtmPool` still go first
                            // once the VIP is free.
                            complete = None;
                        }
                    }
                }
            }
            if missing.is_empty() && data.joins_only() {
                missing.push("no ATM has a group".to_owned());
            }
            let missing = missing.join("; ");
            let is_news = missing != logged || logged_at.is_none_or(|at| at.elapsed() > PROGRESS);
            if is_news && !missing.is_empty() {
                if has_group {
                    info!(missing, "waiting to join the group");
                } else if data.joins_only() {
                    info!(
                        missing,
                        "waiting for the group; if it is gone for good, move the data directory away, \
                         and with `bootstrap = false` run `atmd --found` on one ATM"
                    );
                } else {
                    let have = founders.len();
                    info!(have, need = atms.len(), missing, "waiting for all ATMs");
                }
                logged_at = Some(tokio::time::Instant::now());
                logged = missing;
            }
            tokio::time::sleep(ROUND).await;
        }
    }

    /// Builds the initial membership. `founders` maps ATM names to data directory IDs.
    fn found(
        &self,
        atms: &[PeerAddr],
        founders: &BTreeMap<String, String>,
        group: &[u8],
    ) -> (Member, Founders) {
        let members = (1..).zip(atms).filter_map(|(id, peer_addr)| {
            let incarnation = founders.get(&peer_addr.name)?.clone();
            Some((id, Atm::new(peer_addr, incarnation)))
        });
        let members: Founders = members.collect();
        let me = members.iter().find(|(_, atm)| atm.name == self.name);
        let me = me.map_or(0, |(id, _)| *id);
        (Member::new(me, group, Level::FIRST), members)
    }

    /// Registers this start with the cluster, then monitors the membership. Returns only when this
    /// ATM can no longer be a member. `unknown` lists the ATMs that only the local file names.
    pub(crate) async fn monitor_membership(
        &self,
        member: &Member,
        node: &Node,
        unknown: &[PeerAddr],
    ) -> BootstrapError {
        let (peers, raft, lease, store) = (&node.peers, &node.raft, &node.lease, &node.store);
        let mut is_registered = false;
        let mut last_contact = tokio::time::Instant::now();
        let mut last_append = None;
        let mut surveyed = last_contact;
        loop {
            let is_calm = is_registered && last_contact.elapsed() < SILENCE;
            next_poll(&*lease.clock, if is_calm { TICK } else { ROUND }).await;
            let appended = lease.last_append();
            if appended != last_append || raft.is_leader() {
                (last_append, last_contact) = (appended, tokio::time::Instant::now());
            }
            is_registered |= self.is_registered();
            if surveyed.elapsed() >= SILENCE {
                let mut foreign = Vec::new();
                let known = self.peer_table.statuses();
                // The peer table has the same replies, but only those of this cluster's members.
                let is_whole = known.len() == peers.now().len()
                    && !known.iter().any(|reply| self.is_removed(member, reply));
                if raft.is_leader() && !is_whole {
                    // The request also confirms to a moved ATM that the cluster expects it at its
                    // new address. A leader that was cut off may have been removed by force.
                    let replies = peers.hello(self, HelloPurpose::Query).await;
                    if answers(&replies).any(|reply| self.is_removed(member, reply)) {
                        return BootstrapError::Left;
                    }
                    foreign = find_other_groups(member, replies);
                } else if !raft.is_leader() && !is_registered {
                    self.ask_unknown_atms(member, peers, unknown).await;
                }
                self.monitor.observe(Kind::ForeignMember, foreign);
                surveyed = tokio::time::Instant::now();
            }
            if is_registered && (raft.is_leader() || last_contact.elapsed() < SILENCE) {
                continue;
            }
            let purpose = if is_registered {
                HelloPurpose::Query
            } else {
                self.register().await;
                HelloPurpose::Join
            };
            let replies = peers.hello(self, purpose).await;
            let is_unknown = is_unknown(member, &replies);
            for (other, reply) in replies {
                let Ok(reply) = reply else { continue };
                if let Err(error) = self.check_member_status(member, &other, &reply, store) {
                    return error;
                }
                if reply.group == member.group() {
                    self.peer_hint.learn(reply.applied_index, &reply.members);
                }
            }
            // The founder stopped before it initialized the cluster.
            if last_contact.elapsed() > GIVE_UP + SILENCE && is_unknown && store.is_empty() {
                return BootstrapError::NeverStarted;
            }
        }
    }

    /// Returns true if `reply` says that this member has been removed. If each ATM of a pair has
    /// removed the other by force, the one with the lower node ID stays.
    fn is_removed(&self, member: &Member, reply: &v1::HelloResponse) -> bool {
        reply.group == member.group()
            && reply.member_status() == MemberStatus::Removed
            && !(member.node < reply.node && self.has_removed(reply.node))
    }

    /// Fetches the current membership from ATMs that this member does not know. All its peers may
    /// have been replaced while it was down. In a cluster without certificates, it would then
    /// refuse the new members.
    async fn ask_unknown_atms(&self, member: &Member, peers: &Peers, unknown: &[PeerAddr]) {
        let request = self.hello_request(HelloPurpose::Query);
        let asked = unknown
            .iter()
            .map(|atm| peers.ask_at(atm.clone(), request.clone()));
        for reply in join_all(asked).await.into_iter().flatten() {
            if reply.group == member.group() {
                self.peer_hint.learn(reply.applied_index, &reply.members);
            }
        }
    }
}

/// Returns the responses of the peers that have answered.
fn answers(replies: &HelloResults) -> impl Iterator<Item = &v1::HelloResponse> {
    replies.iter().filter_map(|(_, reply)| reply.as_ref().ok())
}

/// Returns true if no peer knows this member and the peers that responded form a majority together
/// with this ATM. A peer that did not respond might know it.
fn is_unknown(member: &Member, replies: &HelloResults) -> bool {
    let is_majority = 1 + answers(replies).count() > replies.len().div_ceil(2);
    // Compare cluster IDs, because a cluster that was founded concurrently uses the same node IDs.
    let knows_member = |reply: &v1::HelloResponse| {
        reply.caller_node == member.node
            && (reply.group.is_empty() || reply.group == member.group())
    };
    is_majority && !answers(replies).any(knows_member)
}

/// Initializes Raft once a majority of all ATMs has joined the new cluster. At most one cluster can
/// reach that majority. Fails if no majority joins in time.
pub(crate) async fn found(
    node: &Node,
    atms: usize,
    members: Founders,
) -> Result<(), BootstrapError> {
    let begun = tokio::time::Instant::now();
    loop {
        let replies = node.peers.hello(&node.local, HelloPurpose::Query).await;
        let ready = answers(&replies).filter(|it| it.group == node.group);
        if (ready.count() + 1) * 2 > atms {
            break;
        }
        if begun.elapsed() > GIVE_UP {
            return Err(BootstrapError::NeverStarted);
        }
        tokio::time::sleep(ROUND / 4).await;
    }
    match node.raft.initialize(members).await {
        Ok(()) => info!("group founded"),
        Err(error) => info!(%error, "the group is already initialized"),
    }
    Ok(())
}

/// Returns the format level of the peer's cluster. Fails if this version cannot read it.
fn check_level(other: &PeerClient, reply: &v1::HelloResponse) -> Result<Level, BootstrapError> {
    let level = Level(u8::try_from(reply.format_level).unwrap_or(u8::MAX));
    level.check().map_err(|source| {
        let peer = other.name.clone();
        BootstrapError::Newer { peer, source }
    })
}

fn reason(status: &Status) -> &str {
    let message = status.message();
    if message.is_empty() {
        "unreachable"
    } else {
        message
    }
}
