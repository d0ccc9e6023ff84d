//! Runs a single health check: a ping, a built-in protocol check or an external program.
//! `several.rs` combines the checks of a target that has more than one.

mod certificates;
mod comparison;
mod further_ports;
mod one_way;
mod probe_path;
mod runner;
mod several;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use checks::program::{Call, Privileges, ProgramExit, ProgramLimits};
use checks::{Cause, CheckFailure, Options, Transport};
use conf::{Program, Protocol};
use dataplane::ProbePath;
use model::health::{Check, CheckSpec, CheckTarget, Role};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::certificates::Certificates;
use self::further_ports::{PortHistory, Standings};
use self::one_way::Refusals;
use self::probe_path::ProbePathState;
pub(super) use self::runner::built_in;
use self::runner::{Runner, login, roots_file, runner};
use super::error::{CheckError, Reason};
use super::ping::Pinger;
use crate::cluster::Node;
use crate::cluster::peer::replies::Replies;
use crate::host::{self, Programs, Run};

/// The maximum number of concurrent built-in checks in each of the two pools, for responsive and
/// for slow targets. Checking 10,000 services every 30 s starts 333 checks per second, and the
/// check of a dead service lasts until its timeout.
const CHECKS_MAX: usize = 4096;

/// Each pool of built-in checks may use at most an eighth of the process's file descriptors.
const DESCRIPTORS_PART: usize = 8;

/// The maximum number of external check programs that each pool runs at once.
const PROGRAMS_MAX: usize = 32;

/// The maximum number of targets that are checked at their VIP at once although their last check
/// has timed out. Thousands of dead servers would use up the probe path's ports.
const SLOW_AT_VIP_MAX: usize = 128;

/// The resources that all checks of this ATM share.
pub(super) struct Checks {
    own: CheckSlots,
    external: CheckSlots,
    slow_at_vip: Semaphore,
    programs: Programs,
    pinger: Pinger,
    /// This host's own addresses.
    addresses: Vec<IpAddr>,
    open_path: OpenPath,
    /// Never locked during work that blocks, because each waiting check would need a thread.
    path: Mutex<ProbePathState>,
    /// Held by the check that opens the probe path.
    opening: tokio::sync::Mutex<()>,
    pub(super) replies: Arc<Replies>,
    certificates: Certificates,
    refusals: Refusals,
    standings: Standings,
}

/// Opens the probe path on first use.
pub(super) type OpenPath = Arc<dyn Fn() -> io::Result<ProbePath> + Send + Sync>;

/// Concurrency limits. Targets whose last check timed out use a separate pool, so thousands of dead
/// services never delay the check of a live one.
struct CheckSlots {
    prompt: Semaphore,
    slow: Semaphore,
}

impl CheckSlots {
    fn new(turns: usize) -> Self {
        Self {
            prompt: Semaphore::new(turns),
            slow: Semaphore::new(turns),
        }
    }

    /// Runs `work` when a slot is free. On entry, `is_slow` selects the pool. On return, `is_slow`
    /// is true if `work` ran for at least `time`.
    async fn within<T>(
        &self,
        time: Duration,
        is_slow: &mut bool,
        work: impl Future<Output = T>,
    ) -> T {
        let turns = if *is_slow { &self.slow } else { &self.prompt };
        let _turn = turns.acquire().await;
        let begun = Instant::now();
        let done = work.await;
        *is_slow = begun.elapsed() >= time;
        done
    }
}

/// The state that is carried from one check of a target to the next.
#[derive(Debug, Default)]
pub(super) struct History {
    /// True if the last check timed out.
    is_slow: bool,
    /// The start of the current series of checks that got no reply at the VIP but passed at the
    /// server's own address.
    fails_since: Option<Instant>,
    /// True if the last check passed at the VIP, and so by the clients' forwarding method.
    pub(super) passed_at_vip: bool,
    /// The failure of the last check, if that was one-way and its port was closed.
    refusal: Option<Box<CheckError>>,
    /// One entry for each of [`CheckSpec::added`].
    added: Vec<History>,
    /// One entry for each of [`CheckSpec::further`].
    further: Vec<PortHistory>,
    /// True if another server was found to do better since the further ports last changed.
    is_outdone: bool,
}

/// The address that one check goes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    /// The server's own address.
    Own,
    /// The same, but only to explain the result at a VIP.
    Control,
    /// A VIP, through the probe address `at`.
    Vip { vip: IpAddr, at: IpAddr },
}

