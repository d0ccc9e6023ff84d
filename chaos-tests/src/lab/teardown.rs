//! Tears labs down, including those whose owner has died.

use std::collections::BTreeSet;
use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use super::error::LabError;
use super::network;
use super::process::{Identity, Signal, members};
use super::record::{Record, boot_id, registered};

/// Time limit for killed processes to exit. The last user of an NFS mount can take about 50 s to
/// detach from the server, and a machine's init process waits for it.
const DEATH_WAIT: Duration = Duration::from_secs(180);

const DEATH_POLL: Duration = Duration::from_millis(2);

/// Tears down every non-persistent lab whose owner is dead. Returns their prefixes.
pub fn end_stale_labs() -> Vec<String> {
    let stale: Vec<_> = registered().into_iter().filter(Record::is_stale).collect();
    for record in &stale {
        end(record, || {});
    }
    stale.into_iter().map(|r| r.prefix).collect()
}

/// Kills the recorded processes and their descendants, and waits for them to exit. Then removes the
/// namespaces, the records and any temporary directory.
///
/// `reap` is called while waiting, so that the owner can reap its children.
pub(crate) fn end(record: &Record, mut reap: impl FnMut()) {
    // Pids and namespaces from an earlier boot may have been reused.
    if record.boot == boot_id() {
        let recorded: Vec<Identity> = record.processes.iter().map(|p| p.identity).collect();
        let inodes = record.namespace_inodes.iter().copied().collect();
        let survivors = end_sessions(&recorded, &inodes, &mut reap);
        if !survivors.is_empty() {
            let pids: Vec<u32> = survivors.iter().map(|process| process.pid).collect();
            eprintln!("lab: killed, and not ended within {DEATH_WAIT:?}: pids {pids:?}");
        }
        network::destroy(record);
    }
    if record.dir_is_temporary {
        let _ = fs::remove_dir_all(&record.dir);
    }
    record.forget();
    if let Some(anchor) = record.anchor.filter(|_| record.boot == boot_id()) {
        anchor.signal(Signal::KILL);
    }
}

/// Kills `leaders` and the members of their sessions in `namespaces`. Waits up to [`DEATH_WAIT`]
/// for them to exit, and returns the survivors.
pub(crate) fn end_sessions(
    leaders: &[Identity],
    namespaces: &BTreeSet<u64>,
    reap: &mut impl FnMut(),
) -> Vec<Identity> {
    let sessions: BTreeSet<u32> = leaders.iter().map(|leader| leader.pid).collect();
    // List the members before killing them. An exiting init process leaves its network namespace
    // before it waits for the machine's other processes, so a later search would miss it.
    let mut ending = members(&sessions, namespaces);
    ending.extend(leaders);
    let give_up = Instant::now() + DEATH_WAIT;
    loop {
        for process in &ending {
            process.signal(Signal::KILL);
        }
        reap();
        ending.retain(|process| process.is_alive());
        // A process may fork while it is being killed.
        for member in members(&sessions, namespaces) {
            if !ending.contains(&member) {
                ending.push(member);
            }
        }
        if ending.is_empty() || Instant::now() > give_up {
            return ending;
        }
        thread::sleep(DEATH_POLL);
    }
}

/// Fails if any process on `host` survived.
pub(crate) fn survived(host: &str, survivors: &[Identity]) -> Result<(), LabError> {
    if survivors.is_empty() {
        return Ok(());
    }
    Err(LabError::Survived {
        host: host.to_owned(),
        pids: survivors.iter().map(|process| process.pid).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_killed_and_is_still_there_is_an_error_with_its_pid() {
        survived("atm1", &[]).unwrap();
        let own = Identity::own();
        let error = survived("atm1", &[own]).unwrap_err();
        let reported = matches!(&error, LabError::Survived { host, pids } if host == "atm1" && *pids == [own.pid]);
        assert!(reported, "{error}");
    }
}
