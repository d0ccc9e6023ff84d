//! What root may do and this daemon never does.

use std::io;

use agents::program::scripts_have_units;
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, remove_capability_from_bounding_set,
    set_capabilities,
};

use crate::telemetry::say;

/// What `atmd` has to be allowed to do from its start to its end; it may begin anew at any time.
/// `packaging/atmd.service` has the same list.
const NEEDED: [CapabilitySet; 10] = [
    // Interfaces, routes, tunnels, nftables and the settings in /proc/sys/net.
    CapabilitySet::NET_ADMIN,
    // Packet sockets and pings.
    CapabilitySet::NET_RAW,
    // The lease in the kernel (ADR-0006).
    CapabilitySet::BPF,
    // `peer_listen` may have a port below 1024.
    CapabilitySet::NET_BIND_SERVICE,
    // `realtime` and `lock_memory`.
    CapabilitySet::SYS_NICE,
    CapabilitySet::IPC_LOCK,
    // The Admin socket belongs to the group of its users.
    CapabilitySet::CHOWN,
    // Programs run as other users, and are ended at their time limit.
    CapabilitySet::SETUID,
    CapabilitySet::SETGID,
    CapabilitySet::KILL,
];

/// Gives up every other capability for good. To be called before there are threads: each has its
/// own capabilities, and those of the thread that started it at first.
pub(crate) fn drop_capabilities() {
    // The programs of root get what is in the bounding set. Scripts that are children of this
    // process may need all of it, to restart services.
    if let Err(error) = drop_others(scripts_have_units()) {
        say(format_args!(
            "atmd: it keeps capabilities that it does not need: {error}"
        ));
    }
}

fn drop_others(for_programs_too: bool) -> io::Result<()> {
    let needed: CapabilitySet = NEEDED.into_iter().collect();
    let held = capabilities(None)?;
    if for_programs_too && held.effective.contains(CapabilitySet::SETPCAP) {
        let others = held.permitted.difference(needed).bits();
        let others = (0..u64::BITS).map(|number| others & (1 << number));
        for other in others.filter(|other| *other != 0) {
            remove_capability_from_bounding_set(CapabilitySet::from_bits_retain(other))?;
        }
    }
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
        let needed = NEEDED.iter().flat_map(CapabilitySet::iter_names);
        let needed: BTreeSet<_> = needed.map(|(name, _)| format!("CAP_{name}")).collect();
        assert_eq!(allowed, needed);
    }

    /// The effective capabilities of a program that this thread starts.
    fn of_a_child() -> CapabilitySet {
        let child = Command::new("cat").arg("/proc/self/status").output();
        let status = String::from_utf8(child.unwrap().stdout).unwrap();
        let mut lines = status.lines();
        let found = lines.find_map(|line| line.strip_prefix("CapEff:"));
        let bits = u64::from_str_radix(found.unwrap().trim(), 16).unwrap();
        CapabilitySet::from_bits_retain(bits)
    }

    #[test]
    fn root_keeps_what_the_daemon_needs_and_its_programs_get_no_more() {
        // Capabilities are those of a thread: other tests keep theirs.
        let test = thread::spawn(|| {
            let needed: CapabilitySet = NEEDED.into_iter().collect();
            let before = capabilities(None).unwrap();
            if !before.effective.contains(needed | CapabilitySet::SETPCAP) {
                let _ = writeln!(io::stderr(), "skipped: only root has something to give up");
                return;
            }
            drop_others(false).unwrap();
            assert_eq!(capabilities(None).unwrap().permitted, needed);
            assert_eq!(of_a_child(), before.permitted, "a script can do its work");
            let regained = CapabilitySets {
                inheritable: CapabilitySet::empty(),
                ..before
            };
            assert!(set_capabilities(None, regained).is_err());
        });
        test.join().unwrap();
        let test = thread::spawn(|| {
            let held = capabilities(None).unwrap();
            if held.effective.contains(CapabilitySet::SETPCAP) {
                drop_others(true).unwrap();
                assert_eq!(capabilities(None).unwrap().permitted, of_a_child());
                assert!(!of_a_child().contains(CapabilitySet::SYS_ADMIN));
            }
        });
        test.join().unwrap();
    }
}
