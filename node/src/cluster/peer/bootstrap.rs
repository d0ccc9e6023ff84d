//! How a group comes to be, how an ATM finds its group, and how it notices that it belongs to it no
//! more.
//!
//! Invariant: a group is founded by one ATM, for all that are there, when a majority of AtmPool has
//! the same configuration. It gets a random identity, and whoever belongs to another group is
//! refused. A data directory is one member for ever.

use std::collections::BTreeMap;
use std::time::Duration;

use model::level::{Level, UnknownLevel};
use model::members::PeerAddr;
use prost::bytes::Bytes;
use proto::peer::v1;
use proto::peer::v1::hello_response::MemberStatus;
use tonic::Status;
use tracing::info;

use crate::cluster::lease::LeaseKeeper;
use crate::cluster::peer::identity::{DataDir, DataDirError, Member};
use crate::cluster::peer::local_node::{Asks, LocalNode};
use crate::cluster::peer::peers::{Other, Peers};
use crate::cluster::raft::{Atm, LogStore, Raft};

/// Pause between two rounds of introductions.
const ROUND: Duration = Duration::from_millis(100);

/// What this ATM waits for is said again after this.
const PROGRESS: Duration = Duration::from_secs(60);

/// A group is founded without ATMs that have not come by then; they are let in later.
const LATECOMERS: Duration = Duration::from_secs(1);

/// A group that no majority has joined by then is given up.
const GIVE_UP: Duration = Duration::from_secs(10);

/// Each ATM behind the first in AtmPool waits this much longer before it founds the group in the
/// first one's place.
const STAND_IN: Duration = Duration::from_secs(2);

/// A leader that was not heard for so long may be none, and a member that hears none asks whether
/// it still is one.
pub(crate) const SILENCE: Duration = Duration::from_secs(2);

/// An ATM that cannot take part.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BootstrapError {
    /// Its group knows more of it than it does itself.
    #[error(
        "{peer} says that this ATM's data directory is an older copy: it has forgotten what it promised; move it away, run \
         `atmctl atm forget {name}` and start again"
    )]
    OldCopy {
        /// Who says so.
        peer: String,
        /// Our name.
        name: String,
    },
    /// Ours belongs to another group.
    #[error(
        "the data directory belongs to another group than {peer}; set data_dir to the directory of this group, or move it away"
    )]
    OtherGroup {
        /// Who is in another group.
        peer: String,
    },
    /// The group writes what this version cannot read.
    #[error("{peer} belongs to a group that this version of atmd cannot take part in")]
    Newer {
        /// Who says so.
        peer: String,
        /// The group's level.
        #[source]
        source: UnknownLevel,
    },
    /// The data directory is of no use any more; this ATM begins anew with an empty one.
    #[error("this ATM has left the group; it waits until it is let in again")]
    Left,
    /// The group of the data directory never came to life.
    #[error("the group that this ATM belonged to never came to life; it begins anew")]
    Unborn,
    /// What has to be remembered cannot be.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

/// What the founder of a group needs of its host.
pub(crate) trait Founding {
    /// Who answers for a virtual address already, and what to do about it; `None`: nobody.
    async fn who_serves(&self) -> Option<String>;

    /// A random number.
    fn random(&self) -> u64;
}

/// How this ATM begins to take part.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Beginning {
    /// As a member of a group that is there.
    Member(Member),
    /// It founds the group, with these members.
    Founder(Member, BTreeMap<u64, Atm>),
}

impl LocalNode {
    /// A member asks once whether anything speaks against it; who is absent does not.
    pub(crate) async fn check_return(
        &self,
        member: &Member,
        peers: &Peers,
        store: &LogStore,
    ) -> Result<(), BootstrapError> {
        let asks = Asks::ToReturn(store.last_index());
        let request = v1::HelloRequest {
            group: member.group(),
            node: member.node,
            ..self.introduction(asks)
        };
        let replies = peers.ask(&request).await;
        let is_unknown = is_unknown(member, &replies);
        for (other, reply) in replies {
            let Ok(reply) = reply else { continue };
            self.check_standing(member, &other, &reply, store)?;
        }
        // Founder of a group that never was, or let in and gone before it had heard anything.
        if store.is_empty() && is_unknown {
            return Err(BootstrapError::Unborn);
        }
        Ok(())
    }

