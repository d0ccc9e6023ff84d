//! The error type of cluster tests and of the nemesis.

use std::io;
use std::time::Duration;

use crate::injectors::InjectorError;
use crate::lab::{LabError, with_causes};
use crate::nemesis::TargetError;

/// A step of a test that failed.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    #[error("{}", with_causes(source))]
    Lab {
        #[from]
        source: LabError,
    },
    #[error(transparent)]
    Injectors(#[from] InjectorError),
    #[error(transparent)]
    Target(#[from] TargetError),
    #[error("{0} needs a running cluster")]
    NeedsCluster(&'static str),
    /// A fault could not be injected or healed.
    #[error("{0}")]
    Ineffective(String),
    #[error("not within {limit:?}: {what}; last seen: {last}")]
    Late {
        what: String,
        limit: Duration,
        last: String,
    },
    #[error("atmctl {args} on {host}: exit {code:?}: {stderr}")]
    Atmctl {
        host: String,
        args: String,
        code: Option<i32>,
        stderr: String,
    },
    #[error("cannot {what}: {source}")]
    Workload { what: String, source: io::Error },
}

impl ClusterError {
    /// Wraps an [`io::Error`] for `map_err`. `what` follows the word "cannot" in the message.
    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        move |source| LabError::io(what)(source).into()
    }
}
