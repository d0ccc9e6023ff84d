//! Drives [`model::placement`]: collects the other ATMs' reports, proposes moves while this ATM is
//! active, and decides which shared addresses it announces (ADR-0040).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use model::Instant;
use model::address_groups::AddressGroup;
use model::command::{Command, Control, Response};
use model::health::EventKind;
use model::ids::Epoch;
use model::placement::{Candidate, Placement, PoolOrder, Reason, Report};
use model::state::State;
use openraft::async_runtime::WatchReceiver;
use proto::peer::v1;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use crate::cluster::Node;
use crate::cluster::peer::local_node::HelloPurpose;
use crate::vip::bgp;

/// The pause between two requests for the reports. It delays a move after a failed check.
const ASK_INTERVAL: Duration = Duration::from_millis(200);

/// The interval at which the lease and the faults are read, because they wake no task.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The time for which the groups of one version are reused. They change without a version only when
/// the last connections of an earlier one end, and deriving them takes a pass over all offers.
const GROUPS_FOR: Duration = Duration::from_secs(1);

/// The timeout for a proposal. The next pass repeats it if it is still needed.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The longest wait for a planned move. It covers an election and the lease wait after it.
const MOVE_TIMEOUT: Duration = Duration::from_secs(4);

/// The most virtual hosts that one event names.
const LISTED_MAX: usize = 4;

/// An ATM's report, and whether it is shutting down.
type Reply = (Report, bool);

/// The latest reply of each ATM that has been asked, or `None` if it has not replied.
type Replies = BTreeMap<String, Option<Reply>>;

/// The parts of the state and the replies from which one pass decides.
struct Situation {
    groups: Arc<[AddressGroup]>,
    candidates: Vec<Candidate>,
    pool: PoolOrder,
    /// False while a candidate has neither replied nor failed to.
    is_complete: bool,
}

struct Driver {
    node: Arc<Node>,
    rules: Placement,
    /// True while this ATM needs the reports of the others.
    needs_replies: watch::Sender<bool>,
    replies: watch::Receiver<Replies>,
}

/// Places addresses until the task is aborted. It sleeps while the cluster has no node leases.
pub(crate) async fn run(node: Arc<Node>) {
    let (needs_replies, is_needed) = watch::channel(false);
    let (sender, replies) = watch::channel(Replies::new());
    let driver = Driver {
        node: Arc::clone(&node),
        rules: Placement::default(),
        needs_replies,
        replies,
    };
    tokio::join!(driver.run(), ask(&node, is_needed, &sender));
}

/// Lets this stopping ATM's addresses and traffic move to the others, and gives up its lease.
pub(crate) async fn leave(node: &Node) {
    // After Raft has failed, this ATM would never see its addresses move or its lease close.
    let has_raft = node.raft.metrics().borrow_watched().running_state.is_ok();
    if !has_raft || !node.read(State::has_node_leases) {
        return;
    }
    if node.is_forwarding() && !await_vacated(node, &node.local.name).await {
        warn!("stopping before another ATM has taken over all addresses");
    }
    bgp::drain(node).await;
    node.release_lease().await;
}

/// Waits until the ATM `name` holds no address, or no other ATM could take it. Returns false after
/// [`MOVE_TIMEOUT`].
pub(crate) async fn await_vacated(node: &Node, name: &str) -> bool {
    await_state(node, |state| {
        let mut others = state.node_leases().filter(|it| it.name != name);
        let has_successor = others.any(|it| {
            !it.is_revoked
                && state.ineligibility(&it.name).is_none()
                && !node.local.stops.contains(it.node)
        });
        let mut addresses = state
            .address_groups()
            .into_iter()
            .flat_map(|it| it.addresses);
        !has_successor || addresses.all(|it| state.holder_of(it).is_some_and(|it| it.name != name))
    })
    .await
}

/// Waits until the ATM `name` holds the default group, for at most [`MOVE_TIMEOUT`].
pub(crate) async fn await_default_group(node: &Node, name: &str) {
    await_state(node, |state| {
        let groups = state.address_groups().into_iter();
        let mut addresses = groups
            .filter(AddressGroup::is_default)
            .flat_map(|it| it.addresses);
        addresses.all(|it| state.holder_of(it).is_some_and(|it| it.name == name))
    })
    .await;
}

async fn await_state(node: &Node, is_done: impl Fn(&State) -> bool) -> bool {
    let done = async {
        while node.read(|state| state.has_node_leases() && !is_done(state)) {
            sleep(POLL_INTERVAL / 5).await;
        }
    };
    timeout(MOVE_TIMEOUT, done).await.is_ok()
}