impl Checks {
    pub(super) fn new(
        addresses: Vec<IpAddr>,
        open_path: OpenPath,
        programs: Programs,
        pinger: Pinger,
        replies: Arc<Replies>,
    ) -> Self {
        let descriptors = host::descriptors_max() / DESCRIPTORS_PART;
        Self {
            own: CheckSlots::new(descriptors.clamp(1, CHECKS_MAX)),
            external: CheckSlots::new(PROGRAMS_MAX),
            slow_at_vip: Semaphore::new(SLOW_AT_VIP_MAX),
            programs,
            pinger,
            addresses,
            open_path,
            path: Mutex::default(),
            opening: Default::default(),
            replies,
            certificates: Certificates::default(),
            refusals: Refusals::default(),
            standings: Standings::default(),
        }
    }

    /// Adopts a new set of targets. Call this before their checks start.
    pub(super) fn follow(&self, specs: &BTreeMap<CheckTarget, CheckSpec>, node: &Node) {
        self.certificates.keep(specs);
        self.refusals.keep(specs);
        self.standings.follow(specs);
        node.read(|state| self.standings.choose_rivals(state));
    }

    /// Learns which servers take clients, and tells the monitor of certificates that expire.
    pub(super) fn sample(&self, node: &Node) {
        node.read(|state| self.standings.choose_rivals(state));
        self.certificates.report(node);
    }

    /// Checks a target once. Time spent waiting for a slot does not count towards the timeout.
    /// Returns the server's role if the service has a single writer.
    pub(super) async fn check(
        &self,
        spec: &CheckSpec,
        history: &mut History,
    ) -> Result<Option<Role>, CheckError> {
        // A check needs much more memory than a target between checks, so each kind is boxed.
        match spec.added.is_empty() && spec.further.is_empty() {
            true => Box::pin(self.check_one(spec, history)).await,
            false => Box::pin(self.check_several(spec, history)).await,
        }
    }

    /// Runs only [`CheckSpec::check`].
    async fn check_one(
        &self,
        spec: &CheckSpec,
        history: &mut History,
    ) -> Result<Option<Role>, CheckError> {
        history.passed_at_vip = false;
        let way = self.way(spec).await;
        if spec.is_one_way() {
            return Box::pin(self.check_one_way(spec, way, history)).await;
        }
        match way {
            Way::Vip { vip, at } => Box::pin(self.check_at_vip(spec, (vip, at), history)).await,
            Way::Own | Way::Control => {
                Box::pin(self.ask(spec, way, spec.timeout, &mut history.is_slow)).await
            }
        }
    }

    async fn way(&self, spec: &CheckSpec) -> Way {
        if let Some(vip) = spec.vip
            && let Some(at) = self.probe_address(spec, vip).await
        {
            return Way::Vip { vip, at };
        }
        Way::Own
    }

    /// Checks a target at `vip`, which the probe address `at` leads to.
    async fn check_at_vip(
        &self,
        spec: &CheckSpec,
        (vip, at): (IpAddr, IpAddr),
        history: &mut History,
    ) -> Result<Option<Role>, CheckError> {
        let (time, begun) = (spec.timeout, Instant::now());
        let is_slow = &mut history.is_slow;
        // Beyond the limit, only a reply at the server's own address earns a check at the VIP. That
        // must not be the rule, because a service may reply at the VIP alone.
        let turn = is_slow.then(|| self.slow_at_vip.try_acquire());
        if matches!(turn, Some(Err(_)))
            && let Err(error) = self.ask(spec, Way::Control, time, is_slow).await
        {
            history.fails_since = None;
            return Err(error);
        }
        // A second check, at the server's own address, distinguishes a dead server from a broken
        // probe path. It starts halfway through the timeout, so that both checks finish within one
        // timeout.
        let mut is_slow_there = *is_slow;
        let own =
            async { Box::pin(self.ask(spec, Way::Control, time / 2, &mut is_slow_there)).await };
        let mut asked = pin!(self.ask(spec, Way::Vip { vip, at }, time, is_slow));
        let (at_vip, own) = match tokio::time::timeout(time / 2, &mut asked).await {
            Ok(Ok(role)) => (Ok(role), Ok(role)),
            Ok(failed) => (failed, own.await),
            Err(_) => tokio::join!(asked, own),
        };
        if at_vip.is_err()
            && let Some(address) = self.wrong_source(spec, at, begun)
        {
            history.fails_since = None;
            self.note_reply(spec, vip);
            return Err(CheckError::Failed(Reason::WrongSource { vip, address }));
        }
        match (at_vip, own) {
            (Ok(role), _) => {
                (history.fails_since, history.passed_at_vip) = (None, true);
                self.note_reply(spec, vip);
                Ok(role)
            }
            (Err(CheckError::Failed(why)), Ok(_)) => {
                history.fails_since = None;
                self.note_reply(spec, vip);
                Err(not_at_vip(spec, vip, why))
            }
            (Err(CheckError::NoResponse(why)), Ok(role)) => {
                let since = *history.fails_since.get_or_insert(begun);
                self.silent_at_vip(spec, vip, why, since).await?;
                Ok(role)
            }
            (Err(CheckError::Failed(_) | CheckError::NoResponse(_)), own) => {
                history.fails_since = None;
                own
            }
            (Err(ownership @ CheckError::Local(_)), _) => Err(ownership),
        }
    }

