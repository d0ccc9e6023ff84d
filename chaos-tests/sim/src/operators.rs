//! Simulated operators that read and write the configuration, and a linearizability check of their
//! history.
//!
//! Version numbers define the order of all writes. The history is therefore linearizable if and
//! only if these rules hold:
//! - An operation that starts after another has ended sees at least the same version. If it is a
//!   write, it gets a higher one.
//! - Each version has only one value.
//! - A conditional write directly follows the version that it expected.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use rand::prelude::*;
use rand_pcg::Pcg64;

use crate::client::{CallError, Client};
use crate::configuration::{self, Pool};
use crate::machine::OPERATORS_PORT;

/// The timeout of each call.
const DEADLINE: Duration = Duration::from_secs(3);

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

/// The operations of all operators.
pub(crate) type History = Rc<RefCell<Vec<Operation>>>;

/// Reads and writes the configuration at random ATMs until the simulation ends.
pub(crate) async fn run_operator(
    index: usize,
    pool: Pool,
    seed: u64,
    pause_ms: u64,
    history: History,
) {
    let mut rng = Pcg64::seed_from_u64(seed ^ (0x09e2 + index as u64));
    let mut known = None;
    let mut count = 0_u64;
    loop {
        tokio::time::sleep(Duration::from_millis(rng.random_range(20..=pause_ms))).await;
        let address = format!(
            "{}:{OPERATORS_PORT}",
            configuration::atm(rng.random_range(0..pool.atms))
        );
        let Some(mut client) = Client::new(&address, DEADLINE) else {
            continue;
        };
        let started = now();
        let (kind, certain) = if rng.random_ratio(1, 2) {
            count += 1;
            let value = (index as u64 + 1) * 1_000_000 + count;
            let expected = known.filter(|_| rng.random_ratio(1, 2));
            let text = configuration::text(&pool, value);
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
            let was_stale = pool.may_be_stale.get();
            let Ok(read) = client.read().await else {
                continue;
            };
            if was_stale || pool.may_be_stale.get() {
                continue;
            }
            known = Some(read.version);
            let value = configuration::value(&read.source).unwrap_or(u64::MAX);
            let version = read.version;
            (OperationKind::Read { version, value }, true)
        };
        history.borrow_mut().push(Operation {
            operator: index,
            started,
            ended: certain.then(now),
            kind,
        });
    }
}

/// A change of the servers that a fault asks for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ServerChange {
    Drain(u8),
    Enable(u8),
    /// Applies the configuration with the servers that the [`Pool`] has by now.
    Reconfigure,
}

/// The changes that no operator has begun yet, each with the ATM to ask first.
pub(crate) type ServerChanges = Rc<RefCell<Vec<(usize, ServerChange)>>>;

/// Makes the requested changes until the simulation ends. They may overtake each other.
pub(crate) async fn change_servers(pool: Pool, requested: ServerChanges) {
    loop {
        tokio::time::sleep(Duration::from_millis(1)).await;
        for (atm, change) in requested.take() {
            tokio::task::spawn_local(change_server(pool.clone(), atm, change));
        }
    }
}

/// Asks each ATM in turn, twice at most, until one makes the change.
async fn change_server(pool: Pool, first: usize, change: ServerChange) {
    for atm in (first..).take(2 * pool.atms) {
        let address = format!("{}:{OPERATORS_PORT}", configuration::atm(atm % pool.atms));
        let Some(mut client) = Client::new(&address, DEADLINE) else {
            continue;
        };
        let outcome = match change {
            ServerChange::Drain(server) => client.drain(&format!("serv{server}"), true).await,
            ServerChange::Enable(server) => client.drain(&format!("serv{server}"), false).await,
            ServerChange::Reconfigure => {
                let text = configuration::text(&pool, 0);
                client.apply(text, None).await.map(drop)
            }
        };
        if outcome.is_ok() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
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
