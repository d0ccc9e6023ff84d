//! Checks the further ports of a service, and compares a server with its *rivals*: the servers that
//! take the service's clients. `comparison.rs` has the rule.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use conf::{Agent, AgentOptions, Protocol};
use futures_util::future::join_all;
use model::health::{Check, CheckSpec, CheckTarget, Role};
use model::ids::ServerId;
use model::state::State;
use parking_lot::Mutex;

use super::comparison::{Found, Grade, Standing, outdone_at};
use super::several::port_of;
use super::{CheckError, Checks, History, Reason};

/// A server is compared with only this many of the best, so that a large farm costs no more.
const RIVALS_MAX: usize = 8;

/// A port that fails on all servers is asked this many times less often after each failure. With
/// the default interval, it gets three requests in the first ten minutes. fail2ban allows five.
const REST_FACTOR: u32 = 8;
const REST_MAX: Duration = Duration::from_mins(1);

/// The longest rest of an open port that has never passed. It probably has another protocol, and
/// its server logs each request.
const FOREIGN_REST_MAX: Duration = Duration::from_hours(24);

/// The results of all targets that have further ports.
#[derive(Default)]
pub(super) struct Standings(Mutex<BTreeMap<CheckTarget, Entry>>);

struct Entry {
    spec: Arc<CheckSpec>,
    standing: Standing,
    /// One list for each pool that the target serves in.
    rivals: Vec<Arc<[CheckTarget]>>,
}

pub(super) struct Rival {
    spec: Arc<CheckSpec>,
    found: Found,
}

/// The state that is carried from one check of a further port to the next.
#[derive(Debug, Default)]
pub(super) struct PortHistory {
    own: History,
    grade: Grade,
    failure: Option<Reason>,
    has_passed: bool,
    /// The start and the length of the time in which the port is not asked, unless a rival is
    /// better there.
    rest: Option<(Instant, Duration)>,
}

impl Standings {
    pub(super) fn follow(&self, specs: &BTreeMap<CheckTarget, CheckSpec>) {
        let mut entries = self.0.lock();
        entries.retain(|target, old| specs.get(target) == Some(&*old.spec));
        for (target, spec) in specs.iter().filter(|it| !it.1.further.is_empty()) {
            entries.entry(target.clone()).or_insert_with(|| Entry {
                spec: Arc::new(spec.clone()),
                standing: Standing::default(),
                rivals: Vec::new(),
            });
        }
    }

    /// Chooses the rivals among the servers that get new connections.
    pub(super) fn choose_rivals(&self, state: &State) {
        let mut entries = self.0.lock();
        let mut names = BTreeSet::new();
        for (target, entry) in &mut *entries {
            entry.rivals.clear();
            if !names.contains(&target.service) {
                names.insert(target.service.clone());
            }
        }
        let groups = state.catalog().server_groups().iter();
        for group in groups.filter(|it| names.contains(&it.name)) {
            for id in &group.services {
                let vip = state.services().get(id).map(|it| it.vip);
                let target_of = |server: &ServerId| {
                    let mut target = CheckTarget::new(*server, &group.name);
                    target.vip = vip.filter(|_| !entries.contains_key(&target));
                    entries.contains_key(&target).then_some(target)
                };
                let members = Vec::from_iter(group.servers.iter().filter_map(target_of));
                let share = state.share(*id);
                let serving = share.iter().filter(|(_, weight)| *weight > 0);
                let serving = Vec::from_iter(serving.filter_map(|(server, _)| target_of(server)));
                add_rivals(&mut entries, &members, serving);
                // Without checks at the VIPs, all services of a group have the same servers.
                if members.iter().all(|it| it.vip.is_none()) {
                    break;
                }
            }
        }
    }

    pub(super) fn rivals_of(&self, target: &CheckTarget) -> Vec<Vec<Rival>> {
        let entries = self.0.lock();
        let rival = |other: &CheckTarget| {
            let entry = entries.get(other).filter(|_| other != target)?;
            let (spec, found) = (Arc::clone(&entry.spec), entry.standing.found.clone());
            Some(Rival { spec, found })
        };
        let pools = entries.get(target).into_iter().flat_map(|it| &it.rivals);
        Vec::from_iter(pools.map(|pool| Vec::from_iter(pool.iter().filter_map(rival))))
    }

    fn note(&self, spec: &CheckSpec, found: Found) {
        if let Some(entry) = self.0.lock().get_mut(&spec.target) {
            entry.standing.note(found, spec.fall);
        }
    }
}

fn add_rivals(
    entries: &mut BTreeMap<CheckTarget, Entry>,
    members: &[CheckTarget],
    mut serving: Vec<CheckTarget>,
) {
    serving.sort_by_cached_key(|it| Reverse(entries.get(it).map(|it| it.standing.found.score())));
    serving.truncate(RIVALS_MAX);
    let rivals = Arc::<[CheckTarget]>::from(serving);
    for member in members {
        if let Some(entry) = entries.get_mut(member)
            && entry.rivals.last() != Some(&rivals)
        {
            entry.rivals.push(Arc::clone(&rivals));
        }
    }
}

