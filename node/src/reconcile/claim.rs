//! Has a provider route each address with a `Claim` line to its owner, and checks that it stays
//! that way (docs/design/addresses.md).
//!
//! Invariant: `take` starts only while this ATM owns the address, and is killed when it no longer
//! does. Its call may still take effect later, which the next owner's checks find.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use checks::program::{Call, Privileges, ProgramExit, ProgramLimits};
use conf::Claim;
use model::health::EventKind;
use model::ids::Epoch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind};
use crate::forwarding::reconciler::run_pass;
use crate::host::Run;

/// The time limit of one run. Providers' own tools wait some seconds for a move to complete.
const RUN_MAX: Duration = Duration::from_secs(30);

/// The exit status with which `check` says that the address is routed to another host. It is that
/// of an OCF agent whose resource does not run.
const ELSEWHERE: i32 = 7;

/// The interval between the owner's checks while a former owner's call may still take effect, or
/// after a probe has failed. That lasts for [`CALM`].
const ALERT: Duration = Duration::from_secs(5);

/// The intervals between the checks of the owner and of a backup otherwise. A pair makes 72
/// requests an hour, of the 3,600 that Hetzner allows a project.
const CALM: Duration = Duration::from_mins(1);
const BACKUP: Duration = Duration::from_mins(5);

/// The first pause after a take that has not worked. See [`next_pause`].
const RETRY_MIN: Duration = Duration::from_millis(500);

/// The number of takes in a row that must fail before another ATM may get the address.
const FAILURES_MAX: u32 = 4;

const KINDS: [Kind; 3] = [Kind::ClaimFailed, Kind::ClaimPending, Kind::ClaimUnknown];

/// Runs a [`Claimer`] for each address, and replaces it whenever the owner or the line changes.
pub(crate) async fn run(node: Arc<Node>) {
    let (mut states, mut servings) = (node.state_machine.watch(), node.serving.subscribe());
    let mut running = BTreeMap::<IpAddr, ((Claim, Option<Epoch>), AbortOnDropHandle<()>)>::new();
    let (mut claims, mut generation) = (BTreeMap::new(), None);
    loop {
        // A stale state may name a program that must no longer run.
        let serving = node.serving();
        let is_current = serving.lease.is_some() || node.has_caught_up();
        if is_current && generation.replace(serving.generation) != Some(serving.generation) {
            let all = node.read(model::floating::addresses).into_iter();
            claims = all.filter_map(|it| Some((it.address, it.claim?))).collect();
        }
        let duty = |at: &IpAddr| Some((claims.get(at)?.clone(), serving.status(*at).token()));
        for (address, _) in running.extract_if(.., |at, (own, _)| duty(at).as_ref() != Some(own)) {
            // A former owner stays degraded until a check has passed.
            let stays = |kind| kind == Kind::ClaimFailed && claims.contains_key(&address);
            for kind in KINDS.into_iter().filter(|it| !stays(*it)) {
                node.local.monitor.set_address(kind, address, None);
            }
            if !claims.contains_key(&address) {
                set_routed(&node, address, true);
            }
        }
        for (&address, claim) in &claims {
            running.entry(address).or_insert_with(|| {
                let claimer = Claimer {
                    node: Arc::clone(&node),
                    address,
                    claim: claim.clone(),
                    token: serving.status(address).token(),
                };
                if claimer.token.is_none() {
                    set_routed(&node, address, false);
                }
                let duty = (claim.clone(), claimer.token);
                (duty, AbortOnDropHandle::new(tokio::spawn(claimer.run())))
            });
        }
        tokio::select! {
            Ok(()) = states.changed() => {}
            Ok(()) = servings.changed() => {}
        }
    }
}

fn set_routed(node: &Node, address: IpAddr, is_routed: bool) {
    node.unrouted_addresses
        .send_if_modified(|all| match is_routed {
            true => all.remove(&address),
            false => all.insert(address),
        });
}

/// Doubles the pause between takes up to [`ALERT`], or up to a tenth of the time for which they
/// have `failed`. A round costs about six requests at Hetzner, so one in every five seconds would
/// use up the project's limit, and no other address could move.
fn next_pause(pause: Duration, failed: Duration) -> Duration {
    (pause * 2).min((failed / 10).clamp(ALERT, CALM))
}

/// The provider's answer to `check`.
#[derive(Debug, PartialEq, Eq)]
enum Route {
    Here,
    Elsewhere,
    /// The program has failed, for this reason.
    Unknown(String),
}

/// The work for one address during one role of this ATM.
struct Claimer {
    node: Arc<Node>,
    address: IpAddr,
    claim: Claim,
    /// The owner's fencing token, or `None` on a backup.
    token: Option<Epoch>,
}

impl Claimer {
    async fn run(self) {
        match self.token {
            Some(_) => loop {
                let is_late = async {
                    // Repeat the sample, because the monitor takes only a few addresses at a time.
                    loop {
                        self.set(Kind::ClaimPending, Some(Finding::default()));
                        sleep(ALERT).await;
                    }
                };
                run_pass(self.take_until_routed(), ALERT, is_late).await;
                KINDS.into_iter().for_each(|kind| self.set(kind, None));
                set_routed(&self.node, self.address, true);
                self.check_until_elsewhere().await;
                set_routed(&self.node, self.address, false);
                warn!(address = %self.address, "the provider routes the address to another host");
            },
            None => self.check_takeover().await,
        }
    }