/// Keeps `replies` up to date while they are needed, and empty otherwise.
async fn ask(node: &Node, mut is_needed: watch::Receiver<bool>, replies: &watch::Sender<Replies>) {
    while is_needed.wait_for(|it| *it).await.is_ok() {
        let peers = node.peers.now();
        let asking = peers.iter().map(|peer| async move {
            loop {
                let reply = peer.hello(&node.local, HelloPurpose::Query).await.ok();
                let reply = reply.filter(|it| it.group == node.group).map(|it| {
                    let report = report(it.fault, it.has_failed, &it.tracked);
                    (report, it.is_stopping)
                });
                replies.send_modify(|all| drop(all.insert(peer.name.clone(), reply)));
                sleep(ASK_INTERVAL).await;
            }
        });
        let has_other_peers = || {
            let now = node.peers.now();
            let addresses = now.iter().map(|it| (&it.name, &it.address));
            !addresses.eq(peers.iter().map(|it| (&it.name, &it.address)))
        };
        let changed = async {
            loop {
                sleep(ASK_INTERVAL).await;
                if has_other_peers() || !*is_needed.borrow() {
                    break;
                }
            }
        };
        tokio::select! {
            _ = join_all(asking), if !peers.is_empty() => {}
            () = changed => {}
        }
        replies.send_replace(Replies::new());
    }
}

fn report(fault: String, has_failed: bool, checks: &[v1::TrackedCheck]) -> Report {
    let names = |is_in: fn(&v1::TrackedCheck) -> bool| -> BTreeSet<String> {
        let found = checks.iter().filter(|it| is_in(it));
        found.map(|it| it.name.clone()).collect()
    };
    Report {
        is_fit: fault.is_empty(),
        failure: has_failed.then_some(fault),
        passing: names(v1::TrackedCheck::passes),
        failing: names(v1::TrackedCheck::is_down),
    }
}

impl Driver {
    async fn run(mut self) {
        let mut states = self.node.state_machine.watch();
        let mut groups = Arc::<[AddressGroup]>::default();
        let mut derived: Option<(u64, Instant)> = None;
        loop {
            let now = self.node.clock.now();
            let situation = self.node.read(|state| {
                let version = state.generation();
                let is_fresh = derived.is_some_and(|(of, until)| of == version && now < until);
                if !is_fresh && state.has_node_leases() {
                    (groups, derived) = (
                        state.address_groups().into(),
                        Some((version, now + GROUPS_FOR)),
                    );
                }
                self.observe(state, &groups)
            });
            let lease = self.node.lease.current().filter(|_| self.node.is_active());
            let epoch = lease.filter(|_| situation.is_some()).map(|it| it.epoch);
            let is_doubtful = self.choose_announced(situation.as_ref());
            let is_needed = is_doubtful || epoch.is_some();
            self.needs_replies
                .send_if_modified(|it| std::mem::replace(it, is_needed) != is_needed);
            match situation.as_ref().zip(epoch) {
                Some((situation, epoch)) => self.place(situation, epoch).await,
                None => self.rules = Placement::default(),
            }
            tokio::select! {
                biased;
                Ok(()) = states.changed() => {}
                Ok(()) = self.replies.changed() => {}
                () = sleep(POLL_INTERVAL), if situation.is_some() => {}
                else => return,
            }
        }
    }

    fn observe(&self, state: &State, groups: &Arc<[AddressGroup]>) -> Option<Situation> {
        let config = &state.current()?.config;
        if !state.has_node_leases() || !config.needs_node_leases() {
            return None;
        }
        let (node, replies) = (&self.node, self.replies.borrow());
        let (own, mut is_complete) = (node.own_lease(state), true);
        let leases = state.node_leases().filter(|lease| !lease.is_revoked);
        let candidates = leases.map(|lease| {
            let is_own = own == Some(lease.epoch);
            is_complete &=
                replies.contains_key(&lease.name) || node.peers.named(&lease.name).is_none();
            let reply = match is_own {
                true => Some(self.own_reply()),
                false => replies.get(&lease.name).cloned().flatten(),
            };
            let is_stopping = reply.as_ref().is_some_and(|(_, is_stopping)| *is_stopping);
            let mut atms = config.atm_pool.atms.iter();
            let is_listed = atms.any(|atm| atm.host.to_string() == lease.name);
            Candidate {
                name: lease.name.clone(),
                lease: lease.epoch,
                is_active: is_own && node.is_active(),
                is_leaving: is_stopping || !is_listed || state.ineligibility(&lease.name).is_some(),
                report: reply.map(|(report, _)| report),
            }
        });
        let candidates = candidates.collect();
        let atms = config.atm_pool.atms.iter();
        Some(Situation {
            groups: Arc::clone(groups),
            candidates,
            pool: PoolOrder {
                atms: atms.map(|atm| atm.host.to_string()).collect(),
                preempt: config.atm_pool.preempt,
            },
            is_complete,
        })
    }

    fn own_reply(&self) -> Reply {
        let (readiness, stops) = (&self.node.local.readiness, &self.node.local.stops);
        let (checks, has_failed) = (readiness.tracked().checks, readiness.failure().is_some());
        let fault = readiness.fault().unwrap_or_default();
        (report(fault, has_failed, &checks), stops.is_own())
    }