impl Checks {
    /// Runs all checks of a target. Returns the result of those that must pass, and leaves the
    /// others' in `history`.
    pub(super) async fn observe(
        &self,
        spec: &CheckSpec,
        history: &mut History,
        rivals: &[Vec<Rival>],
    ) -> Result<Option<Role>, CheckError> {
        let specs = Vec::from_iter(spec.further.iter().map(|it| spec.only(it, true)));
        let mut ports = std::mem::take(&mut history.further);
        ports.resize_with(specs.len(), PortHistory::default);
        let before = grades(&ports);
        let mut further = Vec::new();
        for (at, (spec, port)) in specs.iter().zip(&mut ports).enumerate() {
            let mut all = rivals.iter().flatten();
            if all.any(|it| it.found.grades().get(at) > Some(&port.grade)) {
                port.rest = None;
            }
            further.push(self.check_port(spec, port));
        }
        // A port that is silent on all servers must not delay the news of a failure.
        let further = async { Ok::<_, CheckError>(join_all(further).await) };
        let outcome = tokio::try_join!(self.check_required(spec, history), further);
        let found = match outcome {
            Ok(_) => Found::Ports(grades(&ports)),
            Err(_) => Found::Failing,
        };
        history.is_outdone &= found.grades() == before;
        if outcome.is_err() {
            // The server may return with other programs.
            for port in &mut ports {
                port.rest = None;
            }
        }
        history.further = ports;
        self.standings.note(spec, found);
        outcome.map(|(role, _)| role)
    }

    /// Fails if a rival outdoes the target in each of its pools.
    ///
    /// A rival is first checked again. If a port dies on all servers at once, each would otherwise
    /// be outdone by the others' older results.
    pub(super) async fn compare(
        &self,
        spec: &CheckSpec,
        history: &mut History,
        rivals: &[Vec<Rival>],
    ) -> Result<(), CheckError> {
        let own = grades(&history.further);
        let was_outdone = std::mem::take(&mut history.is_outdone);
        if own.iter().all(|grade| *grade == Grade::Passed) {
            return Ok(());
        }
        let mut worst = None;
        for pool in rivals {
            let better = pool
                .iter()
                .find(|it| outdone_at(&own, it.found.grades()).is_some());
            let unchecked = pool.iter().find(|it| it.found == Found::Unchecked);
            worst = match (better, better.or(unchecked)) {
                (Some(rival), _) if was_outdone => outdone_at(&own, rival.found.grades()),
                (_, Some(rival)) => {
                    let mut fresh = History::default();
                    let passes = self.observe(&rival.spec, &mut fresh, &[]).await.is_ok();
                    outdone_at(&own, &grades(&fresh.further)).filter(|_| passes)
                }
                (_, None) => None,
            };
            if worst.is_none() {
                return Ok(());
            }
        }
        let failure = worst.and_then(|at| {
            let failure = history.further.get(at)?.failure.as_ref()?;
            Some(format!("{}: {failure}", port_of(spec.further.get(at)?)))
        });
        history.is_outdone = failure.is_some();
        failure.map_or(Ok(()), |it| {
            Err(CheckError::Failed(Reason::FurtherPort(it)))
        })
    }

    async fn check_port(&self, spec: &CheckSpec, port: &mut PortHistory) {
        if port
            .rest
            .is_some_and(|(since, time)| since.elapsed() < time)
            && (port.grade != Grade::Open || self.is_open(spec, &mut port.own).await)
        {
            return;
        }
        let outcome = self.ask_port(spec, &mut port.own).await;
        let is_tcp = matches!(
            spec.check,
            Check::Service {
                protocol: Protocol::Tcp,
                ..
            }
        );
        let (grade, is_cheap) = match &outcome {
            Ok(()) => (Grade::Passed, true),
            Err(CheckError::Local(_)) => return,
            Err(error) if !is_tcp || matches!(error.reason(), Reason::Connect(_)) => {
                (Grade::Closed, is_tcp && error.was_answered())
            }
            Err(_) => (Grade::Open, false),
        };
        port.has_passed |= outcome.is_ok();
        let longest = match grade == Grade::Open && !port.has_passed {
            true => FOREIGN_REST_MAX,
            false => REST_MAX,
        };
        let last = port.rest.filter(|_| grade == port.grade);
        let time = last.map_or(spec.frequency, |(_, time)| time) * REST_FACTOR;
        port.rest = (!is_cheap).then(|| (Instant::now(), time.min(longest)));
        (port.grade, port.failure) = (grade, outcome.err().map(|it| it.reason().clone()));
    }

