//! Why a fault could not strike, or not be undone.

use crate::cluster::ClusterError;
use crate::injectors::InjectorError;
use crate::lab::LabError;

use super::target::TargetError;

/// A fault that did not strike as it was meant to, or an end that did not restore everything.
#[derive(Debug, thiserror::Error)]
pub enum NemesisError {
    #[error(transparent)]
    Lab(#[from] LabError),
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Injectors(#[from] InjectorError),
    #[error(transparent)]
    Target(#[from] TargetError),
    #[error("{0} needs a running cluster")]
    NeedsCluster(&'static str),
    #[error("cannot {what}: {source}")]
    Io {
        what: String,
        #[source]
        source: std::io::Error,
    },
    #[error("{0}")]
    Ineffective(String),
}

impl NemesisError {
    /// Wraps an [`std::io::Error`] for `map_err`; `what` reads after "cannot".
    pub fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source }
    }
}
