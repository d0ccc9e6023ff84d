//! Translates the configurations of keepalived and ipvsadm into a `clusterserver.conf`.
//!
//! Both readers build a tree of keepalived's statements. The translation marks each word that it
//! uses, and every statement with another word ends up in a comment. So nothing can be dropped
//! silently, not even a keyword that this crate has never heard of.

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

/// All input together, with includes and parameters. The result may only have 1 MiB.
const BYTES_MAX: usize = 4 << 20;

/// A translated configuration.
#[derive(Debug)]
pub struct Imported {
    /// The text of a `clusterserver.conf`.
    pub source: String,
    /// How many lines the operator has to complete. The file is invalid until then.
    pub todo: usize,
    /// How many statements the comments list as changed or left out.
    pub differences: usize,
}

/// Why there is no translation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be read.
    #[error("cannot read {file}: {source}")]
    File {
        /// Its path.
        file: String,
        /// What the system said.
        source: io::Error,
    },
    /// A line is wrong, or names a file that cannot be read.
    #[error("{place}: {why}")]
    Line {
        /// `FILE:LINE`.
        place: String,
        /// What is wrong there.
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

/// Translates a `keepalived.conf` and the files that it includes. `-` is stdin.
pub fn from_keepalived(file: &Path) -> Result<Imported, Error> {
    cluster::translate(&keepalived::parse(file, &read(file)?)?)
}

/// Translates the output of `ipvsadm -Sn`. `-` is stdin.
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
        // Old files have comments in all sorts of encodings.
        Ok(..=BYTES_MAX) => return Ok(String::from_utf8_lossy(&bytes).replace('\u{feff}', "")),
        Ok(_) => io::Error::other("it has more than 4 MiB"),
        Err(error) => error,
    };
    Err(Error::File {
        file: file.display().to_string(),
        source,
    })
}
