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
mod ipvsadm;
mod keepalived;
mod ldirectord;
mod mail;
mod programs;
mod routers;
mod service;
mod statement;
mod tracks;
mod units;

// `make fuzz` instruments this test program too, which must then link with libFuzzer.
#[cfg(test)]
use bolero as _;

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use statement::Statement;

/// The maximum input size in bytes, after expanding includes and parameters. This is generous,
/// since a valid `clusterserver.conf` is at most 1 MiB.
const BYTES_MAX: usize = 4 << 20;
/// The maximum number of routers. Equals the limit on `AddAtm` lines.
const ROUTERS_MAX: usize = 7;

/// The program whose configuration is translated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A `keepalived.conf` and the files that it includes.
    Keepalived,
    /// An `ldirectord.cf`.
    Ldirectord,
    /// The output of `ipvsadm -S`.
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
        let text = read(file)?;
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

fn read(file: &Path) -> Result<String, Error> {
    Ok(read_exactly(file)?.replace('\u{feff}', ""))
}

/// Like [`read`], but keeps a byte order mark.
fn read_exactly(file: &Path) -> Result<String, Error> {
    let (mut bytes, limit) = (Vec::new(), BYTES_MAX as u64 + 1);
    let length = match file == Path::new("-") {
        true => io::stdin().take(limit).read_to_end(&mut bytes),
        false => File::open(file).and_then(|open| open.take(limit).read_to_end(&mut bytes)),
    };
    let source = match length {
        // Old files have comments in various encodings, so tolerate invalid UTF-8.
        Ok(..=BYTES_MAX) => return Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Ok(_) => io::Error::other("it has more than 4 MiB"),
        Err(error) => error,
    };
    Err(Error::File {
        file: file.display().to_string(),
        source,
    })
}
