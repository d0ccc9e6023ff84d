//! The members' notebooks and the network between them, which moves one message at a time.
//!
//! A stream is a TCP connection: it keeps its order, and never reaches a later process of its
//! member. A page may also arrive as a datagram, at any time and any number of times.

use std::collections::BTreeSet;

use model::notes::{Collection, Item, Note, Notebook, Stamp, Streams, Voters};

use super::*;
use crate::EchoVoter;

/// The items of a batch, with its serial number and the version of its voters.
type Message = (u64, Vec<Item>, u64);

#[derive(Default)]
pub(super) struct Member {
    pub(super) notebook: Notebook,
    pub(super) is_down: bool,
    /// The messages that each broken stream to this process may still deliver.
    pub(super) late: Vec<VecDeque<Message>>,
}

/// The members as one ATM knows them. Those that are not in `voters` are learners.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Membership {
    pub(super) voters: Voters,
    pub(super) members: BTreeSet<usize>,
}

#[derive(Default)]
struct Link {
    messages: VecDeque<Message>,
    acknowledgements: VecDeque<u64>,
}

/// Stands in for the node, which sends its engine's notes to the members.
#[derive(Default)]
pub(super) struct Sender {
    pub(super) membership: Membership,
    /// The members whose kernels echo this ATM's notes.
    pub(super) echoing: Option<Vec<EchoVoter>>,
    streams: Streams,
    links: BTreeMap<usize, Link>,
    confirmed: u64,
    /// The ticket and the services of the running collection, and the members that have answered.
    wanted: Option<(u64, BTreeSet<VirtualServiceId>)>,
    collection: Option<(Collection, BTreeSet<usize>)>,
    /// The result of a collection that did not wait for the former owner to stop.
    pub(super) early: Option<(Vec<Note>, Stamp)>,
}

pub(super) fn node(member: usize) -> NodeId {
    NodeId(member as u64 + 1)
}

impl Membership {
    pub(super) fn of(members: usize) -> Self {
        let voters = Voters {
            version: 1,
            sets: vec![(0..members).map(node).collect()],
        };
        let members = (0..members).collect();
        Self { voters, members }
    }
}

impl Sender {
    pub(super) fn new(atm: usize, membership: Membership) -> Self {
        let mut sender = Self {
            membership,
            ..Self::default()
        };
        sender.streams.connect(node(atm));
        sender
    }
}

impl Atm {
    pub(super) fn request_checkpoint(&mut self) {
        let (version, echoing) = (self.sender.membership.voters.version, &self.sender.echoing);
        (self.rig.forwarder).request_checkpoint(version, echoing.clone());
        self.tick();
    }
}

impl Cluster {
    /// Queues an ATM's new notes for the members, and tells its engine what a majority has.
    pub(super) fn send_notes(&mut self, atm: usize) {
        let is_alone = self.is_alone();
        let it = &mut self.atms[atm];
        while it.rig.forwarder.has_notes() {
            let (mut batch, sender) = (it.rig.forwarder.take_notes(), &mut it.sender);
            if let Some((ticket, services)) = batch.wanted.take() {
                sender.wanted = Some((ticket, services.into_iter().collect()));
                sender.collection = None;
            }
            let (receivers, voters) = (sender.streams.receivers(&batch), batch.voters);
            for (_, link) in (sender.links.iter_mut()).filter(|it| receivers.contains(&node(*it.0)))
            {
                let message = (batch.serial, batch.items.clone(), voters);
                link.messages.push_back(message);
            }
            for item in batch.items {
                if let Item::Page(..) = item {
                    self.pages.push(item.clone());
                }
                self.members[atm]
                    .notebook
                    .write_own(item, voters, batch.serial);
            }
            sender.streams.acknowledge(node(atm), batch.serial);
            it.tick();
        }
        let sender = &mut it.sender;
        let shared = sender.streams.confirmed(&sender.membership.voters);
        let serial = match is_alone {
            true => sender.streams.position(node(atm)),
            false => shared,
        };
        if serial > sender.confirmed {
            self.members[atm].notebook.confirm(shared);
            sender.confirmed = serial;
            let rig = &mut it.rig;
            (rig.forwarder).confirm_notes(serial, is_alone, rig.now, &mut rig.out);
            it.tick();
            self.send_notes(atm);
        }
    }

    /// Returns whether one ATM of a pair is down, so that the other serves alone.
    fn is_alone(&self) -> bool {
        self.membership.members.len() == 2 && self.members[..2].iter().any(|it| it.is_down)
    }

    /// Connects the stream from an ATM to a member, or delivers its next message or answer. Returns
    /// false if there is nothing to do.
    pub(super) fn deliver(&mut self, atm: usize, member: usize) -> bool {
        let (it, to) = (&mut self.atms[atm], &mut self.members[member]);
        let sender = &mut it.sender;
        if member == atm || to.is_down || !sender.membership.members.contains(&member) {
            return false;
        }
        if let Some(link) = sender.links.get_mut(&member) {
            if let Some(serial) = link.acknowledgements.pop_front() {
                sender.streams.acknowledge(node(member), serial);
            } else if let Some((serial, items, voters)) = link.messages.pop_front() {
                (items.into_iter()).for_each(|item| to.notebook.write(item, voters));
                link.acknowledgements.push_back(serial);
            } else {
                return false;
            }
        } else {
            sender.links.insert(member, Link::default());
            sender.streams.connect(node(member));
            it.request_checkpoint();
        }
        self.send_notes(atm);
        true
    }