    async fn take_until_routed(&self) {
        let (begun, mut pause, mut failures) = (Instant::now(), RETRY_MIN, 0);
        // The other ATMs then check their own programs, and count an outage. After a mere change
        // of the line, the address is probably still routed here.
        let is_unrouted = self
            .node
            .unrouted_addresses
            .borrow()
            .contains(&self.address);
        self.set(Kind::ClaimFailed, is_unrouted.then(Finding::suspected));
        loop {
            // After a pause of the process, this task may run before the one that would end it.
            let taken = match self.node.is_forwarding() {
                true => self.call("take").await,
                false => ProgramExit::NotStarted(std::io::Error::other("the lease has ended")),
            };
            if !taken.is_healthy() && begun.elapsed() >= RUN_MAX {
                // `check` may hang as well, and the clients have waited long enough.
                let why = format!("`take` fails: {taken}");
                self.set(Kind::ClaimFailed, Some(Finding::new("", why)));
            }
            let why = match self.check().await {
                Route::Here => break,
                _ if !taken.is_healthy() => format!("`take` fails: {taken}"),
                Route::Elsewhere => "`take` passes, but the route stays elsewhere".to_owned(),
                // The provider has accepted the call. The next check warns of the API.
                Route::Unknown(_) => break,
            };
            failures += 1;
            if failures == 1 {
                warn!(address = %self.address, why, "cannot claim the address: retrying");
            } else if failures >= FAILURES_MAX {
                self.set(Kind::ClaimFailed, Some(Finding::new("", why)));
            }
            sleep(pause).await;
            pause = next_pause(pause, begun.elapsed());
        }
        let (node, address, took) = (&self.node, self.address, begun.elapsed());
        info!(%address, elapsed_ms = took.as_millis(), "the provider routes the address here");
        if node.has_leader_lease() {
            let (name, seconds) = (&node.local.name, took.as_secs_f64());
            let text = format!("{name}: {address}, which took the provider {seconds:.1} s");
            node.record_event(EventKind::RouteAnnounced, text);
        }
    }

    /// Checks the route until it leads elsewhere. An unknown answer moves nothing.
    async fn check_until_elsewhere(&self) {
        let (mut calm_at, mut was_doubted) = (Instant::now() + CALM, false);
        loop {
            let pause = if Instant::now() < calm_at {
                ALERT
            } else {
                CALM
            };
            if timeout(pause, self.next_doubt(&mut was_doubted))
                .await
                .is_ok()
            {
                calm_at = Instant::now() + CALM;
            }
            match self.check().await {
                Route::Here => self.set(Kind::ClaimUnknown, None),
                Route::Elsewhere => return self.set(Kind::ClaimUnknown, None),
                Route::Unknown(why) => self.set(Kind::ClaimUnknown, Some(Finding::new("", why))),
            }
        }
    }

    /// Checks that this backup's program works, which finds an expired token before a failover.
    async fn check_takeover(&self) {
        let (mut was_doubted, mut retry) = (false, ALERT);
        loop {
            let pause = match self.check().await {
                Route::Here | Route::Elsewhere => {
                    self.set(Kind::ClaimFailed, None);
                    retry = ALERT;
                    BACKUP
                }
                Route::Unknown(why) => {
                    self.set(Kind::ClaimFailed, Some(Finding::new("", why)));
                    let next = (retry * 2).min(CALM);
                    std::mem::replace(&mut retry, next)
                }
            };
            let _is_due = timeout(pause, self.next_doubt(&mut was_doubted)).await;
        }
    }

    /// Waits until another ATM begins to doubt the address. Cancel-safe.
    async fn next_doubt(&self, was_doubted: &mut bool) {
        let mut doubted = self.node.doubted_addresses.subscribe();
        let is_new = |all: &std::collections::BTreeSet<IpAddr>| {
            let is_doubted = all.contains(&self.address);
            !std::mem::replace(was_doubted, is_doubted) && is_doubted
        };
        let _never_closed = doubted.wait_for(is_new).await.map(drop);
    }

    async fn check(&self) -> Route {
        let ended = self.call("check").await;
        if ended.is_healthy() {
            Route::Here
        } else if matches!(
            ended,
            ProgramExit::Exited {
                code: ELSEWHERE,
                ..
            }
        ) {
            Route::Elsewhere
        } else {
            Route::Unknown(format!("`check` fails: {ended}"))
        }
    }

    async fn call(&self, verb: &str) -> ProgramExit {
        let Claim { program, args } = self.claim.clone();
        let run = Run {
            path: program.path,
            rights: Privileges::Restricted(program.user),
            call: Call {
                arguments: [args, vec![verb.to_owned(), self.address.to_string()]].concat(),
                input: String::new(),
                epoch: self.token.map(|it| it.0),
            },
            limits: ProgramLimits::within(RUN_MAX),
        };
        self.node.programs.run(run).await.without(&self.claim.args)
    }

    fn set(&self, kind: Kind, finding: Option<Finding>) {
        self.node
            .local
            .monitor
            .set_address(kind, self.address, finding);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_take_that_keeps_failing_is_repeated_soon_at_first_but_only_100_times_an_hour() {
        let (mut pause, mut failed, mut takes) = (RETRY_MIN, Duration::ZERO, 0);
        while failed < Duration::from_hours(1) {
            assert!(pause <= ALERT.max(failed / 10) && pause <= CALM);
            (failed, takes) = (failed + pause, takes + 1);
            pause = next_pause(pause, failed);
        }
        assert!(takes <= 100, "{takes}");
    }
}
