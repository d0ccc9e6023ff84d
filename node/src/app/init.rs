//! The first process of a container: the kernel gives it every process that lost its parent, and it
//! has to wait for them (wait(2)). Otherwise they fill the table of processes as zombies.
//!
//! The daemon itself cannot: it would take the ends of its own check programs from whoever waits
//! for those.

use std::env;
use std::io;
use std::process::Command;

use rustix::process::{Pid, Signal as Number, WaitOptions, WaitStatus, kill_process, wait};
use tokio::signal::unix::{SignalKind, signal};

use crate::telemetry::{flush, say};

/// sysexits.h: EX_OSERR.
const OS_ERROR: u8 = 71;

/// Added to the number of a signal that ended a process, as shells do.
const SIGNALLED: i32 = 128;

/// What is passed on to the daemon.
const FORWARDED_SIGNALS: [Number; 4] = [Number::TERM, Number::INT, Number::HUP, Number::QUIT];

/// Runs this program once more, as a child, with the same arguments. Passes signals on to it, waits
/// for every process that has ended, and returns the child's exit code when it has.
pub fn run_as_first_process() -> u8 {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let ended = runtime.and_then(|runtime| runtime.block_on(supervise_child()));
    ended.unwrap_or_else(|error| {
        say(format_args!("atmd: as the first process: {error}"));
        flush();
        OS_ERROR
    })
}

async fn supervise_child() -> io::Result<u8> {
    // Before there is a child: a first process without a handler never gets these.
    let mut ends = signal(SignalKind::child())?;
    let mut passed_on = Vec::new();
    for number in FORWARDED_SIGNALS {
        passed_on.push((number, signal(SignalKind::from_raw(number.as_raw()))?));
    }
    let child = Command::new(env::current_exe()?)
        .args(env::args_os().skip(1))
        .spawn()?;
    let child = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
    let child = child.ok_or_else(|| io::Error::other("the child has no number"))?;
    let mut passing = tokio::task::JoinSet::new();
    for (number, mut arriving) in passed_on {
        passing.spawn(async move {
            while arriving.recv().await.is_some() {
                // It may have ended by now, and then this is about to.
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
