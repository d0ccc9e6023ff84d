//! Runs the checks of the `Track` lines on this host (ADR-0030).
//!
//! Invariant: this module only reports to the [monitor](crate::cluster::monitor). The
//! controller decides on a switchover or a move.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use checks::program::{Call, Privileges, ProgramLimits};
use checks::{BuiltInCheck, Options, Tls};
use conf::{Config, Protocol, Track, TrackedCheck};
use model::health::judge::Streak;
use model::state::Ineligibility;
use proto::peer::v1;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep_until, timeout};
use tracing::{info, warn};

use super::check::check_target;
use crate::cluster::Node;
use crate::host::{ProcessState, Programs, Run, processes};

/// The length limit of a failure message, in characters. Every Hello response includes it.
const FAILURE_CHARS_MAX: usize = 300;

/// The index of a check, the time at which it began, and its result.
type Finished = (usize, Instant, Result<(), String>);

/// The tracked checks of this ATM.
pub(crate) struct Tracker {
    node: Arc<Node>,
    /// The version that `checks` come from, or 0 for the startup configuration.
    version: u64,
    checks: Vec<CheckState>,
    /// The next run of each check.
    running: JoinSet<Finished>,
}

struct CheckState {
    track: Track,
    /// The virtual hosts with this `Track` line. Empty if the line is in `AtmPool`.
    virtual_hosts: Vec<String>,
    streak: Streak,
    /// The reason for the latest failure. It is cleared when a run passes and the check's verdict
    /// is up.
    failure: String,
}

impl Tracker {
    /// Starts the checks in the startup configuration. This ATM is not preferred for the active
    /// role until they have passed.
    pub(crate) fn start(node: Arc<Node>, config: &Config) -> Self {
        let mut tracker = Self {
            node,
            version: 0,
            checks: Vec::new(),
            running: JoinSet::new(),
        };
        tracker.replace_checks(&tracks(config));
        tracker.publish();
        tracker
    }

    /// Runs the checks until shutdown.
    pub(crate) async fn run(mut self) {
        let mut state_watches = self.node.state_machine.watch();
        let mut servings = self.node.serving.subscribe();
        let mut was_withheld = (false, BTreeSet::new());
        loop {
            self.follow_config();
            self.publish();
            let serving = Arc::clone(&servings.borrow_and_update());
            let withheld = (serving.drops_all, serving.dropped.clone());
            if was_withheld != withheld {
                was_withheld.clone_from(&withheld);
                // Ignore errors, because another task reports a stopped engine.
                let _gone = self.node.engine.set_withheld(withheld.0, withheld.1).await;
            }
            tokio::select! {
                changed = state_watches.changed() => if changed.is_err() { return },
                Ok(()) = servings.changed() => {}
                Some(Ok(finished)) = self.running.join_next() => self.record(finished),
            }
        }
    }

    fn follow_config(&mut self) {
        // A stale configuration may name a program that must no longer run.
        if !self.node.has_caught_up() {
            return;
        }
        let newer = self.node.read(|state| {
            let current = state.current().filter(|it| it.number.0 != self.version)?;
            let bar = state.ineligibility(&self.node.local.name);
            let tracks = match bar == Some(Ineligibility::Witness) {
                true => Vec::new(),
                false => tracks(&current.config),
            };
            Some((current.number.0, tracks))
        });
        if let Some((version, tracks)) = newer {
            self.version = version;
            self.replace_checks(&tracks);
        }
    }

    /// Applies new `Track` lines. A check keeps its verdict if only its options have changed.
    fn replace_checks(&mut self, tracks: &[(Track, Vec<String>)]) {
        let known = self.checks.iter().map(|it| (&it.track, &it.virtual_hosts));
        if self.node.is_portless || known.eq(tracks.iter().map(|(track, hosts)| (track, hosts))) {
            return;
        }
        let state = |(track, virtual_hosts): &(Track, Vec<String>)| {
            let known = self.checks.iter().find(|it| it.track.check == track.check);
            CheckState {
                track: track.clone(),
                virtual_hosts: virtual_hosts.clone(),
                streak: known.map(|it| it.streak).unwrap_or_default(),
                failure: known.map(|it| it.failure.clone()).unwrap_or_default(),
            }
        };
        self.checks = tracks.iter().map(state).collect();
        self.running = JoinSet::new();
        for index in 0..self.checks.len() {
            self.schedule(index, Instant::now());
        }
    }

    fn schedule(&mut self, index: usize, at: Instant) {
        let (track, programs) = (self.checks[index].track.clone(), self.node.programs.clone());
        self.running.spawn(async move {
            sleep_until(at).await;
            (index, Instant::now(), run_check(&track, &programs).await)
        });
    }

    fn record(&mut self, (index, begun, result): Finished) {
        let CheckState {
            track,
            streak,
            failure,
            ..
        } = &mut self.checks[index];
        let before = streak.up();
        streak.note(result.is_ok(), track.rise, track.fall);
        match result {
            Err(why) => *failure = why.chars().take(FAILURE_CHARS_MAX).collect(),
            Ok(()) if streak.up() == Some(true) => failure.clear(),
            Ok(()) => {}
        }
        match streak.up().filter(|_| streak.up() != before) {
            Some(true) => info!(check = %track, "a tracked check passes"),
            Some(false) => warn!(check = %track, why = %failure, "a tracked check fails"),
            None => {}
        }
        let next = begun + track.interval;
        self.schedule(index, next);
    }

