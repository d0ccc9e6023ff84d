//! A daemon that simulates a bug or the next version, as selected by `ATM_PLANTED`.

use std::env;
use std::path::PathBuf;
use std::process::Command;

use chaos_tests::lab::program;

const PLANTED: &str = "atmd-planted";

/// Builds the daemon as a Cargo example, so that it never overwrites the normal binary.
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
    // Use the same features as `make bugs`, to avoid a full rebuild.
    cargo.args(["--features", "atmd/planted,sim/planted"]);
    // Match a shell's environment: some libraries are rebuilt when these variables change.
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