    /// Sends a single check.
    async fn ask(
        &self,
        spec: &CheckSpec,
        way: Way,
        time: Duration,
        is_slow: &mut bool,
    ) -> Result<Option<Role>, CheckError> {
        let (port, protocol) = match &spec.check {
            // Pings need no concurrency slot, because they share their sockets.
            Check::Ping => return self.pinger.ping(spec.address, time).await.map(|()| None),
            Check::Service { port, protocol, .. } => (*port, *protocol),
        };
        let (address, vip) = match way {
            Way::Own | Way::Control => (spec.address, None),
            Way::Vip { vip, at } => (at, Some(vip)),
        };
        let at = check_target(address, port, protocol);
        let standby = spec.standby_text();
        let passed = standby.is_some().then_some(Role::Primary);
        match runner(&spec.check) {
            Runner::BuiltIn(agent, mut options) => {
                self.read_files(&spec.check, &mut options).await?;
                options.known_as = vip;
                options.standby_text = standby;
                let check = async { Box::pin(checks::examine(agent, &at, &options, time)).await };
                let done = self.own.within(time, is_slow, check).await;
                if way != Way::Control && protocol == Protocol::Tcp {
                    self.certificates.note(&spec.target, port, &done);
                }
                match done.result {
                    Ok(()) => Ok(passed),
                    Err(failure) if matches!(failure.cause, Cause::Standby) => {
                        Ok(Some(Role::Standby))
                    }
                    Err(failure) => Err(classify(&failure.without_secrets(&options))),
                }
            }
            Runner::Program(Program { path, user }) => {
                let run = self.programs.run(Run {
                    path: path.clone(),
                    rights: Privileges::Restricted(user.clone()),
                    call: Call::for_target(&at),
                    limits: ProgramLimits::within(time),
                });
                let ended = self.external.within(time, is_slow, Box::pin(run)).await;
                let path = path.clone();
                match &ended {
                    _ if standby.is_some_and(|text| ended.has_printed(&text)) => {
                        Ok(Some(Role::Standby))
                    }
                    _ if ended.is_healthy() => Ok(passed),
                    ProgramExit::NotStarted(error) => {
                        // A memory or descriptor shortage is temporary, but a bad file must be
                        // fixed.
                        let is_shortage = checks::is_local_error(error)
                            && error.kind() != io::ErrorKind::PermissionDenied;
                        let error = error.to_string();
                        let reason = Reason::ProgramNotStarted { path, error };
                        Err(match is_shortage {
                            true => CheckError::Local(reason),
                            false => CheckError::Failed(reason),
                        })
                    }
                    ProgramExit::Exited { .. }
                    | ProgramExit::Signalled { .. }
                    | ProgramExit::TimedOut { .. } => {
                        // We cannot know whether the program got a response from the server.
                        let exit = ended.to_string();
                        Err(CheckError::NoResponse(Reason::ProgramFailed { path, exit }))
                    }
                }
            }
        }
    }

    /// Reads a check's files each time, so that a new password or authority needs no reload.
    async fn read_files(&self, check: &Check, options: &mut Options) -> Result<(), CheckError> {
        if let Some(path) = login(check) {
            let found = self.programs.read_login(path).await;
            options.login = Some(found.map_err(|error| {
                let (path, error) = (path.to_owned(), error.to_string());
                CheckError::Local(Reason::LoginUnreadable { path, error })
            })?);
        }
        if let Some(path) = roots_file(check) {
            let found = Programs::read_roots(path).await;
            options.verify = Some(found.map_err(|error| {
                let (path, error) = (path.to_owned(), error.to_string());
                CheckError::Local(Reason::RootsUnreadable { path, error })
            })?);
        }
        Ok(())
    }
}

