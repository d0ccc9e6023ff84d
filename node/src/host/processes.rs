//! Finds a process by its name, for `Track process`.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// The kernel truncates a process name to this length (`/proc/pid/comm` in proc(5)).
const NAME_BYTES_MAX: usize = 15;

/// The state of a named process. If several processes match, the healthiest state is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum ProcessState {
    Absent,
    /// The process has exited, but its parent has not reaped it.
    Zombie,
    /// The process was stopped by a signal such as SIGSTOP.
    Stopped,
    Running,
}

/// Returns true in a container that sees only its own processes.
pub(crate) fn is_host_hidden() -> bool {
    /// The inode of the host's PID namespace (`PROC_PID_INIT_INO` in Linux).
    const HOST: u64 = 0xefff_fffc;
    // systemd keeps this variable from its services, so a system container does not count.
    std::env::var_os("container").is_some()
        && fs::metadata("/proc/self/ns/pid").is_ok_and(|it| it.ino() != HOST)
}

/// Looks for a process called `name`. This blocks while it reads /proc.
///
/// If the caller is confined to a network namespace, only processes in that namespace match.
/// Otherwise processes in containers match too.
pub(super) fn find(name: &str) -> io::Result<ProcessState> {
    let own = network_namespace(Path::new("/proc/self"));
    let is_confined = network_namespace(Path::new("/proc/1")) != own;
    let mut best = ProcessState::Absent;
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().parse::<u32>().is_err() {
            continue;
        }
        let process = entry.path();
        // A process may exit at any time, so an unreadable file is not an error.
        let stat = fs::read(process.join("stat")).unwrap_or_default();
        let Some((short_name, state)) = parse_stat(&stat) else {
            continue;
        };
        let file_name = base_name(name.as_bytes());
        if short_name != &file_name[..file_name.len().min(NAME_BYTES_MAX)] {
            continue;
        }
        // Match a zombie by its short name alone, because it has neither a command line nor a
        // namespace.
        let is_match = state == ProcessState::Zombie || {
            let is_whole = short_name == name.as_bytes();
            let command = || fs::read(process.join("cmdline")).unwrap_or_default();
            let is_elsewhere = || network_namespace(&process).is_some_and(|it| Some(it) != own);
            (is_whole || is_command(&command(), name)) && !(is_confined && is_elsewhere())
        };
        if is_match {
            best = best.max(state);
        }
        if best == ProcessState::Running {
            break;
        }
    }
    Ok(best)
}

/// Identifies a process's network namespace by the inode of `net/dev`, which differs per namespace.
/// Unlike `ns/net`, that file does not require CAP_SYS_PTRACE.
fn network_namespace(process: &Path) -> Option<u64> {
    Some(fs::metadata(process.join("net/dev")).ok()?.ino())
}

/// Returns the name and the state in `/proc/pid/stat`. The name may contain any byte.
fn parse_stat(stat: &[u8]) -> Option<(&[u8], ProcessState)> {
    let open = stat.iter().position(|byte| *byte == b'(')?;
    let close = stat.iter().rposition(|byte| *byte == b')')?;
    let mut fields = str::from_utf8(&stat[close + 1..]).ok()?.split_whitespace();
    let (state, threads) = (fields.next()?, fields.nth(16)?);
    let state = match state {
        // A process whose main thread has exited looks like a zombie while other threads run.
        "Z" | "X" if threads == "1" || threads == "0" => ProcessState::Zombie,
        "T" => ProcessState::Stopped,
        _ => ProcessState::Running,
    };
    Some((stat.get(open + 1..close)?, state))
}

/// Returns true if `command`, the contents of `/proc/pid/cmdline`, runs the program `name`, a file
/// name or a path. Also matches a script after its interpreter and at most one option, and process
/// titles such as `nginx: master process`.
fn is_command(command: &[u8], name: &str) -> bool {
    let mut arguments = command.split(|byte| *byte == 0).take(3);
    arguments.any(|argument| {
        let mut words = argument.split(|byte| b" :".contains(byte));
        let path = words.next().unwrap_or_default();
        [argument, path, base_name(path)].contains(&name.as_bytes())
    })
}

fn base_name(path: &[u8]) -> &[u8] {
    path.rsplit(|byte| *byte == b'/').next().unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};
    use std::thread::sleep;
    use std::time::Duration;

    use rustix::process::{Pid, Signal, kill_process};

    use super::*;

    #[track_caller]
    fn expect(name: &str, state: ProcessState) {
        for _ in 0..2000 {
            if find(name).unwrap() == state {
                return;
            }
            sleep(Duration::from_millis(10));
        }
        panic!("{name} is not {state:?}");
    }

    #[test]
    fn a_long_name_is_followed_until_its_process_is_reaped() {
        let name = format!("t{}-longer-than-the-kernel-keeps", std::process::id());
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(&name);
        std::os::unix::fs::symlink("/bin/sh", &path).unwrap();
        expect(&name, ProcessState::Absent);
        let mut child = Command::new(&path).stdin(Stdio::piped()).spawn().unwrap();
        expect(&name, ProcessState::Running);
        expect(path.to_str().unwrap(), ProcessState::Running);
        expect(&format!("{name}2"), ProcessState::Absent);
        expect(&name[..name.len() - 1], ProcessState::Absent);
        expect(&format!("/opt/{name}"), ProcessState::Absent);
        kill_process(Pid::from_child(&child), Signal::STOP).unwrap();
        expect(&name, ProcessState::Stopped);
        child.kill().unwrap();
        expect(&name, ProcessState::Zombie);
        child.wait().unwrap();
        expect(&name, ProcessState::Absent);
    }

    #[test]
    fn a_name_cannot_forge_the_state_and_live_threads_are_no_zombie() {
        let stat = |threads| format!("7 (a) R (b) Z 1 7 7 0 -1 4 0 0 0 0 0 0 0 0 20 0 {threads} 0");
        let name = &b"a) R (b"[..];
        for (threads, state) in [(1, ProcessState::Zombie), (3, ProcessState::Running)] {
            assert_eq!(parse_stat(stat(threads).as_bytes()), Some((name, state)));
        }
        assert_eq!(parse_stat(b""), None);
    }

    #[test]
    fn scripts_and_process_titles_are_recognised() {
        for (command, is_match) in [
            ("/usr/sbin/a-rather-long-name\0-f\0", true),
            ("/usr/bin/python3\0-u\0/opt/a-rather-long-name\0", true),
            ("a-rather-long-name: master process /etc/x", true),
            ("/usr/sbin/a-rather-long-name-2\0", false),
            ("", false),
        ] {
            let found = is_command(command.as_bytes(), "a-rather-long-name");
            assert_eq!(found, is_match, "{command:?}");
        }
    }
}
