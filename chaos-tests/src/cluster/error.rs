//! What keeps a cluster under test from being asked or waited for.

use std::io;
use std::time::Duration;

use crate::injectors::InjectorError;
use crate::lab::{LabError, with_causes};

/// Why a step of a test could not be done; the text is what a failed test shows.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    #[error("{}", with_causes(source))]
    Lab {
        #[from]
        source: LabError,
    },
    #[error(transparent)]
    Injectors(#[from] InjectorError),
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
