//! The errors of a chaos run.

use std::io;
use std::path::PathBuf;

use crate::cluster::ClusterError;
use crate::history::{HistoryError, RecordError};
use crate::lab::LabError;
use crate::trial::ShapeError;

/// An error that prevents a verdict.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Lab(#[from] LabError),
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    History(#[from] HistoryError),
    #[error(transparent)]
    Recording(#[from] RecordError),
    #[error(transparent)]
    Shape(#[from] ShapeError),
    #[error("the machine was too busy for the clients to judge: run fewer labs at a time")]
    Overloaded,
    #[error("the status cannot be judged, because it was not OK before the fault: {0}")]
    NeverOk(String),
    #[error("another run uses {}: wait for it, or choose another directory", .0.display())]
    InUse(PathBuf),
    #[error("interrupted")]
    Interrupted,
    #[error("cannot {what} {}", path.display())]
    File {
        what: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

impl RunError {
    /// Wraps a file error for `map_err`.
    pub fn file(what: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { what, path, source }
    }
}
