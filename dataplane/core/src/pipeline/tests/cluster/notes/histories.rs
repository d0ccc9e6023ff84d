//! Checks with random event sequences that no connection is lost while a majority keeps its memory.
//!
//! The log and each stream of notes advance at their own pace. Streams break, and their messages
//! are lost or late. Old pages are repeated. Members restart, stay down, join and leave.

use model::notes::Voters;

use super::*;
use crate::pipeline::tests::cluster::history::History;
use crate::pipeline::tests::cluster::voters::node;

const STEPS: usize = 1500;
/// The numbers of ATMs and of voters: a pair, a pair with a witness, three, and five.
const SHAPES: [(usize, usize); 4] = [(2, 2), (2, 3), (3, 3), (3, 5)];
/// Passive checks would move a connection whose SYN is repeated.
const SCHEDULERS: [&str; 5] = [
    "wrr observe=none",
    "auto observe=none",
    "wlc observe=none",
    "maglev observe=none",
    "wrr observe=none sticky",
];

struct Run {
    history: History,
    /// The members that have lost their memory, or left, since all were last refilled.
    faults: usize,
    /// The fewest voters since then.
    fewest_voters: usize,
    /// The members whose messages are rarely delivered, as bits.
    far: usize,
    /// Set to let a successor collect while the former owner still serves.
    collects_early: bool,
}

impl Run {
    fn step(&mut self) {
        let history = &mut self.history;
        let (atms, member) = (history.cluster.atms.len(), history.below(5));
        let any = history.below(atms);
        let owner = history.cluster.owner().filter(|_| history.below(8) > 0);
        let (atm, is_rare) = (owner.unwrap_or(any), history.below(20) == 0);
        let is_near = is_rare || self.far & (1 << member) == 0;
        let is_slow = atm == history.slow && !is_rare;
        let choice = history.below(1000);
        if choice >= 920 {
            let (now, level) = (history.cluster.now, history.cluster.state.level());
            println!(
                "  event {choice}, ATM {atm} or {any}, member {member}, {now:?}, level {level}"
            );
        }
        match choice {
            0..350 => history.send(atm),
            350..700 if !is_near => {}
            350..450 => _ = history.cluster.deliver(atm, member),
            450..620 => while history.cluster.deliver(atm, member) {},
            620..700 => _ = history.cluster.answer(atm, member),
            700..740 if is_slow => {}
            700..740 => _ = history.cluster.propose(atm),
            740..790 => while history.cluster.apply(any) {},
            790..830 => _ = history.cluster.apply(atm),
            830..870 => history.cluster.supervise(),
            870..890 => history.cluster.pass(Duration::from_millis(15)),
            890..900 => history.cluster.follow_members(atm),
            900..910 => {
                let stream = history.below(8);
                history.cluster.deliver_late(member, stream);
            }
            910..920 => self.repeat_page(member),
            920..926 => history.cluster.break_stream(atm, member),
            926..940 => self.recover(),
            940..955 => history.pass(&[1, 2, 5]),
            955..958 => history.pass(&[20, 300, 900]),
            958..962 => history.change_servers(),
            962..965 => {
                let mut weights = [1; 3];
                weights[history.below(3)] = REMOVED;
                history.set_weights(weights);
                // A repeated SYN leaves a removed server.
                history.abandon_handshakes();
            }
            965..969 => history.lose_proposal(atm),
            969..971 => {
                let cluster = &mut history.cluster;
                cluster.atms[atm].load(&cluster.state, cluster.log.len());
                self.end_handshakes();
            }
            971..975 => self.change_members(member),
            // A joint configuration is usually over before any note has moved.
            975..978 => (0..2).for_each(|_| self.change_members(member)),
            978..984 => self.crash(member, any),
            984..990 => self.crash(atm, any),
            990..995 => self.share_address(),
            _ => self.move_address(any),
        }
        self.history.check();
        if choice < 350 {
            self.check_notes();
        }
        // Such an ATM may lag behind a move, which then ends its hashed entries.
        let is_sharing = |it: &Atm| it.rig.forwarder.pipeline.routing.table.has_ecmp;
        if self.history.cluster.atms.iter().any(is_sharing) {
            self.end_handshakes();
        }
    }

    /// Checks what a successor would collect now. Few histories have a takeover in the short time
    /// for which a note is wrong or missing.
    fn check_notes(&self) {
        let cluster = &self.history.cluster;
        let notes = cluster.all_notes().0.into_iter();
        for (key, noted) in BTreeMap::from_iter(notes.map(|it| (it.key, it.binding.server))) {
            let Some(server) = self.history.server_of(key.port) else {
                continue;
            };
            let (port, noted) = (key.port, cluster.state.servers().get(&noted));
            let is_right = noted.is_some_and(|it| it.address == SERVERS[server]);
            assert!(is_right, "wrong server for port {port} in its note");
            let needs_note = cluster.scheduler.starts_with('w')
                && cluster.state.connections().get(&key).is_none();
            let is_lost = needs_note && cluster.may_collect_without(key);
            assert!(
                !is_lost,
                "wrong server for port {port}: its note may be missed"
            );
        }
    }

    fn end_handshakes(&mut self) {
        if !self.history.cluster.scheduler.starts_with('w') {
            self.history.abandon_handshakes();
        }
    }

    fn repeat_page(&mut self, member: usize) {
        let count = self.history.cluster.pages.len();
        if count > 0 {
            let page = self.history.below(count);
            let cluster = &mut self.history.cluster;
            (cluster.members[member].notebook).write(cluster.pages[page].clone(), 0);
        }
    }

