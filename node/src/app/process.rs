//! How the process ends: with an exit code, its last words and the end of its log, whatever has happened in it.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::env;
use std::os::unix::process::CommandExt;
use std::panic::PanicHookInfo;
use std::process::Command;
use std::thread;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::app::Failure;
use crate::host::raise_descriptors_max;
use crate::telemetry::{flush, say};

/// sysexits.h: EX_SOFTWARE.
const SOFTWARE: i32 = 70;

/// Runs `main` and returns the exit code of the process.
///
/// A panic in any thread or task ends the process at once with 70. Without the one that panicked this host could hold its
/// role and not fill it; the others take over from a process that is gone. What it leaves on the host is what `kill -9`
/// leaves: the guard of its VIPs stays (ADR-0012), and the next start takes back the rest.
pub fn run_process(main: impl FnOnce() -> Result<(), Failure>) -> u8 {
    std::panic::set_hook(Box::new(end_by_panic));
    raise_descriptors_max();
    crate::host::capabilities::drop_capabilities();
    let outcome = main();
    if let Err(failure) = &outcome {
        say(format_args!("atmd: {failure}"));
    }
    flush();
    if outcome.as_ref().is_err_and(Failure::needs_restart) {
        // Nothing of the old life is left, and whoever watches the process sees the same one.
        let mut arguments = env::args_os();
        let name = arguments.next().unwrap_or_else(|| "atmd".into());
        let failed = Command::new("/proc/self/exe")
            .arg0(name)
            .args(arguments)
            .exec();
        say(format_args!("atmd: it cannot start itself again: {failed}"));
        flush();
    }
    outcome.map_or_else(|failure| failure.exit_code(), |()| 0)
}

/// Follows SIGHUP.
pub type Hangup = Signal;

/// Listens from now on for SIGHUP, which ends the process no longer.
///
/// # Errors
/// The system has no room for a handler.
pub fn hangup() -> Result<Hangup, Failure> {
    signal(SignalKind::hangup()).map_err(Failure::runtime)
}

/// Listens from now on for the signals that end the process in order, and returns what waits for one.
///
/// # Errors
/// The system has no room for a handler.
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
    say(format_args!("atmd: thread {name} {panic}"));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        say(format_args!("{backtrace}"));
    }
    flush();
    std::process::exit(SOFTWARE);
}
