//! The programs that an ATM runs: those of `Track` and `Notify`, and `nft`.

use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use checks::program::{Output, ProgramExit};
use dataplane::FirewallSpec;
use futures_util::future::BoxFuture;
use node::{HostFirewall, Run};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{Conditions, lock};
use crate::configuration::TRACK_PROGRAM;

/// The time that a tracked check takes.
const CHECK: Duration = Duration::from_millis(5);

/// A step of a `Notify` program. `instance` names the `AtmPool` or a virtual host.
#[derive(Clone, Debug)]
pub(crate) enum RoleChange {
    /// The program has started for the state `MASTER`, with this fencing token.
    Promoting { instance: String, epoch: u64 },
    /// The program has finished for a state other than `MASTER`.
    Demoted { instance: String },
}

/// Runs a program. A `Notify` program takes `time`, and adds its steps to `changes`.
pub(super) async fn run(
    run: Run,
    time: Duration,
    mut conditions: watch::Receiver<Conditions>,
    changes: Arc<Mutex<Vec<RoleChange>>>,
) -> ProgramExit {
    let (is_check, output) = (run.path == TRACK_PROGRAM, Output::default());
    let mut at_end = None;
    if let [_, instance, state, _] = &run.call.arguments[..] {
        let (instance, epoch) = (instance.clone(), run.call.epoch.unwrap_or(0));
        match state.as_str() {
            "MASTER" => lock(&changes).push(RoleChange::Promoting { instance, epoch }),
            _ => at_end = Some(RoleChange::Demoted { instance }),
        }
    }
    let work = async {
        sleep(if is_check { CHECK } else { time }).await;
        let now = conditions.wait_for(|it| !it.programs_hang).await;
        i32::from(is_check && now.is_ok_and(|it| it.checks_fail))
    };
    let ended = timeout(run.limits.time, work).await;
    lock(&changes).extend(at_end);
    match ended {
        Ok(code) => ProgramExit::Exited { code, output },
        Err(_) => ProgramExit::TimedOut { output },
    }
}

/// A firewall that filters nothing, but may be slow to change.
pub(super) struct Firewall(pub(super) watch::Receiver<Conditions>);

impl HostFirewall for Firewall {
    fn put(&self, _: FirewallSpec) -> BoxFuture<'_, ()> {
        self.remove()
    }

    fn keep(&self) -> BoxFuture<'_, ()> {
        Box::pin(pending())
    }

    fn remove(&self) -> BoxFuture<'_, ()> {
        let mut conditions = self.0.clone();
        let delay = Duration::from_millis(conditions.borrow().firewall_delay_ms);
        Box::pin(async move {
            let healed = conditions.wait_for(|it| it.firewall_delay_ms == 0);
            let _done_either_way = timeout(delay, healed).await;
        })
    }
}