    /// Tests a TCP port in a way that its program does not see.
    async fn is_open(&self, spec: &CheckSpec, history: &mut History) -> bool {
        let mut bare = spec.clone();
        if let Check::Service {
            agent,
            program,
            tls,
            options,
            ..
        } = &mut bare.check
        {
            (*agent, *program, *tls) = (Agent::Connect, None, None);
            *options = AgentOptions::default();
        }
        self.ask_port(&bare, history).await.is_ok()
    }

    /// Sends no second check to the server's own address. The comparison with other servers already
    /// excuses a broken probe path.
    async fn ask_port(&self, spec: &CheckSpec, history: &mut History) -> Result<(), CheckError> {
        let way = self.way(spec).await;
        let outcome = match spec.is_one_way() {
            true => Box::pin(self.check_one_way(spec, way, history)).await,
            false => Box::pin(self.ask(spec, way, spec.timeout, &mut history.is_slow)).await,
        };
        outcome.map(drop)
    }
}

fn grades(ports: &[PortHistory]) -> Vec<Grade> {
    ports.iter().map(|it| it.grade).collect()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::TcpListener;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::super::tests::{local, service_check, without_vips};
    use super::*;

    /// Two servers of one pool, each with an open first port.
    struct Farm {
        checks: Checks,
        specs: [CheckSpec; 2],
        histories: [History; 2],
        _first: TcpListener,
    }

    impl Farm {
        fn new(further: [Check; 2]) -> Self {
            let (first, mut number) = (listen(), 0);
            let specs = further.map(|check| {
                let mut spec = local(connect(&first), None);
                number += 1;
                (spec.target.server, spec.further, spec.fall) = (ServerId(number), vec![check], 2);
                spec
            });
            let checks = without_vips();
            let all = BTreeMap::from(specs.clone().map(|it| (it.target.clone(), it)));
            checks.standings.follow(&all);
            let targets = Vec::from_iter(all.into_keys());
            add_rivals(&mut checks.standings.0.lock(), &targets, targets.clone());
            Self {
                checks,
                specs,
                histories: Default::default(),
                _first: first,
            }
        }

        /// Checks each server once, and returns whether it has passed.
        async fn round(&mut self) -> [bool; 2] {
            let mut passed = [false; 2];
            for (at, history) in self.histories.iter_mut().enumerate() {
                passed[at] = self.checks.check(&self.specs[at], history).await.is_ok();
            }
            passed
        }
    }

    fn listen() -> TcpListener {
        TcpListener::bind("127.0.0.1:0").unwrap()
    }

    fn connect(listener: &TcpListener) -> Check {
        service_check(
            Agent::Connect,
            None,
            listener.local_addr().unwrap().port(),
            None,
        )
    }

    #[tokio::test]
    async fn a_dead_port_counts_while_another_server_has_it() {
        let [one, two] = [listen(), listen()];
        let mut farm = Farm::new([connect(&one), connect(&two)]);
        let name = port_of(&connect(&one));
        drop(one);
        let outcome = farm
            .checks
            .check(&farm.specs[0], &mut farm.histories[0])
            .await;
        let why = outcome.unwrap_err().reason().to_string();
        let expected = format!("{name}: connection refused, unlike another server");
        assert_eq!(why, expected);
        assert_eq!(farm.round().await, [false, true]);
        drop(two);
        assert_eq!(farm.round().await, [false, true]);
        assert_eq!(farm.round().await, [false, true]);
        assert_eq!(farm.round().await, [true, true]);
    }

    #[tokio::test]
    async fn a_port_that_dies_on_all_servers_at_once_fails_none() {
        let listeners = [listen(), listen()];
        let mut farm = Farm::new(listeners.each_ref().map(connect));
        assert_eq!(farm.round().await, [true, true]);
        drop(listeners);
        for _ in 0..3 {
            assert_eq!(farm.round().await, [true, true]);
        }
    }

    #[tokio::test]
    async fn a_port_with_another_protocol_gets_few_requests() {
        let (listener, requests) = (listen(), Arc::new(AtomicUsize::new(0)));
        let port = listener.local_addr().unwrap().port();
        let count = Arc::clone(&requests);
        std::thread::spawn(move || {
            for mut client in listener.incoming().map_while(Result::ok) {
                count.fetch_add(1, Ordering::Relaxed);
                let _closed_anyway = client.write_all(b"+OK\r\n");
            }
        });
        let smtp = service_check(Agent::User("smtp".to_owned()), None, port, None);
        let mut farm = Farm::new([smtp.clone(), smtp]);
        for _ in 0..20 {
            assert_eq!(farm.round().await, [true, true]);
        }
        let requests = requests.load(Ordering::Relaxed);
        assert!((2..10).contains(&requests), "{requests}");
    }
}
