//! The errors of the fault injectors.

use std::io;

use crate::lab::LabError;

/// An injector that is unavailable or has failed.
#[derive(Debug, thiserror::Error)]
pub enum InjectorError {
    #[error("{what} is not available here: {why}")]
    Unavailable { what: &'static str, why: String },
    #[error("{host} was started without {what}; add it to the injectors of the cluster")]
    NoInjectors { host: String, what: &'static str },
    #[error(transparent)]
    Lab(#[from] LabError),
    #[error("cannot {what}: {source}")]
    Io {
        what: String,
        #[source]
        source: io::Error,
    },
    #[error("{command} failed: {diagnostics}")]
    Command {
        command: String,
        diagnostics: String,
    },
    #[error("not within {limit_ms} ms: {what}")]
    Late { what: String, limit_ms: u128 },
}

impl InjectorError {
    /// Wraps an [`io::Error`] for `map_err`. `what` follows the word "cannot" in the message.
    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source }
    }
}