    /// Starts the members that are down, and lets every message arrive.
    fn recover(&mut self) {
        let cluster = &mut self.history.cluster;
        (cluster.members.iter_mut()).for_each(|it| it.is_down = false);
        cluster.run();
        (self.faults, self.fewest_voters) = (0, usize::MAX);
        (self.far, self.history.slow) = (self.history.below(32), self.history.below(4));
        self.far &= self.history.below(32) | self.history.below(32);
    }

    /// Counts a fault, unless it could leave a confirmed note without a copy.
    fn may_fail(&mut self) -> bool {
        let sets = &self.history.cluster.membership.voters.sets;
        self.fewest_voters = sets
            .iter()
            .map(|it| it.len())
            .fold(self.fewest_voters, usize::min);
        let may_fail = self.faults < ((self.fewest_voters - 1) / 2).max(1);
        self.faults += usize::from(may_fail);
        may_fail
    }

    fn crash(&mut self, member: usize, heir: usize) {
        if self.history.cluster.membership.members.contains(&member) && self.may_fail() {
            let stays_down = member != heir && self.history.below(2) == 0;
            let cluster = &mut self.history.cluster;
            if !cluster.members[heir].is_down {
                cluster.members[member].is_down = stays_down;
                cluster.crash(member, heir);
                self.end_handshakes();
            }
        }
    }

    fn move_address(&mut self, to: usize) {
        let cluster = &mut self.history.cluster;
        if !cluster.members[to].is_down {
            if self.collects_early {
                cluster.atms[to].sender.early = Some(cluster.all_notes());
            }
            cluster.give(VIP, to, false);
            self.end_handshakes();
        }
    }

    /// Takes the next step towards an address with `active=all`, or back.
    fn share_address(&mut self) {
        let goes_back = self.history.below(4) == 0;
        let cluster = &mut self.history.cluster;
        if cluster.scheduler.contains("sticky") {
        } else if !cluster.is_shared || goes_back {
            cluster.set_shared(!cluster.is_shared);
        } else if let Some(owner) = cluster.owner()
            && cluster.state.may_share(VIP.into())
        {
            cluster.give(VIP, owner, true);
        }
    }

    /// Takes the next step of a host on its way from learner to voter, and out again.
    fn change_members(&mut self, member: usize) {
        let Membership {
            voters: Voters { sets, .. },
            members,
        } = self.history.cluster.membership.clone();
        let (mut members, old) = (members, sets[0].clone());
        self.fewest_voters = self.fewest_voters.min(old.len());
        let sets = if let [_, new] = &sets[..] {
            members.retain(|it| new.contains(&node(*it)) || !old.contains(&node(*it)));
            vec![new.clone()]
        } else if member < self.history.cluster.atms.len() || self.faults > 0 {
            return;
        } else if !members.contains(&member) {
            // Several new voters can be a majority without any of those that had a note.
            for new in (member..5).filter(|it| members.insert(*it)) {
                self.history.cluster.forget(new);
            }
            sets
        } else if !old.contains(&node(member)) {
            vec![old, members.iter().copied().map(node).collect()]
        } else if self.may_fail() {
            let new = old.iter().copied().filter(|it| *it != node(member));
            vec![old.clone(), new.collect()]
        } else {
            return;
        };
        let membership = &mut self.history.cluster.membership;
        let version = membership.voters.version + 1;
        (membership.voters, membership.members) = (Voters { version, sets }, members);
    }
}

fn run(seeds: std::ops::Range<usize>, collects_early: bool) {
    let (mut checked, steps) = (0, seeds.len() * STEPS);
    for seed in seeds {
        let ((atms, voters), scheduler) = (SHAPES[seed % 4], SCHEDULERS[seed % 5]);
        println!("seed {seed}: {atms} ATMs, {voters} voters, {scheduler}");
        // Such a cluster reaches the newest level once each of its ATMs has restarted.
        let is_upgraded = atms == 3 && seed % 3 == 0;
        let level = [Level::newest(), Level::SECOND][usize::from(is_upgraded)];
        let mut cluster = Cluster::at_level(level, (atms, voters), scheduler);
        // At that level, a successor forgets a connection whose record still shows a handshake.
        (cluster.reads, cluster.loses_updates) = (Level::newest(), is_upgraded);
        let mut run = Run {
            history: History::new(cluster, seed as u64),
            faults: 0,
            fewest_voters: voters,
            far: 0,
            collects_early,
        };
        for _ in 0..STEPS {
            run.step();
        }
        checked += run.history.checked;
    }
    println!("{checked} packets checked");
    assert!(checked > steps / 20, "only {checked} packets got through");
}

#[test]
fn no_connection_is_lost() {
    run(0..20, false);
}

#[test]
#[ignore = "slow: make test-full"]
fn no_connection_is_lost_in_many_histories() {
    run(20..2000, false);
}

#[test]
#[should_panic(expected = "wrong server")]
fn a_collection_before_the_former_owner_has_stopped_loses_connections() {
    run(0..100, true);
}

#[cfg(feature = "planted")]
#[test]
fn each_planted_bug_is_found() {
    use model::planted::{Bug, on_this_thread};

    for bug in [
        Bug::NoteNotAwaited,
        Bug::HashedDespiteNote,
        Bug::NotedServerDropped,
        Bug::MarkIgnored,
        Bug::RestartedVoterCounts,
        Bug::FormerVotersCount,
    ] {
        let _planted = on_this_thread(bug);
        let panic = std::panic::catch_unwind(|| run(0..300, false)).expect_err(bug.name());
        let message = panic.downcast_ref::<String>().unwrap();
        assert!(message.contains("wrong server"), "{bug}: {message}");
        println!("{bug} is found");
    }
}