    /// Breaks the stream from an ATM to a member. What is in flight may still arrive.
    pub(super) fn break_stream(&mut self, atm: usize, member: usize) {
        let it = &mut self.atms[atm];
        if let Some(link) = it.sender.links.remove(&member) {
            self.members[member].late.push(link.messages);
            it.sender.streams.disconnect(node(member));
            it.request_checkpoint();
        }
    }

    /// Delivers the next message of one of the broken streams to a member.
    pub(super) fn deliver_late(&mut self, member: usize, stream: usize) {
        let Member { notebook, late, .. } = &mut self.members[member];
        late.retain(|it| !it.is_empty());
        let stream = stream.checked_rem(late.len());
        if let Some((_, items, voters)) = stream.and_then(|it| late[it].pop_front()) {
            (items.into_iter()).for_each(|item| notebook.write(item, voters));
        }
    }

    /// Ends a member's process, and so its memory.
    pub(super) fn forget(&mut self, member: usize) {
        for other in 0..self.members.len() {
            if other < self.atms.len() {
                self.break_stream(other, member);
            }
            if member < self.atms.len() {
                self.break_stream(member, other);
            }
        }
        let is_down = self.members[member].is_down;
        self.members[member] = Member {
            is_down,
            ..Member::default()
        };
    }

    /// Lets an ATM learn of the present members.
    pub(super) fn follow_members(&mut self, atm: usize) {
        if self.atms[atm].sender.membership != self.membership {
            for member in 0..self.members.len() {
                if !self.membership.members.contains(&member) {
                    self.break_stream(atm, member);
                }
            }
            let it = &mut self.atms[atm];
            (it.sender.membership, it.sender.collection) = (self.membership.clone(), None);
            it.request_checkpoint();
        }
    }

    /// Adds a member's answer to an ATM's collection. Returns false if that needs no such answer.
    pub(super) fn answer(&mut self, atm: usize, member: usize) -> bool {
        if self.atms[atm].sender.wanted.is_some() {
            // The log has given it the address, and so all earlier changes of the members.
            self.follow_members(atm);
        }
        let (is_alone, members) = (self.is_alone(), &self.members);
        let sender = &mut self.atms[atm].sender;
        let Some((ticket, services)) = sender.wanted.clone() else {
            return false;
        };
        let Membership { voters, .. } = &sender.membership;
        let begin = || (Collection::new(services.clone(), voters.clone()), [].into());
        let (collection, answered) = sender.collection.get_or_insert_with(begin);
        let is_asked = |it: &usize| sender.membership.members.contains(it) && !members[*it].is_down;
        let before = answered.len();
        for from in [atm, member].into_iter().filter(is_asked) {
            if answered.insert(from) {
                collection.add(node(from), members[from].notebook.read(&services));
            }
        }
        let all = || sender.membership.members.iter().copied();
        let has_waited = all().filter(is_asked).all(|it| answered.contains(&it));
        let is_over = collection.is_complete(all().map(node))
            || (has_waited && (collection.has_quorum() || is_alone));
        if !is_over {
            return answered.len() > before;
        }
        let collected = sender.collection.take().unwrap().0.finish();
        let collected = sender.early.take().unwrap_or(collected);
        sender.wanted = None;
        self.atms[atm]
            .rig
            .forwarder
            .inherit_notes(ticket, collected);
        self.atms[atm].tick();
        self.send_notes(atm);
        true
    }

    /// Returns what all members have now.
    pub(super) fn all_notes(&self) -> (Vec<Note>, Stamp) {
        let services = BTreeSet::from_iter(self.state.services().keys().copied());
        let mut collection = Collection::new(services.clone(), self.membership.voters.clone());
        for member in &self.membership.members {
            collection.add(
                node(*member),
                self.members[*member].notebook.read(&services),
            );
        }
        collection.finish()
    }

    /// Returns whether the members without a note of `key` are enough to end a collection.
    pub(super) fn may_collect_without(&self, key: ConnectionKey) -> bool {
        let (services, members) = (BTreeSet::from([key.service]), &self.membership.members);
        let mut collection = Collection::new(services.clone(), self.membership.voters.clone());
        for member in members {
            let answer = self.members[*member].notebook.read(&services);
            let has_note = answer.iter().any(|(item, _)| match item {
                Item::Page(_, notes) => notes.iter().any(|it| it.key == key),
                Item::Mark(..) => false,
            });
            if !has_note {
                collection.add(node(*member), answer);
            }
        }
        collection.is_complete(members.iter().copied().map(node))
    }

    /// Delivers all of an ATM's notes, and all answers to it. Returns false if there were none.
    pub(super) fn exchange(&mut self, atm: usize) -> bool {
        self.follow_members(atm);
        self.send_notes(atm);
        let mut is_busy = false;
        while (0..self.members.len()).any(|it| self.deliver(atm, it) || self.answer(atm, it)) {
            is_busy = true;
        }
        is_busy
    }
}