/// Says what the failure of a built-in check proves.
fn classify(failure: &CheckFailure) -> CheckError {
    let reason = match failure.step.name {
        "connect" => Reason::Connect(failure.to_string()),
        _ if matches!(failure.cause, Cause::LoginRefused(_)) => {
            Reason::LoginRefused(failure.to_string())
        }
        _ => Reason::Protocol(failure.to_string()),
    };
    match failure.is_local_error() {
        true => CheckError::Local(reason),
        false if failure.was_answered() => CheckError::Failed(reason),
        false => CheckError::NoResponse(reason),
    }
}

/// Builds the error for a service that works but is unreachable for clients.
fn not_at_vip(spec: &CheckSpec, vip: IpAddr, why: Reason) -> CheckError {
    let (method, cause) = (spec.method.as_str(), Box::new(why));
    CheckError::Failed(Reason::NotAtVip { vip, method, cause })
}

/// Builds the arguments that checks and scripts receive.
pub(super) fn check_target(address: IpAddr, port: u16, protocol: Protocol) -> checks::Target {
    checks::Target {
        address,
        port,
        transport: transport(protocol),
    }
}

fn transport(protocol: Protocol) -> Transport {
    match protocol {
        Protocol::Tcp => Transport::Tcp,
        Protocol::Udp => Transport::Udp,
    }
}

