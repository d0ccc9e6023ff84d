//! Finds the files of keepalived's `include` lines, with a bounded amount of work.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use glob::{MatchOptions, Pattern};

/// The maximum number of included files. It is high enough for one file per server.
const FILES_MAX: usize = 4096;
/// The maximum number of names that all patterns together may look at. A pattern such as `/*/*/*/*`
/// would otherwise search the whole disk, and one through a loop of links would never end.
const NAMES_MAX: usize = 16 * FILES_MAX;

pub(crate) const WILDCARDS: [char; 3] = ['*', '?', '['];

/// Counts the work for one file and all that it includes.
#[derive(Default)]
pub(crate) struct Includes {
    files: usize,
    names: usize,
}

impl Includes {
    /// Returns the files that match `pattern`, in the order of glob(3). A relative pattern starts
    /// in `folder`.
    pub(crate) fn find(&mut self, folder: &Path, pattern: &str) -> Result<Vec<PathBuf>, String> {
        if pattern.contains('{') || pattern.contains("**") {
            return Err("only the wildcards *, ? and [] are supported".to_owned());
        }
        let mut paths = vec![folder.to_owned()];
        for part in Path::new(pattern) {
            let mut next = Vec::new();
            for path in paths {
                self.count_name()?;
                match part.to_str().filter(|part| part.contains(WILDCARDS)) {
                    Some(part) => next.extend(self.list(&path, part)?),
                    None => next.push(path.join(part)),
                }
            }
            paths = next;
        }
        paths.retain(|path| !path.is_dir() && path.try_exists().unwrap_or(true));
        self.files += paths.len();
        if self.files > FILES_MAX {
            return Err(format!("more than {FILES_MAX} files are included"));
        }
        match paths.iter().find(|path| path.exists() && !path.is_file()) {
            Some(path) => Err(format!("{} is not a regular file", path.display())),
            None => Ok(paths),
        }
    }

    /// Returns the entries of `folder` whose names match `pattern`.
    fn list(&mut self, folder: &Path, pattern: &str) -> Result<Vec<PathBuf>, String> {
        let pattern = Pattern::new(pattern).map_err(|error| error.msg)?;
        let options = MatchOptions {
            require_literal_leading_dot: true,
            ..MatchOptions::new()
        };
        let unreadable = |error| format!("cannot read {}: {error}", folder.display());
        let entries = match fs::read_dir(Path::new(".").join(folder)) {
            Ok(entries) => entries,
            Err(it) if matches!(it.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                return Ok(Vec::new());
            }
            Err(error) => return Err(unreadable(error)),
        };
        let mut found = Vec::new();
        for entry in entries {
            self.count_name()?;
            let name = entry.map_err(unreadable)?.file_name();
            if pattern.matches_with(&name.to_string_lossy(), options) {
                found.push(folder.join(name));
            }
        }
        found.sort();
        Ok(found)
    }

    fn count_name(&mut self) -> Result<(), String> {
        self.names += 1;
        match self.names > NAMES_MAX {
            true => Err(format!(
                "the patterns visit more than {NAMES_MAX} names; make them narrower"
            )),
            false => Ok(()),
        }
    }
}