    /// Publishes the shared addresses that this ATM should announce. Returns true if that depends
    /// on the other ATMs.
    fn choose_announced(&self, situation: Option<&Situation>) -> bool {
        let node = &self.node;
        let Some(situation) = situation else {
            return false;
        };
        let mut candidates = situation.candidates.iter();
        let own = candidates.find(|it| it.name == node.local.name);
        let before = node.shared_announced.borrow().clone();
        let (mut announced, mut is_doubtful) = (BTreeSet::<IpAddr>::new(), false);
        for group in situation.groups.iter() {
            let Some(own) = own.filter(|own| !own.is_leaving) else {
                break;
            };
            if !group.is_shared {
                // An address that was shared keeps its routes until it has moved.
                announced.extend(group.addresses.intersection(&before));
                continue;
            }
            let does_now = !group.addresses.is_disjoint(&before);
            let is_fit = own.is_fit_for(group);
            is_doubtful |= !is_fit;
            let announces = match is_fit || situation.is_complete {
                true => own.announces(group, does_now, &situation.candidates),
                false => does_now,
            };
            announced.extend(group.addresses.iter().filter(|_| announces));
        }
        if announced != before {
            node.shared_announced.send_replace(announced);
        }
        is_doubtful
    }

    /// Proposes a move for each group that is not where it should be.
    async fn place(&mut self, situation: &Situation, epoch: Epoch) {
        let Situation {
            groups, candidates, ..
        } = situation;
        self.rules.retain(groups);
        let mut moves = Vec::new();
        for group in groups.iter() {
            if !situation.is_complete && !group.is_default() && !group.is_shared {
                continue;
            }
            let places = self.node.read(|state| places(state, group));
            let is_open = |lease: &Epoch| candidates.iter().any(|it| it.lease == *lease);
            // The group's parts may be on different ATMs after a change of the configuration.
            let holder = places
                .values()
                .filter_map(|it| Some(it.as_ref()?.0))
                .find(is_open);
            let now = self.node.clock.now();
            let choice = self
                .rules
                .choose(group, holder, candidates, &situation.pool, now);
            let Some(to) = choice.as_ref().map(|(to, _)| to.lease).or(holder) else {
                continue;
            };
            let misplaced = places.iter();
            let misplaced = misplaced.filter(|(_, place)| **place != Some((to, group.is_shared)));
            let addresses: Vec<IpAddr> = misplaced.map(|(address, _)| *address).collect();
            if !addresses.is_empty() {
                let command = Command::Control(Control::Move {
                    epoch,
                    addresses,
                    to,
                    is_shared: group.is_shared,
                });
                let proposal = self.node.propose(&command, PROPOSAL_TIMEOUT);
                moves.push(async move { (group, holder, choice, proposal.await) });
            }
        }
        let mut has_failed = false;
        for (group, holder, choice, outcome) in join_all(moves).await {
            match (outcome, choice) {
                (outcome @ (Ok((Response::Refused(_), _)) | Err(_)), _) => {
                    debug!(?outcome, "addresses not moved");
                    has_failed = true;
                }
                (Ok(_), Some((to, why))) => {
                    let from = candidates.iter().find(|it| Some(it.lease) == holder);
                    self.record_move(group, from, to, &why);
                }
                (Ok(_), None) => {}
            }
        }
        if has_failed {
            sleep(POLL_INTERVAL).await;
        }
    }

    fn record_move(
        &mut self,
        group: &AddressGroup,
        from: Option<&Candidate>,
        to: &Candidate,
        why: &Reason,
    ) {
        if let (Some(from), Reason::Preferred) = (from, why) {
            let now = self.node.clock.now();
            self.rules
                .record_preemption(group, &from.name, &to.name, now);
        }
        // The event `active` covers the other groups.
        if group.is_default() || group.is_shared {
            return;
        }
        let names = group.virtual_hosts.iter().take(LISTED_MAX);
        let mut names: Vec<&str> = names.map(String::as_str).collect();
        names.extend((group.virtual_hosts.len() > LISTED_MAX).then_some("..."));
        let virtual_hosts = names.join(", ");
        info!(virtual_hosts, to = to.name, %why, "moving addresses");
        let from = from
            .map(|it| format!(" from {}", it.name))
            .unwrap_or_default();
        let text = format!("{virtual_hosts}{from} to {}: {why}", to.name);
        self.node.record_event(EventKind::AddressesMoved, text);
    }
}

/// Returns, for each address of `group`, the lease that holds it or is about to, and whether it is
/// shared then.
fn places(state: &State, group: &AddressGroup) -> BTreeMap<IpAddr, Option<(Epoch, bool)>> {
    let place = |address: IpAddr| {
        let (holder, is_shared) = state.holding(address)?.target();
        Some((holder?, is_shared))
    };
    group.addresses.iter().map(|it| (*it, place(*it))).collect()
}
