//! Process-level concerns: signals, panics, the exit code, and flushing the log at exit.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::env;
use std::ffi::CString;
use std::os::unix::process::CommandExt;
use std::panic::PanicHookInfo;
use std::path::Path;
use std::process::Command;
use std::thread;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::app::Failure;
use crate::host::user::{self, UserError};
use crate::host::{helper, raise_descriptors_max};
use crate::settings::Settings;
use crate::telemetry::{flush, print_line};

/// `EX_SOFTWARE` in sysexits.h.
const SOFTWARE: i32 = 70;

/// Runs `main` and returns the exit code of the process.
///
/// A panic in any thread or task exits at once with code 70. A half-working process could keep its
/// role without doing its job, whereas a dead one causes a failover. The host is left as after
/// `kill -9`: the firewall for the VIPs stays (ADR-0017), and the next start takes over the rest.
pub fn run_process(main: impl FnOnce() -> Result<(), Failure>) -> u8 {
    std::panic::set_hook(Box::new(end_by_panic));
    restore_name();
    raise_descriptors_max();
    crate::host::capabilities::drop_capabilities();
    let outcome = main();
    if let Err(failure) = &outcome {
        print_line(format_args!("atmd: {failure}"));
    }
    flush();
    if outcome.as_ref().is_err_and(Failure::needs_restart) {
        // exec(2) discards all state but keeps the PID, so a supervisor notices nothing.
        let mut arguments = env::args_os();
        let name = arguments.next().unwrap_or_else(|| "atmd".into());
        let failed = Command::new("/proc/self/exe")
            .arg0(name)
            .args(arguments)
            .exec();
        print_line(format_args!("atmd: cannot restart itself: {failed}"));
        flush();
    }
    outcome.map_or_else(|failure| failure.exit_code(), |()| 0)
}

/// Restores the process name from the first argument after a self-restart. The kernel uses the
/// executed path as the name, and `pgrep atmd` would not find a process called `exe`.
fn restore_name() {
    if rustix::thread::name().is_ok_and(|name| name.as_c_str() == c"exe")
        && let Some(first) = env::args_os().next()
        && let Some(name) = Path::new(&first).file_name()
        && let Ok(name) = CString::new(name.as_encoded_bytes())
    {
        // Ignore errors, because only monitoring tools use the process name.
        let _ = rustix::thread::set_name(&name);
    }
}

/// Gives up root if the settings name another user. The process then starts again as that user,
/// and this call returns there (ADR-0028). Call this before starting any thread.
///
/// # Errors
/// Fails if the user does not exist, or cannot be given the data directory or the capabilities.
pub fn drop_root(settings: &Settings) -> Result<(), Failure> {
    Ok(user::drop_root(settings)?)
}

/// Runs as the helper that [`drop_root`] starts, until the daemon has exited. `path` is the file
/// that the settings came from.
///
/// # Errors
/// Fails if standard input is not the socket to the daemon.
pub fn run_helper(settings: Settings, path: &Path) -> Result<(), Failure> {
    Ok(helper::serve(settings, path).map_err(UserError::Helper)?)
}

/// Waits until the helper has exited. Never returns in a process without a helper.
pub async fn helper_failure() -> Failure {
    UserError::Helper(helper::ended().await).into()
}

/// Installs a SIGHUP handler, so that the signal no longer terminates the process.
///
/// # Errors
/// Fails if the handler cannot be installed.
pub fn hangup() -> Result<Signal, Failure> {
    signal(SignalKind::hangup()).map_err(Failure::runtime)
}

/// Installs handlers for SIGTERM and SIGINT, and returns a future that waits for either.
///
/// # Errors
/// Fails if a handler cannot be installed.
pub fn stop_signals() -> Result<impl Future<Output = ()>, Failure> {
    let listen = |kind| signal(kind).map_err(Failure::runtime);
    let mut term = listen(SignalKind::terminate())?;
    let mut interrupt = listen(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = term.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

fn end_by_panic(panic: &PanicHookInfo<'_>) {
    let thread = thread::current();
    let name = thread.name().unwrap_or("without a name");
    print_line(format_args!("atmd: thread {name} {panic}"));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        print_line(format_args!("{backtrace}"));
    }
    flush();
    std::process::exit(SOFTWARE);
}
