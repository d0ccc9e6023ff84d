//! Drops the Linux capabilities that the daemon does not need.

use std::io;

use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

use crate::settings::Settings;
use crate::telemetry::print_line;

/// The capabilities that the daemon keeps for its whole lifetime, because it may reinitialize at
/// any time.
const FOR_DAEMON: [CapabilitySet; 4] = [
    // Configures interfaces, routes, tunnels, nftables and /proc/sys/net.
    CapabilitySet::NET_ADMIN,
    // Opens packet sockets and sends pings.
    CapabilitySet::NET_RAW,
    // Loads the BPF program that enforces the lease (docs/design/failover.md).
    CapabilitySet::BPF,
    // Allows ports below 1024: the console's, and the source ports in a cluster without
    // certificates.
    CapabilitySet::NET_BIND_SERVICE,
];

/// The capabilities that `atmd` needs besides [`FOR_DAEMON`]. Together they must match the list in
/// `packaging/atmd.service`.
const OTHERS: [CapabilitySet; 6] = [
    // Needed for the `realtime` and `lock_memory` settings.
    CapabilitySet::SYS_NICE,
    CapabilitySet::IPC_LOCK,
    // Sets the group of the admin socket, and the owner of the data directory.
    CapabilitySet::CHOWN,
    // Needed to run external programs as other users, and to kill them on timeout.
    CapabilitySet::SETUID,
    CapabilitySet::SETGID,
    CapabilitySet::KILL,
];

fn needed() -> CapabilitySet {
    FOR_DAEMON.into_iter().chain(OTHERS).collect()
}

/// Returns the capabilities that the daemon keeps when it gives up root.
pub(super) fn for_daemon(settings: &Settings) -> CapabilitySet {
    let mut kept: CapabilitySet = FOR_DAEMON.into_iter().collect();
    kept.set(CapabilitySet::SYS_NICE, settings.realtime.is_some());
    kept.set(CapabilitySet::IPC_LOCK, settings.lock_memory);
    kept
}

/// Permanently drops the capabilities that `atmd` never needs. Call this before starting any
/// thread, because capabilities are per thread and are inherited when a thread starts.
pub(crate) fn drop_capabilities() {
    if let Err(error) = drop_others() {
        print_line(format_args!(
            "atmd: cannot drop unneeded capabilities: {error}"
        ));
    }
}

/// Keeps the bounding set, because scripts that run as root may need any capability.
fn drop_others() -> io::Result<()> {
    let needed = needed();
    let held = capabilities(None)?;
    set_capabilities(
        None,
        CapabilitySets {
            effective: held.effective & needed,
            permitted: held.permitted & needed,
            inheritable: held.inheritable & needed,
        },
    )?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::io::Write as _;
    use std::process::Command;
    use std::thread;

    use super::*;

    #[test]
    fn the_unit_of_the_package_allows_what_the_daemon_needs() {
        let lines = include_str!("../../../packaging/atmd.service").lines();
        let lists = lines.filter_map(|line| line.strip_prefix("CapabilityBoundingSet="));
        let allowed: BTreeSet<_> = lists
            .flat_map(str::split_whitespace)
            .map(str::to_owned)
            .collect();
        let needed = needed().iter_names();
        let needed: BTreeSet<_> = needed.map(|(name, _)| format!("CAP_{name}")).collect();
        assert_eq!(allowed, needed);
    }

    /// Returns the effective capabilities of a program started by this thread.
    fn of_a_child() -> CapabilitySet {
        let child = Command::new("cat").arg("/proc/self/status").output();
        let status = String::from_utf8(child.unwrap().stdout).unwrap();
        let mut lines = status.lines();
        let found = lines.find_map(|line| line.strip_prefix("CapEff:"));
        let bits = u64::from_str_radix(found.unwrap().trim(), 16).unwrap();
        CapabilitySet::from_bits_retain(bits)
    }

    #[test]
    fn root_keeps_what_the_daemon_needs_and_its_programs_get_all() {
        // Capabilities are per thread, so using a new thread leaves other tests unaffected.
        let test = thread::spawn(|| {
            let needed = needed();
            let before = capabilities(None).unwrap();
            if !before.effective.contains(needed | CapabilitySet::SETPCAP) {
                let _ = writeln!(io::stderr(), "skipped: only root has something to give up");
                return;
            }
            drop_others().unwrap();
            assert_eq!(capabilities(None).unwrap().permitted, needed);
            assert_eq!(of_a_child(), before.permitted, "a script can do its work");
            let regained = CapabilitySets {
                inheritable: CapabilitySet::empty(),
                ..before
            };
            assert!(set_capabilities(None, regained).is_err());
        });
        test.join().unwrap();
    }
}
