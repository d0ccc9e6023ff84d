//! Translates the configurations of keepalived and ipvsadm into a `clusterserver.conf`.
//!
//! Both parsers build a tree of keepalived statements. The translator marks each word that it uses,
//! and lists every statement with an unused word in a comment. Nothing is therefore dropped
//! silently, not even an unknown keyword.

mod checker;
mod cluster;
mod comments;
mod ipvsadm;
mod keepalived;
mod service;
mod statement;

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The maximum input size in bytes, after expanding includes and parameters. This is generous,
/// since a valid `clusterserver.conf` is at most 1 MiB.
const BYTES_MAX: usize = 4 << 20;

/// A translated configuration.
#[derive(Debug)]
pub struct Imported {
    /// The text of a `clusterserver.conf`.
    pub source: String,
    /// The number of lines that the operator must complete before the file is valid.
    pub todo: usize,
    /// The number of statements that the comments list as changed or left out.
    pub differences: usize,
}

/// An error that prevents the translation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read {file}: {source}")]
    File { file: String, source: io::Error },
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

/// Translates a `keepalived.conf` and the files that it includes. Reads stdin if `file` is `-`.
pub fn from_keepalived(file: &Path) -> Result<Imported, Error> {
    cluster::translate(&keepalived::parse(file, &read(file)?)?)
}

/// Translates the output of `ipvsadm -Sn`. Reads stdin if `file` is `-`.
pub fn from_ipvsadm(file: &Path) -> Result<Imported, Error> {
    cluster::translate(&ipvsadm::parse(file, &read(file)?)?)
}

fn read(file: &Path) -> Result<String, Error> {
    let (mut bytes, limit) = (Vec::new(), BYTES_MAX as u64 + 1);
    let length = match file == Path::new("-") {
        true => io::stdin().take(limit).read_to_end(&mut bytes),
        false => File::open(file).and_then(|open| open.take(limit).read_to_end(&mut bytes)),
    };
    let source = match length {
        // Old files have comments in various encodings, so tolerate invalid UTF-8.
        Ok(..=BYTES_MAX) => return Ok(String::from_utf8_lossy(&bytes).replace('\u{feff}', "")),
        Ok(_) => io::Error::other("it has more than 4 MiB"),
        Err(error) => error,
    };
    Err(Error::File {
        file: file.display().to_string(),
        source,
    })
}
