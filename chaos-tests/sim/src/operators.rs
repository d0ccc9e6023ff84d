//! Simulated operators, who read and write the configuration and ask for the status.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use checkers::history::{Assessment, History, Kind, Op};
use proto::admin::v1::assessment::Level;
use rand::prelude::*;
use rand_pcg::Pcg64;
use tokio::sync::Notify;

use crate::client::{CallError, Client};
use crate::configuration::{self, Pool};

/// The timeout of each call.
const DEADLINE: Duration = Duration::from_secs(3);
/// The number of attempts after which an operator abandons a change.
const ATTEMPTS_MAX: usize = 10;
/// The step between the values of [`Request::Reconfigure`]. No operator writes a multiple of it,
/// and all multiples give the same preferred ATMs.
const VALUE_STEP: u64 = 4_200_000;

/// The state that the operators share with each other and with the simulation.
pub(crate) struct Operators {
    /// The configuration that the next write applies.
    pub(crate) pool: RefCell<Pool>,
    /// The history of the run.
    pub(crate) history: RefCell<History>,
    /// The number of writes for [`Request::Reconfigure`].
    reconfigurations: Cell<u64>,
    /// Whether an ATM serves alone, and so may report a version that the cluster lacks.
    pub(crate) may_be_stale: Cell<bool>,
    /// The pending requests, each with the ATM to try first.
    requests: RefCell<Vec<(usize, Request)>>,
    requested: Notify,
}

/// A task that the simulation gives an operator.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Request {
    Drain(u8),
    Enable(u8),
    /// Applies the current configuration from the [`Pool`].
    Reconfigure,
    /// Applies the part's current objects from the [`Pool`].
    ChangePart,
    Switchover {
        to: usize,
    },
    Status,
}

impl Operators {
    pub(crate) fn new(pool: Pool) -> Self {
        Self {
            pool: RefCell::new(pool),
            history: RefCell::default(),
            may_be_stale: Cell::default(),
            reconfigurations: Cell::default(),
            requests: RefCell::default(),
            requested: Notify::new(),
        }
    }

    pub(crate) fn request(&self, first_atm: usize, request: Request) {
        self.requests.borrow_mut().push((first_atm, request));
        self.requested.notify_one();
    }

    /// Executes requests until the simulation ends. They may complete out of order.
    pub(crate) async fn serve_requests(self: Rc<Self>) {
        loop {
            self.requested.notified().await;
            for (atm, request) in self.requests.take() {
                tokio::task::spawn_local(Rc::clone(&self).carry_out(atm, request));
            }
        }
    }

    /// Tries each ATM in turn until the request succeeds. Switchover and status are not retried.
    async fn carry_out(self: Rc<Self>, first_atm: usize, request: Request) {
        for atm in (first_atm..).take(ATTEMPTS_MAX) {
            let (mut client, pool) = (self.client(atm), self.pool.borrow().clone());
            let outcome = match request {
                Request::Drain(server) => client.drain(&format!("serv{server}"), true).await,
                Request::Enable(server) => client.drain(&format!("serv{server}"), false).await,
                Request::Reconfigure => {
                    self.reconfigurations.update(|count| count + 1);
                    let value = self.reconfigurations.get() * VALUE_STEP;
                    self.write(&mut client, value, None).await
                }
                Request::ChangePart => match pool.part() {
                    Some(part) => client.change_part(part).await,
                    None => Ok(()),
                },
                Request::Switchover { to } => {
                    let to = configuration::peer(&pool.shape, to).to_string();
                    // Ignore the result; the checkers verify the effects.
                    client.switchover(&to).await.or(Ok(()))
                }
                Request::Status => {
                    if let Ok(found) = client.assessment().await {
                        let problems = found
                            .problems
                            .iter()
                            .map(|it| (it.kind().as_str_name().to_owned(), it.text.clone()));
                        let said = Assessment {
                            atm: format!("atm{}", atm + 1),
                            ok: found.level() == Level::Ok,
                            problems: problems.collect(),
                            summary: found.summary,
                        };
                        if !said.ok {
                            tracing::info!(ms = now_ns() / 1_000_000, said.summary, "status");
                        }
                        self.history
                            .borrow_mut()
                            .fact(now_ns(), Op::Assessment(said));
                    }
                    Ok(())
                }
            };
            if outcome.is_ok() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Applies the configuration with a `value` that no other write has.
    async fn write(
        &self,
        client: &mut Client,
        value: u64,
        expected: Option<u64>,
    ) -> Result<(), CallError> {
        let change = |version| Op::VersionChange {
            expected,
            value,
            version,
        };
        let (process, text) = (self.invoke(change(0)), self.pool.borrow().text(value));
        let outcome = client.apply(text, expected).await;
        match outcome {
            Ok(version) => self.record(process, Kind::Ok, change(version)),
            Err(CallError::Refused(_)) => self.record(process, Kind::Fail, change(0)),
            Err(CallError::Unknown(_)) => self.record(process, Kind::Info, change(0)),
        }
        outcome.map(drop)
    }

    /// Records the beginning of an operation, and returns a process number of its own.
    fn invoke(&self, op: Op) -> u64 {
        let process = self.history.borrow().events.len() as u64 + 1;
        self.record(process, Kind::Invoke, op);
        process
    }

    fn record(&self, process: u64, kind: Kind, op: Op) {
        self.history
            .borrow_mut()
            .record(now_ns(), process, kind, op);
    }

    /// Connects to an ATM. The index wraps around.
    fn client(&self, atm: usize) -> Client {
        let shape = &self.pool.borrow().shape;
        Client::new(configuration::peer(shape, atm % shape.atms), DEADLINE)
    }
}

/// Reads and writes the configuration at random ATMs until the simulation ends.
pub(crate) async fn run_operator(shared: Rc<Operators>, index: usize, seed: u64, pause_ms: u64) {
    let mut rng = Pcg64::seed_from_u64(seed ^ (0x09e2 + index as u64));
    let atms = shared.pool.borrow().shape.atms;
    let mut known = None;
    let mut count = 0_u64;
    loop {
        tokio::time::sleep(Duration::from_millis(rng.random_range(20..=pause_ms))).await;
        let mut client = shared.client(rng.random_range(0..atms));
        if rng.random_ratio(1, 2) {
            count += 1;
            let value = (index as u64 + 1) * 1_000_000 + count;
            let expected = known.filter(|_| rng.random_ratio(1, 2));
            let _recorded = shared.write(&mut client, value, expected).await;
            continue;
        }
        let (process, was_stale) = (shared.invoke(Op::read()), shared.may_be_stale.get());
        if let Ok(read) = client.read().await
            && !was_stale
            && !shared.may_be_stale.get()
        {
            known = Some(read.version);
            let value = configuration::value(&read.source).unwrap_or(u64::MAX);
            let version = read.version;
            shared.record(process, Kind::Ok, Op::VersionRead { version, value });
        }
    }
}

fn now_ns() -> u64 {
    let now = turmoil::sim_elapsed().unwrap_or_default();
    u64::try_from(now.as_nanos()).unwrap_or(u64::MAX)
}
