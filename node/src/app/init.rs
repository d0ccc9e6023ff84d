//! A minimal init process, used when atmd is PID 1 in a container. PID 1 inherits orphaned
//! processes and must reap them with wait(2), or they remain as zombies.
//!
//! The daemon cannot do this itself, because it would steal the exit statuses of its check programs
//! from the tasks that wait for them.

use std::env;
use std::io;
use std::process::Command;

use rustix::process::{Pid, Signal as Number, WaitOptions, WaitStatus, kill_process, wait};
use tokio::signal::unix::{SignalKind, signal};

use crate::telemetry::{flush, print_line};

/// `EX_OSERR` in sysexits.h.
const OS_ERROR: u8 = 71;

/// Added to the signal number to form the exit code of a killed process, as shells do.
const SIGNALLED: i32 = 128;

const FORWARDED_SIGNALS: [Number; 4] = [Number::TERM, Number::INT, Number::HUP, Number::QUIT];

/// Runs this program again as a child with the same arguments. Forwards signals to the child, reaps
/// all zombies, and returns the child's exit code.
pub fn run_as_first_process() -> u8 {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let ended = runtime.and_then(|runtime| runtime.block_on(supervise_child()));
    ended.unwrap_or_else(|error| {
        print_line(format_args!("atmd: as the first process: {error}"));
        flush();
        OS_ERROR
    })
}

async fn supervise_child() -> io::Result<u8> {
    // Install the handlers before starting the child. PID 1 ignores signals that have no handler.
    let mut ends = signal(SignalKind::child())?;
    let mut passed_on = Vec::new();
    for number in FORWARDED_SIGNALS {
        passed_on.push((number, signal(SignalKind::from_raw(number.as_raw()))?));
    }
    let child = Command::new(env::current_exe()?)
        .args(env::args_os().skip(1))
        .spawn()?;
    let child = Pid::from_child(&child);
    let mut passing = tokio::task::JoinSet::new();
    for (number, mut arriving) in passed_on {
        passing.spawn(async move {
            while arriving.recv().await.is_some() {
                // Ignore errors: if the child has already exited, this process is about to exit
                // too.
                let _ended = kill_process(child, number);
            }
        });
    }
    loop {
        while let Some((process, status)) = wait(WaitOptions::NOHANG)? {
            if process == child {
                return Ok(exit_code(status));
            }
        }
        ends.recv().await;
    }
}

fn exit_code(status: WaitStatus) -> u8 {
    let signalled = status.terminating_signal().map(|number| SIGNALLED + number);
    let code = status.exit_status().or(signalled);
    code.and_then(|code| u8::try_from(code).ok())
        .unwrap_or(OS_ERROR)
}
