//! Runs a single health check: a ping, a built-in protocol check or an external program.

mod probe_path;

use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use checks::program::{Call, Privileges, ProgramExit, ProgramLimits};
use checks::{BuiltInCheck, Cause, Options, Tls, Transport};
use conf::{Agent, CheckTls, Program, Protocol, is_built_in_program};
use dataplane::ProbePath;
use model::health::{Check, CheckSpec, Role};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::probe_path::ProbePathState;
use super::error::{CheckError, Reason};
use super::ping::Pinger;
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
}

/// The implementation of a check.
#[expect(
    clippy::large_enum_variant,
    reason = "never stored, and usually built in"
)]
enum Runner<'t> {
    BuiltIn(BuiltInCheck, Options),
    Program(&'t Program),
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
        }
    }

    /// Checks a target once. Time spent waiting for a slot does not count towards the timeout.
    /// Returns the server's role if the service has a single writer.
    pub(super) async fn check(
        &self,
        spec: &CheckSpec,
        history: &mut History,
    ) -> Result<Option<Role>, CheckError> {
        history.passed_at_vip = false;
        // A check needs much more memory than a target between checks, so each kind is boxed.
        if let Some(vip) = spec.vip
            && let Some(at) = self.probe_address(spec, vip).await
        {
            return Box::pin(self.check_at_vip(spec, (vip, at), history)).await;
        }
        Box::pin(self.ask(spec, None, spec.timeout, &mut history.is_slow)).await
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
            && let Err(error) = self.ask(spec, None, time, is_slow).await
        {
            history.fails_since = None;
            return Err(error);
        }
        // A second check, at the server's own address, distinguishes a dead server from a broken
        // probe path. It starts halfway through the timeout, so that both checks finish within one
        // timeout.
        let mut is_slow_there = *is_slow;
        let own = async { Box::pin(self.ask(spec, None, time / 2, &mut is_slow_there)).await };
        let mut asked = pin!(self.ask(spec, Some((vip, at)), time, is_slow));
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

    /// Sends a single check. `vip` holds a VIP and its probe address. If it is `None`, the check
    /// goes to the server's own address.
    async fn ask(
        &self,
        spec: &CheckSpec,
        vip: Option<(IpAddr, IpAddr)>,
        time: Duration,
        is_slow: &mut bool,
    ) -> Result<Option<Role>, CheckError> {
        let (port, protocol) = match &spec.check {
            // Pings need no concurrency slot, because they share their sockets.
            Check::Ping => return self.pinger.ping(spec.address, time).await.map(|()| None),
            Check::Service { port, protocol, .. } => (*port, *protocol),
        };
        let address = vip.map_or(spec.address, |(_, at)| at);
        let at = check_target(address, port, protocol);
        let standby = spec.standby_text();
        let passed = standby.is_some().then_some(Role::Primary);
        match runner(&spec.check) {
            Runner::BuiltIn(agent, mut options) => {
                if let Some(path) = login(&spec.check) {
                    // Read the file each time, so that a new password needs no reload.
                    let found = self.programs.read_login(path).await;
                    let found = found.map_err(|error| {
                        let (path, error) = (path.to_owned(), error.to_string());
                        CheckError::Local(Reason::LoginUnreadable { path, error })
                    })?;
                    options.login = Some(found);
                }
                options.known_as = vip.map(|(vip, _)| vip);
                options.standby_text = standby;
                let check =
                    async { Box::pin(checks::check_within(agent, &at, &options, time)).await };
                let done = self.own.within(time, is_slow, check).await;
                let Err(failure) = done else {
                    return Ok(passed);
                };
                if matches!(failure.cause, Cause::Standby) {
                    return Ok(Some(Role::Standby));
                }
                let failure = failure.without_secrets(&options);
                let reason = match failure.step.name {
                    "connect" => Reason::Connect(failure.to_string()),
                    _ => Reason::Protocol(failure.to_string()),
                };
                Err(match failure.is_local_error() {
                    true => CheckError::Local(reason),
                    false if failure.was_answered() => CheckError::Failed(reason),
                    false => CheckError::NoResponse(reason),
                })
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

/// Returns the path of the file with the check's user name and password.
fn login(check: &Check) -> Option<&str> {
    match check {
        Check::Ping => None,
        Check::Service { options, .. } => options.login.as_deref(),
    }
}

/// Returns the check of `service` at `port`, if it is built in and needs no login.
pub(super) fn built_in(
    config: &conf::Config,
    service: &conf::Service,
    port: u16,
) -> Option<(BuiltInCheck, Options)> {
    let mut blocks = config.user_checks.iter();
    let block = blocks.find(|it| matches!(&service.agent, Agent::User(name) if *name == it.name));
    let check = Check::Service {
        agent: service.agent.clone(),
        program: block.map(|it| it.check.clone()),
        tls: service.tls,
        options: service.agent_options.clone(),
        protocol: service.protocol,
        port,
        service_port: port,
    };
    match runner(&check) {
        Runner::BuiltIn(agent, options) if login(&check).is_none() => Some((agent, options)),
        Runner::BuiltIn(..) | Runner::Program(_) => None,
    }
}

/// Returns the built-in check that the configured name or program path refers to. If there is none,
/// returns the external program.
fn runner(check: &Check) -> Runner<'_> {
    let Check::Service {
        agent,
        program,
        tls,
        options: configured,
        protocol,
        port,
        service_port,
    } = check
    else {
        // Callers handle pings themselves. A plain connect is a harmless default.
        return Runner::BuiltIn(BuiltInCheck::Connect, Options::default());
    };
    let ours = match agent {
        Agent::Http => Some(BuiltInCheck::Http),
        Agent::Connect | Agent::None => Some(BuiltInCheck::Connect),
        Agent::User(name) => match program {
            None => BuiltInCheck::by_program(name),
            Some(Program { path, .. }) => {
                BuiltInCheck::by_program(path).filter(|_| is_built_in_program(path))
            }
        },
    };
    let agent = match (ours, program) {
        (Some(agent), _) => agent,
        (None, Some(program)) => return Runner::Program(program),
        // Unreachable in practice, because validation rejects unknown check names.
        (None, None) => return Runner::BuiltIn(BuiltInCheck::Connect, Options::default()),
    };
    let mut options = Options::usual(agent, transport(*protocol), *port);
    options.tls = match tls {
        Some(CheckTls::None) => Tls::None,
        Some(CheckTls::Implicit) => Tls::Implicit,
        Some(CheckTls::StartTls) => Tls::StartTls,
        None if options.tls == Tls::None => Tls::usual(agent, transport(*protocol), *service_port),
        None => options.tls,
    };
    options.server_name.clone_from(&configured.server_name);
    if let Some(path) = &configured.path {
        options.path.clone_from(path);
    }
    if let Some(Ok(expect)) = configured.expect.as_ref().map(|it| it.parse()) {
        options.expect = expect;
    }
    let bytes = |text: &Option<String>| text.as_deref().and_then(conf::text_bytes);
    options.send = bytes(&configured.send);
    options.expect_text = match agent == BuiltInCheck::Connect {
        true => bytes(&configured.expect),
        false => bytes(&configured.expect_body),
    };
    Runner::BuiltIn(agent, options)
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

    use conf::{AgentOptions, ForwardingMethod};

    use super::*;

    fn service_check(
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

    #[test]
    fn https_is_checked_with_tls_at_another_port_too() {
        let mut check = service_check(Agent::Http, None, 443, None);
        if let Check::Service { port, .. } = &mut check {
            *port = 8443;
        }
        let Runner::BuiltIn(_, options) = runner(&check) else {
            panic!("{check:?} needs no program");
        };
        assert_eq!(options.tls, Tls::Implicit);
    }

    #[test]
    fn checks_get_the_options_of_the_service() {
        let mut check = service_check(Agent::Http, None, 443, None);
        if let Check::Service { options, .. } = &mut check {
            options.path = Some("/health".to_owned());
            options.server_name = Some("www.my.org".to_owned());
            options.expect = Some("2xx,401".to_owned());
        }
        let Runner::BuiltIn(_, options) = runner(&check) else {
            panic!("a program")
        };
        assert_eq!(
            (options.path.as_str(), options.server_name.as_deref()),
            ("/health", Some("www.my.org"))
        );
        assert_eq!(options.expect.to_string(), "2xx,401");
    }

    #[test]
    fn the_expected_text_is_that_of_the_check() {
        for (agent, expected) in [(Agent::Connect, "200"), (Agent::Http, "is up")] {
            let mut check = service_check(agent, None, 80, None);
            if let Check::Service { options, .. } = &mut check {
                options.send = Some(r"PING\n".to_owned());
                options.expect = Some("200".to_owned());
                options.expect_body = Some("\"is up\"".to_owned());
            }
            let Runner::BuiltIn(_, options) = runner(&check) else {
                panic!("a program")
            };
            assert_eq!(options.send, Some(b"PING\n".to_vec()));
            assert_eq!(options.expect_text, Some(expected.into()));
        }
    }

    #[test]
    fn built_in_checks_are_known_by_name_and_by_path() {
        use BuiltInCheck::{Connect, Http, Imap, Smtp};
        let user = |name: &str| Agent::User(name.to_owned());
        let (smtp, imap) = (user("smtpAgent"), user("imapAgent"));
        let (path, starttls) = (Some("/usr/bin/smtpAgent"), Some(CheckTls::StartTls));
        for (agent, program, port, tls, expected) in [
            (&Agent::Http, None, 80, None, (Http, Tls::None)),
            (&Agent::Http, None, 443, None, (Http, Tls::Implicit)),
            (&Agent::Connect, None, 7, None, (Connect, Tls::None)),
            (&smtp, None, 25, None, (Smtp, Tls::None)),
            (&user("mine"), path, 25, starttls, (Smtp, Tls::StartTls)),
            (&imap, None, 993, None, (Imap, Tls::Implicit)),
            (&imap, None, 993, Some(CheckTls::None), (Imap, Tls::None)),
        ] {
            match runner(&service_check(agent.clone(), program, port, tls)) {
                Runner::BuiltIn(agent, options) => assert_eq!((agent, options.tls), expected),
                Runner::Program(program) => panic!("{program:?}"),
            }
        }
        for path in ["/opt/check-mail", "/opt/mine/smtpAgent", "/usr/bin/mine"] {
            let foreign = service_check(user("smtpAgent"), Some(path), 25, None);
            assert!(matches!(runner(&foreign), Runner::Program(program) if program.path == path));
        }
    }

    /// The configuration validator has its own list of the built-in checks, which must match.
    #[test]
    fn the_model_knows_the_built_in_checks() {
        let programs = BuiltInCheck::PROGRAMS;
        assert_eq!(programs.map(|(name, _)| name), Agent::KNOWN_PROGRAMS);
        let programs = programs.map(|(name, ours)| (Agent::User(name.to_owned()), ours));
        let built_in = [
            (Agent::Http, BuiltInCheck::Http),
            (Agent::Connect, BuiltInCheck::Connect),
        ];
        for (configured, ours) in programs.into_iter().chain(built_in) {
            assert_eq!(
                configured.has_starttls(),
                ours.has_starttls(),
                "{configured:?}"
            );
            assert_eq!(
                configured.is_tcp_only(),
                ours.is_tcp_only(),
                "{configured:?}"
            );
        }
    }

    #[test]
    fn a_check_over_udp_is_not_encrypted_whatever_its_port() {
        let mut check = service_check(Agent::User("dnsAgent".to_owned()), None, 853, None);
        for (over, expected) in [(Protocol::Tcp, Tls::Implicit), (Protocol::Udp, Tls::None)] {
            if let Check::Service { protocol, .. } = &mut check {
                *protocol = over;
            }
            match runner(&check) {
                Runner::BuiltIn(BuiltInCheck::Dns, options) => {
                    assert_eq!(options.tls, expected)
                }
                Runner::BuiltIn(agent, _) => panic!("{agent:?}"),
                Runner::Program(program) => panic!("{program:?}"),
            }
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

    fn local(check: Check, vip: Option<IpAddr>) -> CheckSpec {
        CheckSpec {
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

    async fn run_locally(check: Check) -> Result<(), CheckError> {
        let open = || unreachable!("no VIP is asked");
        let checks = Checks::new(
            Vec::new(),
            Arc::new(open),
            programs(),
            Pinger::default(),
            Arc::default(),
        );
        let spec = local(check, None);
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