    fn check_standing(
        &self,
        member: &Member,
        other: &Other,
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
            // Two ATMs founded a group at once, and this one's never came to life.
            return Err(if store.has_promised_nothing(member.node) {
                BootstrapError::Unborn
            } else {
                BootstrapError::OtherGroup { peer }
            });
        }
        check_level(other, reply)?;
        match reply.member_status() {
            MemberStatus::Removed => Err(BootstrapError::Left),
            MemberStatus::StaleData => Err(BootstrapError::OldCopy {
                peer,
                name: self.name.clone(),
            }),
            MemberStatus::Unspecified => Ok(()),
        }
    }

    /// A first start: waits until the group lets this ATM in, or founds it. `atms` are all ATMs of
    /// the file, in its order.
    pub(crate) async fn find_group(
        &self,
        atms: &[PeerAddr],
        peers: &Peers,
        data: &mut DataDir,
        host: impl Founding,
    ) -> Result<Beginning, BootstrapError> {
        let majority = atms.len() / 2 + 1;
        let (mut said, mut told) = (None::<tokio::time::Instant>, String::new());
        let mut complete = None::<tokio::time::Instant>;
        loop {
            let mut founders = BTreeMap::from([(self.name.clone(), self.incarnation.clone())]);
            let mut missing = Vec::new();
            let mut has_group = false;
            for (other, reply) in peers.hello(self, Asks::ToTakePart).await {
                let reply = match reply {
                    Ok(reply) => reply,
                    Err(status) => {
                        let why = reason(&status);
                        missing.push(format!("{} does not answer ({why})", other.name));
                        continue;
                    }
                };
                if !reply.group.is_empty() {
                    check_level(&other, &reply)?;
                    if reply.leader != 0 {
                        data.note_group()?;
                    }
                    if reply.caller_node != 0 {
                        let level = Level(u8::try_from(reply.format_level).unwrap_or(u8::MAX));
                        let member = Member::new(reply.caller_node, &reply.group, level);
                        return Ok(Beginning::Member(member));
                    }
                    has_group = true;
                    missing.push(format!(
                        "{} has a group: {}",
                        other.name, reply.join_refusal
                    ));
                    continue;
                }
                // It does not know this host, and says little.
                if !reply.join_refusal.is_empty() {
                    if reply.leader != 0 {
                        data.note_group()?;
                    }
                    has_group |= reply.node != 0;
                    missing.push(format!("{} says: {}", other.name, reply.join_refusal));
                    continue;
                }
                let is_same = reply.digest[..] == self.digest;
                let notice = format!(
                    "{} has a different clusterserver.conf; make them equal",
                    other.name
                );
                self.note(&other.name, (!is_same).then_some(notice));
                if is_same {
                    founders.insert(other.name, reply.incarnation);
                } else {
                    missing.push(format!("{} has a different configuration", other.name));
                }
            }
            if has_group || data.joins_only() || founders.len() < majority {
                complete = None;
            } else {
                let since = complete.get_or_insert_with(tokio::time::Instant::now);
                let before_me = atms.iter().take_while(|atm| atm.name != self.name);
                let before_me = before_me.filter(|atm| founders.contains_key(&atm.name));
                let rank = u32::try_from(before_me.count()).unwrap_or(u32::MAX);
                let late = if founders.len() == atms.len() {
                    Duration::ZERO
                } else {
                    LATECOMERS
                };
                if since.elapsed() >= late + STAND_IN * rank {
                    match host.who_serves().await {
                        None => return Ok(self.found(atms, &founders, || host.random())),
                        // An old group, perhaps, which the file does not name.
                        Some(who) => missing.push(who),
                    }
                }
            }
            let missing = missing.join("; ");
            let is_news = missing != told || said.is_none_or(|at| at.elapsed() > PROGRESS);
            if is_news && !missing.is_empty() {
                if has_group {
                    info!(missing, "waiting to be let in");
                } else if data.joins_only() {
                    info!(
                        missing,
                        "waiting for the group; if it is gone for good, move the data directory away"
                    );
                } else {
                    let have = founders.len();
                    info!(
                        have,
                        need = majority,
                        missing,
                        "waiting for a majority of the ATMs"
                    );
                }
                said = Some(tokio::time::Instant::now());
                told = missing;
            }
            tokio::time::sleep(ROUND).await;
        }
    }

    /// The group of these founders: names and data directories.
    fn found(
        &self,
        atms: &[PeerAddr],
        founders: &BTreeMap<String, String>,
        random: impl Fn() -> u64,
    ) -> Beginning {
        let members = (1..).zip(atms).filter_map(|(id, peer_addr)| {
            let incarnation = founders.get(&peer_addr.name)?.clone();
            Some((id, Atm::new(peer_addr, incarnation)))
        });
        let members: BTreeMap<u64, Atm> = members.collect();
        let me = members.iter().find(|(_, atm)| atm.name == self.name);
        let me = me.map_or(0, |(id, _)| *id);
        let group = [random().to_be_bytes(), random().to_be_bytes()].concat();
        Beginning::Founder(Member::new(me, &group, Level::FIRST), members)
    }

    /// Sees to it that the group knows of this start, and returns when it wants this ATM no more.
    pub(crate) async fn attend(
        &self,
        member: &Member,
        peers: &Peers,
        (raft, lease, store): (&Raft, &LeaseKeeper, &LogStore),
    ) -> BootstrapError {
        let mut is_registered = false;
        let mut heard = tokio::time::Instant::now();
        let mut last_append = None;
        loop {
            tokio::time::sleep(ROUND).await;
            let appended = lease.last_append();
            if appended != last_append || raft.is_leader() {
                (last_append, heard) = (appended, tokio::time::Instant::now());
            }
            is_registered |= self.is_registered();
            if is_registered && heard.elapsed() < SILENCE {
                continue;
            }
            let asks = if is_registered {
                Asks::Nothing
            } else {
                self.register().await;
                Asks::ToTakePart
            };
            let replies = peers.hello(self, asks).await;
            let is_unknown = is_unknown(member, &replies);
            for (other, reply) in replies {
                let Ok(reply) = reply else { continue };
                if let Err(error) = self.check_standing(member, &other, &reply, store) {
                    return error;
                }
                if reply.group == member.group() {
                    self.peer_hint.learn(reply.applied_index, &reply.members);
                }
            }
            // Its founder has gone before the group was made.
            if heard.elapsed() > GIVE_UP + SILENCE && is_unknown && store.is_empty() {
                return BootstrapError::Unborn;
            }
        }
    }
}

