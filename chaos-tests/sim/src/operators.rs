//! Simulated operators that read and write the configuration, and a linearizability check of their
//! history.
//!
//! Version numbers define the order of all writes. The history is therefore linearizable if and
//! only if these rules hold:
//! - An operation that starts after another has ended sees at least the same version. If it is a
//!   write, it gets a higher one.
//! - Each version has only one value.
//! - A conditional write directly follows the version that it expected.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use proto::admin::v1::Assessment;
use rand::prelude::*;
use rand_pcg::Pcg64;
use tokio::sync::Notify;

use crate::client::{CallError, Client};
use crate::configuration::{self, Pool};

/// The timeout of each call.
const DEADLINE: Duration = Duration::from_secs(3);
/// The number of attempts after which an operator abandons a change.
const ATTEMPTS_MAX: usize = 10;

/// One call by an operator. Times are simulated time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Operation {
    pub(crate) operator: usize,
    pub(crate) started: Duration,
    /// `None` if the outcome is unknown.
    pub(crate) ended: Option<Duration>,
    pub(crate) kind: OperationKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OperationKind {
    /// A write of the configuration. `version` is set if the write was acknowledged.
    Write {
        value: u64,
        expected: Option<u64>,
        version: Option<u64>,
    },
    /// A read of the current configuration.
    Read { version: u64, value: u64 },
}

/// The state that the operators share with each other and with the simulation.
pub(crate) struct Operators {
    /// The configuration that the next write applies.
    pub(crate) pool: RefCell<Pool>,
    pub(crate) history: RefCell<Vec<Operation>>,
    /// Whether an ATM serves alone, and so may report a version that the cluster lacks.
    pub(crate) may_be_stale: Cell<bool>,
    /// The results of [`Request::Status`], each with the millisecond in which it arrived.
    pub(crate) assessments: RefCell<Vec<(u64, Assessment)>>,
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
            assessments: RefCell::default(),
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
                Request::Reconfigure => client.apply(pool.text(0), None).await.map(drop),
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
                    let result = client.assessment().await.ok();
                    let at_ms = u64::try_from(now().as_millis()).unwrap_or(u64::MAX);
                    self.assessments
                        .borrow_mut()
                        .extend(result.map(|it| (at_ms, it)));
                    Ok(())
                }
            };
            if outcome.is_ok() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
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
        let started = now();
        let (kind, certain) = if rng.random_ratio(1, 2) {
            count += 1;
            let value = (index as u64 + 1) * 1_000_000 + count;
            let expected = known.filter(|_| rng.random_ratio(1, 2));
            let text = shared.pool.borrow().text(value);
            let (version, certain) = match client.apply(text, expected).await {
                Ok(version) => (Some(version), true),
                Err(CallError::Refused(_)) => continue,
                Err(CallError::Unknown(_)) => (None, false),
            };
            let kind = OperationKind::Write {
                value,
                expected,
                version,
            };
            (kind, certain)
        } else {
            let was_stale = shared.may_be_stale.get();
            let Ok(read) = client.read().await else {
                continue;
            };
            if was_stale || shared.may_be_stale.get() {
                continue;
            }
            known = Some(read.version);
            let value = configuration::value(&read.source).unwrap_or(u64::MAX);
            let version = read.version;
            (OperationKind::Read { version, value }, true)
        };
        shared.history.borrow_mut().push(Operation {
            operator: index,
            started,
            ended: certain.then(now),
            kind,
        });
    }
}

/// Checks that `history` is linearizable, and describes the first violation.
pub(crate) fn check_history(history: &[Operation]) -> Result<(), String> {
    let mut values: BTreeMap<u64, u64> = BTreeMap::new();
    for operation in history {
        let (version, value) = match operation.kind {
            OperationKind::Write {
                version: Some(version),
                expected: Some(expected),
                ..
            } if version != expected + 1 => {
                return Err(format!(
                    "{operation:?} did not replace the version that it expected"
                ));
            }
            OperationKind::Write { version: None, .. } => continue,
            OperationKind::Write {
                version: Some(version),
                value,
                ..
            }
            | OperationKind::Read { version, value } => (version, value),
        };
        if *values.entry(version).or_insert(value) != value {
            return Err(format!("version {version} has two values: {operation:?}"));
        }
    }
    let mut by_start: Vec<_> = history.iter().collect();
    by_start.sort_by_key(|operation| operation.started);
    let mut by_end: Vec<_> = history
        .iter()
        .filter_map(|operation| Some((operation.ended?, operation)))
        .collect();
    by_end.sort_by_key(|(ended, _)| *ended);
    let mut ended = by_end.into_iter().peekable();
    let mut seen: Option<(u64, &Operation)> = None;
    for operation in by_start {
        while let Some((_, earlier)) = ended.next_if(|(ended, _)| *ended < operation.started) {
            if let Some(version) = version(earlier)
                && seen.is_none_or(|(seen, _)| version > seen)
            {
                seen = Some((version, earlier));
            }
        }
        let (Some((seen, earlier)), Some(version)) = (seen, version(operation)) else {
            continue;
        };
        let enough = match operation.kind {
            OperationKind::Write { .. } => version > seen,
            OperationKind::Read { .. } => version >= seen,
        };
        if !enough {
            return Err(format!("{operation:?} began after the end of {earlier:?}"));
        }
    }
    Ok(())
}

fn version(operation: &Operation) -> Option<u64> {
    match operation.kind {
        OperationKind::Write { version, .. } => version,
        OperationKind::Read { version, .. } => Some(version),
    }
}

fn now() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}
