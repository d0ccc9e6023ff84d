//! Pairs invocations with their completions.

use std::collections::BTreeMap;

use super::event::{Event, Kind};
use super::op::Op;

/// An operation from its invocation to its completion.
#[derive(Clone, Debug, PartialEq)]
pub struct Operation<'a> {
    pub process: u64,
    pub invoked: &'a Op,
    pub call_ns: u64,
    pub outcome: Outcome<'a>,
}

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Outcome<'a> {
    /// The operation took effect by `return_ns`.
    Ok {
        return_ns: u64,
        /// The operation with its result.
        result: &'a Op,
    },
    /// The operation had no effect.
    Fail,
    /// The operation may take effect at any time after its invocation, or never.
    Unknown,
}

/// An inconsistency that no real run can produce.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PairError {
    #[error("process {process} invokes a second operation at {t_ns} ns")]
    Busy { process: u64, t_ns: u64 },
    #[error("process {process} completes at {t_ns} ns what it has not invoked")]
    Stray { process: u64, t_ns: u64 },
    #[error("process {process} completes at {t_ns} ns what it invoked later")]
    Backwards { process: u64, t_ns: u64 },
}

/// Returns every client operation in `events`, sorted by invocation time. An operation that never
/// completes is [`Unknown`](Outcome::Unknown).
pub fn pairs(events: &[Event]) -> Result<Vec<Operation<'_>>, PairError> {
    let mut operations: Vec<Operation<'_>> = Vec::new();
    let mut under_way: BTreeMap<u64, usize> = BTreeMap::new();
    for event in events.iter().filter(|event| event.op.is_invoked()) {
        let Event {
            t_ns,
            process,
            kind,
            ref op,
        } = *event;
        if kind == Kind::Invoke {
            if under_way.insert(process, operations.len()).is_some() {
                return Err(PairError::Busy { process, t_ns });
            }
            operations.push(Operation {
                process,
                invoked: op,
                call_ns: t_ns,
                outcome: Outcome::Unknown,
            });
            continue;
        }
        let begun = under_way.remove(&process);
        let Some(operation) = begun.and_then(|at| operations.get_mut(at)) else {
            return Err(PairError::Stray { process, t_ns });
        };
        if !op.completes(operation.invoked) {
            return Err(PairError::Stray { process, t_ns });
        }
        if t_ns < operation.call_ns {
            return Err(PairError::Backwards { process, t_ns });
        }
        operation.outcome = match kind {
            Kind::Ok => Outcome::Ok {
                return_ns: t_ns,
                result: op,
            },
            Kind::Fail => Outcome::Fail,
            Kind::Info | Kind::Invoke => Outcome::Unknown,
        };
    }
    operations.sort_by_key(|operation| operation.call_ns);
    Ok(operations)
}