/// Derives a fixed offset within `interval` from `seed`, to spread many checks evenly over time.
pub(super) fn phase(interval: Duration, seed: &impl std::hash::Hash) -> Duration {
    use std::hash::{DefaultHasher, Hasher};
    let mut hasher = DefaultHasher::new();
    seed.hash(&mut hasher);
    // Use the top 12 bits to pick one of 4096 steps.
    let part = u32::try_from(hasher.finish() >> 52).unwrap_or(0);
    interval * part / 4096
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use conf::{Agent, AgentOptions, CheckTls, ForwardingMethod};
    use model::ids::ServerId;

    use super::*;

    pub(super) fn service_check(
        agent: Agent,
        program: Option<&str>,
        port: u16,
        tls: Option<CheckTls>,
    ) -> Check {
        Check::Service {
            agent,
            program: program.map(|path| Program {
                path: path.to_owned(),
                user: Program::CHECK_USER.to_owned(),
            }),
            tls,
            options: AgentOptions::default(),
            protocol: Protocol::Tcp,
            port,
            service_port: port,
        }
    }

    #[tokio::test]
    async fn slow_checks_do_not_delay_fast_ones() {
        let slots = CheckSlots::new(1);
        let time = Duration::from_millis(1);
        let (mut dead, mut living) = (false, false);
        slots
            .within(time, &mut dead, tokio::time::sleep(2 * time))
            .await;
        slots
            .within(Duration::from_secs(60), &mut living, async {})
            .await;
        assert_eq!((dead, living), (true, false));
        let blocked = slots.within(time, &mut dead, std::future::pending::<()>());
        tokio::select! {
            biased;
            () = blocked => {}
            () = slots.within(time, &mut living, async {}) => {}
        }
    }

    fn programs() -> Programs {
        let settings = "programs = ['/does/not']\nlogins = ['/does/not']";
        Programs::new(&toml::from_str(settings).unwrap())
    }

    pub(super) fn local(check: Check, vip: Option<IpAddr>) -> CheckSpec {
        CheckSpec {
            target: CheckTarget::new(ServerId(1), "web"),
            added: Vec::new(),
            further: Vec::new(),
            address: std::net::Ipv4Addr::LOCALHOST.into(),
            vip,
            method: ForwardingMethod::Tunnel,
            check,
            frequency: Duration::from_secs(1),
            timeout: Duration::from_secs(20),
            rise: 1,
            fall: 1,
        }
    }

    #[tokio::test]
    async fn without_a_probe_path_a_server_is_checked_at_its_own_address() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let vip = Some([10, 1, 0, 100].into());
        let service = local(service_check(Agent::Connect, None, port, None), vip);
        for (own, why) in [
            (IpAddr::from([10, 1, 0, 1]), "no TUN"),
            (
                std::net::Ipv6Addr::LOCALHOST.into(),
                "its interface has no IPv4 address",
            ),
        ] {
            let open = || Err(io::Error::other("no TUN"));
            let checks = Checks::new(
                vec![own],
                Arc::new(open),
                programs(),
                Pinger::default(),
                Arc::default(),
            );
            assert_eq!(checks.probe_path_error(), None);
            assert_eq!(
                checks.check(&service, &mut History::default()).await,
                Ok(None)
            );
            assert_eq!(checks.probe_path_error().as_deref(), Some(why));
        }
    }

    #[test]
    fn checks_that_wait_for_the_probe_path_need_no_threads() {
        let threads = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&threads);
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .on_thread_start(move || _ = count.fetch_add(1, Ordering::Relaxed))
            .build()
            .unwrap();
        let open = || {
            std::thread::sleep(Duration::from_millis(500));
            Err(io::Error::other("no TUN"))
        };
        let checks = Arc::new(Checks::new(
            vec![[10, 1, 0, 1].into()],
            Arc::new(open),
            programs(),
            Pinger::new(Some(Arc::new(|_| true))),
            Arc::default(),
        ));
        let tasks = [(); 100].map(|()| {
            let (checks, spec) = (
                checks.clone(),
                local(Check::Ping, Some([10, 1, 0, 100].into())),
            );
            runtime.spawn(async move { checks.check(&spec, &mut History::default()).await })
        });
        for task in tasks {
            assert_eq!(runtime.block_on(task).unwrap(), Ok(None));
        }
        // The second thread takes over while the first one opens the path.
        assert_eq!(threads.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn a_target_keeps_no_memory_for_its_next_check() {
        let open = Arc::new(|| unreachable!("nothing is checked"));
        let checks = Checks::new(
            Vec::new(),
            open,
            programs(),
            Pinger::default(),
            Arc::default(),
        );
        let bytes = size_of_val(&checks.check(&local(Check::Ping, None), &mut History::default()));
        assert!(bytes <= 512, "{bytes}");
    }

    pub(super) fn without_vips() -> Checks {
        let open = || unreachable!("no VIP is asked");
        Checks::new(
            Vec::new(),
            Arc::new(open),
            programs(),
            Pinger::default(),
            Arc::default(),
        )
    }

    async fn run_locally(check: Check) -> Result<(), CheckError> {
        let (checks, spec) = (without_vips(), local(check, None));
        checks.check(&spec, &mut History::default()).await.map(drop)
    }

    #[tokio::test]
    async fn a_login_that_is_missing_says_nothing_about_a_service() {
        let mut check = service_check(Agent::Http, None, 80, None);
        if let Check::Service { options, .. } = &mut check {
            options.login = Some("/does/not/exist".to_owned());
        }
        let outcome = run_locally(check).await;
        assert!(
            matches!(&outcome, Err(CheckError::Local(why)) if why.to_string().starts_with("agent-login=/does/not/exist: No such file")),
            "{outcome:?}"
        );
    }

    #[tokio::test]
    async fn a_program_that_is_missing_is_a_failed_check() {
        let missing = Some("/does/not/exist");
        let check = service_check(Agent::User("mine".to_owned()), missing, 80, None);
        let outcome = run_locally(check).await;
        assert!(
            matches!(&outcome, Err(CheckError::Failed(why)) if why.to_string().contains("/does/not/exist cannot be started")),
            "{outcome:?}"
        );
    }

    #[test]
    fn a_refused_login_is_an_answer_of_its_own_kind() {
        let expected = "OK".into();
        let step = checks::Step {
            name: "login",
            expected,
        };
        let cause = Cause::LoginRefused("NO".to_owned());
        let error = classify(&CheckFailure { step, cause }).at("tcp:143");
        let text = "tcp:143: login: expected OK: the answer was NO".to_owned();
        assert_eq!(error, CheckError::Failed(Reason::LoginRefused(text)));
        assert!(error.was_answered());
    }

    #[test]
    fn phases_spread_over_the_interval() {
        let interval = Duration::from_secs(30);
        let phases: Vec<Duration> = (0..4_000).map(|n: u32| phase(interval, &n)).collect();
        assert!(phases.iter().all(|phase| *phase < interval));
        for second in 0..30 {
            let (from, until) = (Duration::from_secs(second), Duration::from_secs(second + 1));
            let there = phases.iter().filter(|p| (from..until).contains(*p)).count();
            // The expected count is 133, with a standard deviation of 11.
            assert!((70..200).contains(&there), "{there} in second {second}");
        }
    }
}