    fn publish(&self) {
        let checks = self.checks.iter().map(|check| v1::TrackedCheck {
            name: check.track.id(),
            up: check.streak.up(),
            failure: check.failure.clone(),
            drops_addresses: check.track.drops_address,
            virtual_hosts: check.virtual_hosts.clone(),
            weight: check.track.weight,
        });
        self.node.local.monitor.set_tracked(checks.collect());
    }
}

/// Returns each tracked check in `config`, with the virtual hosts that use it.
fn tracks(config: &Config) -> Vec<(Track, Vec<String>)> {
    let with_hosts = |track: &Track| {
        let hosts = config.virtual_hosts.iter();
        let hosts = hosts.filter(|host| host.tracks.contains(track));
        (track.clone(), hosts.map(|it| it.host.to_string()).collect())
    };
    config.all_tracks().into_iter().map(with_hosts).collect()
}

/// Runs a check once. If this ATM cannot run the check, it counts as failed, because another ATM
/// may be able to run it.
async fn run_check(track: &Track, programs: &Programs) -> Result<(), String> {
    let time = track.timeout;
    let ask = |check, at: SocketAddr, options: Options| async move {
        let target = check_target(at.ip(), at.port(), Protocol::Tcp);
        let result = checks::check_within(check, &target, &options, time).await;
        result.map_err(|failure| failure.without_secrets(&options).to_string())
    };
    match &track.check {
        TrackedCheck::Process(name) => match timeout(time, Programs::find_process(name)).await {
            Ok(Ok(ProcessState::Running)) => Ok(()),
            Ok(Ok(ProcessState::Stopped)) => Err("a signal has stopped it".to_owned()),
            Ok(Ok(ProcessState::Absent)) if processes::is_host_hidden() => Err(
                "this container cannot see the host's processes: run it with `pid: host`"
                    .to_owned(),
            ),
            Ok(Ok(ProcessState::Zombie | ProcessState::Absent)) => {
                Err("it is not running".to_owned())
            }
            Ok(Err(error)) => Err(format!("cannot list the processes: {error}")),
            Err(_) => Err(format!("cannot list the processes within {time:?}")),
        },
        TrackedCheck::Link(name) => {
            let links = spawn_blocking(dataplane::network::links).await;
            let links = links.unwrap_or_else(|error| Err(error.into()));
            let links = links.map_err(|error| format!("cannot list the interfaces: {error}"))?;
            match links.iter().find(|link| link.name == *name) {
                Some(link) if link.running => Ok(()),
                Some(link) if link.up => Err("it has no carrier".to_owned()),
                Some(_) => Err("it is down".to_owned()),
                None => Err("there is no such interface".to_owned()),
            }
        }
        TrackedCheck::Program { program, args } => {
            let run = Run {
                path: program.path.clone(),
                rights: Privileges::Restricted(program.user.clone()),
                call: Call {
                    arguments: args.clone(),
                    ..Call::default()
                },
                limits: ProgramLimits::within(time),
            };
            let ended = programs.run(run).await;
            match ended.is_healthy() {
                true => Ok(()),
                false => Err(ended.without(args).to_string()),
            }
        }
        TrackedCheck::Port { address, port } => {
            let connect = |at: IpAddr| {
                let at = SocketAddr::new(at, *port);
                ask(BuiltInCheck::Connect, at, Options::default())
            };
            let begun = Instant::now();
            match connect(address.unwrap_or(Ipv4Addr::LOCALHOST.into())).await {
                // The service may listen for IPv6 only.
                Err(why) if address.is_none() && begun.elapsed() < time => {
                    let result = connect(Ipv6Addr::LOCALHOST.into()).await;
                    result.map_err(|_| why)
                }
                result => result,
            }
        }
        TrackedCheck::Url { url, expect } => {
            let expect = expect.as_ref().and_then(|expect| expect.parse().ok());
            let options = Options {
                tls: if url.tls { Tls::Implicit } else { Tls::None },
                path: url.path.clone(),
                expect: expect.unwrap_or_default(),
                ..Options::default()
            };
            ask(BuiltInCheck::Http, url.address, options).await
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_url_needs_the_expected_status_and_a_port_only_a_listener() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let _request = stream.read(&mut [0; 4096]).await;
                let response = b"HTTP/1.1 503 Busy\r\nContent-Length: 0\r\n\r\n";
                let _sent = stream.write_all(response).await;
            }
        });
        let programs = Programs::new(&toml::from_str("").unwrap());
        let run = async |check| {
            let mut track = Track::new(check);
            track.timeout = Duration::from_secs(30);
            run_check(&track, &programs).await
        };
        let url = |expect: Option<&str>| TrackedCheck::Url {
            url: conf::Url {
                tls: false,
                address,
                path: "/health".to_owned(),
            },
            expect: expect.map(str::to_owned),
        };
        assert!(run(url(None)).await.unwrap_err().contains("503"));
        assert_eq!(run(url(Some("5xx"))).await, Ok(()));
        let port = |at: Option<IpAddr>| TrackedCheck::Port {
            address: at,
            port: address.port(),
        };
        assert_eq!(run(port(None)).await, Ok(()));
        assert!(run(port(Some([127, 0, 0, 2].into()))).await.is_err());
    }
}