/// Whether a majority, ourselves included, does not know this member. Who does not answer in time may.
fn is_unknown(member: &Member, replies: &[(Other, Result<v1::HelloResponse, Status>)]) -> bool {
    let nodes = replies.iter().filter_map(|(_, reply)| reply.as_ref().ok());
    let nodes = nodes.map(|reply| reply.caller_node);
    let strangers = 1 + nodes.clone().filter(|node| *node != member.node).count();
    let is_known = nodes.clone().any(|node| node == member.node);
    !is_known && strangers > replies.len().div_ceil(2)
}

/// Makes the group once a majority of all ATMs has joined it: two groups cannot both get there. One
/// that does not is given up.
pub(crate) async fn found(
    local_node: &LocalNode,
    peers: &Peers,
    raft: &Raft,
    atms: usize,
    (group, members): (Bytes, BTreeMap<u64, Atm>),
) -> Result<(), BootstrapError> {
    let begun = tokio::time::Instant::now();
    loop {
        let answers = peers.hello(local_node, Asks::Nothing).await.into_iter();
        let ready = answers.filter(|(_, reply)| {
            let reply = reply.as_ref();
            reply.is_ok_and(|reply| reply.group == group)
        });
        if (ready.count() + 1) * 2 > atms {
            break;
        }
        if begun.elapsed() > GIVE_UP {
            return Err(BootstrapError::Unborn);
        }
        tokio::time::sleep(ROUND / 4).await;
    }
    match raft.initialize(members).await {
        Ok(()) => info!("group founded"),
        Err(error) => info!(%error, "the group is there already"),
    }
    Ok(())
}

/// Whether this version can take part in the group of `other`.
fn check_level(other: &Other, reply: &v1::HelloResponse) -> Result<(), BootstrapError> {
    let level = Level(u8::try_from(reply.format_level).unwrap_or(u8::MAX));
    level.check().map(drop).map_err(|source| {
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
