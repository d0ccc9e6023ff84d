//! The daemon that plays a bug or the next version, as `ATM_PLANTED` says.

use std::env;
use std::path::PathBuf;
use std::process::Command;

use chaos_tests::lab::program;

const PLANTED: &str = "atmd-planted";

/// Builds it beside the sound daemon and never in its place: as an example of its crate.
pub(crate) fn daemon() -> PathBuf {
    let sound = program("atmd").unwrap();
    let directory = sound.parent().unwrap();
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(env!("CARGO_MANIFEST_DIR"));
    cargo.args([
        "build",
        "--quiet",
        "--offline",
        "--workspace",
        "--example",
        PLANTED,
    ]);
    // As `make planted` does: other features would be another build of everything.
    cargo.args(["--features", "node/planted,sim/planted"]);
    // As from a shell: some libraries are built anew when these change.
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(&name);
        }
    }
    cargo.arg("--target-dir");
    cargo.arg(directory.parent().unwrap());
    if directory.ends_with("release") {
        cargo.arg("--release");
    }
    let status = cargo.status().unwrap();
    assert!(status.success(), "{cargo:?}: {status}");
    directory.join("examples").join(PLANTED)
}
