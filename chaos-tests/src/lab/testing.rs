//! Test helpers that obtain namespaces (directly or in a user namespace), report skipped tests, and
//! write test programs.

use std::env;
use std::ffi::OsString;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;

use super::privileges::{Privileges, available, left_out, user_namespace_command};

/// Reports that something was skipped. Bypasses output capture, so passing tests show it too.
pub fn skipped(reason: impl Display) {
    let _ = writeln!(io::stderr(), "skipped: {reason}");
}

/// Whether the calling test can build a lab right here.
///
/// Without root it runs the test once more inside a user namespace and returns `false` after that
/// has passed. Where there are no namespaces it prints `skipped: no namespaces: <reason>` and
/// returns `false`.
///
/// # Panics
/// If the run inside the user namespace failed: the test has failed.
pub fn ready() -> bool {
    match available() {
        Ok(Privileges::Root | Privileges::UserNamespace) => true,
        Ok(Privileges::NeedsUserNamespace) => {
            run_inside();
            false
        }
        Err(reason) => {
            skipped(format_args!("no namespaces: {reason}"));
            false
        }
    }
}

/// Acquires the lock for CPU-heavy tests, blocking until it is free. Use it in any test that needs
/// most of a CPU. Several such tests at once would overload the machine and time out their clients.
///
/// Tests run in separate processes, so this is a file lock on the test executable. Call [`ready`]
/// first, because it may start a child process that needs the lock.
pub fn heavy_load_lock() -> File {
    let program = env::current_exe().and_then(File::open);
    let program = program.expect("a test can read its own program");
    program.lock().expect("the file system supports flock");
    program
}

/// Creates an executable file that can be run immediately.
///
/// A separate process writes the file. Otherwise a child forked by another thread could inherit the
/// open descriptor until its exec, and a file that is open for writing cannot be run (ETXTBSY,
/// execve(2)).
pub fn write_program(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut install = Command::new("install")
        .args(["--mode=755", "/dev/stdin"])
        .arg(path)
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let written = install
        .stdin
        .take()
        .map_or(Ok(()), |mut pipe| pipe.write_all(content));
    let ended = install.wait_with_output()?;
    if !ended.status.success() {
        return Err(io::Error::other(
            String::from_utf8_lossy(&ended.stderr).into_owned(),
        ));
    }
    written
}

fn run_inside() {
    // libtest names each test's thread after the test. With --test-threads=1, the test runs on the
    // main thread and its name is lost.
    let current = thread::current();
    let Some(name) = current.name().filter(|n| *n != "main") else {
        skipped("without root the tests need more than one test thread");
        return;
    };
    println!(
        "without root, in a user namespace: {}",
        left_out().join("; ")
    );
    let args = ["--include-ignored", "--exact", name, "--nocapture"].map(OsString::from);
    let passed = user_namespace_command(&args)
        .and_then(|mut command| {
            command
                .env_remove("RUST_TEST_THREADS")
                .stdin(Stdio::null())
                .status()
        })
        .is_ok_and(|status| status.success());
    assert!(
        passed,
        "{name} failed inside a user namespace ({})",
        env::args().next().unwrap_or_default()
    );
}
