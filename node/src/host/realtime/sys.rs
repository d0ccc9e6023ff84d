//! Wraps sched_setscheduler(2), for which no safe binding exists.
#![expect(
    unsafe_code,
    reason = "sched_setscheduler has no safe wrapper; the block says why it holds"
)]

use std::io;

use nix::errno::Errno;
use rustix::process::Pid;

/// Sets a thread's policy to SCHED_RR at `priority`. Threads and programs that it starts get normal
/// scheduling (SCHED_RESET_ON_FORK, sched(7)).
pub(super) fn use_round_robin(thread: Pid, priority: u8) -> io::Result<()> {
    let param = libc::sched_param {
        sched_priority: i32::from(priority),
    };
    let policy = libc::SCHED_RR | libc::SCHED_RESET_ON_FORK;
    // SAFETY: `param` is a valid sched_param that outlives the call, and the kernel only reads it.
    let result = unsafe {
        libc::sched_setscheduler(thread.as_raw_nonzero().get(), policy, &raw const param)
    };
    Errno::result(result)?;
    Ok(())
}
