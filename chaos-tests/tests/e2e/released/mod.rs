//! Compares this build with what each release has recorded in chaos-tests/released (ADR-0050).
//!
//! With RENEW set, these tests record this version instead. `make record-release` does that.

mod data;
mod names;

use std::path::{Path, PathBuf};
use std::{env, fs};

/// Returns the files called `name` of all releases. With RENEW, first lets `record` write this
/// version's.
fn recordings(name: &str, record: impl FnOnce(&Path)) -> Vec<PathBuf> {
    let all = Path::new(env!("CARGO_MANIFEST_DIR")).join("released");
    if env::var_os("RENEW").is_some() {
        let own = all.join(env!("CARGO_PKG_VERSION"));
        fs::create_dir_all(&own).unwrap();
        record(&own.join(name));
    }
    let files = fs::read_dir(all)
        .unwrap()
        .map(|it| it.unwrap().path().join(name));
    let files: Vec<_> = files.filter(|file| file.exists()).collect();
    assert!(!files.is_empty(), "no release has recorded {name}");
    files
}

/// Returns the lines of `recorded` that `now` lacks.
fn missing<'a>(recorded: &'a str, now: &[String]) -> Vec<&'a str> {
    let lines = recorded.lines();
    lines
        .filter(|line| !now.iter().any(|it| it == line))
        .collect()
}
