//! Translates the configurations of keepalived, ldirectord and ipvsadm into a `clusterserver.conf`.
//!
//! Each parser builds a tree of keepalived statements. The translator marks each word that it uses,
//! and lists every statement with an unused word in a comment. Nothing is therefore dropped
//! silently, not even an unknown keyword. A comment begins with `TODO:` if the behaviour changes.

mod addresses;
mod checker;
mod cluster;
mod commands;
mod comments;
mod endpoint;
mod hosts;
mod http_check;
mod ignored;
mod include;
mod input;
mod ipvsadm;
mod keepalived;
mod ldirectord;
mod mail;
mod ports;
mod programs;
mod reasons;
mod routers;
mod scheduling;
mod servers;
mod service;
mod statement;
mod timing;
mod tracks;
mod units;

// `make fuzz` instruments this test program too, which must then link with libFuzzer.
#[cfg(test)]
use bolero as _;

use std::io;
use std::path::Path;

use statement::Statement;

/// The maximum number of routers. Equals the limit on `AddAtm` lines.
const ROUTERS_MAX: usize = 7;

/// The program whose configuration is translated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A `keepalived.conf` and the files that it includes.
    Keepalived,
    /// An `ldirectord.cf`.
    Ldirectord,
    /// The output of `ipvsadm -S`, or other commands that `ipvsadm -R` takes.
    Ipvsadm,
}

/// A translated configuration.
#[derive(Debug)]
pub struct Imported {
    /// The text of a `clusterserver.conf`.
    pub source: String,
    /// The number of `TODO` comments: placeholders, and changes of behaviour.
    pub todo: usize,
    /// The number of lines that the operator must complete or correct before the file is valid.
    pub gaps: usize,
    /// The number of statements that the comments list as changed or left out.
    pub differences: usize,
}

/// An error that prevents the translation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read {file}: {source}")]
    File { file: String, source: io::Error },
    #[error("give 1 to {ROUTERS_MAX} files, one for each router")]
    Routers,
    /// A line is invalid, or includes a file that cannot be read.
    #[error("{place}: {why}")]
    Line {
        /// The location of the error, as `FILE:LINE`.
        place: String,
        why: String,
    },
}

impl Error {
    fn at(place: &str, why: impl Into<String>) -> Self {
        Self::Line {
            place: place.to_owned(),
            why: why.into(),
        }
    }

    fn too_large(place: &str) -> Self {
        Self::at(place, "the result would have more than 1 MiB")
    }
}

/// The configuration of one router.
struct Source {
    file: String,
    /// The name by which `@` conditions select this router.
    host: Option<String>,
    root: Statement,
}

impl Source {
    fn new(file: &Path, root: Statement) -> Self {
        Self {
            file: file.display().to_string(),
            host: None,
            root,
        }
    }
}

/// Translates the files of up to seven routers into one configuration. The file `-` is stdin.
///
/// Fails if a file cannot be read or parsed, or if the result would serve nothing.
pub fn translate(origin: Origin, files: &[impl AsRef<Path>]) -> Result<Imported, Error> {
    let mut sources = Vec::new();
    for file in files.iter().take(ROUTERS_MAX + 1) {
        let file = file.as_ref();
        let text = input::read(file)?;
        sources.extend(match origin {
            Origin::Keepalived => keepalived::parse(file, &text)?,
            Origin::Ldirectord => vec![Source::new(file, ldirectord::parse(file, &text)?)],
            Origin::Ipvsadm => vec![Source::new(file, ipvsadm::parse(file, &text)?)],
        });
    }
    if !(1..=ROUTERS_MAX).contains(&sources.len()) {
        return Err(Error::Routers);
    }
    cluster::translate(origin, &sources)
}
